"""The steps of `PUT`, `DELETE` and `PATCH`, which the handlers and the fast path share. Batches use some too.

Each kind of request has a step before its body is read (`check_…_head`), and one after (`build_…`). All authorization
is in these steps. They raise `ForbiddenError` or `InvalidRequestError`.
"""

from typing import Any, Final, Literal

import msgspec
from msgspec import UNSET, Raw, UnsetType

from kvcore.backends.authenticator import Grant
from kvcore.backends.operations import Condition, Patch, Requester, Write, WriteResult
from kvcore.errors import KvcoreError
from kvcore.http.headers import WriteHeaders
from kvcore.http.problems import problem_response
from kvcore.http.responses import Response, json_response
from kvcore.model import JSON, Ack, Entry, to_datetime, to_unix_ms
from kvcore.wire.batch import PatchOperation
from kvcore.wire.kv import PatchData, PatchedValue, PatchResponse, PutData, RawPutQuery, embed_value
from kvcore.wire.validation.bounds import check_bounds
from kvcore.wire.validation.entries import parse_media_type
from kvcore.wire.validation.errors import InvalidRequestError
from kvcore.wire.validation.strict_json import check_json

_encode: Final = msgspec.json.Encoder().encode

# --- PUT and DELETE ---------------------------------------------------------------------------------------------------


def check_json_write_head(grant: Grant) -> None:
    """Check a `PUT /kv`. Its key is in the body, so only the scope is known."""
    grant.check_scope("write")


def build_json_write(
    data: PutData, grant: Grant, headers: WriteHeaders, traceparent: str = "", requester: Requester | None = None
) -> Write:
    """Return the write that a `PUT /kv` requests."""
    grant.check("write", data.key)
    return Write(
        data.key,
        bytes(data.value),
        JSON,
        data.ttl,
        headers.condition,
        headers.idempotency_key,
        traceparent,
        requester,
        to_unix_ms(data.expires_at),
    )


def check_raw_write_head(key: str, content_type: bytes, grant: Grant) -> str:
    """Check a `PUT /kv/{key}` or `PUT /raw`, and return the media type of its value."""
    media_type = parse_media_type(content_type)
    grant.check("write", key)
    return media_type


def build_raw_write(
    value: bytes,
    key: str,
    media_type: str,
    query: RawPutQuery,
    headers: WriteHeaders,
    traceparent: str = "",
    requester: Requester | None = None,
) -> Write:
    """Return the write that a `PUT /kv/{key}` or `PUT /raw` requests. This parses the value if it is JSON."""
    if media_type == JSON:
        check_json(value)
    return Write(
        key,
        value,
        media_type,
        query.ttl,
        headers.condition,
        headers.idempotency_key,
        traceparent,
        requester,
        to_unix_ms(query.expires_at),
    )


def build_delete(
    key: str, grant: Grant, headers: WriteHeaders, traceparent: str = "", requester: Requester | None = None
) -> Write:
    """Return the write that a `DELETE` requests, in any of its three forms."""
    grant.check("write", key)
    return Write(
        key,
        condition=headers.condition,
        idempotency_key=headers.idempotency_key,
        traceparent=traceparent,
        requester=requester,
    )


def build_write_response(
    key: str, condition: Condition | None, result: WriteResult | KvcoreError, is_put: bool
) -> Response:
    """Return the response to a write or a delete."""
    if not isinstance(result, WriteResult):
        return problem_response(result)

    version = result.version.encode()
    body = b'{"data":{"key":%s,"version":"%s"},"detail":"%s"}' % (
        _encode(key),
        version,
        b"stored" if result.stored else b"queued",
    )
    headers = b'etag: "%s"\r\ncontent-type: application/json\r\ncontent-length: %d\r\n' % (version, len(body))
    return Response(write_status(condition, result, is_put), headers, body)


def write_status(condition: Condition | None, result: WriteResult, is_put: bool) -> Literal[200, 201, 202]:
    """Return the status of a write. It is 201 if a put had the condition that the key does not exist."""
    if is_put and condition is not None and not condition.exists:
        return 201
    return 200 if result.stored else 202


# --- PATCH ------------------------------------------------------------------------------------------------------------


def check_patch_head(grant: Grant, ack: Ack | None) -> None:
    """Check a `PATCH`."""
    grant.check_scope("read")  # the response has the value
    grant.check_scope("write")
    require_stored(ack)


def require_stored(ack: Ack | None) -> None:
    """Raise InvalidRequestError if a patch or a transaction asks for the queue."""
    if ack == "accepted":
        raise InvalidRequestError("patches and transactions are always stored: remove ack=accepted")


def build_patch(data: PatchData, grant: Grant, headers: WriteHeaders, requester: Requester | None = None) -> Patch:
    """Return the patch that a `PATCH /kv` requests."""
    grant.check("write", data.key)
    return convert_patch(data, headers.condition, headers.idempotency_key, requester)


def convert_patch(
    data: PatchData | PatchOperation,
    condition: Condition | None,
    idempotency_key: bytes,
    requester: Requester | None = None,
) -> Patch:
    """Convert the body of a patch, or an operation of a batch, to a `Patch`. Its JSON must have been checked.

    Raises:
        InvalidRequestError: the patch changes nothing, has both `increment` and `merge`, or has invalid bounds.
    """
    increment = None if isinstance(data.increment, UnsetType) else data.increment
    merge = bytes(data.merge) if isinstance(data.merge, Raw) else None
    minimum = None if data.minimum is UNSET else data.minimum
    maximum = None if data.maximum is UNSET else data.maximum

    check_bounds(increment, minimum, maximum)
    if increment is not None and merge is not None:
        raise InvalidRequestError("a patch can have either increment or merge: keep a counter in a separate key")
    if increment is None and merge is None and data.ttl is UNSET:
        raise InvalidRequestError("a patch needs increment, merge or ttl")

    return Patch(
        data.key,
        increment,
        merge,
        data.ttl,
        condition,
        idempotency_key,
        is_merge_checked=True,
        requester=requester,
        minimum=minimum,
        maximum=maximum,
    )


def build_patch_response(patch: Patch, result: Entry | KvcoreError) -> Response:
    """Return the response to a `PATCH`."""
    if isinstance(result, KvcoreError):
        return problem_response(result)
    body = PatchResponse(PatchedValue(key=patch.key, **embed_entry(result)), "stored")
    return json_response(body, b'etag: "%s"\r\n' % result.version.encode())


def embed_entry(entry: Entry) -> dict[str, Any]:
    """Return the members of a response that describe an entry with its value.

    If a large value has changed since the first attempt of a request, the response to a retry leaves the value out.
    """
    if entry.value is None:
        return {"version": entry.version, "value_gone": True}
    return {
        "version": entry.version,
        "media_type": entry.media_type,
        "expires_at": to_datetime(entry.expires_at_ms),
        **embed_value(entry.value, as_json=entry.media_type == JSON),
    }
