"""How many connections there are, how much they buffer, and how long clients may keep the node waiting."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable
from operator import attrgetter
from typing import Final, Literal

from kvcore.config.settings import Settings
from kvcore.errors import OverloadedError
from kvcore.http.problems import problem, problem_response
from kvcore.http.responses import Response
from kvcore.http.server.fast_path import FastPath
from kvcore.http.server.system import limit_unsent_bytes, raise_file_limit, return_free_memory
from kvcore.http.server.uvicorn_adapter import ServerState
from kvcore.node.memory import MemoryBudget, MemoryReservation
from kvcore.node.metrics.families import Limit, Metrics

__all__ = ("UNCOUNTED_BYTES", "ConnectionManager", "LimitedConnection", "WaitState")

logger = logging.getLogger(__name__)

WaitState = Literal["request", "head", "body", "response", "close"]
"""What a client can keep the node waiting for: its next request, the rest of one, reading the response, closing."""

UNCOUNTED_BYTES: Final = 16 << 10
"""Unread responses of up to this size are counted only once a second. Input of this size is never refused."""

_TIMEOUT_LABELS: Final[dict[WaitState, Limit]] = {
    "head": "head-timeout",
    "body": "body-timeout",
    "response": "send-timeout",
}
_EVICTION_GRACE_S: Final = 1.0
"""For this time after a response, the client may be sending its next request."""
_MIN_AGE_S: Final = 0.01
"""Added to how long bytes are buffered, so that their number decides among those that have just arrived."""
_CANDIDATES_PER_EVICTION: Final = 32
"""One search may end one more connection for this many that it ranks. A search for each would take too long."""


class LimitedConnection(ABC):
    """The limits of one connection. `HttpProtocol` derives from this class."""

    loop: asyncio.AbstractEventLoop
    transport: asyncio.Transport
    manager: ConnectionManager
    is_new: bool
    """It has had no response."""
    received_bytes: int
    """The memory of its requests that have no response."""
    unread_bytes: int
    """Bytes of responses that the client has not read."""
    responses: MemoryReservation | None
    """Their room, once there were any. The transport keeps all of a response until its last byte is sent."""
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

    @abstractmethod
    def has_pipelined(self) -> bool:
        """Return True if requests wait behind the one that is being served."""

    @abstractmethod
    def drop_pipelined(self) -> None:
        """Drop these requests, and close after the current response. The client sends them again."""

    @abstractmethod
    def abort(self) -> None:
        """Close the connection at once, and drop all that it holds."""

    @property
    def held_bytes(self) -> int:
        """The memory of its unread responses."""
        return 0 if self.responses is None else self.responses.size_bytes

    def set_unread(self, unread_bytes: int, held_bytes: int = 0) -> None:
        """Set how many bytes the client has not read, and the size of the responses to which they belong."""
        self.unread_bytes = unread_bytes
        if unread_bytes:
            responses = self._open_responses()
            responses.add(max(0, max(unread_bytes, held_bytes) - responses.size_bytes))
        elif self.responses is not None:
            self.responses.release()

    def _open_responses(self) -> MemoryReservation:
        if self.responses is None:
            limit_unsent_bytes(self.transport)  # so that a slow client does not look like a stuck one
            self.responses = MemoryReservation(self.manager.memory)
            self.responses.blocked = 1
            self.responses.on_tick = lambda: self._observe_unread(self.loop.time())
            self.responses.on_evict = self.evict_for_memory
        return self.responses

    def write_counted(self, *parts: bytes) -> None:
        """Write to the transport. Count a large response in full if the transport could not send all of it."""
        if (size_bytes := sum(map(len, parts))) <= UNCOUNTED_BYTES:
            self.transport.writelines(parts)
            return
        self._open_responses()
        held_bytes = self.held_bytes if self.transport.get_write_buffer_size() else 0
        self.transport.writelines(parts)
        if unread_bytes := self.transport.get_write_buffer_size():
            self.waiting_since = self.loop.time()
            self.set_unread(unread_bytes, held_bytes + size_bytes)
            self.manager.make_room(self, self.waiting_since)

    def _observe_unread(self, now: float) -> None:
        previous_bytes, unread_bytes = self.unread_bytes, self.transport.get_write_buffer_size()
        self.set_unread(unread_bytes)
        if unread_bytes > previous_bytes or (previous_bytes and not unread_bytes):
            self.waiting_since = now  # the client has just begun to keep the node waiting, or has stopped
        elif unread_bytes:
            self.record_progress(previous_bytes - unread_bytes)
            self._open_responses().record_progress(previous_bytes - unread_bytes)

    def record_progress(self, size: int) -> None:
        """Extend the timeout by the time that `size` bytes take at the minimum rate. Credit does not accumulate."""
        self.waiting_since = min(self.loop.time(), self.waiting_since + size / self.manager.min_bytes_per_s)

    def check(self, now: float) -> None:
        """End the connection if the client has kept the node waiting for too long."""
        self._observe_unread(now)
        if (state := self.wait_state()) is None:
            self.waiting_since = now
        elif now - self.waiting_since >= self.manager.timeouts_s[state]:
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

    def evict_for_memory(self) -> None:
        """Close the connection, because others need its memory."""
        self.evict("buffered-bytes")

    def _terminate(self, response: Response, limit: Limit | None) -> None:
        if self.wait_state() in ("head", "body"):
            self.refuse(response, limit)
            return
        if limit is not None:
            self.manager.metrics.count_limit_hit(limit)
        self.abort()


class ConnectionManager(ServerState):
    """All connections of a server. uvicorn keeps them in `connections`, and gives this object to each of them."""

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
        self.is_draining = False  # each connection ends with its next response
        self.fast_path: FastPath | None = None  # without it, the application gets all requests
        self.memory = memory
        self._max_connections = raise_file_limit(settings.limits.connections)
        self._by_activity: OrderedDict[LimitedConnection, None] = OrderedDict()
        self.metrics.connections.set_function(lambda: len(self.connections))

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

    def make_room(self, connection: LimitedConnection, now: float) -> bool:
        """Return True if there is room for what a connection holds now.

        Input and unread responses are in memory before they are counted. So if there is too much, this does not wait
        for clients to stall: it evicts those that have held the most for the longest. It returns False if that is not
        enough. There is always room for a single large request or response, even if the limit is lower.
        """
        memory = self.memory
        while memory.input_bytes > memory.max_input_bytes:
            if memory.input_bytes - connection.received_bytes <= memory.max_input_bytes // 2:
                break
            if not (largest := self._find_largest(attrgetter("received_bytes"), now)):
                return False
            for holder in largest:
                if holder.has_pipelined():
                    memory.count_limit_hit()
                    holder.drop_pipelined()
                else:
                    holder.evict_for_memory()
        while memory.used_bytes - connection.held_bytes > memory.max_bytes:
            if not (largest := self._find_largest(attrgetter("held_bytes"), now)):
                break
            for holder in largest:
                holder.evict_for_memory()
        return True

    def _find_largest(self, size_of: Callable[[LimitedConnection], int], now: float) -> list[LimitedConnection]:
        """Return the connection that has held the most for the longest. Among many, add a few that come close.

        A search for each single one would take seconds in a flood of thousands.
        """
        costs = {
            candidate: size_of(candidate) * (now - candidate.waiting_since + _MIN_AGE_S)
            for candidate in self._by_activity
            if size_of(candidate) and (candidate.has_pipelined() or candidate.is_evictable(now))
        }
        ranked = sorted(costs, key=costs.__getitem__, reverse=True)
        others = ranked[1 : 1 + len(ranked) // _CANDIDATES_PER_EVICTION]
        return ranked[:1] + [other for other in others if 2 * costs[other] >= costs[ranked[0]]]

    async def enforce_timeouts(self) -> None:
        """Check every connection once a second. One timer for all costs less than one for each request."""
        is_busy = False
        while True:
            await asyncio.sleep(1)  # limits of time are accurate to a second
            self.check(asyncio.get_running_loop().time())
            was_busy, is_busy = is_busy, self.memory.used_bytes > self.memory.max_bytes // 4
            if is_busy or was_busy:
                return_free_memory()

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
