"""Many watchers, each on its own connection.

The watchers decode nothing. A real client, such as etcdctl, would spend more time on a million changes than the server
does, so the benchmark would measure that client.
"""

import selectors
import socket
import time
from contextlib import ExitStack, suppress
from typing import Final

from bench.grpc_wire import GrpcChannel, build_call, encode_message
from deploy.servers import ServerError
from deploy.servers.ports import HOST

_MARKER: Final = b"-end-of-delivery"
END_OF_DELIVERY: Final = 2 * _MARKER.decode()
"""The suffix of the last key of a delivery. It has the marker twice, because a frame header can split one of them."""
_TIMEOUT_S: Final = 60
_READ_BYTES: Final = 1 << 20


class Watchers:
    """Connections that have each sent `watch_request`. They stay open until `stack` is closed."""

    def __init__(self, stack: ExitStack, port: int, watch_request: bytes, count: int) -> None:
        self._streams = []
        for _ in range(count):
            stream = stack.enter_context(socket.create_connection((HOST, port), _TIMEOUT_S))
            stream.sendall(watch_request)
            stream.recv(_READ_BYTES)  # the server has accepted the watcher
            stream.setblocking(False)
            self._streams.append(stream)

    def receive(self, min_bytes: int) -> None:
        """Wait until each watcher has the key that ends with `END_OF_DELIVERY`.

        Raises:
            ServerError: a watcher was disconnected, got less than `min_bytes`, or waited too long.
        """
        tails, sizes = dict.fromkeys(self._streams, b""), dict.fromkeys(self._streams, 0)
        deadline_at = time.monotonic() + _TIMEOUT_S
        with selectors.DefaultSelector() as waiting:
            for stream in self._streams:
                waiting.register(stream, selectors.EVENT_READ, stream)

            while waiting.get_map():
                if time.monotonic() > deadline_at:
                    raise ServerError(f"{len(waiting.get_map()):,} watchers did not get all keys in {_TIMEOUT_S} s")
                for ready, _ in waiting.select(1):
                    stream = ready.data
                    data = stream.recv(_READ_BYTES)
                    if not data:
                        raise ServerError("the server has disconnected a watcher")

                    recent = tails[stream] + data
                    tails[stream] = recent[-len(_MARKER) :]
                    sizes[stream] += len(data)
                    if recent.rfind(_MARKER) >= 0:
                        waiting.unregister(stream)

        if min(sizes.values()) < min_bytes:
            raise ServerError(f"a watcher got only {min(sizes.values()):,} of at least {min_bytes:,} bytes")

    def read_rest(self) -> bytes:
        """Return what has arrived since the last delivery, without waiting."""
        parts = []
        for stream in self._streams:
            with suppress(BlockingIOError):
                parts.append(stream.recv(_READ_BYTES))
        return b"".join(parts)


def build_etcd_watch(prefix: str) -> bytes:
    """Return all that a gRPC client must send to watch a prefix. See rpc.proto of etcd."""
    key = prefix.encode()
    range_end = key[:-1] + bytes([key[-1] + 1])
    # The watch starts at revision 1, so that it misses nothing if etcd registers it late.
    call = build_call("etcdserverpb.Watch/Watch", encode_message(encode_message(key, range_end, 1)))
    return GrpcChannel().encode(call, ends_stream=False)
