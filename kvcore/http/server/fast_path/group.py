"""What all kinds of group do: check the limits of each request, and send each request exactly one response."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Sized
from contextlib import contextmanager
from typing import Final

from kvcore.backends.authenticator import Grant
from kvcore.backends.tracer import REQUEST_CONTEXT, RequestContext
from kvcore.errors import KvcoreError
from kvcore.http.middleware import Middleware
from kvcore.http.monitor import REFUSALS
from kvcore.http.problems import internal_error, problem_response, shutdown_response
from kvcore.http.requests import decode_query_component, percent_decode
from kvcore.http.responses import Response, build_common_headers
from kvcore.http.scope import TOKEN_NAME
from kvcore.http.server.fast_path.matching import FastRequest
from kvcore.http.turns import Turns
from kvcore.node.instance import Node
from kvcore.node.memory import SMALL_BYTES, MemoryClaim
from kvcore.node.requester import CURRENT_REQUESTER

_MAX_UNSENT: Final = 64
"""At most this many responses are built before they are sent, which limits their memory."""


class RequestGroup:
    """Requests with the same `GroupKey`.

    A request must not suffer from the others of its group. So an error that concerns one request goes to `fail`, and a
    request that may take long goes to `serve_alone`.

    Attributes:
        key: What the requests have in common.
        requests: All requests of the group, with or without a response.
        node: The node that serves them.
        scope: The scope of the first request, by which the whole group is authorized.
        decode_key: Decodes the `raw_key` of a request. Raises `InvalidRequestError`.
        operation: The name of the route in metrics and logs. As in the handlers, it is "none" until authorized.
        task: The task that serves the group.
        tasks_of_requests: The tasks that `serve_alone` has started.
    """

    task: asyncio.Task[None]

    def __init__(
        self, first: FastRequest, middleware: Middleware, node: Node, server_tasks: set[asyncio.Task[None]]
    ) -> None:
        self.key = first.group_key
        self.requests: list[FastRequest] = []
        self.node = node
        self.scope = first.scope()
        self.decode_key = percent_decode if self.key.form == b"/kv/" else decode_query_component
        self.operation = "none"
        self.tasks_of_requests: list[asyncio.Task[None]] = []
        self._middleware = middleware
        self._server_tasks = server_tasks
        self._cors_headers = middleware.cors.get_headers(self.scope)
        self._unsent: list[tuple[FastRequest, Response]] = []
        self._sent_count = 0

    @property
    def turns(self) -> Turns:
        """The turns that requests for many keys wait for."""
        return self._middleware.limiter.turns

    def apply_request_limits(self, requests: list[FastRequest]) -> list[FastRequest]:
        """Refuse the requests that exceed the concurrency limit or the rate of their address. Return the others."""
        limiter = self._middleware.limiter
        # The monitor already counts the whole group. Take the group out, and admit its requests one by one.
        other_requests = self._middleware.monitor.active_requests - len(requests)

        allowed: list[FastRequest] = []
        for request in requests:
            try:
                limiter.check_concurrency("/kv", other_requests + len(allowed) + 1)
                limiter.check_address(request.scope())
                allowed.append(request)
            except KvcoreError as error:
                self.fail(request, error)

        return allowed

    def apply_token_limit(self, requests: list[FastRequest], grant: Grant) -> list[FastRequest]:
        """Refuse the requests that exceed the rate of their token. Return the others."""
        for request in requests:
            try:
                self._middleware.limiter.check_token_rate(grant)
            except KvcoreError as error:
                self.fail(request, error)
        return [request for request in requests if not request.response_started]

    def authorize_after_wait(self, request: FastRequest) -> Awaitable[None]:
        """Check the token of the group again, if one of its requests has waited."""
        return self._middleware.authorizer.authorize_after_wait(self.scope, request.started_at)

    def claim_for(self, requests: Sized) -> MemoryClaim:
        """Return an empty memory claim for requests that are served together."""
        return MemoryClaim(self.node.memory, is_group=len(requests) > 1)

    def serve_alone(
        self, request: FastRequest, respond: Callable[[], Awaitable[Response]], *, held_bytes: int = 0
    ) -> None:
        """Give a request its own task and its own memory claim, which begins with `held_bytes`."""
        claim = self.claim_for([request])
        claim.add(held_bytes)

        async def serve() -> None:
            try:
                with claim, request_context(request):
                    response = await respond()
            except Exception as error:  # noqa: BLE001 - it becomes the response
                self.fail(request, error)
            else:
                self.respond(request, response)

        task = asyncio.create_task(serve())
        self.tasks_of_requests.append(task)
        self._server_tasks.add(task)
        task.add_done_callback(self._server_tasks.discard)

    def fail(self, request: FastRequest, error: BaseException) -> None:
        """Respond to a request with an error, unless the request has its response already."""
        if request.response_started:
            return

        if isinstance(error, KvcoreError):
            response = problem_response(error)
        elif isinstance(error, Exception):
            with request_context(request):
                response = internal_error(request.key, error)
        else:  # the task was cancelled, because the node stops
            response = shutdown_response()
        self.respond(request, response)
        self._send()

    def respond(self, request: FastRequest, response: Response) -> None:
        """Give a request its response, unless it has a response already.

        The responses of one iteration of the event loop are sent together. A large response is sent at once, so that
        its connection has counted its memory before the next response is built.
        """
        if request.response_started:
            return

        request.response_started = True
        unsent = self._unsent
        unsent.append((request, response))

        count = len(unsent)
        is_last = self._sent_count + count == len(self.requests)
        if is_last or count == _MAX_UNSENT or len(response.body) > SMALL_BYTES:
            self._send()
        elif count == 1:
            asyncio.get_running_loop().call_soon(self._send)

    def _send(self) -> None:
        """Send the responses so far, and then measure and log their requests."""
        responses = self._unsent
        if not responses:
            return

        self._unsent = []
        self._sent_count += len(responses)

        monitor = self._middleware.monitor
        before_id = build_common_headers()
        after_id = b"\r\n" + self._cors_headers

        # All responses are encoded first, and then written without a pause. That wakes a proxy less often.
        payloads = [
            (request, response.encode(before_id + request.id + after_id, request.keep_alive))
            for request, response in responses
        ]
        monitor.in_progress -= len(payloads)
        for request, parts in payloads:
            request.connection.send_response(request, parts)

        token_name = ""
        if TOKEN_NAME in self.scope:
            token_name = self.scope[TOKEN_NAME]
            self.node.token_usage.count_requests(token_name, len(responses))

        now_s = time.perf_counter()
        status = 0
        durations = None  # the histogram for `status`, which most responses of a group share
        for request, response in responses:
            if durations is None or response.status != status:
                status = response.status
                durations = monitor.durations(self.operation, status)
            durations.observe(now_s - request.started_at)
            if token_name and status in REFUSALS:
                self.node.token_usage.count_refusal(token_name, REFUSALS[status])
            if monitor.logs_requests:
                with request_context(request):
                    monitor.log(
                        request.scope(), request.key, self.operation, status, now_s - request.started_at, token_name
                    )


@contextmanager
def request_context(request: FastRequest) -> Iterator[None]:
    """Make a request the current one: log lines get its id and its trace, and writes get its client."""
    traceparent = request.traceparent()
    token = REQUEST_CONTEXT.set(RequestContext(request.id.decode(), (traceparent,) if traceparent else ()))
    requester_token = CURRENT_REQUESTER.set(lambda: None if request.response_started else request.connection.requester)
    try:
        yield
    finally:
        CURRENT_REQUESTER.reset(requester_token)
        REQUEST_CONTEXT.reset(token)
