"""Whatever fault meets a group of writes, each reply tells the truth.

* An acknowledged write is applied once, a write that is reported as not applied never, and any other at most once.
* The keys of a transaction or a script are written together or not at all.
* The writes of a Redis connection are applied in their order.

HTTP requests and Redis commands share their commits, so one node serves both here, in virtual time. Each key is written
by only one write, so the history of the store shows how often that write was applied.
"""

import asyncio
import json
import logging
import socket
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count, product
from types import SimpleNamespace
from typing import Any, Literal, cast, get_args

import pytest

from kvcore.http.server.gateway import NodeGateway
from kvcore.node.tuning import TierTuning, Tuning
from kvcore_resp.commands import COMMANDS
from kvcore_resp.connection import Connection
from kvcore_resp.scripts import build_commands
from kvcore_resp.server import Server as RespServer
from tests.plugins.resp.wire import Wire, Words, pack
from tests.support.fakes import FakeStore, Fault, Faults
from tests.unit.http.test_fast_path import HOST, JSON_TYPE, Server, open_server, request
from tests.unit.node.conftest import anyio_backend

__all__ = ("anyio_backend",)

Outcome = Literal["applied", "not-applied", "unknown"]
CommitFault = Fault | Literal["conflict", "bug after"] | None

FAULTS: list[CommitFault] = [None, *get_args(Fault), "conflict", "bug after"]
POISON = 666
Scenario = tuple[str, CommitFault, CommitFault]
"""What the store does about `POISON`, and the faults of its first two commits."""
ALL_SCENARIOS: list[Scenario] = list(product(("takes", "rejects", "crashes"), FAULTS, FAULTS))
COMMON_SCENARIOS: list[Scenario] = [
    *product(["takes"], FAULTS, (None, "before")),
    *product(("rejects", "crashes"), [None], FAULTS),
]
SCRIPT = "for _, key in ipairs(KEYS) do redis.call('INCRBY', key, ARGV[1]) end return 1"


class CommitFaults(Faults):
    """Lets only the calls that write fail, so that no background work uses up a fault of the `plan`."""

    def __init__(self, store: FakeStore) -> None:
        super().__init__()
        self.plan: list[CommitFault] = []
        self.largest_commit = 0
        self._store = store

    async def call[T](self, name: str, operation: Callable[[], T]) -> T:
        """Run an operation. After a "conflict", a store rolls back and decides again."""
        store = self._store
        fault = self.plan.pop(0) if self.plan and name in ("transact", "apply") else None
        if fault == "conflict":
            before = store.entries.copy(), store.history.copy(), store.transaction_results.copy()
            try:
                operation()
            finally:
                store.entries, store.history, store.transaction_results = before

        def run() -> T:
            written = len(store.history)
            result = operation()
            self.largest_commit = max(self.largest_commit, len(store.history) - written)
            return result

        self.planned.append(cast("Fault", fault) if fault in get_args(Fault) else None)
        result = await super().call(name, run)
        if fault == "bug after":
            raise store.bug
        return result


@dataclass
class Write:
    """A command or an operation that gives new keys the value `amount`, and what its reply has said."""

    kind: str
    keys: list[str]
    amount: int
    outcome: Outcome = "unknown"


def build_commands_of(write: Write) -> list[Words]:
    """Return the Redis commands of a write. The last command gets the reply that counts."""
    keys = [key.removeprefix("redis/0/") for key in write.keys]
    increments: list[Words] = [("INCRBY", key, write.amount) for key in keys]
    if write.kind == "multi":
        return [("MULTI",), *increments, ("EXEC",)]
    if write.kind == "script":
        return [("EVAL", SCRIPT, len(keys), *keys, write.amount)]
    return increments


async def send_commands(port: RespServer, writes: list[Write]) -> None:
    """Send writes as one pipeline, and note their outcomes."""
    client_socket, node_socket = socket.socketpair()
    with Wire(client_socket) as client:
        commands = list(map(build_commands_of, writes))
        client_socket.sendall(b"".join(pack(*words) for each in commands for words in each) + pack("QUIT"))
        transport, connection = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: Connection(port), node_socket
        )
        while not connection.is_closing:  # a read would block the event loop of the node
            await asyncio.sleep(0.1)  # virtual time
        transport.close()

        for write, each in zip(writes, commands, strict=True):
            *_, reply = (client.read() for _ in each)
            if isinstance(reply, str):
                assert reply.startswith(("-UNCERTAIN", "-TRYAGAIN", "-REFUSED"))
                write.outcome = "unknown" if reply.startswith("-UNCERTAIN") else "not-applied"
            else:
                write.outcome = "applied"


def build_request(writes: list[Write]) -> bytes:
    """Return the HTTP request for a write, or the batch for several writes."""
    write = writes[0]
    kind, key = write.kind.removesuffix("+key"), write.keys[0]
    headers = (HOST, JSON_TYPE, *[f"Idempotency-Key: {key}"] * write.kind.endswith("+key"))
    operations = [
        {"op": "put", "key": key, "value": each.amount}
        if each.kind == "put"
        else {"op": "patch", "key": key, "increment": each.amount}
        for each in writes
        for key in each.keys
    ]

    if len(operations) > 1:
        batch = {"atomic": kind == "transaction", "operations": operations}
        return request("POST /batch", json.dumps(batch).encode(), headers)
    if kind == "increment":
        return request("PATCH /kv", json.dumps({"data": {"key": key, "increment": write.amount}}).encode(), headers)
    return request(f"PUT /kv/{key}", b"%d" % write.amount, (*headers, *["If-None-Match: *"] * (kind == "create")))


async def send_request(server: Server, writes: list[Write]) -> None:
    """Send writes as one HTTP request, and note their outcomes."""
    (transport,) = server.send(build_request(writes))
    while not transport.written:
        await asyncio.sleep(0.1)  # virtual time

    head, _, body = transport.written.partition(b"\r\n\r\n")
    response = json.loads(body or b"{}") | {"status": int(head.split()[1])}
    has_own_results = len(writes) > 1 and response["status"] == 200
    for write, result in zip(writes, response["data"] if has_own_results else [response] * len(writes), strict=True):
        problem = result.get("problem", result)
        if result["status"] < 300:
            write.outcome = "applied"
        elif result["status"] < 500:
            write.outcome = problem.get("outcome", "not-applied")
        else:
            write.outcome = problem["outcome"]


PIPELINE = "incr incr incr"
REDIS_CLIENTS = [PIPELINE, "incr", "script incr", "multi incr", "incr script multi"]
KEYED_CLIENTS = ["increment+key", "transaction+key", "create+key", "increment+key"]
HTTP_CLIENTS = ["increment", "put", "create", "transaction", "increment put increment put", "put"]
GROUPS = {
    "pipeline": [PIPELINE],
    "long pipeline": ["incr " * 12],
    "transactions": ["multi multi multi"],
    "scripts": ["script script script"],
    "connections": REDIS_CLIENTS,
    "requests": HTTP_CLIENTS,
    "requests with idempotency keys": KEYED_CLIENTS,
    "everything": [*KEYED_CLIENTS[:2], *HTTP_CLIENTS, *REDIS_CLIENTS],
}
"""The clients that send at the same time, each with the kinds of its writes. `+key` adds an `Idempotency-Key`."""
REDIS_KINDS = {"incr", "multi", "script"}


def build_writes(clients: list[str], numbers: Iterator[int]) -> list[list[Write]]:
    """Return the writes of each client. The write in the middle of the group has the value `POISON`."""

    def build(kind: str) -> Write:
        is_atomic = kind.startswith(("multi", "script", "transaction"))
        return Write(kind, [f"redis/0/{next(numbers)}" for _ in range(2 if is_atomic else 1)], 1)

    by_client = [list(map(build, kinds.split())) for kinds in clients]
    writes = [write for each in by_client for write in each]
    writes[len(writes) // 2].amount = POISON
    return by_client


def check_writes(store: FakeStore, writes: Sequence[Write], scenario: Scenario) -> None:
    """Compare what one client was told with what the store has done."""
    is_store_healthy = scenario in (("takes", None, None), ("takes", "conflict", None), ("rejects", None, None))
    versions = []
    for write in writes:
        mutations = [mutation for mutation in store.history if mutation.key in write.keys]
        stored = sorted((mutation.key, mutation.entry.value) for mutation in mutations)
        once = sorted((key, b"%d" % write.amount) for key in write.keys)
        allowed: dict[Outcome, list[object]] = {"applied": [once], "not-applied": [[]], "unknown": [once, []]}
        assert stored in allowed[write.outcome], f"{write} after {scenario}"
        if is_store_healthy and write.amount != POISON:
            assert write.outcome == "applied", f"{write} after {scenario}"
        versions += [mutation.version for mutation in mutations[:1]]

    if writes[0].kind in REDIS_KINDS:
        assert versions == sorted(versions), f"{writes} after {scenario}"


@asynccontextmanager
async def open_both_ports() -> AsyncIterator[tuple[Server, Callable[[], RespServer]]]:
    """Yield a node, and a function that returns a Redis port of that node which has seen no outage."""
    # An open circuit breaker would keep the writes of later scenarios from the store.
    async with open_server(tuning=Tuning(store=TierTuning(failures=10**6))) as server:
        node = server.node
        context: Any = SimpleNamespace(service=node.service)
        gateway = NodeGateway(node, server.harness.config.app)  # type: ignore[arg-type]  # it is the middleware
        yield server, partial(RespServer, context, gateway, node.settings, COMMANDS | build_commands(), "redis/", 10)


@pytest.mark.parametrize(
    "scenarios", [COMMON_SCENARIOS, pytest.param(ALL_SCENARIOS, marks=pytest.mark.slow)], ids=["common", "all"]
)
@pytest.mark.parametrize("group", GROUPS)
async def test_each_reply_tells_what_happened_to_its_write(
    group: str, scenarios: list[Scenario], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second fault meets what the node does about the first failure, such as a retry or a half of the group."""
    caplog.set_level(logging.CRITICAL, "kvcore")  # formatting the tracebacks would take most of the time
    monkeypatch.setattr("kvcore_resp.storage.MAX_S", 10)  # a garbage collection counts as the time of a script
    numbers = count()
    outcomes: set[Outcome] = set()

    async with open_both_ports() as (server, open_port):
        store = server.store
        store.faults = faults = CommitFaults(store)

        for scenario in scenarios:
            reaction, *faults.plan = scenario
            store.rejected_values = {b"%d" % POISON} if reaction == "rejects" else set()
            store.crashing_values = {b"%d" % POISON} if reaction == "crashes" else set()
            store.history.clear()

            by_client = build_writes(GROUPS[group], numbers)
            port = open_port()
            await asyncio.gather(
                *(
                    send_commands(port, writes) if writes[0].kind in REDIS_KINDS else send_request(server, writes)
                    for writes in by_client
                )
            )

            for writes in by_client:
                check_writes(store, writes, scenario)
                outcomes.update(write.outcome for write in writes)

    assert outcomes == set(get_args(Outcome))
    assert faults.largest_commit >= max(2, len(GROUPS[group]) // 2), "the clients have not shared a commit"
