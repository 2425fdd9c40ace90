"""The operations that the service takes from routes and plugins, and their results."""

from __future__ import annotations

from typing import Final, Literal

import msgspec
from msgspec import UNSET, UnsetType

from kvcore.model import JSON, Entry, Version

__all__ = (
    "ABSENT",
    "PRESENT",
    "CacheStatus",
    "Check",
    "Condition",
    "Get",
    "Patch",
    "ReadResult",
    "Requester",
    "Write",
    "WriteResult",
)


class Requester(msgspec.Struct, eq=False, gc=False):
    """The client at the other end of a connection.

    Attributes:
        fileno: The socket, or -1 if the node has no access to it.
        is_gone: The client has closed the connection, or only its sending side: TCP shows no difference.
    """

    fileno: int = -1
    is_gone: bool = False


class Condition(msgspec.Struct, frozen=True, gc=False):
    """What a request expects of a key: that it exists with `version`, with any version (None), or not at all."""

    version: Version | None = None
    exists: bool = True

    def holds(self, current: Entry | None) -> bool:
        """Return True if the condition holds. `current` is None if the key does not exist."""
        if current is None:
            return not self.exists
        return self.exists and self.version in (None, current.version)


PRESENT: Final = Condition()
"""`If-Match: *`"""
ABSENT: Final = Condition(exists=False)
"""`If-None-Match: *`"""


class Write(msgspec.Struct, frozen=True, gc=False):
    """A put, or a delete if `value` is None.

    A put may have either `ttl_s`, in whole seconds, or `expires_at_ms`, in milliseconds since 1970.

    With a `condition`, the write is a transaction of one operation, and may have an `idempotency_key`: see
    `TransactionRequest`. `traceparent` and `requester` are the trace and the client of the write. They default to those
    of the current task, so only a task that serves several requests must set them.
    """

    key: str
    value: bytes | None = None
    media_type: str = JSON
    ttl_s: int | None = None
    condition: Condition | None = None
    idempotency_key: bytes = b""
    traceparent: str = ""
    requester: Requester | None = None
    expires_at_ms: int | None = None

    def build_entry(self, version: Version, now_ms: int) -> Entry:
        """Return the entry that this write gives its key at `now_ms`, in milliseconds since 1970."""
        expires_at_ms = None
        if self.ttl_s is not None:
            expires_at_ms = now_ms + 1000 * self.ttl_s
        elif self.expires_at_ms is not None:
            # Retention counts from the expiry, so an entry must not seem to have expired long before it was written.
            expires_at_ms = max(self.expires_at_ms, now_ms)

        return Entry(version, self.value, self.media_type, expires_at_ms)


class WriteResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a write: its version, and whether it counts as stored (status 200) or as accepted (202)."""

    version: Version
    stored: bool


class Get(msgspec.Struct, frozen=True, gc=False):
    """A read of a key."""

    key: str


class Check(msgspec.Struct, frozen=True, gc=False):
    """A test of a key: either a `condition`, or the `value` that the key must have.

    If the key has a JSON value, whitespace and the order of members do not matter.
    """

    key: str
    condition: Condition | None = None
    value: bytes | None = None


class Patch(msgspec.Struct, frozen=True, gc=False):
    """An update of a key: add `increment` to a counter, apply the JSON merge patch `merge`, or only set the TTL.

    Attributes:
        ttl_s: The new TTL in whole seconds, or None to remove the expiry. Together with `increment` or `merge`, it
            applies only if the patch creates the key.
        condition: As in `Write`.
        idempotency_key: As in `Write`, except that a patch may have one without a condition.
        is_merge_checked: `merge` has passed `check_json`, so the service need not parse it again.
        requester: As in `Write`.
    """

    key: str
    increment: int | None = None
    merge: bytes | None = None
    ttl_s: int | UnsetType | None = UNSET
    condition: Condition | None = None
    idempotency_key: bytes = b""
    is_merge_checked: bool = False
    requester: Requester | None = None


CacheStatus = Literal["hit", "miss", "stale", "bypass", "unconfirmed"]
"""How a read has used the cache.

* hit: The cache had the answer.
* miss: The cache did not have the key.
* stale: The cached entry was too old or was not trusted, so the store was asked.
* bypass: The cache was skipped, or did not respond.
* unconfirmed: The cached entry was not trusted, but was served because the store is down.
"""


class ReadResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a read. `entry` is None if the key does not exist. `cache` says how the cache was used."""

    entry: Entry | None
    cache: CacheStatus
