"""What a client learns from a failed attempt, so that one dead connection costs only one attempt.

A machine that has lost its power or its network closes no connection, and neither does a firewall that has forgotten
one. Such a connection looks usable until a request on it times out. With eight of them in a pool, each retry would take
the next one. So after a failure, the client uses none of its present connections again.

A new connection tries the failed address last. It is not enough to take the first address that accepts the connection,
because the kernel of a machine whose processes hang still does so.

While machine A hangs, the proxies on B and C pass some requests to A's node, so B and C time out now and then too. That
must not lead the client back to A. So an address that has just responded to another request does not count as failed,
and among failed addresses, the client prefers the one that has responded most recently.

Other failures only raise a *doubt*, because all addresses may have them. A machine that is cut off from the other
servers responds with 503, but so does every machine while the database is down. And a healthy machine can miss a very
short timeout. So after a doubt, the client leaves its connections at most every few seconds.
"""

import math
from collections.abc import Callable, Iterable
from time import monotonic
from typing import Final, NamedTuple

MAX_IDLE_S: Final = 15.0
"""A connection that has been idle for longer is not used again, because a firewall may have forgotten it."""
_MIN_TIMEOUT_S: Final = 0.2
"""A shorter timeout, such as the rest of a time budget, only raises a doubt."""
_MIN_INTERRUPTION_S: Final = 1.0
"""An earlier interruption says nothing about the connection. Web frameworks cancel a call whenever a visitor leaves."""
_DOUBT_INTERVAL_S: Final = 5.0
_ALIVE_S: Final = 1.0


class _Failure(NamedTuple):
    """The last failure of an address. `is_repeated`: the client has come back to it in vain."""

    at: float
    is_repeated: bool


class Failures:
    """The failures of one client, by IP address. Any thread may use it.

    Attributes:
        generation: A transport reuses only the connections that it has opened since this number has last changed.
    """

    def __init__(self) -> None:
        self.generation = 0
        self._failures: dict[str, _Failure] = {}
        self._responded_at: dict[str, float] = {}
        self._last_failed = ""
        self._next_doubt_at = -math.inf

    def record_response(self, address: str, generation: int, *, is_outage: bool) -> None:
        """Note the response to a request of a `generation`. `is_outage`: another machine might have served it."""
        if is_outage:
            self._record_doubt(address)
            return

        self._responded_at[address] = monotonic()
        # A machine that is cut off still serves its cache. Such a late success must not lead new connections back.
        if generation == self.generation:
            self._failures.pop(address, None)

    def record_silence(self, address: str, generation: int, timeout_s: float, elapsed_s: float) -> None:
        """Note that an attempt of a `generation` has timed out, or that its connection has broken."""
        if timeout_s < _MIN_TIMEOUT_S:
            self._record_doubt(address)
            return

        if generation == self.generation:  # otherwise the connections that were open beside it are gone already
            self.generation += 1
        is_alive = monotonic() - self._responded_at.get(address, -math.inf) < min(_ALIVE_S, elapsed_s / 2)
        if not is_alive:
            self.avoid(address)

    def record_interruption(self, address: str, generation: int, elapsed_s: float) -> None:
        """Note that a caller has stopped waiting for a response, for example with `asyncio.timeout`."""
        if elapsed_s > _MIN_INTERRUPTION_S:
            self.record_silence(address, generation, elapsed_s, elapsed_s)

    def avoid(self, address: str) -> None:
        """Let new connections try an address last."""
        earlier = self._failures.get(address)
        is_repeated = earlier is not None and (earlier.is_repeated or address != self._last_failed)
        self._failures[address] = _Failure(monotonic(), is_repeated)
        self._last_failed = address

    def sort[T](self, items: Iterable[T], get_address: Callable[[T], str]) -> list[T]:
        """Return items in the order in which a new connection should try their addresses."""
        return sorted(items, key=lambda item: self._rank(get_address(item)))

    def _rank(self, address: str) -> tuple[int, float]:
        failure = self._failures.get(address)
        if failure is None:
            return 0, 0
        if address == self._last_failed:
            return 3, 0
        if failure.is_repeated:
            return 2, failure.at
        return 1, -self._responded_at.get(address, -math.inf)

    def _record_doubt(self, address: str) -> None:
        self.avoid(address)
        now = monotonic()
        if now >= self._next_doubt_at:
            self._next_doubt_at = now + _DOUBT_INTERVAL_S
            self.generation += 1
