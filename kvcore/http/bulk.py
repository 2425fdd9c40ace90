"""The bulk path: plain `GET` and `PUT` requests of `/kv`, served together and without ASGI.

Requests that arrive together, and differ only in key and value, form a group. One task admits the group, calls the service
once, and writes the answers to the connections. It uses the checks and the answers of the handlers in `operations/kv.py`,
in the same order. `tests/unit/http/test_bulk.py` compares both paths.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Coroutine, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, Protocol

import msgspec

from kvcore.access import Grant
from kvcore.errors import KvcoreError
from kvcore.http.answers import Answer
from kvcore.http.middleware import Middleware, common_fields, internal_error, stopped
from kvcore.http.operations.kv import found_answer, written_answer
from kvcore.http.operations.large_bodies import LARGE_ANSWER_BYTES, LONG_BODY_BYTES, LargeAnswers
from kvcore.http.problems import problem_of
from kvcore.http.reading.headers import OPTION_FIELDS, read_media_type
from kvcore.http.reading.requests import check_json, parse_put, percent_decoded, query_text, read_query
from kvcore.model import JSON, Ack
from kvcore.node.batching import let_grow
from kvcore.node.service import Found, KeyValueService, Write, Written
from kvcore.tracing import NO_ORIGIN, ORIGIN, Origin, traceparent_in
from kvcore.wire.kv import RawPutQuery, WriteQuery

__all__ = ("BulkPath", "PlainRequest")

_ENOUGH: Final = 256
"""A group of this size does not wait for more requests."""
_ANSWERS_AT_ONCE: Final = 64
"""Limits the memory of answers that are built and not yet written."""
_UNUSUAL: Final = OPTION_FIELDS | {b"expect", b"transfer-encoding"}
_TARGETS: Final = {
    b"GET": re.compile(rb"/kv(?:(/)|\?key=)([!-%'->@-~]*)()").fullmatch,
    b"PUT": re.compile(rb"/kv(?:(/)([!->@-~]*))?(?:\?(.*))?").fullmatch,
}
"""They find the slash of `/kv/{key}`, the key in ASCII, and the query. A read with more parameters does not match."""


class AnsweringConnection(Protocol):
    """The connection of a request."""

    client: tuple[str, int] | None

    def send_answer(self, request: PlainRequest, data: bytes) -> None:
        """Write the whole answer to the oldest request."""


_Kind = tuple[bytes, bytes, bytes, bytes | None, bytes | None, bytes]
"""What the requests of a group share: method, slash, query, `Host`, `Authorization` and `Content-Type`."""


class PlainRequest(msgspec.Struct, eq=False):
    """A request for the bulk path. `key` is set when it has been decoded. The flags are those of uvicorn's requests."""

    connection: AnsweringConnection
    kind: _Kind
    fields: dict[bytes, bytes]
    raw_key: bytes
    id: bytes
    began_s: float
    keep_alive: bool
    more_body: bool = True
    response_started: bool = False
    disconnected: bool = False
    body: bytes = b""
    key: str = ""

    def scope(self) -> Any:
        """Return the parts of an ASGI scope that admission needs."""
        return {
            "method": self.kind[0].decode(),
            "path": "/kv",
            "http_version": "1.1",
            "headers": self.fields.items(),
            "client": self.connection.client,
        }

    def traceparent(self) -> str:
        """Return the trace of the request, or an empty text."""
        given = self.fields.get(b"traceparent")
        return traceparent_in(given) if given else ""


class BulkPath:
    """Collects plain requests in groups. Their tasks are added to `tasks`, which the server waits for when it stops."""

    def __init__(self, middleware: Middleware, service: KeyValueService, tasks: set[asyncio.Task[None]]) -> None:
        self.middleware = middleware
        self.service = service
        self.large_answers = LargeAnswers()
        self._tasks = tasks
        self._collecting: dict[_Kind, list[PlainRequest]] = {}

    def recognise(
        self,
        connection: AnsweringConnection,
        method: bytes,
        target: bytes,
        headers: list[tuple[bytes, bytes]],
        keep_alive: bool,
    ) -> PlainRequest | None:
        """Return the plain request that has this HTTP/1.1 head. None: a handler must serve it."""
        found = _TARGETS[method](target) if method in _TARGETS else None
        fields = dict(headers)
        if found is None or len(fields) != len(headers) or not _UNUSUAL.isdisjoint(fields):
            return None
        if b"content-length" in fields and not self._is_short(method, fields[b"content-length"]):
            return None
        slash, raw_key, query = found.groups(b"")
        kind = (
            method,
            slash,
            query,
            fields.get(b"host"),
            fields.get(b"authorization"),
            fields.get(b"content-type", b""),
        )
        request_id = self.middleware.request_id(fields.get(b"x-request-id"))
        return PlainRequest(connection, kind, fields, raw_key, request_id, time.perf_counter(), keep_alive)

    def _is_short(self, method: bytes, length: bytes) -> bool:
        """Return True if a body is short enough to wait for it, and to parse it in the event loop."""
        most = min(LONG_BODY_BYTES, self.service.bounds.limits.max_value_bytes) if method == b"PUT" else 0
        return len(length) < 10 and int(length) <= most

    def add(self, request: PlainRequest) -> None:
        """Serve a complete request. Its connection gets exactly one answer, in a later turn of the event loop."""
        requests = self._collecting.get(request.kind)
        if requests is None:
            requests = self._collecting[request.kind] = []
            self.start(self._serve(request.kind))
        requests.append(request)

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run work in a task of the server."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _serve(self, kind: _Kind) -> None:
        ORIGIN.set(NO_ORIGIN)  # do not inherit the id of the previous request
        requests = self._collecting[kind]
        group = _Group(self, kind)
        try:
            try:
                await let_grow(requests, _ENOUGH)
            finally:
                del self._collecting[kind]
                self.middleware.in_progress += len(requests)
            await group.serve(requests)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - it becomes the answer
            for request in requests:
                group.fail(request, error)


class _Group:
    """Serves requests of one kind."""

    def __init__(self, path: BulkPath, kind: _Kind) -> None:
        self._path = path
        self._middleware = path.middleware
        self._method, slash, self._query, _, _, self._content_type = kind
        self._is_raw = bool(slash)
        self._operation = "none"
        self._sending: list[asyncio.Task[None]] = []

    async def serve(self, requests: list[PlainRequest]) -> None:
        """Answer the requests. An error that is raised is the answer to all that have none yet."""
        limiter = self._middleware.limiter
        if limiter.may_refuse(self._middleware.served):
            requests = self._within_limits(requests)
            if not requests:
                return
        grant = await self._middleware.gate.admit(requests[0].scope())
        if limiter.limits_tokens:
            requests = self._within_rate(requests, grant)
        if self._method == b"GET":
            self._operation = "getRawValue" if self._is_raw else "getValue"
            await self._read(requests, grant)
        else:
            self._operation = "putRawValue" if self._is_raw else "putValue"
            await self._write(requests, grant)

    def _within_limits(self, requests: list[PlainRequest]) -> list[PlainRequest]:
        limiter, others = self._middleware.limiter, self._middleware.served - len(requests)
        admitted: list[PlainRequest] = []
        for request in requests:
            try:
                limiter.check_served("/kv", others + len(admitted) + 1)
                limiter.check_address(request.scope())
                admitted.append(request)
            except KvcoreError as error:
                self.fail(request, error)
        return admitted

    def _within_rate(self, requests: list[PlainRequest], grant: Grant) -> list[PlainRequest]:
        for request in requests:
            try:
                self._middleware.limiter.check_token(grant)
            except KvcoreError as error:
                self.fail(request, error)
        return _unanswered(requests)

    # --- reads --------------------------------------------------------------------------------------------------------

    async def _read(self, requests: list[PlainRequest], grant: Grant) -> None:
        decode = percent_decoded if self._is_raw else query_text
        for request in requests:
            try:
                request.key = decode(request.raw_key)
                grant.check("read", request.key)
            except KvcoreError as error:
                self.fail(request, error)
        requests = _unanswered(requests)
        async for results in self._path.service.read_in_steps([request.key for request in requests]):
            requests = self._send_known(requests, results)
        for task in self._sending:
            await task

    def _send_known(
        self, requests: list[PlainRequest], results: Mapping[str, Found | KvcoreError]
    ) -> list[PlainRequest]:
        """Answer the reads that have a result, and return the others."""
        small: list[tuple[PlainRequest, Found]] = []
        rest: list[PlainRequest] = []
        for request in requests:
            found = results.get(request.key)
            if found is None:
                rest.append(request)
            elif not isinstance(found, Found):
                self.fail(request, found)
            elif found.entry is not None and (size := len(found.entry.value or b"")) > LARGE_ANSWER_BYTES:
                self._sending.append(self._path.start(self._send_large(request, found, size)))
            else:
                small.append((request, found))
        for start in range(0, len(small), _ANSWERS_AT_ONCE):
            self._send_found(small[start : start + _ANSWERS_AT_ONCE])
        return rest

    async def _send_large(self, request: PlainRequest, found: Found, size: int) -> None:
        await self._path.large_answers.wait(size)
        if not request.response_started:  # else its group has failed
            self._send_found([(request, found)])

    def _send_found(self, results: list[tuple[PlainRequest, Found]]) -> None:
        now_s = int(time.time())
        answers = []
        for request, found in results:
            try:
                answers.append((request, found_answer(found, self._is_raw, now_s)))
            except Exception as error:  # noqa: BLE001 - a damaged entry must not fail the others
                self.fail(request, error)
        self._send(answers)

    # --- writes -------------------------------------------------------------------------------------------------------

    async def _write(self, requests: list[PlainRequest], grant: Grant) -> None:
        writes, ack = self._raw_writes(requests, grant) if self._is_raw else self._json_writes(requests, grant)
        requests = _unanswered(requests)

        def early(position: int, written: Written) -> None:
            self._send([(requests[position], written_answer(writes[position], written))])

        results = await self._path.service.write(writes, ack=ack, caller=grant.name, early=early)
        answers = zip(requests, map(written_answer, writes, results), strict=True)
        self._send([(request, answer) for request, answer in answers if not request.response_started])

    def _json_writes(self, requests: list[PlainRequest], grant: Grant) -> tuple[list[Write], Ack | None]:
        query = read_query(self._query, WriteQuery)
        grant.check_scope("write")
        writes = []
        for request in requests:
            try:
                data = parse_put(request.body)
                request.key = data.key
                grant.check("write", data.key)
                writes.append(Write(data.key, bytes(data.value), JSON, data.ttl, traceparent=request.traceparent()))
            except Exception as error:  # noqa: BLE001 - even a bug that one body triggers must not fail the others
                self.fail(request, error)
        return writes, query.ack

    def _raw_writes(self, requests: list[PlainRequest], grant: Grant) -> tuple[list[Write], Ack | None]:
        query = read_query(self._query, RawPutQuery)
        media_type = read_media_type(self._content_type.strip())
        writes = []
        for request in requests:
            try:
                key = request.key = percent_decoded(request.raw_key)
                grant.check("write", key)
                if media_type == JSON:
                    check_json(request.body)
                writes.append(Write(key, request.body, media_type, query.ttl, traceparent=request.traceparent()))
            except Exception as error:  # noqa: BLE001 - as above
                self.fail(request, error)
        return writes, query.ack

    # --- answers ------------------------------------------------------------------------------------------------------

    def fail(self, request: PlainRequest, error: BaseException) -> None:
        """Answer a request with an error, unless it has its answer."""
        if request.response_started:
            return
        if isinstance(error, KvcoreError):
            answer = problem_of(error)
        elif isinstance(error, Exception):
            with _logging_for(request):
                answer = internal_error(request.key, error)
        else:
            answer = stopped()
        self._send([(request, answer)])

    def _send(self, answers: list[tuple[PlainRequest, Answer]]) -> None:
        middleware, common = self._middleware, common_fields()
        encoded = [(request, answer.encoded(common % request.id, request.keep_alive)) for request, answer in answers]
        # Writing the answers in a row wakes a proxy less often, which saves CPU time.
        for request, data in encoded:
            request.response_started = True
            middleware.in_progress -= 1
            request.connection.send_answer(request, data)
        now_s = time.perf_counter()
        status, durations = 0, None
        for request, answer in answers:
            if durations is None or answer.status != status:
                status, durations = answer.status, middleware.durations(self._operation, answer.status)
            durations.observe(now_s - request.began_s)
            if middleware.logs_requests:
                with _logging_for(request):
                    middleware.log(
                        request.scope(), request.key, self._operation, answer.status, now_s - request.began_s
                    )


def _unanswered(requests: list[PlainRequest]) -> list[PlainRequest]:
    return [request for request in requests if not request.response_started]


@contextmanager
def _logging_for(request: PlainRequest) -> Iterator[None]:
    """Give lines of the log the ids of a request and its trace."""
    traceparent = request.traceparent()
    entered = ORIGIN.set(Origin(request.id.decode(), (traceparent,) if traceparent else ()))
    try:
        yield
    finally:
        ORIGIN.reset(entered)
