"""One key: `/kv` with JSON values, and `/kv/{key}` or `/raw` with any bytes.

Most of these requests never reach the handlers here, because `kvcore.http.server.fast_path` serves them.
"""

import re
import time
from functools import lru_cache
from typing import Any, Final, cast

import msgspec
from litestar import Controller
from litestar.types import HTTPScope
from msgspec import Raw

from kvcore.backends.authenticator import Grant, Scope
from kvcore.backends.operations import Patch, ReadResult, Write
from kvcore.errors import ConditionFailedError, KvcoreError
from kvcore.http.auth import RequestAuthorizer, get_grant, set_request_key
from kvcore.http.bodies import Body
from kvcore.http.endpoint import endpoint
from kvcore.http.headers import http_date, if_match_holds, parse_read_headers, parse_write_headers, split_if_match
from kvcore.http.problems import KEY_NOT_FOUND, problem
from kvcore.http.ranges import select_range
from kvcore.http.requests import RAW_PREFIX, AnyRequest, parse_patch, parse_put
from kvcore.http.responses import Response, make_response
from kvcore.http.scope import DEPENDENCIES, IS_HEAD
from kvcore.http.writes import (
    build_delete,
    build_json_write,
    build_patch,
    build_patch_response,
    build_raw_write,
    build_write_response,
    check_json_write_head,
    check_patch_head,
    check_raw_write_head,
)
from kvcore.model import JSON, ZERO, Ack, Version, to_datetime, version_ms
from kvcore.node.service import KeyValueService
from kvcore.wire.kv import (
    MERGE_PATCH,
    DeleteQuery,
    KeyDeleteQuery,
    KeyPath,
    KeyRawPutQuery,
    KeyReadQuery,
    PatchBody,
    PatchResponse,
    PutBody,
    RawPutQuery,
    RawReadHeaders,
    ReadConditions,
    ReadQuery,
    ValueResponse,
    WriteConditions,
    WriteQuery,
    WriteResponse,
)
from kvcore.wire.validation.strict_json import check_json

_RAW_PATH: Final = RAW_PREFIX + "{key}"
_encode = msgspec.json.Encoder().encode
_CACHE_CONTROL: Final = b"cache-control: no-cache, no-transform\r\n"
"""Asks proxies to pass a value unchanged, because some of them remove the ETag from a response that they compress."""
_CACHE_STATUS: Final = {
    "hit": b"cache-status: kvcore; hit\r\n" + _CACHE_CONTROL,
    "unconfirmed": b"cache-status: kvcore; hit; detail=unconfirmed\r\n" + _CACHE_CONTROL,
    "miss": b"cache-status: kvcore; fwd=miss\r\n" + _CACHE_CONTROL,
    "stale": b"cache-status: kvcore; fwd=stale\r\n" + _CACHE_CONTROL,
    "bypass": b"cache-status: kvcore; fwd=bypass\r\n" + _CACHE_CONTROL,
}
_SANDBOX: Final = b"content-security-policy: sandbox; default-src 'none'\r\n"
"""Keeps a browser from running a script that somebody stored as a value."""
_RAW_HEADERS: Final = b"accept-ranges: bytes\r\n" + _SANDBOX
_WHOLE_RAW_HEADERS: Final = _RAW_HEADERS + b"value-size: %d\r\n"
"""A proxy can drop `Content-Length`, and die within the body. A client must not take 123 for 123456 then."""
_VALIDATORS: Final = b'etag: "%s"\r\nlast-modified: %s\r\n'
_BEFORE_VALUE: Final = b'{"data":{"value":'
_AFTER_VALUE: Final = b"}}"
_ENVELOPE_BYTES: Final = len(_BEFORE_VALUE + _AFTER_VALUE)
_CONTROL_CHARS: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_PUT_RESPONSES: Final = {200: WriteResponse, 201: WriteResponse, 202: WriteResponse}
_DELETE_RESPONSES: Final = {200: WriteResponse, 202: WriteResponse}


class JsonValueController(Controller):
    """One key with a JSON value."""

    tags = ("keys",)

    @endpoint(
        "PUT",
        "/kv",
        operation_id="putValue",
        access="token",
        headers=WriteConditions,
        responses=_PUT_RESPONSES,
    )
    async def put_value(
        self, request: AnyRequest, query: WriteQuery, body: Body[PutBody], service: KeyValueService
    ) -> Response:
        """Write a JSON value.

        201: `If-None-Match: *` created the key. 202: a durable queue has the write, and the store will have it soon.
        """
        grant = get_grant(request.scope)
        headers = parse_write_headers(request.scope["headers"])
        check_json_write_head(grant)

        data = await body.parse_envelope(parse_put)
        set_request_key(request.scope, data.key)
        return await _write(service, build_json_write(data, grant, headers), query.ack, grant)

    @endpoint(
        "GET",
        "/kv",
        operation_id="getValue",
        access="token",
        headers=ReadConditions,
        responses={200: ValueResponse, 304: None},
    )
    async def get_value(self, request: AnyRequest, query: KeyReadQuery, service: KeyValueService) -> Response:
        """Read a JSON value.

        The `ETag` header has the version of the key.
        """
        return await _read(service, request.scope, query.key, query, is_raw=False)

    @endpoint(
        "DELETE",
        "/kv",
        operation_id="deleteValue",
        access="token",
        headers=WriteConditions,
        responses=_DELETE_RESPONSES,
    )
    async def delete_value(self, request: AnyRequest, query: KeyDeleteQuery, service: KeyValueService) -> Response:
        """Delete a key.

        Deleting a key that does not exist succeeds.
        """
        return await _delete(service, request.scope, query.key, query.ack)

    @endpoint(
        "PATCH",
        "/kv",
        operation_id="patchValue",
        access="token",
        headers=WriteConditions,
        responses={200: PatchResponse},
    )
    async def patch_value(
        self, request: AnyRequest, query: WriteQuery, body: Body[PatchBody], service: KeyValueService, grant: Grant
    ) -> Response:
        """Increment a counter, merge into a JSON object, or change the expiry.

        The response has the new value, so the token needs the scopes `read` and `write`.
        """
        check_patch_head(grant, query.ack)
        headers = parse_write_headers(request.scope["headers"])

        data = await body.parse_envelope(parse_patch)
        set_request_key(request.scope, data.key)
        patch = build_patch(data, grant, headers)
        (result,) = await service.patch([patch], caller=grant.name)
        return build_patch_response(patch, result)


class RawValueController(Controller):
    """One key with any bytes."""

    tags = ("raw values",)

    @endpoint(
        "PUT",
        _RAW_PATH,
        operation_id="putRawValue",
        access="token",
        headers=WriteConditions,
        responses=_PUT_RESPONSES,
    )
    async def put_raw_value(
        self, request: AnyRequest, path: KeyPath, query: RawPutQuery, body: Body[bytes], service: KeyValueService
    ) -> Response:
        """Write any bytes.

        The `Content-Type` of the request is stored with them. 201: `If-None-Match: *` created the key. 202: a durable
        queue has the write, and the store will have it soon.
        """
        return await _put_raw(service, request.scope, path.key, query, body)

    @endpoint(
        "GET",
        _RAW_PATH,
        operation_id="getRawValue",
        access="token",
        headers=RawReadHeaders,
        responses={200: bytes, 206: bytes, 304: None},
    )
    async def get_raw_value(
        self, request: AnyRequest, path: KeyPath, query: ReadQuery, service: KeyValueService
    ) -> Response:
        """Read any value.

        The response has the media type of the value, and its version in the `ETag` header.
        """
        return await _read(service, request.scope, path.key, query, is_raw=True)

    @endpoint(
        "DELETE",
        _RAW_PATH,
        operation_id="deleteRawValue",
        access="token",
        headers=WriteConditions,
        responses=_DELETE_RESPONSES,
    )
    async def delete_raw_value(
        self, request: AnyRequest, path: KeyPath, query: DeleteQuery, service: KeyValueService
    ) -> Response:
        """Delete a key.

        Deleting a key that does not exist succeeds.
        """
        return await _delete(service, request.scope, path.key, query.ack)

    @endpoint(
        "PATCH",
        _RAW_PATH,
        operation_id="patchRawValue",
        access="token",
        headers=WriteConditions,
        responses={200: PatchResponse},
    )
    async def patch_raw_value(
        self, request: AnyRequest, path: KeyPath, query: WriteQuery, body: Body[Raw], service: KeyValueService
    ) -> Response:
        """Apply a JSON merge patch (RFC 7396).

        Unlike in the RFC, both the patch and the value must be objects, unless the key is missing. The response has the
        new value, so the token needs the scopes `read` and `write`.
        """
        grant = _authorize(request.scope, "write", path.key)
        check_patch_head(grant, query.ack)
        headers = parse_write_headers(request.scope["headers"])
        media_type, _, _ = headers.content_type.partition(b";")
        if media_type.strip().lower() != MERGE_PATCH.encode():
            detail = f"send a merge patch with Content-Type: {MERGE_PATCH}; for increment or ttl, use PATCH /kv"
            return problem("unsupported-media-type", detail, b"accept-patch: %s\r\n" % MERGE_PATCH.encode())

        merge = await body.read_value()
        await body.parser(check_json, merge)

        patch = Patch(
            path.key,
            merge=merge,
            condition=headers.condition,
            idempotency_key=headers.idempotency_key,
            is_merge_checked=True,
        )
        (result,) = await service.patch([patch], caller=grant.name)
        return build_patch_response(patch, result)

    @endpoint(
        "PUT",
        "/raw",
        operation_id="putRawValueByQuery",
        access="token",
        headers=WriteConditions,
        responses=_PUT_RESPONSES,
    )
    async def put_raw_value_by_query(
        self, request: AnyRequest, query: KeyRawPutQuery, body: Body[bytes], service: KeyValueService
    ) -> Response:
        """Write any bytes, with the key in the query.

        The same as `PUT /kv/{key}`. Proxies and clients normalize paths, but leave a query unchanged.
        """
        return await _put_raw(service, request.scope, query.key, query, body)

    @endpoint(
        "GET",
        "/raw",
        operation_id="getRawValueByQuery",
        access="token",
        headers=RawReadHeaders,
        responses={200: bytes, 206: bytes, 304: None},
    )
    async def get_raw_value_by_query(
        self, request: AnyRequest, query: KeyReadQuery, service: KeyValueService
    ) -> Response:
        """Read any value, with the key in the query.

        The same as `GET /kv/{key}`. Proxies and clients normalize paths, but leave a query unchanged.
        """
        return await _read(service, request.scope, query.key, query, is_raw=True)

    @endpoint(
        "DELETE",
        "/raw",
        operation_id="deleteRawValueByQuery",
        access="token",
        headers=WriteConditions,
        responses=_DELETE_RESPONSES,
    )
    async def delete_raw_value_by_query(
        self, request: AnyRequest, query: KeyDeleteQuery, service: KeyValueService
    ) -> Response:
        """Delete a key, with the key in the query.

        The same as `DELETE /kv/{key}`. Deleting a key that does not exist succeeds.
        """
        return await _delete(service, request.scope, query.key, query.ack)


async def _read(
    service: KeyValueService,
    scope: HTTPScope,
    key: str,
    query: ReadQuery,
    *,
    is_raw: bool,
) -> Response:
    """Read a key, and apply If-Match, If-None-Match and Range, in this order."""
    if_match, headers = split_if_match(scope["headers"])
    conditions = parse_read_headers(headers)
    _authorize(scope, "read", key)

    started_at = time.perf_counter()
    (result,) = await service.read(
        [key],
        min_version=Version(query.min_version or ZERO),
        wait_s=query.wait / 1000,
        from_store=conditions.from_store,
    )
    if query.min_version:
        authorizer: RequestAuthorizer = cast("Any", scope)[DEPENDENCIES]["authorizer"]
        await authorizer.authorize_after_wait(scope, started_at)

    if isinstance(result, KvcoreError):
        raise result

    entry = result.entry
    if entry is None or entry.value is None:
        return build_read_response(result, is_raw)
    if if_match is not None and not if_match_holds(if_match, entry.version, headers):
        raise ConditionFailedError("the condition does not hold: the key has another version", version=entry.version)
    if conditions.has_version(entry.version):
        return build_read_response(result, is_raw, not_modified=True)

    supports_range = is_raw and IS_HEAD not in scope  # HEAD ignores Range (RFC 9110, section 14.2)
    part = select_range(headers, entry.version, len(entry.value)) if supports_range else None
    return build_read_response(result, is_raw, part=part)


def build_read_response(
    result: ReadResult, is_raw: bool, not_modified: bool = False, part: range | None = None
) -> Response:
    """Return the response to a read of `/kv` or, if `is_raw`, of `/kv/{key}`.

    With `not_modified`, the client has this version already. `part` is the range of bytes that the client wants of a
    raw value.
    """
    entry = result.entry
    headers = _CACHE_STATUS[result.cache]
    if entry is None or entry.value is None:
        return problem("key-not-found", KEY_NOT_FOUND, headers)

    validators, written_s = _build_validators(entry.version)
    if written_s > time.time():  # the clock of the node that wrote the version is ahead
        validators = _VALIDATORS % (entry.version.encode(), http_date(int(time.time())))

    headers += validators
    if entry.expires_at_ms is not None:
        headers += b"expires-at: %s\r\n" % _encode(to_datetime(entry.expires_at_ms)).strip(b'"')
    if not_modified:
        return Response(304, headers)

    if is_raw:
        if _CONTROL_CHARS.search(entry.media_type):  # a line break would add headers
            raise ValueError("the entry has a damaged media type")
        if part is not None:
            return _build_part_response(entry.value, part, entry.media_type, headers)
        return make_response(entry.value, entry.media_type.encode(), headers + _WHOLE_RAW_HEADERS % len(entry.value))

    if entry.media_type != JSON:
        detail = f"the value has the media type {entry.media_type}, not {JSON}: read it at /raw?key=…"
        return problem("not-json", detail, headers)
    headers += b"content-type: application/json\r\ncontent-length: %d\r\n" % (len(entry.value) + _ENVELOPE_BYTES)
    # The value is sent as `{"data":{"value":…}}`, without being parsed.
    return Response(200, headers, entry.value, _BEFORE_VALUE, _AFTER_VALUE)


def _build_part_response(value: bytes, part: range, media_type: str, headers: bytes) -> Response:
    if not part:
        headers += b"content-range: bytes */%d\r\n" % len(value)
        return problem("range-not-satisfiable", f"the value has {len(value)} bytes, and none is in the range", headers)

    headers += b"content-range: bytes %d-%d/%d\r\n" % (part[0], part[-1], len(value))
    return make_response(value[part.start : part.stop], media_type.encode(), headers + _RAW_HEADERS, status=206)


@lru_cache(maxsize=4096)  # popular keys are read many times a second
def _build_validators(version: Version) -> tuple[bytes, int]:
    """Return the headers `ETag` and `Last-Modified` of a version, and its Unix time in seconds."""
    etag = version.encode()
    if not etag.isalnum():
        raise ValueError("the entry has a damaged version")

    written_s = version_ms(version) // 1000
    return _VALIDATORS % (etag, http_date(written_s)), written_s


async def _put_raw(
    service: KeyValueService, scope: HTTPScope, key: str, query: RawPutQuery, body: Body[bytes]
) -> Response:
    grant = get_grant(scope)
    headers = parse_write_headers(scope["headers"])
    set_request_key(scope, key)
    media_type = check_raw_write_head(key, headers.content_type, grant)

    value = await body.read_value()
    arguments = (value, key, media_type, query, headers)
    # Only JSON is parsed, so a large value of another type needs no thread.
    write = await body.parser(build_raw_write, *arguments) if media_type == JSON else build_raw_write(*arguments)
    return await _write(service, write, query.ack, grant)


async def _delete(service: KeyValueService, scope: HTTPScope, key: str, ack: Ack | None) -> Response:
    grant = get_grant(scope)
    headers = parse_write_headers(scope["headers"])
    set_request_key(scope, key)
    return await _write(service, build_delete(key, grant, headers), ack, grant)


async def _write(service: KeyValueService, write: Write, ack: Ack | None, grant: Grant) -> Response:
    (result,) = await service.write([write], ack=ack, caller=grant.name)
    return build_write_response(write.key, write.condition, result, is_put=write.value is not None)


def _authorize(scope: HTTPScope, required_scope: Scope, key: str) -> Grant:
    """Return what a request may do. Raise ForbiddenError if it lacks `required_scope` for this key."""
    set_request_key(scope, key)
    grant = get_grant(scope)
    grant.check(required_scope, key)
    return grant
