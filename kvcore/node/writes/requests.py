"""A write, its condition and its results. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Literal

import msgspec

from kvcore.errors import KvcoreError, RequestError
from kvcore.model import JSON, MAX_TTL_S, Entry, Version
from kvcore.node.clock import HybridClock
from kvcore.node.requester import Requester
from kvcore.wire.validation.entries import EntryValidator, check_expiry

__all__ = (
    "ABSENT",
    "PRESENT",
    "Condition",
    "EarlyResultCallback",
    "RestoreStatus",
    "Write",
    "WriteResult",
    "check_ttl",
    "check_write",
)

_YEAR_2000_MS: Final = 946_684_800_000
"""An earlier expiry is a mistake that would delete the key, such as the zero time of Go, or `new Date(seconds)`."""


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


class RestoreStatus(msgspec.Struct, frozen=True, gc=False):
    """The result of restoring an entry, and the version that the key has now."""

    version: Version
    status: Literal["restored", "newer", "expired"]


EarlyResultCallback = Callable[[int, WriteResult | KvcoreError], None]
"""Called with the position and the result of a finished write, while other writes of the same call need more time."""


def check_write(write: Write, validator: EntryValidator, clock: HybridClock) -> None:
    """Raise `RequestError` if a write can never succeed."""
    validator.check_entry(write.key, write.value or b"")

    if write.expires_at_ms is not None:
        if write.ttl_s is not None:
            raise RequestError("a put can have either ttl or expires_at")
        if write.expires_at_ms < _YEAR_2000_MS:
            raise RequestError("expires_at is before the year 2000: leave it out if the key should not expire")
        check_expiry(write.expires_at_ms, clock.now_ms())
    elif write.ttl_s is not None:
        check_ttl(write.ttl_s)

    if write.idempotency_key and write.condition is None:
        raise RequestError("Idempotency-Key needs a condition: other writes are safe to repeat without it")


def check_ttl(ttl_s: int | None) -> None:
    """Raise `RequestError` if a TTL is out of range."""
    if ttl_s is not None and not 1 <= ttl_s <= MAX_TTL_S:
        raise RequestError(f"the ttl must be from 1 to {MAX_TTL_S} whole seconds")
