"""Just enough of gRPC for a load generator: see RFC 9113 for HTTP/2, and protobuf.dev for the messages.

grpcio would need more CPU time for a call than etcd does, so it cannot load a server that shares its cores.
"""

import struct
from functools import cache
from typing import Final

from deploy.servers.ports import HOST

_DATA, _HEADERS, _SETTINGS, _WINDOW_UPDATE = 0, 1, 4, 8
_END_STREAM, _END_HEADERS = 1, 4
_FRAME_HEAD_BYTES: Final = 9
_WINDOW_BYTES: Final = 1 << 30
"""So large that a connection never has to extend it."""


def encode_message(*fields: int | bytes) -> bytes:
    """Return a message of Protocol Buffers whose fields have the numbers 1, 2, 3 and so on."""
    return b"".join(
        _varint(number << 3) + _varint(field)
        if isinstance(field, int)
        else _varint(number << 3 | 2) + _varint(len(field)) + field
        for number, field in enumerate(fields, start=1)
    )


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)


def build_call(method: str, message: bytes) -> bytes:
    """Return a call as the load generators take it: its path, a space, and its body."""
    return f"/{method} ".encode() + struct.pack(">BI", 0, len(message)) + message


def is_call(wire: bytes) -> bool:
    """Return True for a result of `build_call`, and False for a request of HTTP/1.1."""
    return wire.startswith(b"/")


class GrpcChannel:
    """Turns calls into bytes, and reads their responses. One call of less than 16 KB is in progress at a time.

    Attributes:
        chunks: The body of the response so far. A call that has failed ends without a body.
        has_ended: Whether the response is complete.
    """

    def __init__(self) -> None:
        self.chunks: list[bytes] = []
        self.has_ended = False
        self._stream_id = -1
        self._buffer = b""

    def encode(self, call: bytes, *, ends_stream: bool = True) -> bytes:
        """Return what to send for a result of `build_call`."""
        path, _, body = call.partition(b" ")
        self._stream_id += 2
        self.chunks.clear()
        self.has_ended = False
        frames = _build_frame(_HEADERS, _build_header_block(path), _END_HEADERS, self._stream_id)
        frames += _build_frame(_DATA, body, _END_STREAM if ends_stream else 0, self._stream_id)
        return _build_preface() + frames if self._stream_id == 1 else frames

    def feed_data(self, data: bytes) -> None:
        """Read the next bytes of the connection."""
        data = self._buffer + data
        while len(data) >= (end := _FRAME_HEAD_BYTES + int.from_bytes(data[:3])):
            frame_type, flags = data[3:5]
            if frame_type == _DATA:
                self.chunks.append(data[_FRAME_HEAD_BYTES:end])
            elif frame_type == _HEADERS and flags & _END_STREAM:
                self.has_ended = True
            data = data[end:]
        self._buffer = data


def _build_preface() -> bytes:
    settings = _build_frame(_SETTINGS, struct.pack(">HI", 4, _WINDOW_BYTES))  # 4 is the window of a stream
    return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + _build_frame(_WINDOW_UPDATE, _WINDOW_BYTES.to_bytes(4))


@cache
def _build_header_block(path: bytes) -> bytes:
    """Return the headers as literals of HPACK, each of less than 127 bytes."""
    headers = {
        b":method": b"POST",
        b":scheme": b"http",
        b":path": path,
        b":authority": HOST.encode(),
        b"content-type": b"application/grpc",
        b"te": b"trailers",
    }
    return b"".join(b"\0%c%s%c%s" % (len(name), name, len(text), text) for name, text in headers.items())


def _build_frame(frame_type: int, payload: bytes, flags: int = 0, stream_id: int = 0) -> bytes:
    return len(payload).to_bytes(3) + struct.pack(">BBI", frame_type, flags, stream_id) + payload
