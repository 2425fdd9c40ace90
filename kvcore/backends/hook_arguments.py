"""What the node passes to the lifespan and to the write check of a plugin."""

import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Literal, Protocol, Self, runtime_checkable

import msgspec
lazy from prometheus_client import CollectorRegistry

from kvcore.backends.gateway import Gateway
from kvcore.backends.service import Service
from kvcore.backends.store import Store
from kvcore.model import JSON, Entry

PLUGIN_CALLER: Final = "plugin:"
"""What `PluginContext.caller` begins with."""


@runtime_checkable
class PluginContext(Protocol):
    """What a plugin gets in `kvcore_lifespan`.

    Attributes:
        role: Whether this process is a node or a worker.
        service: Reads, writes and transactions.
        caller: `plugin:<name>`. Pass it as the `caller` of your writes.
        metrics: A registry of prometheus-client. `/metrics` shows what you register in it.
        problem: Set it to say what is wrong, and `/health` is degraded. Set it to "" when all is well again.
        info: Functions that return a number or None, by name. `/health` shows their results, or that one has failed.
        store: The open store without its wrappers, if this plugin provides the store. Other plugins get None.
        gateway: For serving clients on a port of your own. In a worker, it is None.
    """

    role: Literal["node", "worker"]
    service: Service
    caller: str
    metrics: "CollectorRegistry"  # noqa: UP037 - a Protocol evaluates its annotations, which would import the library
    problem: str
    info: dict[str, Callable[[], float | None]]
    store: Store | None
    gateway: Gateway | None

    def start_task(self, job: Callable[[], Awaitable[None]]) -> None:
        """Run an async function in the background, until it returns or the process stops.

        If the function raises an exception, kvcore logs the error, shows it in `/health`, and calls the function again
        after 1 to 10 seconds. The task is cancelled before the lifespan continues after its `yield`.
        """

    async def follow(self, prefix: str, handle: Callable[[Mapping[str, Entry]], Awaitable[None]]) -> None:
        """Call `await handle(changes)` in the background for the keys that begin with a prefix.

        `changes` maps each changed key to its current `Entry`, whose `value` is None after a deletion. Only one of all
        nodes and workers calls `handle` at a time. If `handle` raises or its process crashes, the changes come again.

        When a plugin follows a prefix for the first time, it gets the changes from then on. After a restart, it
        continues at the saved cursor. If the store is down, this method waits for it.

        Raises:
            UnsupportedError: the store has no change feed.
            RequestError: the prefix is not valid, or is followed already.
        """


class ProposedWrite(msgspec.Struct, frozen=True, gc=False):
    """A write that has not happened yet.

    Attributes:
        key: The key. With `is_prefix`, the prefix.
        value: The new value, or None for a deletion. For a patch, it is the whole result.
        media_type: The media type of the value.
        ttl_s: The seconds until the value expires, rounded up. None: it does not expire.
        caller: The name of the token. It is "anybody" on a node without tokens. For the write of a plugin, it is the
            `caller` that the plugin has passed, or empty.
        is_prefix: The caller is about to delete all keys that begin with `key`. Each key is checked too.
    """

    key: str
    value: bytes | None = None
    media_type: str = JSON
    ttl_s: int | None = None
    caller: str = ""
    is_prefix: bool = False

    @classmethod
    def from_entry(cls, key: str, entry: Entry, caller: str, now_ms: int) -> Self:
        """Return the write that would give a key this entry."""
        ttl_s = None if entry.expires_at_ms is None else math.ceil((entry.expires_at_ms - now_ms) / 1000)
        return cls(key, entry.value, entry.media_type, ttl_s, caller)
