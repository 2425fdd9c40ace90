"""A light load of every kind of request on every node, with its history and the times at which each kind worked."""

import asyncio
import secrets
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from contextvars import ContextVar
from functools import partial
from itertools import pairwise
from random import Random
from typing import Final

from kvcore.backends.operations import Write
from kvcore.node.transactions.operations import TransactionOperation
from kvcore.testing.waiting import eventually
from tests.consistency.checker import Operation, Read, check
from tests.consistency.servers.clients import Recorder
from tests.consistency.servers.rounds import MAX_STALENESS_S
from tests.consistency.servers.transactions import send_transaction
from tests.consistency.transactions import Outcome, TransactionClient, from_document, record_transaction
from tests.consistency.workloads import Counters, Locks
from tests.support.connection import NoResponseError

KINDS: Final = ("plain read", "plain write", "transaction", "listing", "watch")
"""Increments and locks count as transactions."""

_PAUSE_S: Final = 0.3
_WRITE_WINDOW_S: Final = 3.0
_WITNESSES: Final = 12

_NODE_URL: ContextVar[str] = ContextVar("node_url")
"""Each task keeps to one node. Otherwise a paused node would soon hold up all tasks of a workload."""


class Load:
    """The load on new keys.

    Writers move on to new keys every few seconds, because further writes would hide a lost one. *Witnesses* are keys
    with an accepted write from just before the fault. A request that goes on too early misses such a write.
    """

    def __init__(self, urls: Sequence[str], random: Random) -> None:
        self._urls, self._random = urls, random
        self._prefix = f"machines/{secrets.token_hex(4)}/"
        self._history: list[Operation] = []
        self._keys: list[str] = []
        self._witnesses: list[str] = []
        self._served_at: dict[tuple[str, str], list[float]] = defaultdict(list)  # by kind and URL
        self._cursors: dict[str, str] = {}
        self._copies: dict[str, dict[str, str | None]] = {url: {} for url in urls}  # what each watcher has seen
        self._is_running = False

        self._transactions = TransactionClient(self._send_transaction, random, time.monotonic)
        self._workloads = [make(self._transactions, f"{self._prefix[:-1]}-workloads") for make in (Counters, Locks)]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Send requests while the block runs."""
        self._is_running = True
        with ExitStack() as clients:
            async with asyncio.TaskGroup() as group:
                for url in self._urls:
                    steps = [
                        partial(step, clients.enter_context(self._client(url)), url)
                        for step in (self._read, self._write, self._list, self._watch)
                    ]
                    for step in (*steps, self._transact, *(workload.step for workload in self._workloads)):
                        group.create_task(self._repeat(url, step))
                yield
                self._is_running = False

    @asynccontextmanager
    async def witnesses(self, url: str) -> AsyncIterator[None]:
        """Put the witnesses. Other requests leave them alone until the block ends, because they would store them."""
        keys = [f"{self._prefix}witnesses/{number}" for number in range(_WITNESSES)]
        with self._client(url) as client:
            for key in keys:
                await client.write("PUT", key, ack="accepted")
        yield
        self._witnesses = keys

    def has_worked(self, urls: Sequence[str], *, since: float) -> bool:
        """Return True if these nodes have served every kind of request since a monotonic time."""
        return all(max(self._served_at[kind, url], default=0) > since for kind in KINDS for url in urls)

    def longest_outages_s(self, urls: Sequence[str], start: float, end: float) -> dict[str, float]:
        """Return for each kind the longest time in a period in which one of these nodes served no such request."""

        def longest_gap_s(times: Sequence[float]) -> float:
            inside = [at for at in times if start < at < end]
            return max(later - earlier for earlier, later in pairwise([start, *inside, end]))

        return {kind: max(longest_gap_s(self._served_at[kind, url]) for url in urls) for kind in KINDS}

    async def violations(self) -> list[str]:
        """Read the final state, and check everything. Call this after the load, when all nodes are healthy."""
        finals: dict[str, Read] = {}
        with self._client(self._urls[0]) as client:
            await eventually(partial(_is_drained, client), what="that the queue drains")
            for key in (*self._keys, *self._witnesses):
                finals[key] = await eventually(partial(client.read, key, "final"), what="a final read")

        violations = check(self._history, faults=True, max_staleness_s=MAX_STALENESS_S).violations
        for workload in self._workloads:
            violations += await workload.violations()
        for url, copy in self._copies.items():
            with self._client(url) as client:
                await eventually(partial(self._watch, client, url), what="that the watcher catches up")
            wrong = [key for key in self._keys if copy.get(key) != finals[key].value]
            violations += [f"{key}: the watcher of {url} has {copy.get(key)}, not {finals[key]}" for key in wrong]
        return violations + self._transactions.violations

    @property
    def operation_count(self) -> int:
        """The length of the history."""
        return len(self._history)

    def _client(self, url: str) -> closing[Recorder]:
        return closing(Recorder(f"node-{self._urls.index(url) + 1}", url, self._history))

    async def _send_transaction(self, operations: Sequence[TransactionOperation], idempotency_key: bytes) -> Outcome:
        url = _NODE_URL.get(self._urls[0])
        outcome = await send_transaction([url], self._random, operations, idempotency_key)

        # A transaction that only overwrites keys never waits for the workers, so it would hide an outage.
        is_blind = all(isinstance(operation, Write) and operation.condition is None for operation in operations)
        self._note("transaction", url, is_served=outcome.result in ("ok", "condition-failed") and not is_blind)
        return outcome

    def _note(self, kind: str, url: str, *, is_served: bool) -> None:
        if is_served:
            self._served_at[kind, url].append(time.monotonic())

    def _current_key(self) -> str:
        key = f"{self._prefix}load/{int(time.monotonic() / _WRITE_WINDOW_S)}{self._random.choice('ab')}"
        if key not in self._keys:
            self._keys.append(key)
        return key

    async def _repeat(self, url: str, step: Callable[[], Awaitable[object]]) -> None:
        _NODE_URL.set(url)
        while self._is_running:
            await step()
            await asyncio.sleep(self._random.uniform(0.5, 1) * _PAUSE_S)  # limits the load

    async def _read(self, client: Recorder, url: str) -> None:
        key = self._random.choice([self._current_key(), *self._keys[-8:]])
        self._note("plain read", url, is_served=await client.read(key, "cached") is not None)

    async def _write(self, client: Recorder, url: str) -> None:
        write = await client.write(self._random.choice(["PUT", "PUT", "DELETE"]), self._current_key(), ack="accepted")
        self._note("plain write", url, is_served=write.result == "ok")

    async def _transact(self) -> None:
        keys = [self._current_key(), *self._random.sample(self._witnesses, bool(self._witnesses))]
        self._history.extend(await record_transaction(self._transactions, keys, from_document))

    async def _list(self, client: Recorder, url: str) -> None:
        prefix = self._prefix if self._witnesses else f"{self._prefix}load/"
        self._note("listing", url, is_served=await client.list_keys(prefix, [*self._keys[-8:], *self._witnesses]))

    async def _watch(self, client: Recorder, url: str) -> bool:
        """Read a page of changes. Return True if it is the last one."""
        cursor = self._cursors.get(url, "beginning")
        with suppress(NoResponseError):
            query = f"prefix={self._prefix}load/&values=true&wait=0&after={cursor}"
            response = await client.request("GET", f"/changes?{query}")
            assert response.status in (200, 410, 503), response
            if response.status == 410:  # the database has failed over
                self._cursors[url], self._copies[url] = "beginning", {}
            if response.status == 200:
                page = response.document
                self._copies[url] |= {change["key"]: change.get("value", {}).get("name") for change in page["data"]}
                self._cursors[url] = page["cursor"]
                self._note("watch", url, is_served=True)
                return not page["more"]
        return False


async def _is_drained(client: Recorder) -> bool:
    response = await client.request("GET", "/admin/queue/lag")
    return response.status == 200
