"""The checks of plugins (`kvcore_check_write`). Every write passes them before anything is queued or stored.

A write enters in one of three places, which call them: `WritePath.write`, `WritePath.restore` and the evaluation of a
transaction. A deletion by prefix, an undo and a replay of dead letters call them before they take locks.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Self

import msgspec

from kvcore.errors import RefusedError
from kvcore.model import JSON, LARGE_VALUE_BYTES, Entry

__all__ = ("ProposedWrite", "WriteChecks")

logger = logging.getLogger(__name__)

_TURN_S: Final = 0.005
"""After checking for this long, pause for as long."""
_LOG_INTERVAL_S: Final = 10.0
_MAX_REASON_CHARACTERS: Final = 300


class ProposedWrite(msgspec.Struct, frozen=True, gc=False):
    """A write that has not happened yet.

    Attributes:
        key: The key. With `is_prefix`, the prefix.
        value: The new value, or None for a deletion. For a patch, it is the whole result.
        media_type: The media type of the value.
        ttl_s: The seconds until the value expires, rounded up. None: it does not expire.
        caller: The name of the token. It is "anybody" on a node without tokens, and empty if a plugin gave none.
        is_prefix: The caller is about to delete all keys that begin with `key`. Each of them is checked too.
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


class WriteChecks:
    """The check of each plugin, with the plugin's name. If there is none, a node has no such object."""

    def __init__(self, checks: Sequence[tuple[str, Callable[[ProposedWrite], object]]]) -> None:
        self._checks = checks
        self._logged_at: dict[str, float] = {}

    def find_refusal(self, write: ProposedWrite) -> RefusedError | None:
        """Return the error of the first plugin that refuses a write, or None. Any thread may call this."""
        for plugin, check in self._checks:
            try:
                if (result := check(write)) is not None:  # `return False` must not let the write pass
                    raise TypeError(f"a check returns None or raises RefusedError, but it returned {type(result)}")
            except RefusedError as error:
                reason = str(error)[:_MAX_REASON_CHARACTERS].encode(errors="replace").decode()
                return RefusedError(f"the plugin {plugin!r} refuses this write: {reason}")
            except KeyboardInterrupt:
                raise
            except BaseException:  # a plugin can raise anything, even SystemExit
                if time.monotonic() >= self._logged_at.get(plugin, -math.inf) + _LOG_INTERVAL_S:
                    self._logged_at[plugin] = time.monotonic()
                    logger.exception("the plugin %r crashed in kvcore_check_write, so the write was refused", plugin)
                return RefusedError(f"the plugin {plugin!r} crashed while it checked this write: see the node's log")
        return None

    async def find_refusals(self, writes: Iterable[ProposedWrite]) -> list[RefusedError | None]:
        """Return the result of `find_refusal` for each write."""
        refusals: list[RefusedError | None] = []
        started_at = time.perf_counter()
        for write in writes:
            if len(write.value or b"") > LARGE_VALUE_BYTES:  # that can take seconds
                refusals.append(await asyncio.to_thread(self.find_refusal, write))
                started_at = time.perf_counter()
                continue
            refusals.append(self.find_refusal(write))
            if (busy_s := time.perf_counter() - started_at) > _TURN_S:
                await asyncio.sleep(busy_s)  # another request needs many iterations of the event loop
                started_at = time.perf_counter()
        return refusals

    async def check_all(self, writes: Iterable[ProposedWrite]) -> None:
        """Raise `RefusedError` if a plugin refuses one of the writes."""
        for refusal in await self.find_refusals(writes):
            if refusal is not None:
                raise refusal
