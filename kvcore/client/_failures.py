"""What a client learns from a failed attempt, so that one dead connection costs only one attempt.

A machine that has lost its power or its network closes no connection, and neither does a firewall that has forgotten
one. Such a connection looks usable until a request on it times out. With eight of them in a pool, each retry would take
the next one. So after a failure, the client uses none of its present connections again.

A new connection tries the failed address last. It is not enough to take the first address that accepts the connection,
because the kernel of a machine whose processes hang still does so.

A machine that is cut off from the other servers, but not from its clients, responds with 503. So the client leaves it
too. But all machines respond like that while the database is down, so the client does this only every few seconds.
"""

import math
from collections.abc import Callable, Iterable
from time import monotonic
from typing import Final, NamedTuple

MAX_IDLE_S: Final = 15.0
"""A connection that has been idle for longer is not used again, because a firewall may have forgotten it."""
_MIN_SILENCE_S: Final = 1.0
"""An earlier interruption says nothing about the connection. Web frameworks cancel a call whenever a visitor leaves."""
_OUTAGE_INTERVAL_S: Final = 5.0


class _Failure(NamedTuple):
    """The last failure of an address. An address with a lower one is tried earlier."""

    is_silent: bool
    at: float


_NO_FAILURE: Final = _Failure(is_silent=False, at=-math.inf)


class Failures:
    """The failures of one client, by IP address. Any thread may use it.

    Attributes:
        generation: A transport reuses only the connections that it has opened since this number has last changed.
    """

    def __init__(self) -> None:
        self.generation = 0
        self._by_address: dict[str, _Failure] = {}
        self._left_outage_at = -math.inf

    def record_response(self, address: str, *, is_outage: bool) -> None:
        """Note a response. `is_outage`: another machine might have served the request."""
        if not is_outage:
            self._by_address.pop(address, None)
            return

        now = monotonic()
        self._by_address[address] = _Failure(is_silent=False, at=now)
        if now - self._left_outage_at >= _OUTAGE_INTERVAL_S:
            self._left_outage_at = now
            self.generation += 1

    def record_silence(self, address: str) -> None:
        """Note a timeout or a broken connection."""
        self.avoid(address)
        self.generation += 1

    def record_interruption(self, address: str, elapsed_s: float) -> None:
        """Note that a caller has stopped waiting for a response, for example with `asyncio.timeout`."""
        if elapsed_s > _MIN_SILENCE_S:
            self.record_silence(address)

    def avoid(self, address: str) -> None:
        """Let new connections try an address last."""
        self._by_address[address] = _Failure(is_silent=True, at=monotonic())

    def sort[T](self, items: Iterable[T], get_address: Callable[[T], str]) -> list[T]:
        """Return items in the order in which a new connection should try their addresses."""
        return sorted(items, key=lambda item: self._by_address.get(get_address(item), _NO_FAILURE))
