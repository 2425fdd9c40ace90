"""The operations of batches and transactions, their JSON, and their results."""

from collections.abc import Callable, Iterable, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import UNSET

from kvcore.client._calls.pages import restore_values
from kvcore.client._calls.responses import (
    ReceivedResponse,
    name_failed_key,
    parse_json,
    raise_for_status,
    to_error,
    unexpected_response_error,
)
from kvcore.client._calls.retry import Call
from kvcore.client._values.arguments import (
    build_embedded_value,
    build_query,
    encode_body,
    to_expiry,
    to_int,
    to_optional_str,
    to_str,
    to_whole_seconds,
)
from kvcore.errors import KvcoreError, RequestError, ResponseTooLargeError, ValueGoneError
from kvcore.model import JSON, Ack
from kvcore.wire import batch as wire
from kvcore.wire.decoding import json_decoder
from kvcore.wire.kv import Value
from kvcore.wire.problems import Problem

_encode: Final = msgspec.json.Encoder().encode


class Written(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a write or delete.

    `stored` is True if the store has it, and False if a durable queue has it. `created` is True for a write with
    `if_absent`.
    """

    key: str
    version: str
    stored: bool
    created: bool = False


class _Returns[R](msgspec.Struct, frozen=True):
    """Tells type checkers the type of an operation's result. See `transaction_types`."""

    if TYPE_CHECKING:

        def _get_result_type(self) -> R: ...


class Put(_Returns[Written], frozen=True):
    """Write a value, as `Client.put` does. `idempotency_key` is not created for you."""

    key: str
    value: Any
    media_type: str | None = None
    ttl_s: float | timedelta | None = None
    if_match: str | None = None
    if_absent: bool = False
    idempotency_key: str | None = None
    expires_at: datetime | None = None


class Get(_Returns[Value | None], frozen=True):
    """Read a value, as `Client.get` does."""

    key: str


class Delete(_Returns[Written], frozen=True):
    """Delete a key, as `Client.delete` does. `idempotency_key` is not created for you."""

    key: str
    if_match: str | None = None
    idempotency_key: str | None = None


class Increment(_Returns[Value], frozen=True):
    """Add to a counter, as `Client.increment` does."""

    key: str
    by: int = 1
    ttl_s: float | timedelta | None = None
    if_match: str | None = None
    if_absent: bool = False
    idempotency_key: str | None = None
    minimum: int | None = None
    maximum: int | None = None


class Merge(_Returns[Value], frozen=True):
    """Change members of a JSON object, as `Client.merge` does."""

    key: str
    patch: Any
    ttl_s: float | timedelta | None = None
    if_match: str | None = None
    if_absent: bool = False
    idempotency_key: str | None = None


class Expire(_Returns[Value], frozen=True):
    """Set or remove the expiry of a key, as `Client.expire` does."""

    key: str
    ttl_s: float | timedelta | None
    if_match: str | None = None
    idempotency_key: str | None = None


class Check(_Returns[None], frozen=True):
    """A condition of a transaction. Pass exactly one of these.

    `if_match`: the key has this version, or exists at all ("*").
    `if_absent`: the key does not exist.
    `value`: the key has these bytes, or this JSON value. The order of members does not matter.
    """

    key: str
    if_match: str | None = None
    if_absent: bool = False
    value: Any = UNSET


Patch = Increment | Merge | Expire
Operation = Put | Get | Delete | Patch | Check

Result = Written | Value | KvcoreError | None
"""`Written` for a `Put` or `Delete`, the value for a `Get` or a patch, and None for a `Check` or a missing key."""


def encode_operation(operation: Operation) -> bytes:
    """Return the JSON of an operation.

    Raises:
        RequestError, TypeError: the operation is invalid.
    """
    key = to_str("key", operation.key)
    if isinstance(operation, Get):
        return encode_json(key, wire.GetOperation(key=key))
    return encode_json(key, _build_operation(key, operation))


def encode_json(key: str, document: object) -> bytes:
    """Return the JSON of a document that contains a key.

    Raises:
        RequestError: the key is not valid Unicode.
    """
    try:
        return _encode(document)
    except UnicodeEncodeError:
        raise RequestError(f"the key {key!r} is not valid Unicode") from None


def build_patch(patch: Patch) -> dict[str, Any]:
    """Return the members that say what a patch changes."""
    ttl_s = to_whole_seconds("ttl_s", patch.ttl_s)
    if isinstance(patch, Expire):
        return {"ttl": ttl_s}

    members: dict[str, Any] = {} if ttl_s is None else {"ttl": ttl_s}
    if isinstance(patch, Increment):
        if patch.minimum is not None:
            members["minimum"] = to_int("minimum", patch.minimum)
        if patch.maximum is not None:
            members["maximum"] = to_int("maximum", patch.maximum)
        return members | {"increment": to_int("by", patch.by)}

    body, media_type = encode_body(patch.patch, None)
    if media_type != JSON:
        raise RequestError("a merge patch must be a JSON object, not bytes")
    return members | {"merge": build_embedded_value(patch.key, body.strip(), JSON)["json_value"]}


def _build_operation(key: str, operation: Put | Delete | Patch | Check) -> wire.BatchOperation:
    """Return an operation in the form that `POST /batch` takes."""
    members: dict[str, Any] = {"key": key, "if_match": to_optional_str("if_match", operation.if_match)}
    if not isinstance(operation, (Delete, Expire)) and operation.if_absent:
        members["if_none_match"] = "*"

    if isinstance(operation, Check):
        if operation.value is not UNSET:
            members |= build_embedded_value(key, *encode_body(operation.value, None))
        return wire.CheckOperation(**members)

    members["idempotency_key"] = to_optional_str("idempotency_key", operation.idempotency_key)
    if isinstance(operation, Delete):
        return wire.DeleteOperation(**members)

    if isinstance(operation, Put):
        body, media_type = encode_body(operation.value, operation.media_type)
        members |= build_embedded_value(key, body, media_type)
        return wire.PutOperation(
            media_type=media_type if "binary_value" in members else None,
            ttl=to_whole_seconds("ttl_s", operation.ttl_s),
            expires_at=to_expiry(operation.expires_at),
            **members,
        )

    return wire.PatchOperation(**members, **build_patch(operation))


def build_batch_body(payloads: Iterable[bytes], *, is_atomic: bool = False) -> bytes:
    """Return the body for encoded operations. It copies each operation only once."""
    opening = b'{"atomic":true,"operations":[' if is_atomic else b'{"operations":['
    parts = [part for payload in payloads for part in (b",", payload)]
    parts[:1] = [opening]  # replaces the comma before the first operation
    return b"".join([*parts, b"]}"])


def build_batch_call[T](
    payloads: Sequence[bytes], parse: Callable[[ReceivedResponse], T], *, ack: Ack | None, from_store: bool
) -> Call[T]:
    """Return the request for encoded operations that are not a transaction."""
    return Call(
        method="POST",
        target="/batch" + build_query(ack=ack),
        headers={"Content-Type": JSON} | ({"Cache-Control": "no-cache"} if from_store else {}),
        body=build_batch_body(payloads),
        parse=parse,
    )


def parse_results(
    operations: Sequence[Operation], response: ReceivedResponse, *, exact_values: bool = False
) -> list[Result]:
    """Return the result of each operation, or raise the error of the whole request.

    A parser drops the white space around a JSON value. With `exact_values`, the result of such a read is a
    `ResponseTooLargeError`, so that `needs_single_read` makes the caller read the exact bytes. A transaction cannot
    read again, so its values are restored from the response.
    """
    raise_for_status(response)
    items = parse_json(response, wire.BatchResults).data
    if len(items) != len(operations):
        raise unexpected_response_error(response)
    if not exact_values and any(item.size for item in items):
        items = restore_values(items, [item.size or 0 for item in items], response)

    return [
        # The node sends `size` only for a JSON value with white space around it.
        ResponseTooLargeError() if exact_values and item.size else _parse_result(operation, item)
        for operation, item in zip(operations, items, strict=True)
    ]


def needs_single_read(result: object, min_version: str) -> bool:
    """Return True if a read in a batch has not returned the exact value, or may be older than `min_version`."""
    if isinstance(result, Value):
        return result.version < min_version
    return isinstance(result, ResponseTooLargeError) or (result is None and bool(min_version))


def value_gone_error(version: str) -> ValueGoneError:
    """Return the error for a response with `value_gone`."""
    message = "the request has succeeded earlier, but its value was erased, or was large and has changed since"
    return ValueGoneError(message, version=version)


def _parse_result(operation: Operation, item: wire.BatchResult) -> Result:
    """Convert the node's result for one operation. An error is returned, not raised."""
    if isinstance(operation, Check):
        return None

    if item.problem:
        problem = json_decoder(Problem).decode(item.problem)
        if problem.type == "/problems/key-not-found" and isinstance(operation, Get):
            return None
        return name_failed_key(to_error(problem), operation.key)

    version = item.version or ""
    if item.value_gone:
        return value_gone_error(version)
    # Puts, deletes and patches have a `detail`. A patch returns its new value, as a read does.
    if item.detail and not isinstance(operation, Patch):
        return Written(key=item.key, version=version, stored=item.detail == "stored", created=item.status == 201)
    return item.to_value(item.media_type or "", version, item.expires_at or None)
