"""The validation of a write, and the results that plugins do not see. No I/O."""

from typing import Final, Literal

import msgspec

from kvcore.backends.operations import Write
from kvcore.errors import RequestError
from kvcore.model import MAX_TTL_S, Version
from kvcore.node.clock import HybridClock
from kvcore.wire.validation.entries import EntryValidator, check_expiry

_YEAR_2000_MS: Final = 946_684_800_000
"""An earlier expiry is a mistake that would delete the key, such as the zero time of Go, or `new Date(seconds)`."""


class RestoreStatus(msgspec.Struct, frozen=True, gc=False):
    """The result of restoring an entry, and the version that the key has now."""

    version: Version
    status: Literal["restored", "newer", "expired"]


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
