"""A link with a delay and a limited bandwidth, as between a laptop and a hosted server."""

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
from weakref import WeakKeyDictionary

from anyio.from_thread import start_blocking_portal

from kvcore.testing.relay import Relay

_PACKET_BYTES: Final = 32 << 10
_CATCH_UP_S: Final = 0.01
"""A timer that fires up to this late costs no bandwidth."""


class SlowLink(Relay):
    """Relays connections to a server. They share the bandwidth of each direction. Any thread may change the attributes.

    Attributes:
        round_trip_s: The time that a small request and its response take together.
        bytes_per_s: The bandwidth of each direction.
        connections: How many connections were opened.
        response_bytes: How many bytes the server has sent.
    """

    def __init__(self, server: str, *, round_trip_s: float = 0.1, bytes_per_s: float = 2_500_000) -> None:
        super().__init__(server)
        self.round_trip_s = round_trip_s
        self.bytes_per_s = bytes_per_s
        self.connections = 0
        self.response_bytes = 0
        self._free_at = {True: 0.0, False: 0.0}
        self._in_transit: WeakKeyDictionary[asyncio.StreamWriter, deque[bytes]] = WeakKeyDictionary()

    @contextmanager
    def running(self) -> Iterator[str]:
        """Relay connections in another thread while the block runs, and yield the address."""
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(self.serve()) as address:
            yield address

    async def forward(self, data: bytes, sink: asyncio.StreamWriter, *, is_request: bool) -> None:
        """Send data in packets, each when the link is free. A packet does not wait for the previous one to arrive."""
        loop = asyncio.get_running_loop()
        if sink not in self._in_transit:
            self._in_transit[sink] = deque()
            self.connections += is_request
        packets = self._in_transit[sink]
        self.response_bytes += 0 if is_request else len(data)

        for start in range(0, len(data), _PACKET_BYTES):
            packet = data[start : start + _PACKET_BYTES]
            begins_at = max(self._free_at[is_request], loop.time() - _CATCH_UP_S)
            ends_at = self._free_at[is_request] = begins_at + len(packet) / self.bytes_per_s
            await asyncio.sleep(ends_at - loop.time())  # the time of the transfer

            packets.append(packet)
            loop.call_later(self.round_trip_s / 2, _deliver, packets, sink)

        if not data:
            await asyncio.sleep(self.round_trip_s)  # the last packets must arrive before the connection closes


def _deliver(packets: deque[bytes], sink: asyncio.StreamWriter) -> None:
    packet = packets.popleft()
    if not sink.is_closing():
        sink.write(packet)
