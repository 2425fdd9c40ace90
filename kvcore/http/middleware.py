"""What happens to every request before and after its handler: ids and traces, admission, metrics, the log."""

from __future__ import annotations

import asyncio
import itertools
import logging
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from functools import cache
from typing import Any, Final

from litestar import Request
from litestar.handlers import HTTPRouteHandler
from litestar.types import ASGIApp, HTTPScope, Message, Receive, Send

from kvcore.errors import KvcoreError, UnavailableError
from kvcore.http.admission.gate import Gate, key_of
from kvcore.http.admission.limiting import Limiter
from kvcore.http.answers import Answer, asgi_headers
from kvcore.http.events import for_event_source
from kvcore.http.problems import problem, problem_of
from kvcore.http.reading.headers import http_date
from kvcore.http.reading.requests import RAW_PREFIX
from kvcore.logs import about
from kvcore.node.runtime import Instance
from kvcore.tracing import ORIGIN, Origin, traceparent_in

__all__ = (
    "SEND_WHOLE",
    "SENT_METHOD",
    "WAITS",
    "Middleware",
    "Waiting",
    "common_fields",
    "internal_error",
    "method_not_allowed",
    "stopped",
)

logger = logging.getLogger(__name__)

SEND_WHOLE: Final = "kvcore.send_whole"
"""In the scope: a function of our server that sends an `Answer` with more header fields."""
WAITS: Final = "kvcore.waits"
"""In the scope: True if a `Waiting` answer may take long. The server may then close its connection."""
SENT_METHOD: Final = "kvcore.sent_method"
"""In the scope of a HEAD or OPTIONS request, whose `method` is replaced."""
_CLIENT_CLOSED: Final = 499
"""For logs and metrics, as in NGINX: the client disconnected before the answer."""
_OPERATION: Final = "kvcore.operation"
_MAX_PATH_CHARS: Final = 1024
"""Of a path that is not a key. Litestar remembers the last thousand paths."""
_REQUEST_ID: Final = re.compile(rb"[!-~]{1,128}")
_FOR_BROWSERS: Final = b"cross-origin-resource-policy: same-origin\r\nx-content-type-options: nosniff\r\n"
"""No page of another site can load an answer, which may contain a value, and a browser does not guess its type."""
_ANY_METHOD: Final = "*"
_HANDLED_AS: Final = {"HEAD": "GET", "OPTIONS": _ANY_METHOD}
"""The server leaves out the body of an answer to HEAD. Litestar's own OPTIONS knows only one handler of a path, but its refusal
of an unknown method names the methods of all: see `method_not_allowed`."""

Handle = Callable[[Request[Any, Any, Any]], Awaitable[ASGIApp]]


class Waiting(ABC):
    """An answer that waits for events. It does not count as work in progress, and is cancelled if the client disconnects."""

    @abstractmethod
    async def answer(self, receive: Receive, send: Send) -> None:
        """Send the answer."""

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        """Run `answer` while the client is connected."""

        async def cancel_on_disconnect() -> None:
            while (await receive())["type"] != "http.disconnect":
                pass
            answering.cancel()

        async with asyncio.TaskGroup() as tasks:
            answering = tasks.create_task(self.answer(receive, send))
            listening = tasks.create_task(cancel_on_disconnect())
            answering.add_done_callback(lambda _: listening.cancel())


class Middleware:
    """The outermost application. `kvcore.http.bulk` shares its gate, limits, ids, metrics and log.

    It calls the handlers `direct` itself, because Litestar takes as long to find and call a handler as these need to
    answer, and would take apart the keys in paths behind `RAW_PREFIX`. Litestar has them too, for the documentation.
    """

    def __init__(
        self, app: ASGIApp, instance: Instance, gate: Gate, limiter: Limiter, direct: Iterable[HTTPRouteHandler] = ()
    ) -> None:
        self._app = app
        self.gate = gate
        self.limiter = limiter
        self._direct: dict[tuple[str, str], tuple[Handle, str]] = {
            (method, RAW_PREFIX if path.startswith(RAW_PREFIX) else path): (handler.fn, _operation(handler))
            for handler in direct
            for path in handler.paths
            for method in handler.http_methods
        }
        self._raw_methods = [method for method, path in self._direct if path == RAW_PREFIX]
        self._ids = map((instance.tag.encode() + b"-%x").__mod__, itertools.count(1))
        self.durations = cache(lambda operation, status: instance.metrics.http.requests.labels(operation, str(status)))
        self.in_progress = self._receiving = 0
        instance.metrics.http.in_progress.set_function(lambda: self.in_progress)
        self._tracer = instance.tracer
        self.logs_requests = instance.settings.log.requests

    @property
    def served(self) -> int:
        """The number of requests in progress, without those that wait for their bodies."""
        return self.in_progress - self._receiving

    def request_id(self, given: bytes | None) -> bytes:
        """Return the id that the client has sent if it is valid, or else a new one."""
        return given if given and _REQUEST_ID.fullmatch(given) else next(self._ids)

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        """Serve one request. The server has no other scopes."""
        began_s = time.perf_counter()
        method = scope["method"]
        request_id, traceparent = self._identify(scope)
        span = None
        if self._tracer is not None:
            parents = (traceparent,) if traceparent else ()
            span = self._tracer.begin(method, "server", parents, {"http.request.method": method})
            traceparent = span.traceparent
        ORIGIN.set(Origin(request_id.decode(), (traceparent,) if traceparent else ()))
        status, waited_s = 0, 0.0

        async def send_with_id(message: Message) -> None:
            nonlocal status
            if message["type"] == "http.response.start":
                status = message["status"]
                message["headers"] = [*message["headers"], *asgi_headers(common_fields() % request_id)]
            await send(message)

        scope = scope | {"method": _HANDLED_AS[method], SENT_METHOD: method} if method in _HANDLED_AS else scope
        counting = self._counting(receive, scope["path"])
        self.in_progress += 1
        try:
            answer = await self._answer(scope, counting)
            if isinstance(answer, Answer) and SEND_WHOLE in scope:
                status = answer.status
                scope[SEND_WHOLE](answer, common_fields() % request_id)
            elif isinstance(answer, Waiting):
                waited_s = await self._wait(answer(scope, receive, send_with_id))
                status = status or _CLIENT_CLOSED
            else:
                await answer(scope, counting, send_with_id)
        except asyncio.CancelledError:  # the node stops at once
            if not status:
                await stopped()(scope, receive, send_with_id)
        finally:
            self.in_progress -= 1
            status = status or 500
            operation = scope.get(_OPERATION) or _operation(scope.get("route_handler"))
            seconds = time.perf_counter() - began_s
            self.durations(operation, status).observe(seconds - waited_s)
            if self.logs_requests:
                self.log(scope, key_of(scope), operation, status, seconds)
            if span is not None:
                failure = str(status) if status >= 500 else ""
                span.end({"http.response.status_code": status, "kvcore.operation": operation}, failure)

    async def _wait(self, answering: Awaitable[None]) -> float:
        """Await an answer without counting it as in progress. Return how long it took."""
        began_s = time.perf_counter()
        self.in_progress -= 1
        try:
            await answering
        finally:
            self.in_progress += 1
        return time.perf_counter() - began_s

    def _identify(self, scope: HTTPScope) -> tuple[bytes, str]:
        """Return the id of a request, a new one if the client sends no valid one, and its traceparent, or ""."""
        ids = [value for name, value in scope["headers"] if name == b"x-request-id" and _REQUEST_ID.fullmatch(value)]
        traceparents = [value for name, value in scope["headers"] if name == b"traceparent"]
        return (
            ids[0] if ids else next(self._ids),
            traceparent_in(traceparents[0]) if len(traceparents) == 1 else "",
        )

    async def _answer(self, scope: HTTPScope, receive: Receive) -> ASGIApp:
        """Admit a request and call its handler. Return the answer, or Litestar, which gives it."""
        path = scope["path"]
        try:
            self.limiter.check_served(path, self.served)
            self.limiter.check_address(scope)
            self.limiter.check_token(await self.gate.admit(scope))
            is_raw = bool(self._raw_methods) and path.startswith(RAW_PREFIX)
            if len(path) > _MAX_PATH_CHARS and not is_raw:
                return problem("no-such-resource", f"no path here has more than {_MAX_PATH_CHARS} characters")
            found = self._direct.get((scope["method"], RAW_PREFIX if is_raw else path))
            if found is None:
                return method_not_allowed(scope["method"], self._raw_methods) if is_raw else self._app
            handle, scope[_OPERATION] = found  # type: ignore[typeddict-unknown-key]  # applications may add keys
            return await handle(Request(scope, receive))
        except KvcoreError as error:
            return for_event_source(scope, problem_of(error))
        except Exception as error:  # noqa: BLE001 - it is logged
            return internal_error(key_of(scope), error)

    def _counting(self, receive: Receive, path: str) -> Receive:
        """Return a `receive` that counts the request as served only when its body is complete.

        Otherwise a few clients that send only a head would keep all others out.
        """
        more_body = True

        async def receive_body() -> Any:
            nonlocal more_body
            if not more_body:
                return await receive()  # waits for the client to disconnect
            self._receiving += 1
            try:
                event = await receive()
            finally:
                self._receiving -= 1
            more_body = bool(event.get("more_body"))
            if not more_body and event["type"] == "http.request":
                self.limiter.check_served(path, self.served)
            return event

        return receive_body

    def log(self, scope: HTTPScope, key: str, operation: str, status: int, seconds: float) -> None:
        """Write a line of the access log."""
        client, duration_ms = self.limiter.caller(scope), round(seconds * 1000, 3)
        members = about(key=key, operation=operation, status=status, duration_ms=duration_ms, client=client)
        logger.info("%s was answered %d", operation, status, extra=members)


def common_fields() -> bytes:
    """Return the header fields that all answers have now, with `%s` for the request id."""
    return b"date: %s\r\n%sx-request-id: %%s\r\n" % (http_date(int(time.time())), _FOR_BROWSERS)


def stopped() -> Answer:
    """Return the answer to a request that is cancelled because the node stops."""
    return problem_of(UnavailableError("this node stopped before the request was done"))


def _operation(handler: Any) -> str:
    """Return the name of a handler in the OpenAPI document, or "none"."""
    operation = getattr(handler, "operation_id", None)
    return operation if isinstance(operation, str) else "none"


def method_not_allowed(method: str, handled: Iterable[str]) -> Answer:
    """Return the answer to a method that a path does not support, given those that it has handlers for; also to OPTIONS."""
    methods = {*handled, "OPTIONS"} | ({"HEAD"} if "GET" in handled else set())
    allow = ", ".join(sorted(methods))
    fields = b"allow: %s\r\n" % allow.encode()
    if method == _ANY_METHOD:
        return Answer(204, fields)
    return problem("method-not-allowed", f"this path supports {allow}", fields)


def internal_error(key: str, error: Exception) -> Answer:
    """Log an unexpected error, and return the answer."""
    request_id = ORIGIN.get().request_id
    logger.error("a request caused an unexpected error", exc_info=error, extra=about(key=key))
    return problem("internal", f"an internal error; the log has it under the request id {request_id}")
