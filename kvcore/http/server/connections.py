"""How many connections there are, how much they hold, and how long clients may keep the node waiting."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections import OrderedDict
from typing import Final, Literal

from uvicorn.server import ServerState

from kvcore.config.settings import Settings
from kvcore.errors import OverloadedError
from kvcore.http.answers import Answer
from kvcore.http.bulk import BulkPath
from kvcore.http.problems import problem, problem_of
from kvcore.http.server.system import connections_allowed
from kvcore.node.metrics import Limit, Metrics

__all__ = ("Awaited", "Connection", "Connections")

logger = logging.getLogger(__name__)

Awaited = Literal["request", "head", "body", "answer", "close"]
"""What a client can keep the node waiting for: its next request, the rest of one, reading the answer, closing."""

_TIMEOUTS: Final[dict[Awaited, Limit]] = {"head": "head-timeout", "body": "body-timeout", "answer": "send-timeout"}
_NEXT_REQUEST_S: Final = 1.0
"""For this time after an answer, the client may be sending its next request."""
_MOMENT_S: Final = 0.01
"""Added to how long bytes are held, so that their number decides among those that have just arrived."""


class Connection(ABC):
    """The limits of one connection. `HttpProtocol` derives from this class."""

    loop: asyncio.AbstractEventLoop
    transport: asyncio.Transport
    shared: Connections
    is_new: bool
    """It has had no answer."""
    received: int
    """Bytes of requests without an answer."""
    unread: int
    """Bytes of answers that the client has not read."""
    since: float
    """When the client began to keep the node waiting. Progress moves it forward. In seconds of the event loop's clock."""

    @abstractmethod
    def awaited(self) -> Awaited | None:
        """Return what the client keeps the node waiting for. None: the node works on a request."""

    @abstractmethod
    def refuse(self, answer: Answer, limit: Limit | None = None) -> None:
        """Answer the request that is arriving, and close the connection."""

    def hold(self, received: int, unread: int) -> None:
        """Set how many bytes this connection holds."""
        self.shared.held += received + unread - self.received - self.unread
        self.received, self.unread = received, unread

    def progressed(self, size: int) -> None:
        """Give the client the time that these bytes may take. It cannot save up any."""
        self.since = min(self.loop.time(), self.since + size / self.shared.min_bytes_per_s)

    def check(self, now: float) -> None:
        """End the connection if the client has kept the node waiting for too long."""
        awaited, before, unread = self.awaited(), self.unread, self.transport.get_write_buffer_size()
        self.hold(self.received, unread)
        if awaited is None or unread > before or (before and not unread):
            self.since = now  # the client does not keep the node waiting, or has just begun to
            return
        self.progressed(before - unread)
        if now - self.since >= self.shared.timeouts_s[awaited]:
            answer = problem("request-timeout", f"the {awaited} of the request takes too long")
            self._cut_off(answer, _TIMEOUTS.get(awaited))

    def may_give_way(self, now: float) -> bool:
        """Return True if the client keeps the node waiting, and is not likely to be sending its next request."""
        awaited = self.awaited()
        if awaited == "request" and not self.is_new:
            return now - self.since > _NEXT_REQUEST_S
        return awaited is not None

    def give_way(self, limit: Limit) -> None:
        """End the connection because others need its place."""
        detail = "other clients needed the room, and this request took the longest to arrive: try again"
        self._cut_off(problem_of(OverloadedError(detail)), limit)

    def _cut_off(self, answer: Answer, limit: Limit | None) -> None:
        if self.awaited() in ("head", "body"):
            self.refuse(answer, limit)
            return
        if limit is not None:
            self.shared.metrics.limited(limit)
        self.hold(0, 0)
        self.transport.abort()


class Connections(ServerState):
    """All connections of a server. uvicorn keeps them in `connections`, and gives this object to each of them."""

    def __init__(self, settings: Settings, metrics: Metrics) -> None:
        super().__init__()
        http = settings.http
        self.metrics = metrics.http
        self._crashes = metrics.task_crashes.labels("connections")
        self.min_bytes_per_s = http.min_bytes_per_s
        self.timeouts_s: dict[Awaited, float] = {
            "request": http.keep_alive_s,
            "head": http.head_timeout_s,
            "body": http.body_timeout_s,
            "answer": http.send_timeout_s,
            "close": 1.0,
        }
        self.is_draining = False  # each connection ends with its next answer
        self.bulk: BulkPath | None = None  # without it, the application gets all requests
        self.held = 0
        self.max_held = settings.limits.buffered_bytes
        self._max_connections = connections_allowed(settings.limits.connections)
        self._by_activity: OrderedDict[Connection, None] = OrderedDict()
        self.metrics.connections.set_function(lambda: len(self.connections))
        self.metrics.buffered.set_function(lambda: self.held)

    def note(self, connection: Connection) -> None:
        """Note that a connection is new, or begins a request."""
        self._by_activity[connection] = None
        self._by_activity.move_to_end(connection)

    def forget(self, connection: Connection) -> None:
        """Note that a connection has ended."""
        self._by_activity.pop(connection, None)

    def make_place(self, now: float) -> bool:
        """Return True if there may be one more connection.

        If there are too many, end the one that has begun no request for the longest. Return False if all are in use.
        """
        if len(self.connections) < self._max_connections:
            return True
        connection = next((one for one in self._by_activity if one.may_give_way(now)), None)
        if connection is None:
            return False
        self.forget(connection)
        connection.give_way("connections")
        return True

    def make_room(self, connection: Connection, now: float) -> bool:
        """Return True if there is room for what a connection holds now.

        If all hold too many bytes, end those that have held the most for the longest. Return False if that is not enough.
        There is always room for a single large request, even if the limit is lower.
        """
        while self.held > self.max_held and self.held - connection.received - connection.unread > self.max_held // 2:
            waiting = [one for one in self._by_activity if one.received + one.unread and one.may_give_way(now)]
            if not waiting:
                return False
            largest = max(waiting, key=lambda one: (one.received + one.unread) * (now - one.since + _MOMENT_S))
            largest.give_way("buffered-bytes")
        return True

    async def watch(self) -> None:
        """Check every connection once a second. One timer for all costs less than one for each request."""
        while True:
            await asyncio.sleep(1)  # limits of time are accurate to a second
            self.check(asyncio.get_running_loop().time())

    def check(self, now: float) -> None:
        """Check every connection. A bug ends the connection that triggers it, so the timeouts of the others still work."""
        for connection in tuple(self._by_activity):
            try:
                connection.check(now)
            except Exception:
                logger.exception("checking a connection failed, so it is closed")
                self._crashes.inc()
                connection.transport.abort()
