"""What the store keeps for requests with an idempotency key. Digests, fingerprints and results are stored formats."""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec
from msgspec import UNSET

from kvcore.errors import (
    ConditionFailedError,
    CounterOverflowError,
    FailedCondition,
    IdempotencyKeyReusedError,
    KeyNotFoundError,
    KvcoreError,
    ResponseTooLargeError,
    TooMuchWorkError,
    ValueTooLargeError,
    WrongTypeError,
)
from kvcore.model import Entry
from kvcore.node.transactions.operations import Check, Get, Operation, Patch, TransactionRequest, TransactionResult

__all__ = ("decode_result", "encode_result", "key_digest", "request_fingerprint")

_FINGERPRINT_BYTES: Final = 16
_ERRORS: Final[dict[str, type[KvcoreError]]] = {
    "condition": ConditionFailedError,
    "missing": KeyNotFoundError,
    "type": WrongTypeError,
    "overflow": CounterOverflowError,
    "value-size": ValueTooLargeError,
    "response-size": ResponseTooLargeError,
    "work": TooMuchWorkError,
}
"""The errors that depend on what the store has, so that a retry could end differently."""


class _SavedError(msgspec.Struct, omit_defaults=True):
    kind: str
    message: str
    version: str | None = None
    operations: list[tuple[int, str, str | None]] = []
    limit_bytes: int = 0


_DECODER: Final[msgspec.msgpack.Decoder[list[Entry | None] | _SavedError]] = msgspec.msgpack.Decoder(
    list[Entry | None] | _SavedError
)


def key_digest(request: TransactionRequest) -> bytes:
    """Return the digest under which the result of a request is saved, or nothing without an idempotency key."""
    return _hash((request.caller, request.idempotency_key)) if request.idempotency_key else b""


def request_fingerprint(request: TransactionRequest, *, is_batch: bool) -> bytes:
    """Return what tells a retry from another request with the same idempotency key. It is the same on every node."""
    return _hash((is_batch, list(map(_describe, request.operations))))[:_FINGERPRINT_BYTES]


def _hash(parts: tuple[object, ...]) -> bytes:
    return hashlib.sha256(msgspec.msgpack.encode(parts)).digest()


def _describe(operation: Operation) -> tuple[object, ...]:
    if isinstance(operation, Get):
        return "get", operation.key
    condition = operation.condition and (operation.condition.exists, operation.condition.version)
    if isinstance(operation, Check):
        return "check", operation.key, condition, operation.value
    if isinstance(operation, Patch):
        ttl = "keep" if operation.ttl_s is UNSET else operation.ttl_s
        return "patch", operation.key, condition, operation.increment, operation.merge, ttl
    return "write", operation.key, condition, operation.value, operation.media_type, operation.ttl_s


def encode_result(result: TransactionResult, fingerprint: bytes) -> bytes:
    """Return the final result of a request as the store saves it."""
    return fingerprint + msgspec.msgpack.encode(result if isinstance(result, list) else _build_saved_error(result))


def _build_saved_error(result: KvcoreError) -> _SavedError:
    saved = _SavedError(next(kind for kind in _ERRORS if isinstance(result, _ERRORS[kind])), str(result))
    if isinstance(result, ConditionFailedError):
        saved.version = result.version
        saved.operations = [(failure.index, failure.key, failure.version) for failure in result.operations]
    elif isinstance(result, ValueTooLargeError):
        saved.limit_bytes = result.limit_bytes
    return saved


def decode_result(encoded: bytes, fingerprint: bytes) -> TransactionResult:
    """Return the result that `encode_result` has encoded, or an error if it is that of another request."""
    if not encoded.startswith(fingerprint):
        return IdempotencyKeyReusedError(
            "this Idempotency-Key belongs to another request, so nothing was changed:"
            " use a new key for a new request, and send a retry exactly as before"
        )
    saved = _DECODER.decode(memoryview(encoded)[len(fingerprint) :])
    if isinstance(saved, list):
        return saved
    error_type = _ERRORS[saved.kind]
    if error_type is ConditionFailedError:
        operations = tuple(FailedCondition(*failure) for failure in saved.operations)
        return ConditionFailedError(saved.message, version=saved.version, operations=operations)
    if error_type is ValueTooLargeError:
        return ValueTooLargeError(saved.message, limit_bytes=saved.limit_bytes)
    return error_type(saved.message)
