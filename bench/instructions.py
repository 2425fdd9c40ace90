"""Counts the instructions that a node runs for each kind of request, with Valgrind."""

import json
import re
import socket
import sys
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from http.client import HTTPResponse
from itertools import pairwise, product
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import httpx
import psutil

from bench.context import BenchContext, progress, temporary_folder
from bench.data import BATCH, make_key, make_value
from bench.load import CONNECTIONS, Request, request
from deploy.servers import MissingServerError, ServerError, ServerProcess
from deploy.servers.group import find_executable
from deploy.servers.nodes import split_settings
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import clean_environment, run_tool, wait_until
from kvcore.node.auth.tokens import hash_token
from kvcore.wire.tokens import new_token

SYSTEMS: Final = ("embedded", "production")
_ROUNDS: Final = 5
_TURNS: Final = {1: 16, CONNECTIONS: 2}
"""Maps the number of connections to the number of turns in a round. A turn is one request on each connection."""
_WARM_UP_ROUNDS: Final = 2
"""Rounds that are not counted, because Python specializes code and psycopg prepares statements after a few uses."""
_KEYS: Final = (_WARM_UP_ROUNDS + _ROUNDS) * sum(connections * turns for connections, turns in _TURNS.items())
_TIMEOUT_S: Final = 60
_HIT: Final = "kvcore; hit"
_SETTINGS: Final = {  # Valgrind makes the node about 50 times slower
    "limits.read_deadline_s": "30",
    "limits.write_deadline_s": "30",
    "cache.deadline_s": "7",
    "store.deadline_s": "7",
    "cache.max_staleness_s": "600",
}
_KVCTL_WITHOUT_HEARTBEATS: Final = (
    "from unittest.mock import patch; from kvcore.cli import main;"
    " patch('kvcore_queue_rabbitmq.connection._AMQP_HEARTBEAT_S', 0).start(); main()"
)
"""A node whose clock stands still sends no heartbeats, so RabbitMQ would close its connections within 15 seconds."""


class Case(NamedTuple):
    """A kind of request. `build` takes a key and the version that it was loaded with."""

    name: str
    build: Callable[[str, str], Request]


def _put(key: str, query: str = "", status: int = 200) -> Request:
    return request("PUT", f"/kv{query}", f'{{"data":{{"key":"{key}","value":{make_value()}}}}}', status=status)


def _conditional_put(key: str, version: str) -> Request:
    """Write an object, because the next case merges into it."""
    put = request("PUT", "/kv", f'{{"data":{{"key":"{key}","value":{{"text":{make_value()}}}}}}}')
    return put.with_header("If-Match", f'"{version}"').with_header("Idempotency-Key", str(uuid.uuid4()))


def _patch(key: str, _: str) -> Request:
    return request("PATCH", "/kv", f'{{"data":{{"key":"{key}","merge":{{"seen":true}}}}}}')


def _transaction(key: str, _: str) -> Request:
    first = f'{{"op":"put","key":"{key}","value":{make_value()},"if_match":"*"}}'
    second = f'{{"op":"put","key":"copy{key}","value":{make_value()}}}'
    return request("POST", "/batch", f'{{"atomic":true,"operations":[{first},{second}]}}')


# All cases use the same keys. The conditional write must be the first write, because it expects the version that the
# key was loaded with. The delete must come last.
_CASES: Final = (
    Case("GET cached", lambda key, _: request("GET", f"/kv?key={key}")),
    Case("PUT conditional", _conditional_put),
    Case("PATCH", _patch),
    Case("transaction", _transaction),
    Case("PUT stored", lambda key, _: _put(key, "?ack=stored")),
    Case("DELETE", lambda key, _: request("DELETE", f"/kv?key={key}&ack=stored")),
)
_QUEUE_CASES: Final = (Case("PUT accepted", lambda key, _: _put(key, "?ack=accepted", 202)),)


class CountedNode:
    """A node under Valgrind, which runs until `stack` is closed.

    Its monotonic clock stops when it is ready. Otherwise background tasks would add more instructions on a slower
    machine.
    """

    def __init__(self, stack: ExitStack, settings: Mapping[str, str]) -> None:
        self._folder, port, self._token = temporary_folder(stack), free_port(), new_token()
        self._vgdb = [find_executable("vgdb", package="valgrind"), f"--vgdb-prefix={self._folder}/vgdb"]
        tokens = [{"name": "bench", "sha256": hash_token(self._token).hex(), "scopes": ["read", "write"]}]
        settings = {**_SETTINGS, **settings, "auth.tokens": json.dumps(tokens)}
        self._clock, library = self._folder / "clock", str(self._folder / "clock.so")
        self._clock.write_bytes(b"\0")
        compiler = find_executable("cc", package="gcc")
        self._run([compiler, "-O2", "-shared", "-fPIC", "-o", library, str(Path(__file__).with_name("clock.c"))])
        command = [find_executable("valgrind", package="valgrind"), "--tool=callgrind", "--instr-atstart=no"]
        program = ["-c", _KVCTL_WITHOUT_HEARTBEATS] if "queue" in settings else ["-m", "kvcore.cli"]
        command += [self._vgdb[1], sys.executable, "-P", *program, "serve", f"--port={port}"]
        flags, passwords = split_settings(settings)
        command += flags
        headers = {"Authorization": f"Bearer {self._token}"}
        self._http = stack.enter_context(
            httpx.Client(base_url=f"http://{HOST}:{port}", headers=headers, timeout=_TIMEOUT_S, trust_env=False)
        )
        self._process = ServerProcess(
            "node",
            command,
            folder=self._folder,
            port=port,
            is_ready=self._is_ready,
            environment={"PYTHONHASHSEED": "0", "LD_PRELOAD": library, **passwords},
            start_timeout_s=4 * _TIMEOUT_S,
        )
        stack.callback(self._process.kill)
        self._process.start()
        self._write_status = 202 if "queue" in settings else 200
        wait_until(self._stop_clock, timeout_s=2 * _TIMEOUT_S, what="the node uses all its servers")
        self._sockets = [
            stack.enter_context(socket.create_connection((HOST, port), _TIMEOUT_S)) for _ in range(CONNECTIONS)
        ]

    def load(self) -> list[tuple[str, str]]:
        """Store and cache the keys. Return them with their versions."""
        keys, versions = [make_key(number) for number in range(_KEYS)], []
        for first in range(0, _KEYS, BATCH):
            batch = keys[first : first + BATCH]
            puts = [{"op": "put", "key": key, "value": json.loads(make_value())} for key in batch]
            results = self._http.post("/batch?ack=stored", json={"operations": puts}).raise_for_status().json()
            versions += [result["version"] for result in results["data"]]
            gets = [{"op": "get", "key": key} for key in batch]
            self._http.post("/batch", json={"operations": gets}).raise_for_status()
        return list(zip(keys, versions, strict=True))

    def start_counting(self) -> None:
        self._monitor("instrumentation", "on")

    def count(self, requests: Iterator[Request], connections: int) -> int:
        """Return the instructions per request in the median round."""
        totals = [self._instructions()]
        for _ in range(_ROUNDS):
            self.run_round(requests, connections)
            totals.append(self._instructions())
        return round(median(after - before for before, after in pairwise(totals)) / connections / _TURNS[connections])

    def run_round(self, requests: Iterator[Request], connections: int) -> None:
        for _ in range(_TURNS[connections]):
            self._turn(requests, connections)

    def _turn(self, requests: Iterator[Request], connections: int) -> None:
        """Send a request on each connection and check the responses.

        The node is paused during the sending, so it receives all requests together and always forms the same batches.
        """
        sent = list(zip(self._sockets[:connections], requests, strict=False))
        self._wait_until_idle()
        self._process.pause()
        for stream, plain in sent:
            stream.sendall(plain.with_header("Authorization", f"Bearer {self._token}").wire)
        self._process.resume()
        for stream, (wire, status) in sent:
            with HTTPResponse(stream) as response:
                response.begin()
                body, cache_status = response.read(), response.headers.get("Cache-Status", "")
            if response.status != status or (wire.startswith(b"GET") and cache_status != _HIT):
                raise ServerError(f"{wire!r} got {response.status} {cache_status} {body!r}\n{self._process.log_tail()}")

    def _wait_until_idle(self) -> None:
        """Wait for the work that follows a response."""
        process = psutil.Process(self._process.pid)
        wait_until(lambda: process.status() == psutil.STATUS_SLEEPING, timeout_s=_TIMEOUT_S, what="the node is idle")

    def _instructions(self) -> int:
        """Return the instructions of all threads so far."""
        self._wait_until_idle()
        status = self._monitor("status", "internal")
        if not (threads := re.findall(r"^events-\d+: (\d+)", status, re.MULTILINE)):
            raise ServerError(f"Valgrind reported no instructions: {status}")
        return sum(map(int, threads))

    def _monitor(self, *words: str) -> str:
        return self._run([*self._vgdb, f"--pid={self._process.pid}", "--max-invoke-ms=1", *words])

    def _run(self, command: Sequence[str]) -> str:
        return run_tool(command, environment=clean_environment(self._folder), folder=self._folder)

    def _stop_clock(self) -> bool:
        """Stop the clock, and return True if the node still reaches all its servers.

        A slow start can break connections, and the node needs timers to reconnect. In that case, restart the clock.
        """
        if not self._uses_servers():
            return False
        with self._clock.open("r+b", buffering=0) as file:  # without truncating it, because the node has mapped it
            file.write(b"\1")
            if self._uses_servers():
                return True
            file.seek(0)
            file.write(b"\0")
        return False

    def _uses_servers(self) -> bool:
        try:
            written = self._http.put("/kv/probe", content=b"1", timeout=10)
            self._http.get("/kv/probe", timeout=10)
            cache_status = self._http.get("/kv/probe", timeout=10).headers.get("Cache-Status")
        except httpx.TimeoutException:
            return False
        return written.status_code == self._write_status and cache_status == _HIT

    def _is_ready(self) -> bool:
        try:
            return self._http.get("/health/ready").is_success
        except httpx.TransportError:
            return False


def measure(context: BenchContext) -> dict[str, int]:
    """Return the instructions per request of each case whose system is selected and installed."""
    counts: dict[str, int] = {}
    try:
        if "embedded" in context.only:
            counts |= _measure_node("embedded", {"profile": "embedded"}, _CASES)
        if "production" in context.only:
            backends = context.backends
            redis = f"redis://:{backends.redis.password}@{backends.redis.master.address}"
            stored = {"store": backends.database_url(backends.postgres.create_database()), "cache": f"{redis}/0"}
            patient = {"cache.redis.connect_timeout_s": "0.5"}
            counts |= _measure_node("Redis and PostgreSQL", stored | patient, _CASES)
            queued = {"store": backends.database_url(backends.postgres.create_database()), "cache": f"{redis}/1"}
            queued |= {"queue": backends.amqp_url, "queue.deadline_s": "7", "queue.rabbitmq.heartbeat_s": "60"}
            counts |= _measure_node("RabbitMQ", queued | patient | {"worker.in_node": "false"}, _QUEUE_CASES)
    except MissingServerError as error:
        context.skip("the remaining cases", error)
    return counts


def _measure_node(system: str, settings: Mapping[str, str], cases: Sequence[Case]) -> dict[str, int]:
    progress(f"starting a node under Valgrind: {system}")
    counts = {}
    with ExitStack() as stack:
        node = CountedNode(stack, settings)
        keys = node.load()
        requests = {case.name: iter([case.build(key, version) for key, version in keys]) for case in cases}
        for case, connections, _ in product(cases, _TURNS, range(_WARM_UP_ROUNDS)):
            node.run_round(requests[case.name], connections)
        node.start_counting()
        for case, connections in product(cases, _TURNS):
            name = f"{system}: {case.name}, {'alone' if connections == 1 else f'{connections} at once'}"
            counts[name] = node.count(requests[case.name], connections)
            progress(f"{name}: {counts[name]:,}")
    return counts
