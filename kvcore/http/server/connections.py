"""How many connections there are, how much they buffer, and how long clients may keep the node waiting."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections import OrderedDict
from typing import Final, Literal

from kvcore.config.settings import Settings
from kvcore.errors import OverloadedError
from kvcore.http.problems import problem, problem_response
from kvcore.http.responses import Response
from kvcore.http.server.fast_path import FastPath
from kvcore.http.server.system import raise_file_limit
from kvcore.http.server.uvicorn_adapter import ServerState
from kvcore.node.metrics.families import Limit, Metrics

__all__ = ("ConnectionManager", "LimitedConnection", "WaitState")

logger = logging.getLogger(__name__)

WaitState = Literal["request", "head", "body", "response", "close"]
"""What a client can keep the node waiting for: its next request, the rest of one, reading the response, closing."""

_TIMEOUT_LABELS: Final[dict[WaitState, Limit]] = {
    "head": "head-timeout",
    "body": "body-timeout",
    "response": "send-timeout",
}
_EVICTION_GRACE_S: Final = 1.0
"""For this time after a response, the client may be sending its next request."""
_MIN_AGE_S: Final = 0.01
"""Added to how long bytes are buffered, so that their number decides among those that have just arrived."""


class LimitedConnection(ABC):
    """The limits of one connection. `HttpProtocol` derives from this class."""

    loop: asyncio.AbstractEventLoop
    transport: asyncio.Transport
    manager: ConnectionManager
    is_new: bool
    """It has had no response."""
    received_bytes: int
    """Bytes of requests without a response."""
    unread_bytes: int
    """Bytes of responses that the client has not read."""
    held_bytes: int
    """Bytes of responses in memory. The transport keeps all of a response until its last byte is sent."""
    waiting_since: float
    """When the client began to keep the node waiting.

    Progress moves it forward. In seconds of the event loop's clock.
    """

    @abstractmethod
    def wait_state(self) -> WaitState | None:
        """Return what the client keeps the node waiting for. None: the node works on a request."""

    @abstractmethod
    def refuse(self, response: Response, limit: Limit | None = None) -> None:
        """Respond to the incoming request, and close the connection."""

    def set_buffered(self, received_bytes: int, unread_bytes: int) -> None:
        """Set how many bytes this connection buffers."""
        held_bytes = unread_bytes and max(unread_bytes, self.held_bytes)
        self.manager.buffered_bytes += received_bytes + held_bytes - self.received_bytes - self.held_bytes
        self.received_bytes, self.unread_bytes, self.held_bytes = received_bytes, unread_bytes, held_bytes

    def record_large_write(self, size: int) -> None:
        """Count a response in full if the transport could not send all of it."""
        if unread_bytes := self.transport.get_write_buffer_size():
            self.waiting_since = self.loop.time()
            self.set_buffered(self.received_bytes, max(size, unread_bytes))
            self.unread_bytes = unread_bytes
            self.manager.reserve_bytes(self, self.waiting_since)

    def record_progress(self, size: int) -> None:
        """Extend the timeout by the time that `size` bytes take at the minimum rate. Credit does not accumulate."""
        self.waiting_since = min(self.loop.time(), self.waiting_since + size / self.manager.min_bytes_per_s)

    def check(self, now: float) -> None:
        """End the connection if the client has kept the node waiting for too long."""
        state, previous_unread, unread_bytes = (
            self.wait_state(),
            self.unread_bytes,
            self.transport.get_write_buffer_size(),
        )
        self.set_buffered(self.received_bytes, unread_bytes)
        if state is None or unread_bytes > previous_unread or (previous_unread and not unread_bytes):
            self.waiting_since = now  # the client does not keep the node waiting, or has just begun to
            return
        self.record_progress(previous_unread - unread_bytes)
        if now - self.waiting_since >= self.manager.timeouts_s[state]:
            response = problem("request-timeout", f"the {state} of the request takes too long")
            self._terminate(response, _TIMEOUT_LABELS.get(state))

    def is_evictable(self, now: float) -> bool:
        """Return True if the client keeps the node waiting, and is not likely to be sending its next request."""
        state = self.wait_state()
        if state == "request" and not self.is_new:
            return now - self.waiting_since > _EVICTION_GRACE_S
        return state is not None

    def evict(self, limit: Limit) -> None:
        """Close the connection to free capacity for others."""
        detail = "other clients needed the room, and this request took the longest to arrive: try again"
        self._terminate(problem_response(OverloadedError(detail)), limit)

    def _terminate(self, response: Response, limit: Limit | None) -> None:
        if self.wait_state() in ("head", "body"):
            self.refuse(response, limit)
            return
        if limit is not None:
            self.manager.metrics.count_limit_hit(limit)
        self.set_buffered(0, 0)
        self.transport.abort()


class ConnectionManager(ServerState):
    """All connections of a server. uvicorn keeps them in `connections`, and gives this object to each of them."""

    def __init__(self, settings: Settings, metrics: Metrics) -> None:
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
        self.is_draining = False  # each connection ends with its next response
        self.fast_path: FastPath | None = None  # without it, the application gets all requests
        self.buffered_bytes = 0
        self.max_buffered_bytes = settings.limits.buffered_bytes
        self._max_connections = raise_file_limit(settings.limits.connections)
        self._by_activity: OrderedDict[LimitedConnection, None] = OrderedDict()
        self.metrics.connections.set_function(lambda: len(self.connections))
        self.metrics.buffered.set_function(lambda: self.buffered_bytes)

    def mark_active(self, connection: LimitedConnection) -> None:
        """Mark a connection as the most recently active."""
        self._by_activity[connection] = None
        self._by_activity.move_to_end(connection)

    def remove(self, connection: LimitedConnection) -> None:
        """Stop tracking a closed connection."""
        self._by_activity.pop(connection, None)

    def reserve_connection(self, now: float) -> bool:
        """Return True if there may be one more connection.

        If there are too many, evict the least recently active one. Return False if all are in use.
        """
        if len(self.connections) < self._max_connections:
            return True
        connection = next((candidate for candidate in self._by_activity if candidate.is_evictable(now)), None)
        if connection is None:
            return False
        self.remove(connection)
        connection.evict("connections")
        return True

    def reserve_bytes(self, connection: LimitedConnection, now: float) -> bool:
        """Return True if there is room for what a connection buffers now.

        If too many bytes are buffered, evict those that have buffered the most for the longest. Return False if that is
        not enough. There is always room for a single large request, even if the limit is lower.
        """
        while (
            self.buffered_bytes > self.max_buffered_bytes
            and self.buffered_bytes - connection.received_bytes - connection.held_bytes > self.max_buffered_bytes // 2
        ):
            evictable = [
                candidate
                for candidate in self._by_activity
                if candidate.received_bytes + candidate.held_bytes and candidate.is_evictable(now)
            ]
            if not evictable:
                return False
            largest = max(
                evictable,
                key=lambda candidate: (
                    (candidate.received_bytes + candidate.held_bytes) * (now - candidate.waiting_since + _MIN_AGE_S)
                ),
            )
            largest.evict("buffered-bytes")
        return True

    async def enforce_timeouts(self) -> None:
        """Check every connection once a second. One timer for all costs less than one for each request."""
        while True:
            await asyncio.sleep(1)  # limits of time are accurate to a second
            self.check(asyncio.get_running_loop().time())

    def check(self, now: float) -> None:
        """Check every connection.

        A bug ends the connection that triggers it, so the timeouts of the others still work.
        """
        for connection in tuple(self._by_activity):
            try:
                connection.check(now)
            except Exception:  # logged; the other connections must still be checked
                logger.exception("checking a connection failed, so it is closed")
                self._crashes.inc()
                connection.transport.abort()
