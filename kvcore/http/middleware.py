"""What happens to every request around its handler: ids and traces, authorization, limits, metrics, the log."""

from __future__ import annotations

import asyncio
import itertools
import logging
import re
import time
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, Final

from litestar.handlers import BaseRouteHandler
from litestar.types import ASGIApp, HTTPScope, Message, Receive, Send

from kvcore.backends.tracer import (
    REQUEST_CONTEXT,
    RequestContext,
    Span,
    Tracer,
    new_traceparent,
    parse_traceparent,
    should_sample,
)
from kvcore.errors import KvcoreError, UnavailableError
from kvcore.http.auth import RequestAuthorizer, get_request_key
from kvcore.http.cors import Cors
from kvcore.http.dependencies import DEPENDENCIES
from kvcore.http.headers import http_date
from kvcore.http.metering import meter_receive, meter_send
from kvcore.http.problems import problem, problem_response
from kvcore.http.rate_limit import Limiter
from kvcore.http.responses import Response, asgi_headers
from kvcore.http.routing import MAX_PATH_CHARS, WAITS_FOR_EVENTS, RouteTable, hide_key
from kvcore.http.sse import adapt_for_event_source
from kvcore.node.logs import log_fields
from kvcore.node.memory import MemoryClaim
from kvcore.node.requester import CURRENT_REQUESTER
from kvcore.node.runtime import Instance

__all__ = (
    "LONG_LIVED",
    "ORIGINAL_METHOD",
    "REQUESTER",
    "SAMPLED",
    "Middleware",
    "build_common_headers",
    "internal_error",
    "shutdown_response",
)

logger = logging.getLogger(__name__)

REQUESTER: Final = "kvcore.requester"
"""In the scope: the `Requester`, which tells whether the client has gone."""
SAMPLED: Final = "kvcore.sampled"
"""In the scope: whether the request gets spans, if the fast path has decided that already."""
LONG_LIVED: Final = "kvcore.long_lived"
"""In the scope: True if a response may wait for events. The server may then close its connection."""
ORIGINAL_METHOD: Final = "kvcore.original_method"
"""In the scope of a HEAD request that the handler of GET serves. The server leaves out the body."""
_CLIENT_CLOSED: Final = 499
"""For logs and metrics, as in NGINX: the client disconnected before the response."""
_REQUEST_ID: Final = re.compile(rb"[!-~]{1,128}")
_SECURITY_HEADERS: Final = b"cross-origin-resource-policy: same-origin\r\nx-content-type-options: nosniff\r\n"
"""No page of another site can load a response without CORS, and a browser does not guess its type."""


class Middleware:
    """The outermost application. `kvcore.http.server.fast_path` shares its authorizer, limits, ids, metrics and log."""

    def __init__(
        self,
        app: ASGIApp,
        instance: Instance,
        authorizer: RequestAuthorizer,
        limiter: Limiter,
        *,
        routes: RouteTable,
        dependencies: Mapping[str, object],
    ) -> None:
        self._app = app
        self.authorizer = authorizer
        self.limiter = limiter
        self.memory = instance.memory
        self.cors = Cors(instance.settings.http.cors_origins)
        self._routes = routes
        self._dependencies = dependencies
        self._ids = map((instance.tag.encode() + b"-%x").__mod__, itertools.count(1))
        self.durations = cache(lambda operation, status: instance.metrics.http.requests.labels(operation, str(status)))
        self._in_progress = self._pending_uploads = 0
        instance.metrics.http.in_progress.set_function(lambda: self.in_progress)
        self._tracer = instance.tracer
        self.logs_requests = instance.settings.log.requests

    def begin_requests(self, count: int) -> None:
        """Count requests as in progress, until `end_requests`."""
        self._in_progress += count

    def end_requests(self, count: int) -> None:
        """Stop counting requests as in progress."""
        self._in_progress -= count

    @property
    def in_progress(self) -> int:
        """The number of requests in progress."""
        return self._in_progress

    @property
    def active_requests(self) -> int:
        """The number of requests in progress, without those that wait for their bodies."""
        return self._in_progress - self._pending_uploads

    def request_id(self, header: bytes | None) -> bytes:
        """Return the id that the client has sent if it is valid, or else a new one."""
        return header if header and _REQUEST_ID.fullmatch(header) else next(self._ids)

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        """Serve one request. The server has no other scopes."""
        with MemoryClaim(self.memory) as claim:
            await self._serve(scope, receive, send, claim)

    async def _serve(self, scope: Any, receive: Receive, send: Send, claim: MemoryClaim) -> None:
        started_at = time.perf_counter()
        method = scope["method"]
        request_id, traceparent = self._get_request_ids(scope)
        span, traceparent = (None, traceparent) if self._tracer is None else _trace(self._tracer, scope, traceparent)
        REQUEST_CONTEXT.set(RequestContext(request_id.decode(), (traceparent,) if traceparent else ()))
        status, waited_s, requester = 0, 0.0, scope.get(REQUESTER)
        CURRENT_REQUESTER.set(lambda: None if status else requester)

        async def send_with_id(message: Message) -> None:
            nonlocal status
            if message["type"] == "http.response.start":
                status = message["status"]
                message["headers"] = _add_headers(message.get("headers", ()), self._build_headers(scope, request_id))
            await send(message)

        server_scope = scope
        scope["path"] = hide_key(scope["path"])
        scope = self._route_head(scope) if method == "HEAD" else scope
        scope[DEPENDENCIES] = self._dependencies
        self.begin_requests(1)
        try:
            handler = self._routes.find_handler(scope["method"], scope["path"])
            if refusal := await self._admit(scope, handler):
                await refusal(scope, receive, send_with_id)
            elif handler and handler.opt.get(WAITS_FOR_EVENTS):
                waited_s = await self._wait_for_events(scope, receive, send_with_id)
                status = status or _CLIENT_CLOSED
            else:
                tracked_receive = self._track_receive(meter_receive(claim, scope, receive), scope["path"])
                metered_send = meter_send(claim, scope, send_with_id)
                await _run_app(self._app, scope, tracked_receive, metered_send, server_scope=server_scope)
        except asyncio.CancelledError:  # the node stops at once
            if not status:
                await shutdown_response()(scope, receive, send_with_id)
        finally:
            self.end_requests(1)
            status = status or 500
            operation = _get_operation_id(scope.get("route_handler"))
            seconds = time.perf_counter() - started_at
            self.durations(operation, status).observe(seconds - waited_s)
            if self.logs_requests:
                self.log(scope, get_request_key(scope), operation, status, seconds)
            if span is not None:
                failure = str(status) if status >= 500 else ""
                span.end({"http.response.status_code": status, "kvcore.operation": operation}, failure)

    def _build_headers(self, scope: HTTPScope, request_id: bytes) -> bytes:
        """Return the headers that any response to a request has."""
        return build_common_headers() % request_id + self.cors.get_headers(scope)

    def _route_head(self, scope: Any) -> Any:
        """Return the scope of a HEAD request as that of a GET, unless its path has a handler for HEAD."""
        handlers = self._routes.find(scope["path"])
        uses_get = "GET" in handlers and "HEAD" not in handlers
        return scope | {"method": "GET", ORIGINAL_METHOD: "HEAD"} if uses_get else scope

    async def _wait_for_events(self, scope: Any, receive: Receive, send: Send) -> float:
        """Serve a long poll or an event stream while its client is connected. Return how many seconds that took."""

        async def cancel_on_disconnect() -> None:
            while (await receive())["type"] != "http.disconnect":
                pass
            response_task.cancel()

        started_at = time.perf_counter()
        self.end_requests(1)
        try:
            async with asyncio.TaskGroup() as tasks:
                response_task = tasks.create_task(_run_app(self._app, scope, receive, send, server_scope=scope))
                disconnect_task = tasks.create_task(cancel_on_disconnect())
                response_task.add_done_callback(lambda _: disconnect_task.cancel())
        finally:
            self.begin_requests(1)
        return time.perf_counter() - started_at

    def _get_request_ids(self, scope: HTTPScope) -> tuple[bytes, str]:
        """Return the id of a request, a new one if the client sends no valid one, and its traceparent, or ""."""
        ids = [value for name, value in scope["headers"] if name == b"x-request-id" and _REQUEST_ID.fullmatch(value)]
        traceparents = [value for name, value in scope["headers"] if name == b"traceparent"]
        return (
            ids[0] if ids else next(self._ids),
            parse_traceparent(traceparents[0]) if len(traceparents) == 1 else "",
        )

    async def _admit(self, scope: HTTPScope, handler: BaseRouteHandler | None) -> Response | None:
        """Check the limits and the token of a request. Return None if Litestar may serve it, or else its response."""
        path = scope["path"]
        # Before the limits: a page can read the error of its request, but not that of the preflight.
        if scope["method"] == "OPTIONS" and (preflight := self.cors.get_preflight_response(scope)):
            return preflight
        try:
            self.limiter.check_concurrency(path, self.active_requests)
            self.limiter.check_address(scope)
            grant = await self.authorizer.authorize(scope)
            self.limiter.check_token(grant)
        except KvcoreError as error:
            return adapt_for_event_source(scope, problem_response(error))
        except Exception as error:  # noqa: BLE001 - it is logged
            return internal_error(get_request_key(scope), error)
        if handler is None:
            handlers = self._routes.find(path)
            return _method_not_allowed(scope["method"], handlers) if handlers else _not_found(path)
        return None

    def _track_receive(self, receive: Receive, path: str) -> Receive:
        """Return a `receive` that counts the request as served only when its body is complete.

        Otherwise a few clients that send only a head would keep all others out.
        """
        more_body = True

        async def receive_body() -> Any:
            nonlocal more_body
            if not more_body:
                return await receive()  # waits for the client to disconnect
            self._pending_uploads += 1
            try:
                event = await receive()
            finally:
                self._pending_uploads -= 1
            more_body = bool(event.get("more_body"))
            if not more_body and event["type"] == "http.request":
                self.limiter.check_concurrency(path, self.active_requests)
            return event

        return receive_body

    def log(self, scope: HTTPScope, key: str, operation: str, status: int, seconds: float) -> None:
        """Write a line of the access log."""
        client, duration_ms = self.limiter.caller(scope), round(seconds * 1000, 3)
        extra = log_fields(key=key, operation=operation, status=status, duration_ms=duration_ms, client=client)
        logger.info("%s returned %d", operation, status, extra=extra)


def _trace(tracer: Tracer, scope: Any, traceparent: str) -> tuple[Span | None, str]:
    """Return the span of a request if it is sampled, and the parent of its work."""
    if not (scope[SAMPLED] if SAMPLED in scope else should_sample(tracer, traceparent)):
        return None, traceparent or new_traceparent()
    method = scope["method"]
    span = tracer.begin(method, "server", (traceparent,) if traceparent else (), {"http.request.method": method})
    return span, span.traceparent


def build_common_headers() -> bytes:
    """Return the headers that all responses have now, with `%s` for the request id."""
    return b"date: %s\r\n%sx-request-id: %%s\r\n" % (http_date(int(time.time())), _SECURITY_HEADERS)


def _add_headers(headers: Iterable[tuple[bytes, bytes]], common: bytes) -> list[tuple[bytes, bytes]]:
    """Return the headers of a response, and the common ones that it has not set itself."""
    headers = list(headers)
    names = {name.lower() for name, _ in headers} - {b"vary"}  # a list, which both can add to
    return headers + [header for header in asgi_headers(common) if header[0] not in names]


async def _run_app(app: ASGIApp, scope: Any, receive: Receive, send: Send, *, server_scope: Any) -> None:
    """Run an application that may belong to a plugin.

    Its stream may be silent or endless, so it must end when nobody reads it. It would otherwise count as a request in
    progress until the node stops.
    """
    has_started = drops_body = False

    async def send_and_watch(message: Message) -> None:
        nonlocal has_started, drops_body
        if drops_body:
            return
        has_started = True
        await send(message)
        if message["type"] == "http.response.start" and _is_stream(message):
            server_scope[LONG_LIVED] = True
            if drops_body := server_scope["method"] == "HEAD":
                await send({"type": "http.response.body", "body": b"", "more_body": False})

    try:
        await app(scope, receive, send_and_watch)
    except (Exception, SystemExit) as error:  # in a task, SystemExit would stop the event loop
        if has_started:  # only the server can break off a response
            raise RuntimeError("a route failed after its response had begun") from error
        await internal_error(get_request_key(scope), error)(scope, receive, send)


def _is_stream(start: Any) -> bool:
    """Return True if a response has a body of unknown length."""
    has_length = any(name.lower() == b"content-length" for name, _ in start.get("headers", ()))
    return not has_length and start["status"] not in (204, 304)


def shutdown_response() -> Response:
    """Return the response to a request that is cancelled because the node stops."""
    return problem_response(UnavailableError("this node stopped before the request was done"))


def _get_operation_id(handler: Any) -> str:
    """Return the name of a handler in the OpenAPI document, or "none"."""
    operation = getattr(handler, "operation_id", None)
    return operation if isinstance(operation, str) else "none"


def _not_found(path: str) -> Response:
    if len(path) > MAX_PATH_CHARS:
        return problem("no-such-resource", f"no path here has more than {MAX_PATH_CHARS} characters")
    return problem("no-such-resource", "there is nothing at this path; /docs of a node lists all paths")


def _method_not_allowed(method: str, supported: Iterable[str]) -> Response:
    """Return the response to OPTIONS, or to a method that a path does not support, given its methods."""
    methods = {*supported, "OPTIONS"} | ({"HEAD"} if "GET" in supported else set())
    allow = ", ".join(sorted(methods))
    headers = b"allow: %s\r\n" % allow.encode()
    if method == "OPTIONS":
        return Response(204, headers)
    return problem("method-not-allowed", f"this path supports {allow}", headers)


def internal_error(key: str, error: BaseException) -> Response:
    """Log an unexpected error, and return the response."""
    request_id = REQUEST_CONTEXT.get().request_id
    logger.error("a request caused an unexpected error", exc_info=error, extra=log_fields(key=key))
    return problem("internal", f"an internal error; the log has it under the request id {request_id}")
