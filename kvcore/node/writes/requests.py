"""A write, its state between attempts, and its results. No I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Literal

import msgspec

from kvcore.errors import ConditionFailedError, KvcoreError, RejectedError, RequestError, UnavailableError
from kvcore.model import JSON, MAX_TTL_S, ZERO, ApplyResult, ApplyStatus, Mutation, Version

__all__ = (
    "EarlyResultCallback",
    "PendingWrite",
    "RestoreStatus",
    "Write",
    "WriteResult",
    "build_final_result",
    "build_write_error",
    "check_ttl",
    "condition_failed_error",
    "idempotency_digest",
)


class Write(msgspec.Struct, frozen=True, gc=False):
    """A put, or a delete if `value` is None.

    `ttl_s` is in whole seconds. `expected` makes the write conditional (see `Mutation`). With an `idempotency_key`, a
    conditional write that is sent again gets its original result, from any node. `traceparent` is the trace of
    the write, if it is not that of the current task.
    """

    key: str
    value: bytes | None = None
    media_type: str = JSON
    ttl_s: int | None = None
    expected: Version | None = None
    idempotency_key: bytes = b""
    traceparent: str = ""


class WriteResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a write: its version, and whether the store has it. If not, a queue will bring it there."""

    version: Version
    stored: bool


class RestoreStatus(msgspec.Struct, frozen=True, gc=False):
    """The result of restoring an entry, and the version that the key has now."""

    version: Version
    status: Literal["restored", "newer", "expired"]


EarlyResultCallback = Callable[[int, WriteResult], None]


class PendingWrite(msgspec.Struct, gc=False):
    """A write that is in progress.

    Attributes:
        cached_version: The version in the cache before this attempt.
        stored_version: A version that the store is known to have reached.
        was_superseded: An attempt was superseded.
        store_was_behind: An attempt found an older version in the store than the expected one.
        condition_failed: The condition has failed, but the store has not remembered that for the idempotency key yet.
        in_doubt: An attempt may have been applied, or may still be.
    """

    write: Write
    position: int
    result: WriteResult | KvcoreError | None = None
    cached_version: Version = ZERO
    stored_version: Version = ZERO
    was_superseded: bool = False
    store_was_behind: bool = False
    condition_failed: bool = False
    in_doubt: bool = False


def check_ttl(ttl_s: int | None) -> None:
    """Raise `RequestError` if a TTL is out of range."""
    if ttl_s is not None and not 1 <= ttl_s <= MAX_TTL_S:
        raise RequestError(f"the ttl must be from 1 to {MAX_TTL_S} whole seconds")


def idempotency_digest(write: Write, caller: str) -> bytes:
    """Return a digest that is the same for the same request, whenever and to whichever node it is sent."""
    if not write.idempotency_key:
        return b""
    operation = ("DELETE",) if write.value is None else ("PUT", write.value, write.media_type, write.ttl_s)
    parts = (caller, write.idempotency_key, write.key, write.expected, *operation)
    return hashlib.sha256(msgspec.msgpack.encode(parts)).digest()


def build_final_result(mutation: Mutation, result: ApplyResult, expected: Version | None) -> WriteResult | KvcoreError:
    """Return the result of a write that the store did not report as applied, and that is not sent again."""
    if result.status is ApplyStatus.CONFLICT:
        # A store that lags behind the cache may have the expected version: it is not the one to go on with.
        is_known = result.exists and result.version != expected
        return condition_failed_error(result.version if is_known else None)
    if result.status is ApplyStatus.REJECTED:
        return RejectedError(f"the store refuses this write: {result.reason}")
    if result.status is ApplyStatus.UNKNOWN:
        return UnavailableError("the write was sent twice, and may have been applied and overwritten since")
    return WriteResult(mutation.version, stored=True)  # a concurrent write has replaced it


def condition_failed_error(version: str | None) -> ConditionFailedError:
    """Return the error for a failed condition. None: the key does not exist, or its version is not known."""
    detail = f"the key has version {version}" if version else "Key not found, or no longer at the expected version"
    return ConditionFailedError(f"the condition does not hold: {detail}", version=version)


def build_write_error(pending: PendingWrite) -> KvcoreError:
    """Return the error of a write, with advice if it may have happened."""
    error = pending.result
    if not isinstance(error, KvcoreError):  # the deadline has passed between two attempts
        error = UnavailableError("the write did not succeed in time: try again", outcome="not-applied")
    if isinstance(error, UnavailableError):
        error = error.after(may_have_applied=pending.in_doubt)
        if error.outcome == "unknown":
            return error.with_message(f"{error}; {_retry_advice(pending.write)}")
    return error


def _retry_advice(write: Write) -> str:
    """Return what to do about a write that may have happened. Sent again, a condition may fail because of the write itself."""
    if write.expected is None:
        return "sending it again is safe"
    if write.idempotency_key:
        return "sending it again with the same Idempotency-Key is safe"
    return "read the key before sending it again"
