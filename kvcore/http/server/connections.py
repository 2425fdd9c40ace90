"""The limits on connections: how many there are, how much memory they hold, and how slow their clients may be."""

import asyncio
import logging
from abc import abstractmethod
from collections import OrderedDict
from typing import Any, Final, Literal, cast

from kvcore.backends.operations import Requester
from kvcore.config.settings import Settings
from kvcore.errors import OverloadedError
from kvcore.http.problems import problem, problem_response
from kvcore.http.responses import Response
from kvcore.http.server.fast_path import FastPath, FastRequest
from kvcore.http.server.system import limit_unsent_bytes, raise_file_limit, return_free_memory
from kvcore.http.server.uvicorn_adapter import ServerState, UvicornProtocol
from kvcore.node.memory import SMALL_BYTES, MemoryBudget, MemoryClaim
from kvcore.node.metrics.families import Limit, Metrics

logger = logging.getLogger(__name__)

WaitState = Literal["request", "head", "body", "response", "close"]
"""What the node can wait for: the next request, the rest of its head or body, or the client to read or to close."""

TINY_BYTES: Final = 16 << 10
"""Input of up to this size is never refused. Unread responses of up to this size are counted only once a second."""
NO_MEMORY: Final = problem_response(OverloadedError("too many bytes are being received: try again"))

_TIMEOUT_LABELS: Final[dict[WaitState, Limit]] = {
    "head": "head-timeout",
    "body": "body-timeout",
    "response": "send-timeout",
}
_EVICTION_GRACE_S: Final = 1.0
"""For this time after a response, a connection is not evicted, because the next request may be on its way."""
_MAX_STATUS_READERS: Final = 16


class LimitedConnection(UvicornProtocol):
    """The timeouts of one connection, and the memory that it holds. `HttpProtocol` implements the abstract methods.

    Attributes:
        requester: Tells the writes of this connection whether the client has gone.
        is_new: The connection has had no response yet.
        input_bytes: The memory of its requests, as it is counted in the budget.
        waiting_since: When the node began to wait for the client, in seconds of the event loop's clock. The timeouts
            count from this time, and progress of the client moves it forward.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # Keep a connection below 30 attributes, because CPython finds them more slowly in a larger object.
        super().__init__(*args, **kwargs)
        self.manager = cast("ConnectionManager", self.server_state)
        self.requester = Requester()
        self.is_new = True
        self.input_bytes = 0
        self.waiting_since = self.loop.time()
        self._unread_bytes = 0  # the size of the transport's write buffer when it was last looked at
        self._responses: MemoryClaim | None = None  # the memory of unread responses; most connections never have any

    @abstractmethod
    def serve_next(self) -> None:
        """Serve the first request if it is ready."""

    @abstractmethod
    def send_response(self, request: FastRequest, parts: tuple[bytes, ...]) -> None:
        """Write the whole response to the first request."""

    @abstractmethod
    def refuse(self, response: Response, limit: Limit | None = None) -> None:
        """Respond to the arriving request with a problem, and close. `limit` is counted in the metrics."""

    @abstractmethod
    def wait_state(self) -> WaitState | None:
        """Return what the node waits for from the client, or None if the node is working on a request."""

    @abstractmethod
    def _disconnect_requests(self) -> None:
        """Tell the request that is being served that its client is gone, and drop the others."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to enforce the limits."""
        super().connection_made(transport)

        connection = transport.get_extra_info("socket")
        if connection is not None:
            self.requester.fileno = connection.fileno()

        self.transport.set_write_buffer_limits(TINY_BYTES, 0)
        self.mark_active()

    def connection_lost(self, exc: Exception | None) -> None:
        """Free all that the connection holds."""
        super().connection_lost(exc)
        self.manager.by_activity.pop(self, None)
        self.manager.status_readers.pop(self, None)
        self.requester.is_gone = True
        self._disconnect_requests()
        if self._responses is not None:
            self._responses.close()

    def abort(self) -> None:
        """Close the connection at once, and drop what the client has not read.

        Unread responses count until `connection_lost`, because the transport frees them only in the next iteration of
        the event loop. Until then, other connections must not get that memory.
        """
        self.requester.is_gone = True
        self._disconnect_requests()
        self.transport.abort()

    # --- memory -------------------------------------------------------------------------------------------------------

    def may_keep_input(self, size_bytes: int) -> bool:
        """Return True if the connection may hold this much input now.

        Even small input has a limit here. The number of requests in progress is limited, but thousands of connections
        could each hold a request that is incomplete or pipelined.
        """
        memory = self.manager.memory
        limit_bytes = memory.max_bytes if size_bytes <= SMALL_BYTES else memory.full_bytes
        others_leave_room = memory.used_bytes - self.input_bytes < limit_bytes
        return size_bytes <= TINY_BYTES or others_leave_room or memory.fits_reserve(size_bytes)

    def write_counted(self, *parts: bytes) -> None:
        """Write to the transport, and count a response that the kernel does not take at once.

        The whole response counts until its last byte is sent, because the transport frees it only then.
        """
        size_bytes = sum(map(len, parts))
        if size_bytes <= TINY_BYTES:
            self.transport.writelines(parts)
            return

        responses = self._get_responses()
        # Earlier responses still hold memory only if the transport has not sent all of them.
        earlier_bytes = responses.size_bytes if self.transport.get_write_buffer_size() else 0
        self.transport.writelines(parts)

        unread_bytes = self.transport.get_write_buffer_size()
        if unread_bytes:
            self.waiting_since = self.loop.time()
            self._count_unread(unread_bytes, earlier_bytes + size_bytes)

    def pause_writing(self) -> None:
        """Stop serving requests, because the client does not read its responses as fast as it gets them."""
        super().pause_writing()
        self.waiting_since = self.loop.time()
        self._count_unread(self.transport.get_write_buffer_size())

    def resume_writing(self) -> None:
        """Serve requests again, because the client has read everything."""
        super().resume_writing()
        self._count_unread(0)
        self.serve_next()

    def _count_unread(self, unread_bytes: int, held_bytes: int = 0) -> None:
        """Record how many bytes the client has not read, and the size of the responses to which they belong.

        If that needs more memory, and other connections have used up the whole budget, close this connection. Nothing
        else limits the sum of small responses that thousands of clients do not read.
        """
        self._unread_bytes = unread_bytes
        if not unread_bytes:
            if self._responses is not None:
                self._responses.release()
            return

        responses = self._get_responses()
        # The claim only grows here, because the transport frees a response only when all of it is sent.
        missing_bytes = max(unread_bytes, held_bytes) - responses.size_bytes
        if missing_bytes <= 0:
            return

        responses.add(missing_bytes)
        if self not in self.manager.status_readers:
            self._abort_if_over_budget()

    def _abort_if_over_budget(self) -> None:
        memory = self.manager.memory
        # `others_bytes` includes the input of this connection, which must not count as the memory of others.
        if self._unread_bytes and self._get_responses().others_bytes - self.input_bytes >= memory.max_bytes:
            memory.count_limit_hit()
            self.abort()

    def begin_status_response(self) -> None:
        """Let the client read its response even if the budget is used up. Only the latest such clients may do so."""
        readers = self.manager.status_readers
        readers[self] = None
        readers.move_to_end(self)
        if len(readers) > _MAX_STATUS_READERS:
            oldest, _ = readers.popitem(last=False)
            oldest._abort_if_over_budget()  # noqa: SLF001 - an object of the same class

    def _get_responses(self) -> MemoryClaim:
        if self._responses is None:
            limit_unsent_bytes(self.transport)  # so that `check` sees the progress of a slow client
            self._responses = MemoryClaim(self.manager.memory)
        return self._responses

    # --- timeouts -----------------------------------------------------------------------------------------------------

    def mark_active(self) -> None:
        """Start the timeout again, and make this connection the last one to be evicted."""
        self.waiting_since = self.loop.time()
        by_activity = self.manager.by_activity
        by_activity[self] = None
        by_activity.move_to_end(self)

    def record_progress(self, size_bytes: int) -> None:
        """Extend the timeout by the time that these bytes take at the minimum rate, but not beyond its full length."""
        self.waiting_since = min(self.loop.time(), self.waiting_since + size_bytes / self.manager.min_bytes_per_s)

    def check(self, now: float) -> None:
        """End the connection if the client has kept the node waiting for too long."""
        previous_bytes = self._unread_bytes
        unread_bytes = self.transport.get_write_buffer_size()
        self._count_unread(unread_bytes)

        # In both of these cases a new wait begins. A client that has read only a part gains time in proportion.
        node_wrote_more = unread_bytes > previous_bytes
        client_caught_up = previous_bytes > 0 and unread_bytes == 0
        if node_wrote_more or client_caught_up:
            self.waiting_since = now
        elif unread_bytes:
            self.record_progress(previous_bytes - unread_bytes)

        state = self.wait_state()
        if state is None:
            self.waiting_since = now
        elif now - self.waiting_since >= self.manager.timeouts_s[state]:
            response = problem("request-timeout", f"the {state} of the request takes too long")
            self._terminate(response, _TIMEOUT_LABELS.get(state))

    def is_evictable(self, now: float) -> bool:
        """Return True if the node waits for the client, and the client is not likely to be sending its next request."""
        state = self.wait_state()
        if state == "request" and not self.is_new:
            return now - self.waiting_since > _EVICTION_GRACE_S
        return state is not None

    def evict(self) -> None:
        """Close the connection, because a new connection needs its place."""
        detail = "there are too many connections, and this request took the longest to arrive: try again"
        self._terminate(problem_response(OverloadedError(detail)), "connections")

    def _terminate(self, response: Response, limit: Limit | None) -> None:
        """End the connection. If a request is arriving, it gets the response."""
        if self.wait_state() in ("head", "body"):
            self.refuse(response, limit)
            return

        if limit is not None:
            self.manager.metrics.count_limit_hit(limit)
        self.abort()


class ConnectionManager(ServerState):
    """What all connections of a server share. uvicorn passes this object to each of them.

    Attributes:
        is_draining: The server is stopping, so each connection ends with its next response.
        fast_path: If it is None, the application gets all requests.
        by_activity: The connections, beginning with the one whose last request began the longest ago.
        handshakes: The connections whose TLS handshake is in progress, oldest first.
        status_readers: The last connections that have asked for one of the `STATUS_PATHS`, oldest first.
    """

    def __init__(self, settings: Settings, metrics: Metrics, memory: MemoryBudget) -> None:
        super().__init__()
        http = settings.http
        self.metrics = metrics.http
        self._crashes = metrics.task_crashes.labels("connections")

        self.min_bytes_per_s = http.min_bytes_per_s
        self.timeouts_s: dict[WaitState, float] = {
            "request": http.keep_alive_s,
            "head": http.head_timeout_s,
            "body": http.body_timeout_s,
            "response": http.send_timeout_s,
            "close": 1.0,
        }

        self.is_draining = False
        self.fast_path: FastPath | None = None
        self.memory = memory
        self._max_connections = raise_file_limit(settings.limits.connections)
        self.by_activity: OrderedDict[LimitedConnection, None] = OrderedDict()
        self.handshakes: OrderedDict[LimitedConnection, None] = OrderedDict()
        self.status_readers: OrderedDict[LimitedConnection, None] = OrderedDict()
        self.metrics.connections.set_function(lambda: len(self.connections))

    def admit_connection(self, now: float) -> bool:
        """Return True if there may be one more connection.

        At the limit, evict the least recently active connection that is idle or slow. Otherwise a client could lock all
        others out with silent connections. Return False if all connections are in use.
        """
        if len(self.connections) < self._max_connections:
            return True

        connection = next((candidate for candidate in self.by_activity if candidate.is_evictable(now)), None)
        if connection is None:
            return False

        del self.by_activity[connection]
        connection.evict()
        return True

    async def enforce_timeouts(self) -> None:
        """Check every connection once a second. One timer for all of them costs less than a timer for each request."""
        is_busy = False
        while True:
            await asyncio.sleep(1)  # so the timeouts are accurate to a second
            self.check(asyncio.get_running_loop().time())

            was_busy = is_busy
            is_busy = self.memory.used_bytes > self.memory.max_bytes // 4
            if is_busy or was_busy:  # also once after a flood, when its memory has become free
                return_free_memory()

    def check(self, now: float) -> None:
        """Check every connection. A bug ends only the connection that triggers it."""
        for connection in tuple(self.by_activity):
            try:
                connection.check(now)
            except Exception:  # it is logged, and the other connections must still be checked
                logger.exception("checking a connection failed, so it is closed")
                self._crashes.inc()
                connection.transport.abort()
