"""Records the history of one round: a load during one fault, and then the final state of each key.

Writers share two keys and move on to new ones after a few writes, because further writes would hide a lost write or a
stale entry. Readers keep reading the keys that were left behind. The workloads of `tests.consistency.workloads` and
`tests.consistency.history` run beside them. During a fault, the real client also writes through NGINX, with its
retries.
"""

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from itertools import pairwise
from random import Random
from typing import Final

from kvcore.testing.waiting import eventually
from tests.consistency.checker import Operation, ReadMode, Write
from tests.consistency.history import HistoryWorkload
from tests.consistency.servers.clients import NO_CACHE, Recorder, RetryingRecorder, add_earlier_attempts
from tests.consistency.servers.history import HttpHistoryApi
from tests.consistency.servers.transactions import send_transaction
from tests.consistency.transactions import TransactionClient, from_document, record_transaction
from tests.consistency.workloads import WORKLOADS

MAX_STALENESS_S: Final = 5.0
"""The default of `cache.max_staleness_s`."""

_WRITERS_PER_NODE: Final = 3
_CLIENTS_PER_WORKLOAD: Final = 3
_RETRYING_WRITERS: Final = 4
_TICK_S: Final = 0.1
_WRITE_WINDOW_S: Final = 0.2
_READ_WINDOW_S: Final = 2 * MAX_STALENESS_S


async def _wait_for_tick(random: Random) -> None:
    """Let all clients start at nearly the same moment, so that even a light load has many races."""
    await asyncio.sleep(-time.monotonic() % _TICK_S + random.uniform(0, 0.005))


class Round:
    """One round on new keys. `random` decides the requests, but not their timing.

    Attributes:
        transactions: The client of all transactions, with its counts.
        violations: What the workloads have found, after `record`.
    """

    def __init__(self, urls: Sequence[str], proxy_url: str, random: Random) -> None:
        self.transactions = TransactionClient(
            partial(send_transaction, urls, Random(random.random())), Random(random.random()), time.monotonic
        )
        self.violations: list[str] = []
        self._urls = urls
        self._proxy_url = proxy_url
        self._random = random
        self._name = f"consistency/{secrets.token_hex(4)}"
        self._history: list[Operation] = []
        self._started_at = self._stopped_at = 0.0
        self._stopped = False

    async def record(self, fault: Callable[[], Awaitable[None]] | None, *, operations: int = 200) -> list[Operation]:
        """Return the history. It has at least `operations` before the fault, and as many after its repair."""
        nodes = range(len(self._urls))
        await asyncio.gather(*map(self._wait_for_cache, nodes))
        self._started_at = time.monotonic()
        readers = [partial(self._read, "cached"), partial(self._read, "cached"), partial(self._read, "no-cache")]
        workloads = [make(self.transactions, f"{self._name}/{name}") for name, make in WORKLOADS.items()]
        random = Random(self._random.random())
        kept = HistoryWorkload(HttpHistoryApi(self._urls, random), self._name, random, has_faults=fault is not None)
        steps = [*(workload.step for workload in workloads), kept.write_version] * _CLIENTS_PER_WORKLOAD
        async with asyncio.TaskGroup() as group:
            for step in (*steps, kept.delete_and_undo):
                group.create_task(self._run_workload(step))
            for _ in range(_RETRYING_WRITERS if fault else 0):
                group.create_task(self._write_with_retries())
            for node in nodes:
                for _ in range(_WRITERS_PER_NODE):
                    group.create_task(self._repeat(node, self._write))
                group.create_task(self._repeat(node, self._transact))
                for reader in readers:
                    group.create_task(self._repeat(node, reader))
            await self._wait_for_operations(operations)
            if fault:
                await fault()
                await self._wait_for_operations(operations)
            self._stopped, self._stopped_at = True, time.monotonic()
        await self._drain(wait_ms=10_000 if fault else 1000)
        keys = sorted({operation.key for operation in self._history})
        await asyncio.gather(*(self._read_final_state(node, keys[part::4]) for node in nodes for part in range(4)))
        for workload in workloads:
            self.violations += await workload.violations()
        self.violations += self.transactions.violations + await kept.violations()
        self.transactions.counts += kept.counts
        return add_earlier_attempts(self._history)

    def longest_outage_s(self, *, since: float = 0.0) -> float:
        """Return the longest time in which no node acknowledged a stored write, from a monotonic time on."""
        start = max(since, self._started_at)
        writes = (item for item in self._history if isinstance(item, Write) and not item.accepted)
        times = sorted(write.end for write in writes if write.result == "ok" and start < write.end < self._stopped_at)
        return max(later - earlier for earlier, later in pairwise([start, *times, self._stopped_at]))

    def _client(self, node: int) -> closing[Recorder]:
        return closing(Recorder(f"node-{node + 1}", self._urls[node], self._history))

    def _keys(self, *, ago_s: float = 0.0) -> tuple[str, list[str]]:
        """Return the prefix and the keys that the writers used at some time."""
        prefix = f"{self._name}/{int(max(0.0, time.monotonic() - self._started_at - ago_s) / _WRITE_WINDOW_S)}/"
        return prefix, [f"{prefix}a", f"{prefix}b"]

    async def _repeat(self, node: int, step: Callable[[Recorder, Random], Awaitable[None]]) -> None:
        random = Random(self._random.random())
        with self._client(node) as client:
            while not self._stopped:
                await _wait_for_tick(random)
                await step(client, random)

    async def _run_workload(self, step: Callable[[], Awaitable[None]]) -> None:
        while not self._stopped:
            await _wait_for_tick(self.transactions.rng)
            await step()

    async def _transact(self, client: Recorder, random: Random) -> None:
        _, keys = self._keys()
        self._history.extend(await record_transaction(self.transactions, keys, from_document))
        await client.read(random.choice(keys), "cached")

    async def _write(self, client: Recorder, random: Random) -> None:
        prefix, keys = self._keys()
        key, method, roll = random.choice(keys), random.choice(["PUT", "PUT", "DELETE"]), random.random()
        if roll < 0.03:
            await client.delete_prefix(prefix, keys)
        elif roll < 0.5:
            await client.write(method, key, ack=random.choice(["accepted", "accepted", "stored"]))
        elif roll < 0.6:
            await client.write(method, key, condition="present")
        elif roll < 0.7:
            await client.write("PUT", key, condition="absent")
        elif (read := await client.read(key, "cached")) and read.value is not None:
            await client.write(method, key, condition="match", etag=read.etag)
        await client.read(key, "cached" if random.random() < 0.6 else "no-cache")

    async def _write_with_retries(self) -> None:
        """Write a key twice in a row. An attempt of the first call that lands late undoes the second."""
        random, recorder = Random(self._random.random()), RetryingRecorder(self._proxy_url, self._history)
        async with recorder.client:
            while not self._stopped:
                await _wait_for_tick(random)
                key = random.choice(self._keys()[1])
                if random.random() < 0.2:
                    await recorder.write("PUT", key, ack="stored", if_absent=True)
                for method in ("PUT", random.choice(["PUT", "PUT", "DELETE"])):
                    await recorder.write(method, key, ack="stored" if random.random() < 0.5 else "accepted")

    async def _read(self, mode: ReadMode, client: Recorder, random: Random) -> None:
        _, keys = self._keys(ago_s=_READ_WINDOW_S * random.random() ** 2)
        await client.read(random.choice(keys), mode)

    async def _wait_for_operations(self, operations: int) -> None:
        goal = len(self._history) + operations

        async def has_grown() -> bool:
            return len(self._history) >= goal

        await eventually(has_grown, what="that the history grows")

    async def _wait_for_cache(self, node: int) -> None:
        async def is_hit() -> bool:
            return (await client.request("GET", f"/kv/{self._name}")).headers.get("cache-status") == "kvcore; hit"

        with self._client(node) as client:
            await eventually(is_hit, what="that the node uses the cache")

    async def _drain(self, *, wait_ms: int) -> None:
        """Wait for the accepted writes. Their versions only shorten the wait: a deleted prefix may never get them."""

        async def probe_returns() -> bool:
            return (await client.request("GET", "/admin/queue/lag")).status == 200

        accepted = [(item.key, item.etag) for item in self._history if isinstance(item, Write) and item.accepted]
        newest = dict(sorted((key, version) for key, version in accepted if version))
        with self._client(0) as client:
            await eventually(probe_returns, what="that the queue drains")
            deadline_s = time.monotonic() + wait_ms / 1000
            for key, version in newest.items():  # the probe has passed only one of the workers
                await client.request("GET", f"/kv/{key}?min_version={version}&wait={wait_ms}", NO_CACHE)
                if time.monotonic() > deadline_s:
                    break

    async def _read_final_state(self, node: int, keys: Sequence[str]) -> None:
        """Read the store, and then the cache until it agrees or has broken its bound."""
        with self._client(node) as client:
            finals = [await eventually(partial(client.read, key, "final"), what="a final read") for key in keys]
            for final in filter(None, finals):
                while read := await eventually(partial(client.read, final.key, "cached"), what="a cached read"):
                    if read.value == final.value or read.start > final.end + MAX_STALENESS_S:
                        break
                    await asyncio.sleep(_TICK_S)  # limits the load
