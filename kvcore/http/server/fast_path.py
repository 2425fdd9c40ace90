"""The fast path: the common requests of `/kv` and `/raw`, and small batches, served together and without ASGI.

Requests that arrive together, and differ only in key, value and condition, form a group. One task authorizes the group,
calls the service once, and writes the responses to the connections. It shares its steps with the handlers: see
`kvcore.http.writes` and `BatchRunner`. `tests/unit/http/test_fast_path.py` compares both paths.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context
from functools import lru_cache, partial
from typing import Any, Final, Protocol, TypeVar, final

import msgspec

from kvcore.backends.authenticator import Grant
from kvcore.backends.tracer import (
    REQUEST_CONTEXT,
    RequestContext,
    new_traceparent,
    parse_traceparent,
    should_sample,
)
from kvcore.errors import KvcoreError, unwrap
from kvcore.http.browsers import get_page_headers, is_from_browser
from kvcore.http.headers import (
    READ_OPTION_HEADERS,
    WRITE_OPTION_HEADERS,
    ReadHeaders,
    WriteHeaders,
    parse_read_headers,
    parse_write_headers,
)
from kvcore.http.large_bodies import LARGE_BODY_BYTES, LARGE_RESPONSE_BYTES
from kvcore.http.middleware import Middleware, build_common_headers, internal_error, shutdown_response
from kvcore.http.problems import problem_response
from kvcore.http.requests import (
    decode_query_component,
    estimate_parsed_bytes,
    parse_patch,
    parse_put,
    parse_query,
    percent_decode,
)
from kvcore.http.responses import Response
from kvcore.http.routes.batch import BatchRunner, parse_batch
from kvcore.http.routes.kv import build_read_response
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
from kvcore.model import VERSION_PATTERN, ZERO, Ack, Version
from kvcore.node.memory import SMALL_BYTES, MemoryClaim, get_claim, wait_for_memory
from kvcore.node.requester import CURRENT_REQUESTER, Requester
from kvcore.node.runtime import Node
from kvcore.node.service import ReadResult, TransactionRequest, Write, WriteResult
from kvcore.node.tiers.batcher import linger
from kvcore.wire.kv import DeleteQuery, RawPutQuery, ReadQuery, WriteQuery

__all__ = ("FastPath", "FastRequest")

Item = TypeVar("Item")
Result = TypeVar("Result")
Query = TypeVar("Query", bound=msgspec.Struct)

_TARGET_GROUP_SIZE: Final = 256
"""A group of this size does not wait for more requests."""
_RESPONSE_CHUNK_SIZE: Final = 64
"""Limits the memory of responses that are built and not yet written."""
_STREAMING_HEADERS: Final = frozenset((b"expect", b"transfer-encoding"))
_UNSUPPORTED_HEADERS: Final = {
    b"GET": _STREAMING_HEADERS | READ_OPTION_HEADERS,
    b"PUT": _STREAMING_HEADERS,
    b"DELETE": _STREAMING_HEADERS,
    b"PATCH": _STREAMING_HEADERS,
    b"POST": _STREAMING_HEADERS,
}
_OPTION_HEADERS: Final = {
    b"GET": _UNSUPPORTED_HEADERS[b"GET"] | {b"if-none-match", b"cache-control"},
    b"PUT": _STREAMING_HEADERS | WRITE_OPTION_HEADERS,
    b"DELETE": _STREAMING_HEADERS | WRITE_OPTION_HEADERS,
    b"PATCH": _STREAMING_HEADERS | WRITE_OPTION_HEADERS,
    b"POST": _STREAMING_HEADERS,
}
"""The headers that are unsupported or must be parsed. One test finds that a request has none, as most do."""
_KEY: Final = rb"((?<=/)[!->@-~]*+|(?<==)[!-%'-~]*+)"
"""A key in ASCII: after a slash up to the query, or after `key=` up to the next parameter."""
_KEY_TARGET: Final = re.compile(rb"(/kv/|/kv\?key=|/raw\?key=)%s(?:[?&](.{1,200}))?" % _KEY).fullmatch
_TARGETS: Final = {
    b"GET": _KEY_TARGET,
    b"DELETE": _KEY_TARGET,
    b"PUT": re.compile(rb"(/kv/|/raw\?key=|/kv(?=\?|$))(?:(?<=v)|%s)(?:[?&](.{1,200}))?" % _KEY).fullmatch,
}
"""They find the form (all that comes before the key), the key, and the other parameters."""
_TRANSACTION_TARGETS: Final = {
    b"PATCH": re.compile(rb"(/kv)()(?:\?(.{1,200}))?").fullmatch,
    b"POST": re.compile(rb"(/batch)()(?:\?(.{1,200}))?").fullmatch,
}
_OPERATIONS: Final = {
    (b"GET", b"/kv?key="): "getValue",
    (b"GET", b"/kv/"): "getRawValue",
    (b"GET", b"/raw?key="): "getRawValueByQuery",
    (b"PUT", b"/kv"): "putValue",
    (b"PUT", b"/kv/"): "putRawValue",
    (b"PUT", b"/raw?key="): "putRawValueByQuery",
    (b"DELETE", b"/kv?key="): "deleteValue",
    (b"DELETE", b"/kv/"): "deleteRawValue",
    (b"DELETE", b"/raw?key="): "deleteRawValueByQuery",
    (b"PATCH", b"/kv"): "patchValue",
    (b"POST", b"/batch"): "runBatch",
}
_RAW_FORMS: Final = frozenset((b"/kv/", b"/raw?key="))
_MIN_VERSION: Final = re.compile(rb"((?:[^&]*+&)*?min_version=)(%s)(&.*|)" % VERSION_PATTERN.encode()).fullmatch
_ZERO: Final = ZERO.encode()
_NO_OPTIONS: Final = WriteHeaders(condition=None, idempotency_key=b"", content_type=b"")


class ResponseWriter(Protocol):
    """The connection of a request."""

    client: tuple[str, int] | None
    requester: Requester

    def send_response(self, request: FastRequest, parts: tuple[bytes, ...]) -> None:
        """Write the whole response to the oldest request."""


_GroupKey = tuple[bytes, bytes, bytes, bool, bool, bytes | None, bytes | None, bytes, object]
"""What the requests of a group share: method, form, query, whether they may wait for a version, `no-cache`,
`Host`, `Authorization`, `Content-Type` and, for a browser, where the page is from. Reads need not share the query.

A read with `min_version` and a conditional `PUT` may wait, so they never join those that do not.
"""


@final
class FastRequest(msgspec.Struct, eq=False):
    """A request for the fast path. `key` is set when it has been decoded. The flags are those of `AsgiRequest`."""

    connection: ResponseWriter
    group_key: _GroupKey
    headers: dict[bytes, bytes]
    raw_key: bytes
    id: bytes
    started_at: float
    keep_alive: bool
    min_version: Version
    wait_s: float
    read_headers: ReadHeaders | None
    write_headers: WriteHeaders
    more_body: bool = True
    response_started: bool = False
    disconnected: bool = False
    body: bytes = b""
    head_bytes: int = 0
    key: str = ""
    is_sampled: bool | None = None
    """Whether the request gets spans, and so goes to a handler. None: the node has no tracer."""
    own_traceparent: str = ""

    def scope(self) -> Any:
        """Return the parts of an ASGI scope that the authorizer and the limiter need."""
        return {
            "method": self.group_key[0].decode(),
            "path": "/batch" if self.group_key[0] == b"POST" else "/kv",
            "http_version": "1.1",
            "headers": self.headers.items(),
            "client": self.connection.client,
        }

    def traceparent(self) -> str:
        """Return the trace of the request, or an empty string. With a tracer, a request without one gets its own."""
        header = self.headers.get(b"traceparent")
        traceparent = (parse_traceparent(header) if header else "") or self.own_traceparent
        if not traceparent and self.is_sampled is not None:
            traceparent = self.own_traceparent = new_traceparent()
        return traceparent


class FastPath:
    """Collects requests in groups. Their tasks are added to `tasks`, which the server waits for when it stops."""

    def __init__(self, middleware: Middleware, node: Node, tasks: set[asyncio.Task[None]]) -> None:
        self.middleware = middleware
        self.service = node.service
        self.limits = node.settings.limits
        self.metrics = node.metrics
        self.memory = node.memory
        # The log takes the trace of a patch or a batch from its task, which a group shares. A `Write` has its own.
        self._targets = _TARGETS if middleware.logs_requests else _TARGETS | _TRANSACTION_TARGETS
        self._tracer = node.tracer
        self._loop = asyncio.get_running_loop()
        self._tasks = tasks
        self._open_groups: dict[_GroupKey, _RequestGroup] = {}

    def match_request(
        self,
        connection: ResponseWriter,
        method: bytes,
        target: bytes,
        headers: list[tuple[bytes, bytes]],
        keep_alive: bool,
    ) -> FastRequest | None:
        """Return the request that has this HTTP/1.1 head. None: a handler must serve it."""
        match = self._targets[method](target) if method in self._targets else None
        header_map = dict(headers)
        if match is None or len(header_map) != len(headers):
            return None
        if b"content-length" in header_map and not self._is_small_body(method, header_map[b"content-length"]):
            return None
        form, raw_key, query = match.groups(b"")
        min_version, wait_s, may_wait, from_store = ZERO, 0.0, False, False
        read_headers, write_headers = None, _NO_OPTIONS
        try:
            if not _OPTION_HEADERS[method].isdisjoint(header_map):
                if (options := _parse_options(method, header_map)) is None:
                    return None
                read_headers, write_headers = options
                may_wait = method != b"PATCH" and write_headers.condition is not None
                from_store = read_headers is not None and read_headers.from_store
            if query and method == b"GET":
                min_version, wait_s = _parse_read_query(query)
                query, may_wait = b"", min_version != ZERO
            elif query and method == b"DELETE":
                _parse_shared_query(query, DeleteQuery)
            elif query:
                _parse_shared_query(query, RawPutQuery if form in _RAW_FORMS else WriteQuery)
        except KvcoreError:
            return None  # the handlers know which error comes first
        group_key = (
            method,
            form,
            query,
            may_wait,
            from_store,
            header_map.get(b"host"),
            header_map.get(b"authorization"),
            header_map.get(b"content-type", b""),
            get_page_headers(header_map) if is_from_browser(header_map) else None,
        )
        request_id = self.middleware.request_id(header_map.get(b"x-request-id"))
        request = FastRequest(
            connection,
            group_key,
            header_map,
            raw_key,
            request_id,
            time.perf_counter(),
            keep_alive,
            min_version,
            wait_s,
            read_headers,
            write_headers,
        )
        if self._tracer is not None:
            header = header_map.get(b"traceparent")
            request.is_sampled = should_sample(self._tracer, parse_traceparent(header) if header else "")
        return request

    def _is_small_body(self, method: bytes, length: bytes) -> bool:
        """Return True if a body is short enough to wait for it, and to parse it in the event loop."""
        limit = self.limits.batch_bytes if method == b"POST" else self.service.validator.limits.max_value_bytes
        max_bytes = 0 if method in (b"GET", b"DELETE") else min(LARGE_BODY_BYTES, limit)
        return len(length) < 10 and int(length) <= max_bytes

    def add(self, request: FastRequest) -> None:
        """Serve a complete request. It gets exactly one response, in a later iteration of the event loop."""
        group = self._open_groups.get(request.group_key)
        if group is None:
            group = self._open_groups[request.group_key] = _RequestGroup(self, request)
            # A new context does not inherit the id of the previous request.
            group.task = self._loop.create_task(self._serve(request.group_key), context=Context())
            self._tasks.add(group.task)
        group.requests.append(request)

    def start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run work in a task of the server."""
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _serve(self, group_key: _GroupKey) -> None:
        group = self._open_groups[group_key]
        requests = group.requests
        try:
            try:
                if len(requests) > 1:  # a request that arrives alone is not likely to get company
                    await linger(requests, _TARGET_GROUP_SIZE)
            finally:
                del self._open_groups[group_key]
                self.middleware.begin_requests(len(requests))
            await group.serve(requests)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - it becomes the response
            for request in requests:
                group.fail(request, error)
        finally:
            self._tasks.discard(group.task)  # a callback would need another iteration of the event loop


class _RequestGroup:
    """Serves requests with the same group key."""

    task: asyncio.Task[None]

    def __init__(self, fast_path: FastPath, first: FastRequest) -> None:
        self.requests: list[FastRequest] = []
        self._fast_path = fast_path
        self._middleware = fast_path.middleware
        self._method, self._form, self._query, self._may_wait, self._from_store, _, _, self._content_type, _ = (
            first.group_key
        )
        self._scope = first.scope()
        self._cors_headers = self._middleware.cors.get_headers(self._scope)
        self._is_raw = self._form in _RAW_FORMS
        self._decode_key = percent_decode if self._form == b"/kv/" else decode_query_component
        self._operation = "none"
        self._tasks: list[asyncio.Task[None]] = []

    async def serve(self, requests: list[FastRequest]) -> None:
        """Respond to the requests. An error that is raised is the response to all that have none yet."""
        limiter = self._middleware.limiter
        if limiter.may_refuse(self._middleware.active_requests):
            requests = self._apply_request_limits(requests)
            if not requests:
                return
        grant = await self._middleware.authorizer.authorize(self._scope)
        if limiter.limits_tokens:
            requests = self._apply_token_limit(requests, grant)
        self._operation = _OPERATIONS[self._method, self._form]
        if self._method == b"GET":
            await self._read(requests, grant)
        elif self._method == b"PUT":
            writes, ack = self._raw_writes(requests, grant) if self._is_raw else self._json_writes(requests, grant)
            await self._write(requests, grant, writes, ack)
        elif self._method == b"DELETE":
            await self._write(requests, grant, *self._deletes(requests, grant))
        elif self._method == b"PATCH":
            await self._patch(requests, grant)
        else:
            await self._run_batches(requests, grant)
        for task in self._tasks:  # the group holds no values and no memory claim meanwhile
            await task

    def _claim_for(self, requests: Sequence[FastRequest]) -> MemoryClaim:
        """Return an empty memory claim for requests that are served together."""
        return MemoryClaim(self._fast_path.memory, is_group=len(requests) > 1)

    def _serve_alone(
        self, request: FastRequest, respond: Callable[[], Awaitable[Response]], *, held_bytes: int = 0
    ) -> None:
        """Give a request its own task and its own memory claim, which begins with `held_bytes`."""
        claim = self._claim_for([request])
        claim.add(held_bytes)

        async def serve() -> None:
            try:
                with claim, _request_context(request):
                    response = await respond()
            except Exception as error:  # noqa: BLE001 - it becomes the response
                self.fail(request, error)
            else:
                if not request.response_started:  # else its group has failed
                    self._send([(request, response)])

        self._tasks.append(self._fast_path.start(serve()))

    def _apply_request_limits(self, requests: list[FastRequest]) -> list[FastRequest]:
        limiter, other_requests = self._middleware.limiter, self._middleware.active_requests - len(requests)
        allowed: list[FastRequest] = []
        for request in requests:
            try:
                limiter.check_concurrency("/kv", other_requests + len(allowed) + 1)
                limiter.check_address(request.scope())
                allowed.append(request)
            except KvcoreError as error:
                self.fail(request, error)
        return allowed

    def _apply_token_limit(self, requests: list[FastRequest], grant: Grant) -> list[FastRequest]:
        for request in requests:
            try:
                self._middleware.limiter.check_token(grant)
            except KvcoreError as error:
                self.fail(request, error)
        return _filter_pending(requests)

    # --- reads --------------------------------------------------------------------------------------------------------

    async def _read(self, requests: list[FastRequest], grant: Grant) -> None:
        service, allowed, keys, min_versions = self._fast_path.service, [], [], []
        for request in requests:
            try:
                request.key = self._decode_key(request.raw_key)
                grant.check("read", request.key)
            except KvcoreError as error:
                self.fail(request, error)
            else:
                allowed.append(request)
                keys.append(request.key)
                min_versions.append(request.min_version)
        requests, has_min_versions = allowed, self._may_wait
        # The other keys are looked up again, which is too slow for all reads of a cache on another server.
        if not self._from_store and (has_min_versions or service.cache_is_in_process):
            requests = self._send_ready(requests, await service.read_hits(keys, min_versions))
        if has_min_versions:
            for request in requests:
                self._serve_alone(request, partial(self._read_one, request))
        elif requests:
            with self._claim_for(requests) as claim:
                async for results in service.iter_reads(
                    [request.key for request in requests], from_store=self._from_store
                ):
                    claim.release()  # each connection counts the response that its client has not read
                    requests = self._send_ready(requests, [results.get(request.key) for request in requests])

    async def _read_one(self, request: FastRequest) -> Response:
        service = self._fast_path.service
        (result,) = await service.read(
            [request.key], min_version=request.min_version, wait_s=request.wait_s, from_store=self._from_store
        )
        found, headers = unwrap(result), request.read_headers
        not_modified = found.entry is not None and headers is not None and headers.has_version(found.entry.version)
        return build_read_response(found, self._is_raw, int(time.time()), not_modified)

    def _send_ready(
        self, requests: list[FastRequest], results: Sequence[ReadResult | KvcoreError | None]
    ) -> list[FastRequest]:
        """Respond to the reads that have a result, and return the others."""
        responses: list[tuple[FastRequest, Response]] = []
        remaining: list[FastRequest] = []
        now_s = int(time.time())
        for position, result in enumerate(results):
            request = requests[position]
            if result is None:
                remaining.append(request)
            elif not isinstance(result, ReadResult):
                self.fail(request, result)
            else:
                entry, headers = result.entry, request.read_headers
                not_modified = entry is not None and headers is not None and headers.has_version(entry.version)
                is_large = entry is not None and not not_modified and len(entry.value or b"") > SMALL_BYTES
                if is_large and (memory := self._fast_path.memory).used_bytes >= memory.full_bytes:
                    self.fail(request, memory.refuse())
                    continue
                try:
                    responses.append((request, build_read_response(result, self._is_raw, now_s, not_modified)))
                except Exception as error:  # noqa: BLE001 - a damaged entry must not fail the others
                    self.fail(request, error)
                # A large response is sent at once, so that its connection has counted it before the next is built.
                if is_large or len(responses) == _RESPONSE_CHUNK_SIZE:
                    self._send(responses)
                    responses = []
        if responses:
            self._send(responses)
        return remaining

    # --- writes -------------------------------------------------------------------------------------------------------

    async def _write(self, requests: list[FastRequest], grant: Grant, writes: list[Write], ack: Ack | None) -> None:
        if len(writes) < len(requests):
            requests = _filter_pending(requests)

        def on_early_result(position: int, result: WriteResult | KvcoreError) -> None:
            self._send([(requests[position], build_write_response(writes[position], result))])

        results = await self._fast_path.service.write(
            writes, ack=ack, caller=grant.name, on_early_result=on_early_result
        )
        responses = zip(requests, map(build_write_response, writes, results), strict=True)
        self._send([(request, response) for request, response in responses if not request.response_started])

    def _json_writes(self, requests: list[FastRequest], grant: Grant) -> tuple[list[Write], Ack | None]:
        query = _parse_shared_query(self._query, WriteQuery)
        check_json_write_head(grant)
        writes = []
        for request in requests:
            try:
                data = parse_put(request.body)
                request.key = data.key
                headers, requester = request.write_headers, request.connection.requester
                writes.append(build_json_write(data, grant, headers, request.traceparent(), requester))
            except Exception as error:  # noqa: BLE001 - even a bug that one body triggers must not fail the others
                self.fail(request, error)
        return writes, query.ack

    def _raw_writes(self, requests: list[FastRequest], grant: Grant) -> tuple[list[Write], Ack | None]:
        query, content_type = _parse_shared_query(self._query, RawPutQuery), self._content_type.strip()
        writes = []
        for request in requests:
            try:
                key = request.key = self._decode_key(request.raw_key)
                media_type = check_raw_write_head(key, content_type, grant)
                headers, trace, requester = request.write_headers, request.traceparent(), request.connection.requester
                writes.append(build_raw_write(request.body, key, media_type, query.ttl, headers, trace, requester))
            except Exception as error:  # noqa: BLE001 - as above
                self.fail(request, error)
        return writes, query.ack

    def _deletes(self, requests: list[FastRequest], grant: Grant) -> tuple[list[Write], Ack | None]:
        writes = []
        for request in requests:
            try:
                key = request.key = self._decode_key(request.raw_key)
                headers, requester = request.write_headers, request.connection.requester
                writes.append(build_delete(key, grant, headers, request.traceparent(), requester))
            except KvcoreError as error:
                self.fail(request, error)
        return writes, _parse_shared_query(self._query, DeleteQuery).ack

    # --- patches and batches ------------------------------------------------------------------------------------------

    async def _patch(self, requests: list[FastRequest], grant: Grant) -> None:
        check_patch_head(grant, _parse_shared_query(self._query, WriteQuery).ack)
        patches = []
        for request in requests:
            try:
                data = parse_patch(request.body)
                request.key = data.key
                patches.append(build_patch(data, grant, request.write_headers, request.connection.requester))
            except Exception as error:  # noqa: BLE001 - as above
                self.fail(request, error)
        requests = _filter_pending(requests)
        service = self._fast_path.service
        with self._claim_for(requests):
            await self._transact(requests, patches, partial(service.patch, caller=grant.name), build_patch_response)

    async def _run_batches(self, requests: list[FastRequest], grant: Grant) -> None:
        """Pass all transactions to the service in one call. Other batches get a task each, if there are several."""
        fast_path, query = self._fast_path, _parse_shared_query(self._query, WriteQuery)
        runner = BatchRunner(fast_path.service, fast_path.limits, fast_path.metrics, grant, query.ack)
        transactions: dict[FastRequest, TransactionRequest] = {}
        with self._claim_for(requests) as parsed:
            for request in requests:
                try:
                    headers, size_bytes = request.headers.items(), estimate_parsed_bytes(request.body, fast_path.limits)
                    idempotency_key = runner.check_head(headers)
                    if size_bytes > SMALL_BYTES:  # it may have to wait for memory, which must not delay the group
                        self._serve_alone(
                            request, partial(self._run_batch, runner, request, idempotency_key, size_bytes)
                        )
                        continue
                    operations, is_atomic = parse_batch(request.body, fast_path.limits, idempotency_key)
                    if is_atomic or len(requests) == 1:
                        parsed.add(size_bytes)
                    if is_atomic:
                        transactions[request] = runner.build_transaction(
                            operations, idempotency_key, request.connection.requester
                        )
                    elif len(requests) == 1:
                        with _request_context(request):
                            response = await runner.run_independently(operations, headers)
                        parsed.release()
                        self._send([(request, response)])
                    else:
                        self._serve_alone(
                            request, partial(runner.run_independently, operations, headers), held_bytes=size_bytes
                        )
                except Exception as error:  # noqa: BLE001 - as above
                    self.fail(request, error)
            if transactions:
                await self._transact(
                    list(transactions),
                    list(transactions.values()),
                    runner.service.transact_many,
                    lambda transaction, result: runner.build_transaction_response(transaction.operations, result),
                )

    async def _run_batch(
        self, runner: BatchRunner, request: FastRequest, idempotency_key: bytes, size_bytes: int
    ) -> Response:
        await wait_for_memory(size_bytes)
        operations, is_atomic = parse_batch(request.body, self._fast_path.limits, idempotency_key)
        return await runner.run(operations, is_atomic, idempotency_key, request.headers.items())

    async def _transact(
        self,
        requests: Sequence[FastRequest],
        items: Sequence[Item],
        run: Callable[..., Awaitable[Sequence[Result]]],
        build: Callable[[Item, Result], Response],
    ) -> None:
        """Run the patches or transactions of requests in the current memory claim, and respond."""
        pending = dict(enumerate(requests))

        def build_due(results: Iterable[tuple[int, Result]]) -> Iterator[tuple[FastRequest, Response]]:
            for position, result in results:
                if (request := pending.pop(position, None)) is None or request.response_started:
                    continue
                try:
                    yield request, build(items[position], result)
                except Exception as error:  # noqa: BLE001 - a damaged entry must not fail the others
                    self.fail(request, error)

        try:
            results = await run(items, on_early_result=lambda *result: self._send_in_chunks(build_due([result])))
        except Exception as error:  # noqa: BLE001 - it says nothing about the other requests of the group
            for request in pending.values():
                self.fail(request, error)
        else:
            get_claim().release()  # the connections count what their clients do not take
            self._send_in_chunks(build_due(enumerate(results)))

    def _send_in_chunks(self, responses: Iterable[tuple[FastRequest, Response]]) -> None:
        """Send responses as they are built. A large one is sent before the next is built, to limit memory."""
        chunk = []
        for request, response in responses:
            chunk.append((request, response))
            if len(response.body) > LARGE_RESPONSE_BYTES or len(chunk) == _RESPONSE_CHUNK_SIZE:
                self._send(chunk)
                chunk = []
        self._send(chunk)

    # --- responses ----------------------------------------------------------------------------------------------------

    def fail(self, request: FastRequest, error: BaseException) -> None:
        """Respond to a request with an error, unless it has its response."""
        if request.response_started:
            return
        if isinstance(error, KvcoreError):
            response = problem_response(error)
        elif isinstance(error, Exception):
            with _request_context(request):
                response = internal_error(request.key, error)
        else:
            response = shutdown_response()
        self._send([(request, response)])

    def _send(self, responses: list[tuple[FastRequest, Response]]) -> None:
        middleware, common_headers = self._middleware, build_common_headers()
        payloads = [
            (request, response.encode(common_headers % request.id + self._cors_headers, request.keep_alive))
            for request, response in responses
        ]
        # Writing the responses in a row wakes a proxy less often, which saves CPU time.
        sent = 0
        try:
            for request, parts in payloads:
                request.response_started = True
                sent += 1
                request.connection.send_response(request, parts)
        finally:
            middleware.end_requests(sent)
        now_s = time.perf_counter()
        status, durations = 0, None
        for request, response in responses:
            if durations is None or response.status != status:
                status, durations = response.status, middleware.durations(self._operation, response.status)
            durations.observe(now_s - request.started_at)
            if middleware.logs_requests:
                with _request_context(request):
                    middleware.log(
                        request.scope(), request.key, self._operation, response.status, now_s - request.started_at
                    )


def _parse_options(method: bytes, headers: dict[bytes, bytes]) -> tuple[ReadHeaders | None, WriteHeaders] | None:
    """Parse the headers of a read or a write. None: a handler must serve it. Raise InvalidRequestError if invalid."""
    if not _UNSUPPORTED_HEADERS[method].isdisjoint(headers):
        return None
    if method != b"GET":
        return None, parse_write_headers(headers.items())
    return parse_read_headers(headers.items()), _NO_OPTIONS


@lru_cache(maxsize=256)
def _parse_shared_query(query: bytes, schema: type[Query]) -> Query:
    """Parse parameters that many requests have, and so only once. Raise InvalidRequestError if they are invalid."""
    return parse_query(query, schema)


def _parse_read_query(query: bytes) -> tuple[Version, float]:
    """Return the `min_version` of a read, and the seconds to wait for it.

    Raise InvalidRequestError if the query is invalid.
    """
    match = _MIN_VERSION(query)  # each request has another version, so parse the rest without it
    parsed = _parse_shared_query(match[1] + _ZERO + match[3] if match else query, ReadQuery)
    return Version(match[2].decode() if match else parsed.min_version or ZERO), parsed.wait / 1000


def _filter_pending(requests: list[FastRequest]) -> list[FastRequest]:
    return [request for request in requests if not request.response_started]


@contextmanager
def _request_context(request: FastRequest) -> Iterator[None]:
    """Make a request the current one: log lines get its id and trace, and writes get its client."""
    traceparent = request.traceparent()
    token = REQUEST_CONTEXT.set(RequestContext(request.id.decode(), (traceparent,) if traceparent else ()))
    requester_token = CURRENT_REQUESTER.set(lambda: None if request.response_started else request.connection.requester)
    try:
        yield
    finally:
        CURRENT_REQUESTER.reset(requester_token)
        REQUEST_CONTEXT.reset(token)
