"""Load generators: wrk and h2load for full load, and a small client for fixed rates and dependent requests."""

import json
import math
import random
import re
import select
import socket
import subprocess
import tempfile
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from time import perf_counter
from typing import Final, NamedTuple

import httptools

from bench.grpc_wire import GrpcChannel, is_call
from deploy.servers.ports import HOST

CONNECTIONS: Final = 64
_TIMEOUT_S: Final = 20


class Request(NamedTuple):
    """A complete request of HTTP/1.1 or a call of gRPC, and the status that counts as success."""

    wire: bytes
    status: int

    def with_header(self, name: str, value: str) -> Request:
        return self._replace(wire=self.wire.replace(b"\r\n", f"\r\n{name}: {value}\r\n".encode(), 1))


Operation = Generator[bytes, tuple[int, bytes], bool]
"""Yields requests, receives the status and body of each response, and returns True if it succeeded."""


@dataclass
class LoadStats:
    """The result of a load. `delays_s` says how late the generator itself sent each request."""

    succeeded: int = 0
    errors: int = 0
    seconds: float = 0.0
    latencies_s: list[float] = field(default_factory=list)
    delays_s: list[float] = field(default_factory=list)


def request(method: str, target: str, body: str = "", *, status: int = 200, token: str = "") -> Request:
    """Build a request. The body must be ASCII."""
    head = f"{method} {target} HTTP/1.1\r\nHost: {HOST}\r\n"
    if token:
        head += f"Authorization: Bearer {token}\r\n"
    if body:
        head += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    return Request(f"{head}\r\n{body}".encode(), status)


def send(request: Request) -> Operation:
    """Send one request. The operation succeeds if the response has the expected status."""
    status, _ = yield request.wire
    return status == request.status


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile."""
    return sorted(values)[math.ceil(round(len(values) * percent / 100, 6)) - 1]


def wrk(port: int, template: Request, keys: int, seconds: int, connections: int = CONNECTIONS) -> LoadStats:
    """Apply full load. wrk replaces ######## in the template with numbers below `keys`."""
    with tempfile.NamedTemporaryFile(prefix="kvcore-bench-", buffering=0) as file:
        file.write(template.wire)
        command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", f"--timeout={_TIMEOUT_S}s"]
        command += ["-s", str(Path(__file__).with_name("requests.lua")), f"http://{HOST}:{port}", "--", file.name]
        command += map(str, (template.status, keys, random.randrange(keys)))
        result = subprocess.run(command, check=False, capture_output=True, text=True)
    if result.returncode:
        raise ConnectionError(f"wrk failed: {result.stderr.strip()}")
    return LoadStats(**json.loads(result.stdout.splitlines()[-1]))


def h2load(port: int, call: Request, seconds: int, connections: int, streams: int) -> LoadStats:
    """Apply full load with one call of gRPC, of which each connection has `streams` in progress."""
    sizes = []

    def measure_response() -> Operation:
        _, body = yield call.wire
        sizes.append(len(body))
        return True

    run_load(port, [measure_response()], connections=1)
    path, _, body = call.wire.partition(b" ")
    with tempfile.NamedTemporaryFile(prefix="kvcore-bench-", buffering=0) as file:
        file.write(body)
        command = ["h2load", f"-D{seconds}", f"-c{connections}", f"-m{streams}", "-d", file.name]
        command += [
            "-H",
            "content-type: application/grpc",
            "-H",
            "te: trailers",
            f"http://{HOST}:{port}{path.decode()}",
        ]
        output = subprocess.check_output(command, text=True)

    # An error of gRPC has the status 200 too, but no body.
    done, body_bytes = (int(re.findall(pattern, output)[0]) for pattern in (r"(\d+) done", r"\((\d+)\) data"))
    succeeded = min(done, body_bytes // sizes[0]) if any(sizes) else 0
    return LoadStats(succeeded, done - succeeded, seconds)


def run_load(
    port: int, operations: Iterable[Operation], *, connections: int = CONNECTIONS, rate: float = 0
) -> LoadStats:
    """Run operations, one at a time on each connection.

    With `rate`, operation n is due after n / rate seconds. Its latency counts from that moment, even if it has to wait
    for a free connection. If latency counted from sending, a server that stalls for a second would delay the later
    requests, and only the few that were already sent would show the stall.

    An operation without a response is an error. If all connections close or time out, the run ends early.
    """
    with connect(port, connections) as client:
        return client.run(iter(operations), rate)


@contextmanager
def connect(port: int, connections: int) -> Iterator[_LoadGenerator]:
    """Open the connections for one run."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_connection((HOST, port), _TIMEOUT_S)) for _ in range(connections)]
        yield _LoadGenerator(stack.enter_context(select.epoll()), sockets)


class _Connection:
    operation: Operation | None = None
    due_at: float

    def __init__(self, stream: socket.socket) -> None:
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        stream.settimeout(None)  # with a timeout, Python makes a second system call for each read and write
        self.socket = stream
        self.chunks: list[bytes] = []
        self.on_body = self.chunks.append
        self.status = 0
        self.idle_since_s = 0.0
        self._parser = httptools.HttpResponseParser(self)
        self._grpc: GrpcChannel | None = None

    @property
    def is_grpc(self) -> bool:
        """Whether the server may send something between two responses, as HTTP/2 does for its flow control."""
        return self._grpc is not None

    def on_message_complete(self) -> None:
        self.status = self._parser.get_status_code()

    def feed_data(self, data: bytes) -> None:
        (self._grpc or self._parser).feed_data(data)
        if self._grpc and self._grpc.has_ended:
            self.chunks = self._grpc.chunks
            self.status = 200 if self.chunks else 500

    def send(self, wire: bytes) -> None:
        self.status = 0
        self.chunks.clear()
        if is_call(wire):
            self._grpc = self._grpc or GrpcChannel()
            wire = self._grpc.encode(wire)
        with suppress(ConnectionError):  # the next read reports it
            self.socket.sendall(wire)


class _LoadGenerator:
    """Uses epoll directly, because the timers of asyncio and uvloop would add up to a millisecond to each latency."""

    def __init__(self, poller: select.epoll, sockets: list[socket.socket]) -> None:
        self._poller = poller
        self._open = {stream.fileno(): _Connection(stream) for stream in sockets}
        self._idle = deque(self._open.values())
        self._stats = LoadStats()
        for stream in sockets:
            poller.register(stream, select.EPOLLIN)

    def run(self, operations: Iterator[Operation], rate: float = 0) -> LoadStats:
        started_at = due_at = perf_counter()
        next_operation = next(operations, None)
        while self._open and (next_operation or len(self._idle) < len(self._open)):
            while next_operation and self._idle and due_at <= (now_s := perf_counter()):
                connection = self._idle.popleft()
                connection.operation, connection.due_at = next_operation, due_at if rate else now_s
                connection.send(next(next_operation))
                if rate:
                    self._stats.delays_s.append(now_s - max(due_at, connection.idle_since_s))
                    due_at += 1 / rate
                next_operation = next(operations, None)
            if next_operation and self._idle:
                select.select([self._poller], [], [], max(0, due_at - perf_counter()))
                events = self._poller.poll(0)
            elif not (events := self._poller.poll(_TIMEOUT_S)):
                for descriptor in list(self._open):
                    self._drop(descriptor)
            for descriptor, _ in events:
                self._receive(descriptor)
        self._stats.seconds = perf_counter() - started_at
        return self._stats

    def _receive(self, descriptor: int) -> None:
        connection = self._open[descriptor]
        try:
            connection.feed_data(data := connection.socket.recv(65536))
        except ConnectionError, httptools.HttpParserError:
            data = b""
        if not data or (connection.operation is None and not connection.is_grpc):
            self._drop(descriptor)
        elif connection.operation and connection.status:
            try:
                connection.send(connection.operation.send((connection.status, b"".join(connection.chunks))))
            except StopIteration as end:
                self._finish(connection, succeeded=end.value)
                self._idle.append(connection)

    def _drop(self, descriptor: int) -> None:
        self._poller.unregister(descriptor)
        connection = self._open.pop(descriptor)
        if connection.operation is None:
            self._idle.remove(connection)
        else:
            self._finish(connection, succeeded=False)

    def _finish(self, connection: _Connection, *, succeeded: bool) -> None:
        connection.operation, connection.idle_since_s = None, perf_counter()
        self._stats.latencies_s.append(connection.idle_since_s - connection.due_at)
        self._stats.succeeded += succeeded
        self._stats.errors += not succeeded
