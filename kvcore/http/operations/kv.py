"""One key: `/kv` with JSON values, and `/kv/{key}` with any bytes.

The second form reads the key from the undecoded path. Routers do not distinguish `//` from `/`, or `%2F` from `/`.
"""

from __future__ import annotations

import re
import time
from functools import lru_cache
from typing import Final, Literal

import msgspec
from litestar import delete, get, put
from litestar.handlers import HTTPRouteHandler
from litestar.types import ASGIApp, HTTPScope

from kvcore.errors import KvcoreError
from kvcore.http.admission.gate import grant_for_key, grant_of
from kvcore.http.answers import NO_CACHE, Answer, answer_with
from kvcore.http.openapi import described
from kvcore.http.operations.entries import moment
from kvcore.http.operations.large_bodies import LargeAnswers, Parsing
from kvcore.http.problems import KEY_NOT_FOUND, problem, problem_of
from kvcore.http.reading.headers import http_date, read_headers, read_media_type, write_headers
from kvcore.http.reading.requests import (
    RAW_PREFIX,
    AnyRequest,
    body_limit,
    check_json,
    parse_put,
    read_body,
    read_query,
    read_rest,
)
from kvcore.model import JSON, ZERO, Ack, Version, version_ms
from kvcore.node.service import Found, KeyValueService, Write, Written
from kvcore.wire.kv import (
    KeyPath,
    KeyReadQuery,
    KeyWriteQuery,
    PutBody,
    RawPutQuery,
    ReadConditions,
    ReadQuery,
    ValueAnswer,
    WriteConditions,
    WriteQuery,
    WrittenAnswer,
)

__all__ = ("found_answer", "kv_handlers", "write_status", "written_answer")

_RAW: Final = RAW_PREFIX + "{key:path}"
_PREFIX: Final = RAW_PREFIX.encode()
_encode = msgspec.json.Encoder().encode
_CACHE_STATUS: Final = {
    "hit": b"cache-status: kvcore; hit\r\n" + NO_CACHE,
    "unconfirmed": b"cache-status: kvcore; hit; detail=unconfirmed\r\n" + NO_CACHE,
    "miss": b"cache-status: kvcore; fwd=miss\r\n" + NO_CACHE,
    "stale": b"cache-status: kvcore; fwd=stale\r\n" + NO_CACHE,
    "bypass": b"cache-status: kvcore; fwd=bypass\r\n" + NO_CACHE,
}
_SANDBOX: Final = b"content-security-policy: sandbox; default-src 'none'\r\n"
"""Keeps a browser from running a script that somebody stored as a value."""
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_PUT: Final = {200: WrittenAnswer, 201: WrittenAnswer, 202: WrittenAnswer}
_DELETED: Final = {200: WrittenAnswer, 202: WrittenAnswer}


def kv_handlers(service: KeyValueService) -> list[HTTPRouteHandler]:
    """Return the handlers of `/kv` and `/kv/{key}`."""
    large = LargeAnswers()
    return [*_json_handlers(service, large), *_raw_handlers(service, large)]


def _json_handlers(service: KeyValueService, large: LargeAnswers) -> list[HTTPRouteHandler]:
    parsing = Parsing(parse_put)

    @put(
        "/kv",
        operation_class=described(_PUT, query=WriteQuery, headers=WriteConditions, body=PutBody),
        operation_id="putValue",
        tags=["keys"],
    )
    async def put_value(request: AnyRequest) -> ASGIApp:
        """Write a JSON value.

        201: `If-None-Match: *` created the key. 202: a durable queue has the write, and the store will have it soon.
        """
        scope = request.scope
        query = read_query(scope["query_string"], WriteQuery)
        headers = write_headers(scope["headers"])
        grant_of(scope).check_scope("write")
        data = await parsing(await read_body(request.receive, scope["headers"], body_limit(service.bounds.limits)))
        grant = grant_for_key(scope, "write", data.key)
        write = Write(data.key, bytes(data.value), JSON, data.ttl, headers.expected, headers.idempotency_key)
        return await _write(service, write, query.ack, grant.name)

    @get(
        "/kv",
        operation_class=described({200: ValueAnswer, 304: None}, query=KeyReadQuery, headers=ReadConditions),
        operation_id="getValue",
        tags=["keys"],
    )
    async def get_value(request: AnyRequest) -> ASGIApp:
        """Read a JSON value.

        The `ETag` header has the version of the key.
        """
        query = read_query(request.scope["query_string"], KeyReadQuery)
        return await _read(service, large, request.scope, query.key, query, is_raw=False)

    @delete(
        "/kv",
        status_code=200,
        operation_class=described(_DELETED, query=KeyWriteQuery, headers=WriteConditions),
        operation_id="deleteValue",
        tags=["keys"],
    )
    async def delete_value(request: AnyRequest) -> ASGIApp:
        """Delete a key.

        Deleting a key that does not exist succeeds.
        """
        query = read_query(request.scope["query_string"], KeyWriteQuery)
        return await _delete(service, request.scope, query.key, query.ack)

    return [put_value, get_value, delete_value]


def _raw_handlers(service: KeyValueService, large: LargeAnswers) -> list[HTTPRouteHandler]:
    checking = Parsing(check_json)

    @put(
        _RAW,
        operation_class=described(_PUT, path=KeyPath, query=RawPutQuery, headers=WriteConditions, body=bytes),
        operation_id="putRawValue",
        tags=["raw values"],
    )
    async def put_raw_value(request: AnyRequest) -> ASGIApp:
        """Write any bytes.

        The `Content-Type` of the request is stored with them. 201: `If-None-Match: *` created the key. 202: a durable queue
        has the write, and the store will have it soon.
        """
        scope = request.scope
        query = read_query(scope["query_string"], RawPutQuery)
        headers = write_headers(scope["headers"])
        media_type = read_media_type(headers.content_type)
        key = read_rest(scope["raw_path"], _PREFIX)
        grant = grant_for_key(scope, "write", key)
        limit = service.bounds.limits.max_value_bytes
        value = await read_body(request.receive, scope["headers"], limit, too_large="value-too-large")
        if media_type == JSON:
            await checking(value)
        write = Write(key, value, media_type, query.ttl, headers.expected, headers.idempotency_key)
        return await _write(service, write, query.ack, grant.name)

    @get(
        _RAW,
        operation_class=described({200: bytes, 304: None}, path=KeyPath, query=ReadQuery, headers=ReadConditions),
        operation_id="getRawValue",
        tags=["raw values"],
    )
    async def get_raw_value(request: AnyRequest) -> ASGIApp:
        """Read any value.

        The answer has the media type of the value, and its version in the `ETag` header.
        """
        key = read_rest(request.scope["raw_path"], _PREFIX)
        query = read_query(request.scope["query_string"], ReadQuery)
        return await _read(service, large, request.scope, key, query, is_raw=True)

    @delete(
        _RAW,
        status_code=200,
        operation_class=described(_DELETED, path=KeyPath, query=WriteQuery, headers=WriteConditions),
        operation_id="deleteRawValue",
        tags=["raw values"],
    )
    async def delete_raw_value(request: AnyRequest) -> ASGIApp:
        """Delete a key.

        Deleting a key that does not exist succeeds.
        """
        key = read_rest(request.scope["raw_path"], _PREFIX)
        return await _delete(service, request.scope, key, read_query(request.scope["query_string"], WriteQuery).ack)

    return [put_raw_value, get_raw_value, delete_raw_value]


async def _read(
    service: KeyValueService, large: LargeAnswers, scope: HTTPScope, key: str, query: ReadQuery, *, is_raw: bool
) -> Answer:
    conditions = read_headers(scope["headers"])
    grant_for_key(scope, "read", key)
    (found,) = await service.read(
        [key],
        min_version=Version(query.min_version or ZERO),
        wait_s=query.wait / 1000,
        from_store=conditions.from_store,
    )
    if isinstance(found, KvcoreError):
        raise found
    is_known = found.entry is not None and bool(conditions.if_none_match) and conditions.holds(found.entry.version)
    if found.entry is not None and not is_known:
        await large.wait(len(found.entry.value or b""))
    return found_answer(found, is_raw, int(time.time()), is_known)


def found_answer(found: Found, is_raw: bool, now_s: int, is_known: bool = False) -> Answer:
    """Return the answer to a read of `/kv` or, if `is_raw`, of `/kv/{key}`. `is_known`: the client has this version."""
    entry, fields = found.entry, _CACHE_STATUS[found.cache]
    if entry is None or entry.value is None:
        return problem("key-not-found", KEY_NOT_FOUND, fields)
    fields += _validators(entry.version, now_s)
    if entry.expires_at_ms is not None:
        fields += b"expires-at: %s\r\n" % _encode(moment(entry.expires_at_ms)).strip(b'"')
    if is_known:
        return Answer(304, fields)
    if is_raw:
        if _CONTROL.search(entry.media_type):  # a line break would add header fields
            raise ValueError("the entry has a damaged media type")
        return answer_with(entry.value, entry.media_type.encode(), fields + _SANDBOX)
    if entry.media_type != JSON:
        detail = f"the value has the media type {entry.media_type}, not {JSON}: read it as /kv/{{key}}"
        return problem("not-json", detail, fields)
    return answer_with(b'{"data":{"value":%s}}' % entry.value, b"application/json", fields)


@lru_cache(maxsize=4096)  # popular keys are read many times a second
def _validators(version: Version, now_s: int) -> bytes:
    """Return `ETag` and `Last-Modified`. The time is never in the future, although another node's clock can be ahead."""
    if not version.isalnum():
        raise ValueError("the entry has a damaged version")
    return b'etag: "%s"\r\nlast-modified: %s\r\n' % (
        version.encode(),
        http_date(min(version_ms(version) // 1000, now_s)),
    )


async def _delete(service: KeyValueService, scope: HTTPScope, key: str, ack: Ack | None) -> Answer:
    headers = write_headers(scope["headers"])
    grant = grant_for_key(scope, "write", key)
    write = Write(key, expected=headers.expected, idempotency_key=headers.idempotency_key)
    return await _write(service, write, ack, grant.name)


async def _write(service: KeyValueService, write: Write, ack: Ack | None, caller: str) -> Answer:
    """Write or delete a key. `caller` is the name of the token."""
    (written,) = await service.write([write], ack=ack, caller=caller)
    return written_answer(write, written)


def written_answer(write: Write, written: Written | KvcoreError) -> Answer:
    """Return the answer to a write or a delete."""
    if not isinstance(written, Written):
        return problem_of(written)
    version = written.version.encode()
    body = b'{"data":{"key":%s,"version":"%s"},"detail":"%s"}' % (
        _encode(write.key),
        version,
        b"stored" if written.stored else b"queued",
    )
    return answer_with(body, b"application/json", b'etag: "%s"\r\n' % version, status=write_status(write, written))


def write_status(write: Write, written: Written) -> Literal[200, 201, 202]:
    """Return the status of a write. 201: its condition was that the key does not exist."""
    if write.value is not None and write.expected == ZERO:
        return 201
    return 200 if written.stored else 202
