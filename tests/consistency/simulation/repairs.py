"""Simulates how the invalidators share their work, while faults hit exactly the process that repairs.

No writer refreshes the cache here, so only repairs remove old values. Readers on all nodes check the staleness bound.
The repairer is killed, paused or cut off, and the store is restored, with or without a new epoch. In runs with only one
such fault, and no restore, the other nodes must also keep trusting the cache, and nobody may clear it.
"""

import asyncio
import copy
import itertools
import math
import random
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from kvcore.backends.factory import Kind
from kvcore.backends.operations import ReadResult
from kvcore.model import Entry, Mutation, version_at
from tests.consistency.simulation.network import Link, run_sync
from tests.consistency.simulation.simulation import EPOCH_MS, Run, SimulatedCluster, resolve_settings, run_scenario

MAX_STALENESS_S = 5.0
_REPAIRER_FAULTS = ("kill", "pause", "cut")
FAULTS = (*_REPAIRER_FAULTS, "restore", "rollback", "no repairs", "checkpoint loss", "delay", "reset")
"""A "rollback" is a restore that keeps the epoch. With "no repairs", every refresh is lost for some time."""


class _HoldingLink(Link):
    """A link that can hold calls, for longer than any deadline of the caller."""

    paused_until = 0.0
    loses_refreshes = False

    async def call[T](self, method: Callable[..., Coroutine[Any, Any, T]], *arguments: Any, **options: Any) -> T:
        if self.loses_refreshes and method.__name__ == "refresh":
            await asyncio.Future()

        await self._wait_while_paused()
        async with asyncio.timeout(3):  # the pause may have used up the deadline of the caller
            result = await super().call(method, *arguments, **options)
        await self._wait_while_paused()
        return result

    async def _wait_while_paused(self) -> None:
        """Ignore deadlines, so that the process goes on exactly where it was, with all that it knew."""
        while (remaining_s := self.paused_until - asyncio.get_running_loop().time()) > 0.001:
            try:
                await asyncio.sleep(remaining_s)
            except asyncio.CancelledError:
                if self.crashed:
                    raise


class _Cluster(SimulatedCluster):
    def __init__(self, rng: random.Random, run: Run, group: asyncio.TaskGroup) -> None:
        super().__init__(rng, run, group)
        self.settings = resolve_settings(("cache.max_staleness_s", str(MAX_STALENESS_S)), ("queue.backend", "none"))
        self.keys = ["a", "b", "c"]
        self.is_mild = len(run.faults) == 1 and run.faults[0] in _REPAIRER_FAULTS
        self._repairer = "node0"
        self._victims: set[str] = set()
        self._links: list[_HoldingLink] = []
        self._numbers = itertools.count()
        self._replaced_at: dict[bytes | None, float] = {}

    def _create_links(self, name: str) -> dict[Kind, Link]:
        cache, store = (_HoldingLink(name, backend, self.network) for backend in (self.cache, self.store))
        self._links += (cache, store)
        return {"cache": cache, "store": store}

    def _on_call(self, link: str, method: str, arguments: Sequence[Any], result: Any) -> None:
        self.run.events.append((self.now(), link, method, *arguments, "->", result))
        if method == "save_checkpoint" and result is True:
            self.run.counts["changes of the repairer"] += link != self._repairer
            self._repairer = link
        elif method == "log_records":
            self.run.counts["records fetched"] += len(arguments[0])
        elif method == "clear":
            self.run.counts["clears"] += 1

    def _stored_values(self) -> set[bytes | None]:
        return {entry.value for entry in run_sync(self.store.get(self.keys)) if entry}

    def _record_change(self, values_before: set[bytes | None]) -> None:
        self._replaced_at |= dict.fromkeys(values_before, self.now())
        self._replaced_at |= dict.fromkeys(self._stored_values(), math.inf)

    def write(self, key: str) -> None:
        """Store a value that no key has had, and do not tell the cache."""
        number, values_before = next(self._numbers), self._stored_values()
        run_sync(self.store.apply([Mutation(key, Entry(version_at(EPOCH_MS + number), b"%d" % number))]))
        self._record_change(values_before)
        self.run.counts["records written"] += 1

    async def keep_writing(self) -> None:
        max_pause_s = self.rng.choice((0.1, 0.5, 3))
        while True:
            await asyncio.sleep(self.rng.uniform(0.002, max_pause_s))
            self.write(self.rng.choice(self.keys[1:]))  # the first key changes only around a restore

    async def keep_reading(self, name: str) -> None:
        process = self.processes[name]
        while not process.crashed:
            started_at = self.now()
            for result in await process.service.read(self.keys):
                if isinstance(result, ReadResult) and not process.crashed:
                    self._check_read(name, started_at, result)
            await asyncio.sleep(self.rng.uniform(0.1, 0.6))

    def _check_read(self, name: str, started_at: float, result: ReadResult) -> None:
        assert result.entry is not None
        if result.cache == "unconfirmed" and not self.is_mild:  # it may be that no process reaches both servers
            return

        staleness_s = started_at - self._replaced_at[result.entry.value]
        self.run.longest_staleness_s = max(self.run.longest_staleness_s, staleness_s)
        if staleness_s > MAX_STALENESS_S:
            self.run.violations.append(f"{name} at {started_at:.2f}: stale for {staleness_s:.2f} s: {result}")
        if self.is_mild and name not in self._victims and result.cache == "stale":
            self.run.violations.append(f"{name} at {started_at:.2f}: does not trust the cache")

    async def inject(self, fault: str, after_s: float) -> None:
        await asyncio.sleep(after_s)
        self.run.events.append((self.now(), fault, self._repairer))
        duration_s = self.rng.uniform(0, 12)

        if fault in _REPAIRER_FAULTS:
            await self._hit_repairer(fault, duration_s)
        elif fault in ("restore", "rollback"):
            await self._restore(has_new_epoch=fault == "restore")
        elif fault == "no repairs":
            for link in self._links:
                link.loses_refreshes = True
            await asyncio.sleep(duration_s)
            for link in self._links:
                link.loses_refreshes = False
        else:
            await super().inject(fault, 0)

    async def _hit_repairer(self, fault: str, duration_s: float) -> None:
        self._victims.add(self._repairer)
        links = [link for link in self._links if link.name == self._repairer]
        if fault == "kill":
            self.processes[self._repairer].crash()
        elif fault == "pause":
            for link in links:
                link.paused_until = self.now() + duration_s
            await asyncio.sleep(duration_s)
        else:
            link = self.rng.choice(links)
            link.outage = "responses lost"
            await asyncio.sleep(duration_s)
            link.outage = None

    async def _restore(self, *, has_new_epoch: bool) -> None:
        backup = copy.deepcopy(vars(self.store))
        for _ in range(self.rng.choice((1, 200))):  # the log soon grows back to the checkpoint, or it does not
            self.write(self.keys[0])

        # Without a new epoch, only a checkpoint beyond the end of the backup can reveal the restore.
        await asyncio.sleep(self.rng.uniform(0.002, 2))
        while not has_new_epoch and await self._read_checkpoint_number() <= backup["_high_watermark"]:
            await asyncio.sleep(0.1)

        values_before = self._stored_values()
        vars(self.store).update(backup)
        self.store._epoch += has_new_epoch
        self._record_change(values_before)
        self.run.events.append((self.now(), "the store is restored"))

    async def _read_checkpoint_number(self) -> int:
        return int((await self.cache.checkpoint()).partition(".")[2] or "0", 16)


async def _check_repairs(cluster: _Cluster) -> None:
    rng, run = cluster.rng, cluster.run
    for key in cluster.keys:
        cluster.write(key)
    for number in range(rng.randint(2, 5)):
        await cluster.start(f"node{number}").ready.wait()
    run.counts.clear()

    cluster.set_rates()
    clients = [cluster.keep_writing(), *map(cluster.keep_reading, cluster.processes)]
    tasks = [cluster.group.create_task(client) for client in clients]
    try:
        await asyncio.gather(*(cluster.inject(fault, rng.uniform(1, 4)) for fault in run.faults))
        await asyncio.sleep(MAX_STALENESS_S + 1.5)
    finally:
        for task in tasks:
            task.cancel()

    if cluster.is_mild and run.counts["clears"]:
        run.violations.append("the cache was cleared")

    await cluster.end_faults()
    await asyncio.sleep(MAX_STALENESS_S / 2)
    run.violations += [f"{key}: the cache and the store do not converge" for key in await cluster.differing_keys()]


def simulate_repairs(seed: int, faults: Sequence[str] = ()) -> Run:
    """Run a seed, which chooses the faults unless they are given."""
    rng = random.Random(seed)
    other_restore = rng.choice(("restore", "rollback"))  # a run has one backup at most
    chosen = rng.sample([fault for fault in FAULTS if fault != other_restore], rng.choice((1, 2, 4)))
    return run_scenario(rng, Run(faults or chosen, (), None), _Cluster, _check_repairs)
