"""What happens around Litestar to every request that the fast path does not take.

1. The request gets an id, a trace and a memory claim.
2. `_admit` checks the limits and the token. It responds itself to a request that is refused or has no handler.
3. Litestar calls the handler, and sends its response.
4. The request is counted in the metrics and logged, and its memory is freed.
"""

import asyncio
import time
from collections.abc import Mapping
from typing import Any, Final

from litestar import Litestar
from litestar.handlers import BaseRouteHandler
from litestar.types import HTTPScope, Message, Receive, Send

from kvcore.backends.tracer import (
    REQUEST_CONTEXT,
    RequestContext,
    Span,
    new_traceparent,
    parse_traceparent,
    should_sample,
)
from kvcore.errors import KvcoreError
from kvcore.http.auth import RequestAuthorizer, get_request_key
from kvcore.http.cleanup import free_request
from kvcore.http.cors import Cors
from kvcore.http.metering import meter_receive, meter_send
from kvcore.http.monitor import REFUSALS, RequestMonitor
from kvcore.http.problems import internal_error, problem, problem_response, shutdown_response
from kvcore.http.rate_limit import Limiter
from kvcore.http.responses import NO_STORE, Response, asgi_headers, build_common_headers
from kvcore.http.routing import WAITS_FOR_EVENTS, RouteTable, hide_key, is_options_check
from kvcore.http.scope import DEPENDENCIES, IS_HEAD, LONG_LIVED, REQUESTER, SAMPLED, TOKEN_NAME
from kvcore.http.sse import adapt_for_event_source
from kvcore.node.instance import Instance
from kvcore.node.memory import MemoryClaim
from kvcore.node.requester import CURRENT_REQUESTER

_CLIENT_CLOSED: Final = 499
"""The status in logs and metrics if the client has disconnected before the response, as in NGINX."""
_MAX_METHOD_CHARS: Final = 32
"""Some ASGI servers accept a method of any length, and a tracer keeps its spans until it has exported them."""


class Middleware:
    """The outermost ASGI application. The fast path shares its `authorizer`, `limiter`, `cors` and `monitor`."""

    def __init__(
        self,
        app: Litestar,
        instance: Instance,
        authorizer: RequestAuthorizer,
        limiter: Limiter,
        *,
        routes: RouteTable,
        dependencies: Mapping[str, object],
    ) -> None:
        self.authorizer = authorizer
        self.limiter = limiter
        self.cors = Cors(instance.settings.http.cors_origins)
        self.monitor = RequestMonitor(instance, limiter.caller)
        self._app = app
        self._routes = routes
        self._dependencies = dependencies
        self._memory = instance.memory
        self._token_usage = instance.token_usage
        self._tracer = instance.tracer

    async def __call__(self, server_scope: Any, receive: Receive, send: Send) -> None:
        """Serve one HTTP request. kvcore supports no other type of scope."""
        started_at = time.perf_counter()
        scope = self._prepare_scope(server_scope)
        request_id, span = self._begin_trace(server_scope, scope["method"])
        sender = _Sender(server_scope, send, request_id, self.cors.get_headers(scope))

        requester = scope.get(REQUESTER)
        # Writes ask the requester whether their client has left. Once the response has begun (`sender.status` is set),
        # there is no requester, so that a plugin's background task can still write after its client has left.
        requester_token = CURRENT_REQUESTER.set(lambda: None if sender.status else requester)

        waited_s = 0.0
        self.monitor.in_progress += 1
        try:
            with MemoryClaim(self._memory) as claim:
                handler = self._routes.find_handler(scope["method"], scope["path"])
                response = await self._admit(scope, handler)
                if response:
                    await response(scope, receive, sender)
                elif handler and handler.opt.get(WAITS_FOR_EVENTS):
                    waited_s = await self._wait_for_events(scope, receive, sender)
                    sender.status = sender.status or _CLIENT_CLOSED
                else:
                    if handler and self._routes.is_of_plugin(handler):
                        self.limiter.apply_forwarded(scope)
                    metered_receive = self._track_upload(meter_receive(claim, scope, receive), scope)
                    await self._app(scope, metered_receive, meter_send(claim, scope, sender))
        except asyncio.CancelledError:  # the node stops without waiting for its requests
            if not sender.status:
                await shutdown_response()(scope, receive, sender)
        except (Exception, SystemExit) as error:  # in a task, SystemExit would stop the event loop
            if sender.status:  # only the server can break off a response
                raise RuntimeError("a route failed after its response had begun") from error
            await internal_error(get_request_key(scope), error)(scope, receive, sender)
        finally:
            # The request refers to its task, and the task's context would refer to the request through `sender`. That
            # cycle would keep the unread body of each refused upload in memory until the next garbage collection.
            CURRENT_REQUESTER.reset(requester_token)
            self.monitor.in_progress -= 1
            self._record(scope, span, sender.status or 500, time.perf_counter() - started_at, waited_s)
            free_request(scope)

    def _prepare_scope(self, scope: Any) -> Any:
        """Return the scope for Litestar.

        A health check with OPTIONS becomes GET. So does HEAD, unless the path has a handler for HEAD. The server
        and `_Sender` still need to see the real method to leave out the body, so these cases make a copy.
        """
        scope["path"] = hide_key(scope["path"])
        scope[DEPENDENCIES] = self._dependencies

        if scope["method"] == "HEAD":
            handlers = self._routes.find(scope["path"])
            if "GET" in handlers and "HEAD" not in handlers:
                return scope | {"method": "GET", IS_HEAD: True}
        return scope | {"method": "GET"} if is_options_check(scope) else scope

    def _begin_trace(self, scope: Any, routed_method: str) -> tuple[bytes, Span | None]:
        """Put the id and the trace of a request into `REQUEST_CONTEXT`. Return the id, and a span if it is sampled."""
        request_id = self.monitor.request_id(dict(scope["headers"]).get(b"x-request-id"))
        traceparents = [value for name, value in scope["headers"] if name == b"traceparent"]
        traceparent = parse_traceparent(traceparents[0]) if len(traceparents) == 1 else ""

        span = None
        if self._tracer is not None:
            # If the fast path has decided on sampling before it passed the request on, that decision holds.
            is_sampled = scope[SAMPLED] if SAMPLED in scope else should_sample(self._tracer, traceparent)
            if is_sampled:
                method = scope["method"][:_MAX_METHOD_CHARS]
                parents = (traceparent,) if traceparent else ()
                # The conventions of OpenTelemetry also ask for `url.path`, but a path can contain a key.
                attributes = {"http.request.method": method, "url.scheme": scope.get("scheme", "http")}
                if route := self._routes.find_template(routed_method, scope["path"]):
                    attributes["http.route"] = route
                span = self._tracer.begin(method, "server", parents, attributes)
                traceparent = span.traceparent
            else:
                traceparent = traceparent or new_traceparent()  # the log lines of the request still get a trace id

        REQUEST_CONTEXT.set(RequestContext(request_id.decode(), (traceparent,) if traceparent else ()))
        return request_id, span

    async def _admit(self, scope: HTTPScope, handler: BaseRouteHandler | None) -> Response | None:
        """Check the limits and the token of a request. Return None if Litestar may serve it, or else its response."""
        # A preflight skips the limits, because a web page can read the error of its request, but not of the preflight.
        if scope["method"] == "OPTIONS":
            preflight = self.cors.get_preflight_response(scope)
            if preflight:
                return preflight

        try:
            self.limiter.check_concurrency(scope["path"], self.monitor.active_requests)
            self.limiter.check_address(scope)
            grant = await self.authorizer.authorize(scope)
            self.limiter.check_token_rate(grant)
        except KvcoreError as error:
            return adapt_for_event_source(scope, problem_response(error))

        first_segment, _, _ = scope["path"].lstrip("/").partition("/")
        if first_segment in ("admin", "metrics") and scope["raw_path"].split(b"/", 2)[1] != first_segment.encode():
            detail = "spell /admin and /metrics with one slash and no percent-encoding, so that proxies can block them"
            return problem("no-such-resource", detail)
        return None if handler else self._routes.respond_without_handler(scope["method"], scope["path"])

    def _track_upload(self, receive: Receive, scope: HTTPScope) -> Receive:
        """Return a `receive` that counts the request in `awaiting_body` while it waits.

        Such a request does not count for the concurrency limit, so the limit is checked again when its body is
        complete. `receive` then raises `OverloadedError` if too many requests are being served. The token is checked
        again too, so `receive` can also raise the errors of the authorizer.
        """
        started_at = time.perf_counter()
        more_body = True

        async def receive_body() -> Any:
            nonlocal more_body
            if not more_body:
                return await receive()  # waits for the client to disconnect

            self.monitor.awaiting_body += 1
            try:
                event = await receive()
            finally:
                self.monitor.awaiting_body -= 1

            more_body = bool(event.get("more_body"))
            if not more_body and event["type"] == "http.request":
                self.limiter.check_concurrency(scope["path"], self.monitor.active_requests)
                await self.authorizer.authorize_after_wait(scope, started_at)
            return event

        return receive_body

    async def _wait_for_events(self, scope: Any, receive: Receive, send: Send) -> float:
        """Serve a route with `WAITS_FOR_EVENTS` while its client is connected. Return how many seconds that took."""

        async def cancel_on_disconnect() -> None:
            while (await receive())["type"] != "http.disconnect":
                pass
            response_task.cancel()

        started_at = time.perf_counter()
        # The caller has counted this request as in progress. Undo that while the request waits, so that idle watchers
        # do not use up `limits.concurrent_requests`.
        self.monitor.in_progress -= 1
        try:
            async with asyncio.TaskGroup() as tasks:
                response_task = tasks.create_task(self._app(scope, receive, send))
                disconnect_task = tasks.create_task(cancel_on_disconnect())
                response_task.add_done_callback(lambda _: disconnect_task.cancel())
        finally:
            self.monitor.in_progress += 1
        return time.perf_counter() - started_at

    def _record(self, scope: Any, span: Span | None, status: int, seconds: float, waited_s: float) -> None:
        """Measure and log a request that has ended. The metric leaves out the time that it has waited for events."""
        operation = getattr(scope.get("route_handler"), "operation_id", None)
        if not isinstance(operation, str):  # it was refused, or a plugin's handler has no name
            operation = "none"

        self.monitor.durations(operation, status).observe(seconds - waited_s)
        if self.monitor.logs_requests:
            self.monitor.log(scope, get_request_key(scope), operation, status, seconds, scope.get(TOKEN_NAME, ""))

        if TOKEN_NAME in scope:
            self._token_usage.count_requests(scope[TOKEN_NAME])
            if status in REFUSALS:
                self._token_usage.count_refusal(scope[TOKEN_NAME], REFUSALS[status])

        if span is not None:
            failure = str(status) if status >= 500 else ""
            span.end({"http.response.status_code": status, "kvcore.operation": operation}, failure)


class _Sender:
    """The `send` of one request. It adds the common headers that the response has not set itself.

    The route of a plugin may respond with a stream that is silent or endless. The stream must end when nobody reads it,
    or it would count as a request in progress until the node stops. So a stream is marked as `LONG_LIVED`, and its
    response to HEAD ends right after the headers.

    Attributes:
        status: The status of the response, or 0 until the response begins.
    """

    def __init__(self, server_scope: Any, send: Send, request_id: bytes, cors_headers: bytes) -> None:
        self.status = 0
        self._scope = server_scope
        self._send = send
        self._request_id = request_id
        self._cors_headers = cors_headers
        self._is_options_check = is_options_check(server_scope)  # now, because Litestar shortens the path of a mount
        self._has_ended = False

    async def __call__(self, message: Message) -> None:
        if message["type"] != "http.response.start":
            if not self._has_ended:
                await self._send(message)
            return

        is_passed_check = self._is_options_check and message["status"] == 200
        if is_passed_check:
            message = {"type": "http.response.start", "status": 204, "headers": [(b"allow", b"GET, HEAD, OPTIONS")]}

        self.status = message["status"]
        headers = list(message.get("headers", ()))
        names = {name.lower() for name, _ in headers} - {b"vary"}  # `Vary` is a list, so it may appear twice
        caching = NO_STORE if self.status >= 400 else b""  # a proxy may keep a 404 otherwise (RFC 9111, section 4.2.2)
        common_headers = build_common_headers() + self._request_id + b"\r\n" + self._cors_headers + caching
        message["headers"] = headers + [header for header in asgi_headers(common_headers) if header[0] not in names]
        await self._send(message)

        is_stream = b"content-length" not in names and self.status not in (204, 304)
        if is_stream:
            self._scope[LONG_LIVED] = True
        if is_passed_check or (is_stream and self._scope["method"] == "HEAD"):
            self._has_ended = True
            await self._send({"type": "http.response.body", "body": b"", "more_body": False})
