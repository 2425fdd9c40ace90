"""The results that the store saves for requests with an idempotency key, so that a retry gets the first result.

The *digest* of the caller and the idempotency key finds a saved result. The result begins with the *fingerprint* of its
request, which tells a retry from another request. All three are stored formats, so do not change them:
see `kvcore.node.commits.result_format`.

A saved result is small: about 60 bytes for each operation, plus `_MAX_VALUE_BYTES` of values or one error message. It
holds no whole keys, because the retry brings them. In place of the values that do not fit, it holds one checksum of
them all. A retry reads those values from their keys again, and returns them if the checksum still matches. Comparing
versions would not work: a renewal changes the version but not the value, and a transaction can give a key several
values under one version.
"""

import hashlib
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from msgspec import UNSET

from kvcore.backends.operations import Check, Get, Patch, TransactionRequest
from kvcore.backends.transactions import SavedResult
from kvcore.errors import (
    ConditionFailedError,
    CounterOverflowError,
    FailedCondition,
    IdempotencyKeyReusedError,
    KeyNotFoundError,
    KvcoreError,
    NotInHistoryError,
    RefusedByPluginError,
    ResponseTooLargeError,
    TooMuchWorkError,
    ValueTooLargeError,
    WrongTypeError,
)
from kvcore.model import JSON, Entry, Version
from kvcore.node.commits.result_format import (
    FINGERPRINT_BYTES,
    FailedConditions,
    SavedEntry,
    SavedError,
    Success,
    build_common_head,
    build_heads,
    decode_saved,
    encode_saved,
)
from kvcore.node.transactions.operations import (
    RevertRequest,
    TransactionOperation,
    TransactionResult,
    conditions_error,
    has_bounds,
)
from kvcore.wire.idempotency import result_ttl_s

_DIGEST_BYTES: Final = 16
_MAX_VALUE_BYTES: Final = 512
"""The maximum size of all values and media types in one result. Counters are always saved, and do not count."""
_MAX_MESSAGE_BYTES: Final = 400
_ERRORS: Final[dict[str, type[KvcoreError]]] = {
    "missing": KeyNotFoundError,
    "type": WrongTypeError,
    "overflow": CounterOverflowError,
    "value-size": ValueTooLargeError,
    "response-size": ResponseTooLargeError,
    "work": TooMuchWorkError,
    "refused": RefusedByPluginError,
    "history": NotInHistoryError,
}
"""The errors that are saved, because a retry could end differently. Failed conditions have their own format."""


def key_digest(request: TransactionRequest) -> bytes:
    """Return the digest under which the result of a request is saved, or empty bytes without an idempotency key."""
    return _hash((request.caller, request.idempotency_key))[:_DIGEST_BYTES] if request.idempotency_key else b""


def request_fingerprint(request: TransactionRequest, *, is_batch: bool) -> bytes:
    """Return a hash of a request's content. It is the same on every node."""
    if type(request) is RevertRequest:
        return _hash(request.description)[:FINGERPRINT_BYTES]

    content = is_batch, list(map(_describe, request.operations))
    return _hash(content)[:FINGERPRINT_BYTES]


def _hash(parts: tuple[object, ...]) -> bytes:
    return hashlib.sha256(msgspec.msgpack.encode(parts)).digest()


def _describe(operation: TransactionOperation) -> tuple[object, ...]:
    """Return the fields of an operation that go into the fingerprint of its request."""
    if isinstance(operation, Get):
        return "get", operation.key

    condition = (operation.condition.exists, operation.condition.version) if operation.condition else None
    if isinstance(operation, Check):
        return "check", operation.key, condition, operation.value
    if isinstance(operation, Patch):
        ttl = "keep" if operation.ttl_s is UNSET else operation.ttl_s
        fields = "patch", operation.key, condition, operation.increment, operation.merge, ttl
        return (*fields, operation.minimum, operation.maximum) if has_bounds(operation) else fields

    expiry = operation.ttl_s or operation.expires_at_ms  # the earliest valid time is far above the longest TTL
    return "write", operation.key, condition, operation.value, operation.media_type, expiry


def _size_bytes(entries: Sequence[Entry]) -> int:
    return sum(len(entry.value or b"") for entry in entries)


def _checksum(entries: Sequence[Entry]) -> bytes:
    checksum = hashlib.sha256()
    for entry in entries:
        value = entry.value or b""
        checksum.update(msgspec.msgpack.encode((entry.media_type, len(value))))
        checksum.update(value)
    return checksum.digest()[:_DIGEST_BYTES]


# --- saving -----------------------------------------------------------------------------------------------------------


def encode_result(result: TransactionResult, request: TransactionRequest, fingerprint: bytes) -> SavedResult:
    """Return the final result of a request as the store saves it."""
    operations = request.operations
    saved = _save_entries(result, operations) if isinstance(result, list) else _save_error(result, operations)
    return SavedResult(fingerprint + encode_saved(saved), result_ttl_s(request.idempotency_key))


def _save_entries(entries: Sequence[Entry | None], operations: Sequence[TransactionOperation]) -> Success:
    """Return the entries of a result in their saved form. Values that do not fit leave only a size and a checksum."""
    saved: list[SavedEntry | None] = []
    omitted: list[Entry] = []
    keys_with_values: list[str] = []
    free_bytes = _MAX_VALUE_BYTES

    for entry, operation in zip(entries, operations, strict=True):
        if entry is None:
            saved.append(None)
            continue

        version = bytes.fromhex(entry.version)
        media_type = None if entry.media_type == JSON else entry.media_type

        # A counter is always saved. Any other value is saved only if it still fits.
        if entry.value is not None and not (isinstance(operation, Patch) and operation.increment is not None):
            size_bytes = len(entry.value) + len(media_type or "")
            if size_bytes > free_bytes:
                omitted.append(entry)
                saved.append(SavedEntry(version, None, entry.expires_at_ms))
                continue
            free_bytes -= size_bytes

        saved.append(SavedEntry(version, entry.value, entry.expires_at_ms, media_type))
        if entry.value:
            keys_with_values.append(operation.key)

    heads = build_heads(keys_with_values)
    return Success(saved, _size_bytes(omitted), _checksum(omitted), heads) if omitted else Success(saved, heads=heads)


def _save_error(error: KvcoreError, operations: Sequence[TransactionOperation]) -> FailedConditions | SavedError:
    if isinstance(error, ConditionFailedError):
        failures = error.operations or (FailedCondition(0, "", error.version),)
        versions = {failure.index: bytes.fromhex(failure.version or "") for failure in failures}
        first = operations[failures[0].index]
        if has_bounds(first):
            return FailedConditions(versions, str(error), build_common_head([first.key]))
        return FailedConditions(versions)

    return SavedError(
        next(kind for kind in _ERRORS if isinstance(error, _ERRORS[kind])),
        str(error).encode()[:_MAX_MESSAGE_BYTES].decode(errors="ignore"),
        error.limit_bytes if isinstance(error, ValueTooLargeError) else 0,
        build_common_head(operation.key for operation in operations),
    )


# --- retries ----------------------------------------------------------------------------------------------------------


def decode_result(
    encoded: bytes, request: TransactionRequest, fingerprint: bytes, read: Callable[[str], Entry], *, is_batch: bool
) -> TransactionResult:
    """Return the result that `encode_result` has encoded, or an error if it belongs to another request.

    `read` returns the current entry of a key. The values that were left out share one checksum. So if one of them has
    changed, none is returned, and their entries have only a version.
    """
    if not encoded.startswith(fingerprint):
        return IdempotencyKeyReusedError(
            "this Idempotency-Key belongs to another request, so nothing was changed:"
            " use a new key for a new request, and send a retry exactly as before"
        )

    saved = decode_saved(memoryview(encoded)[len(fingerprint) :])
    if isinstance(saved, Success):
        return _load_entries(saved, request.operations, read)
    if isinstance(saved, FailedConditions):
        failures = [
            FailedCondition(index, request.operations[index].key, version.hex() or None)
            for index, version in saved.versions.items()
        ]
        return conditions_error(failures, is_batch=is_batch, message=saved.message)

    error_type = _ERRORS[saved.kind]
    if error_type is ValueTooLargeError:
        return ValueTooLargeError(saved.message, limit_bytes=saved.limit_bytes)
    return error_type(saved.message)


def _load_entries(
    saved: Success, operations: Sequence[TransactionOperation], read: Callable[[str], Entry]
) -> list[Entry | None]:
    """Return the entries of a saved result. `read` finds the values that were left out, if none has changed."""
    entries: list[Entry | None] = []
    candidates: dict[int, Entry] = {}  # the current values in place of the omitted ones, by index

    for index, (item, operation) in enumerate(zip(saved.entries, operations, strict=True)):
        if item is None:
            entries.append(None)
            continue

        version = Version(item.version.hex())
        # Only reads and patches return values, so for other operations None is the real result.
        is_value_omitted = item.value is None and isinstance(operation, (Get, Patch))
        if is_value_omitted:
            current = read(operation.key)
            candidates[index] = Entry(version, current.value, current.media_type, item.expires_at_ms)
            entries.append(Entry(version))
        else:
            media_type = JSON if item.media_type is None else item.media_type
            entries.append(Entry(version, item.value, media_type, item.expires_at_ms))

    found = list(candidates.values())
    # Compare the size first, so that a retry never hashes more bytes than its first attempt did.
    if found and _size_bytes(found) == saved.omitted_bytes and _checksum(found) == saved.omitted_checksum:
        return [candidates.get(index, entry) for index, entry in enumerate(entries)]
    return entries
