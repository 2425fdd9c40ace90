"""The digests and results that the store keeps for transactions with an idempotency key. Both are stored formats."""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec
from msgspec import UNSET

from kvcore.errors import (
    ConditionFailedError,
    CounterOverflowError,
    FailedCondition,
    KeyNotFoundError,
    KvcoreError,
    ResponseTooLargeError,
    ValueTooLargeError,
    WrongTypeError,
)
from kvcore.model import Entry
from kvcore.node.transactions.operations import Check, Get, Operation, Patch, TransactionRequest, TransactionResult

__all__ = ("decode_result", "encode_result", "transaction_digest")

_ERRORS: Final[dict[str, type[KvcoreError]]] = {
    "condition": ConditionFailedError,
    "missing": KeyNotFoundError,
    "type": WrongTypeError,
    "overflow": CounterOverflowError,
    "value-size": ValueTooLargeError,
    "response-size": ResponseTooLargeError,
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


def transaction_digest(request: TransactionRequest) -> bytes:
    """Return a digest that is the same for the same request on every node, or nothing without an idempotency key."""
    if not request.idempotency_key:
        return b""
    # The digest of a conditional write has more parts, so the two never match.
    parts = (request.caller, request.idempotency_key, list(map(_digest_parts, request.operations)))
    return hashlib.sha256(msgspec.msgpack.encode(parts)).digest()


def _digest_parts(operation: Operation) -> tuple[object, ...]:
    if isinstance(operation, Get):
        return "get", operation.key
    if isinstance(operation, Check):
        return "check", operation.key, operation.expected, operation.value
    if isinstance(operation, Patch):
        ttl = "keep" if operation.ttl_s is UNSET else operation.ttl_s
        return "patch", operation.key, operation.expected, operation.increment, operation.merge, ttl
    return "write", operation.key, operation.expected, operation.value, operation.media_type, operation.ttl_s


def encode_result(result: TransactionResult) -> bytes:
    """Return a final result as the store saves it."""
    if isinstance(result, list):
        return msgspec.msgpack.encode(result)
    saved = _SavedError(next(kind for kind in _ERRORS if isinstance(result, _ERRORS[kind])), str(result))
    if isinstance(result, ConditionFailedError):
        saved.version = result.version
        saved.operations = [(failure.index, failure.key, failure.version) for failure in result.operations]
    elif isinstance(result, ValueTooLargeError):
        saved.limit_bytes = result.limit_bytes
    return msgspec.msgpack.encode(saved)


def decode_result(encoded: bytes) -> TransactionResult:
    """Return the result that `encode_result` has encoded."""
    saved = _DECODER.decode(encoded)
    if isinstance(saved, list):
        return saved
    error_type = _ERRORS[saved.kind]
    if error_type is ConditionFailedError:
        operations = tuple(FailedCondition(*failure) for failure in saved.operations)
        return ConditionFailedError(saved.message, version=saved.version, operations=operations)
    if error_type is ValueTooLargeError:
        return ValueTooLargeError(saved.message, limit_bytes=saved.limit_bytes)
    return error_type(saved.message)
