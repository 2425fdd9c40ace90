"""Simulates expiry and the purge, with a retention of seconds, long backlogs and wrong clocks.

Clients create and delete many keys, take locks with a TTL, and import old entries. An observer sees every call to the
store and the queue, and never forgets anything. A run checks that:

* no deleted key returns, in the store or from the cache;
* no acknowledged write vanishes without a dead letter;
* fencing tokens rise;
* imports and replayed dead letters pass the horizon;
* the purge keeps the minimum even if one clock is ahead, waits for the queue, and in the end removes everything.
"""

import asyncio
import itertools
import math
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import wraps
from typing import Any

from msgspec.structs import replace

from kvcore.backends.factory import Kind
from kvcore.backends.operations import ABSENT, Condition, ReadResult, Write, WriteResult
from kvcore.errors import ClockSkewError, ConditionFailedError, KvcoreError, NotInHistoryError, UnavailableError
from kvcore.model import RESERVED_PREFIX, ZERO, Ack, ApplyResult, Entry, Mutation, Version, version_ms
from kvcore.node.service import KeyValueService
from kvcore.node.writes.requests import RestoreStatus
from tests.consistency.simulation.network import run_sync
from tests.consistency.simulation.simulation import (
    EPOCH_MS,
    MAX_STALENESS_S,
    Run,
    SimulatedCluster,
    resolve_settings,
    run_scenario,
)

_RETENTION_S = 1.0
_MIN_RETENTION_S = 0.5
_REDELIVERY_S = 0.2
_DAYS_MS = 8 * 86_400_000
_OFFSETS_MS = {"slow node": (-2000, -_DAYS_MS), "fast node": (2000, _DAYS_MS), "fast store": (2000, _DAYS_MS)}
_RATES = {"backlog": 0.5, "duplicate": 0.3, "delay": 0.03, "reset": 0.05}
_OUTAGES = (
    "stopped workers",
    "stuck workers",
    "worker crash",
    "node crash",
    "partition",
    "cache loss",
    "read-only cache",
)
_OPERATIONS = ("accepted", "accepted", "stored", "new key", "prefix", "lock", "read")
_CACHE_WRITES = ("reserve", "install", "refresh", "clear", "raise_cache_floor", "save_checkpoint")
_IMPORTED = "imported"


class _ObservedCluster(SimulatedCluster):
    """A cluster with a short retention, and the observer."""

    def __init__(self, rng: random.Random, run: Run, group: asyncio.TaskGroup) -> None:
        self.offsets_ms = {fault: rng.choice(offsets) * (fault in run.faults) for fault, offsets in _OFFSETS_MS.items()}
        super().__init__(rng, run, group)
        changes = rng.choice(("3", "1000"))
        self.settings = resolve_settings(
            ("store.retention_s", str(_RETENTION_S)), ("store.retention_changes", changes), ("history.undo_s", "2")
        )
        self.tuning = replace(
            self.tuning,
            purge_interval_s=0.25,
            trim_interval_s=0.25,
            min_retention_s=_MIN_RETENTION_S,
            max_hold_s=rng.choice((1.2, 1.2, 10)),
            redelivery_s=_REDELIVERY_S,
        )
        self.highest: dict[str, Version] = defaultdict(lambda: ZERO)
        """The highest version that the store has ever had."""
        self.replaced_at: dict[tuple[str, Version], float] = {}
        self.decided: dict[str, Version] = defaultdict(lambda: ZERO)
        """The highest version that the store has applied, or knows to be superseded."""
        self.refused: dict[Version, bool] = {}
        """Whether the horizon has stopped the first attempt of a write."""
        self._prefix_fences: list[tuple[str, Version]] = []
        self._rows: dict[str, Entry] = {}
        self._timely: set[Version] = set()
        self._read_only_until = 0.0
        for name in _CACHE_WRITES:
            setattr(self.cache, name, self._refuse_while_read_only(getattr(self.cache, name)))

    def build_clock(self, name: str) -> Callable[[], int]:
        fault = {"node2": "slow node", "node3": "fast node", "store": "fast store"}.get(name, "")
        return lambda: self.true_ms() + self.offsets_ms.get(fault, 0)

    def true_ms(self) -> int:
        return EPOCH_MS + int(self.now() * 1000)

    @property
    def shared_error_ms(self) -> int:
        """How far a node and the store are ahead together. No rule can notice that."""
        return min(self.offsets_ms["fast node"], self.offsets_ms["fast store"])

    def _on_call(self, link: str, method: str, arguments: Sequence[Any], result: Any) -> None:
        self.run.events.append((self.now(), link, method, *arguments, "->", result))
        if method == "add_prefix_fence":
            self._prefix_fences.append((arguments[0], arguments[1]))
        elif method == "publish":
            since_ms = self.true_ms() - 1000 * _REDELIVERY_S + 1
            self._timely.update(write.version for write in arguments[1] if version_ms(write.version) > since_ms)
        elif method == "purge":
            self._check_purge(arguments[0])
        elif method == "apply":
            for mutation, applied in zip(arguments[0], result, strict=True):
                self._observe_result(mutation, applied)
        if method in ("apply", "transact", "purge"):
            self._check_rows({write.key for write in arguments[0] if write.restored} if method == "apply" else set())

    def _check_purge(self, before: Version) -> None:
        if version_ms(before) > self.true_ms() + self.shared_error_ms - 1000 * _MIN_RETENTION_S:
            self.run.violations.append(f"the purge does not keep the minimum: {before}")

    def _observe_result(self, write: Mutation, result: ApplyResult) -> None:
        is_refused = result.stopped_by == "purge_horizon"
        if not is_refused:
            self.decided[write.key] = max(self.decided[write.key], write.version)
        elif write.restored:
            self.run.violations.append(f"the horizon has stopped a restored entry: {write}")
        elif write.version not in self.refused:
            self.run.counts["writes below the horizon"] += 1
            is_held = (
                self.true_ms() - version_ms(write.version) < 1000 * self.tuning.max_hold_s and not self.shared_error_ms
            )
            # A worker does not send a write to the store if it has a newer one.
            if is_held and write.version in self._timely and write.version > self.decided[write.key]:
                self.run.violations.append(f"the horizon has passed a queued write: {write}")
        self.refused.setdefault(write.version, is_refused)

    def _check_rows(self, restored_keys: set[str]) -> None:
        rows, before = {key: entry for key, entry in self.store._entries.items() if key < RESERVED_PREFIX}, self._rows
        self._rows = rows
        self.run.counts["purged tombstones"] += len(before.keys() - rows.keys())
        for key, old in before.items():
            if key not in rows or rows[key].version != old.version:
                self.replaced_at[key, old.version] = self.now()
        for key, entry in rows.items():
            if key in before and before[key].version == entry.version:
                continue
            fences = [fence for prefix, fence in self._prefix_fences if key.startswith(prefix) and key not in before]
            if key in restored_keys:
                self.highest[key] = entry.version
                self.replaced_at.pop((key, entry.version), None)
            elif entry.version < max(self.highest[key], *fences, ZERO):
                self.run.violations.append(f"a deleted key has returned in the store: {key} {entry}")
            self.highest[key] = max(self.highest[key], entry.version)

    async def inject(self, fault: str, after_s: float) -> None:
        if fault == "read-only cache":
            await asyncio.sleep(after_s)
            self.run.events.append((self.now(), fault))
            self._read_only_until = self.now() + (duration_s := self.rng.uniform(1, 4))
            return await asyncio.sleep(duration_s)
        if not fault.endswith(" workers"):
            with suppress(UnavailableError):  # a read-only cache cannot be cleared
                await super().inject(fault, after_s)
            return None
        await asyncio.sleep(after_s)
        kind: Kind = "queue" if fault == "stopped workers" else "store"  # a stuck worker holds its messages
        links = [worker.links[kind] for worker in self.running("worker")][: self.rng.randint(1, 2)]
        self.run.events.append((self.now(), fault, [link.name for link in links]))
        for link in links:
            link.outage = "refused"
        await asyncio.sleep(self.rng.uniform(0.5, 4))
        for link in links:
            link.outage = None
        return None

    def _refuse_while_read_only(self, method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        @wraps(method)
        async def call(*arguments: object) -> Any:
            if self.now() < self._read_only_until:
                raise UnavailableError("the cache is read-only", outcome="not-applied")
            return await method(*arguments)

        return call


class _Users:
    """Sends requests, and remembers what was acknowledged."""

    def __init__(self, cluster: _ObservedCluster) -> None:
        self.cluster, self.rng, self.now = cluster, cluster.rng, cluster.now
        self.counts, self.violations = cluster.run.counts, cluster.run.violations
        self.acknowledged: list[tuple[str, WriteResult]] = []
        self._numbers = itertools.count()
        self._tokens: dict[str, Version] = defaultdict(lambda: ZERO)
        # The writes of a node that is days ahead would block their keys for all others.
        self._idle_node = "node3" if cluster.offsets_ms["fast node"] == _DAYS_MS else ""

    async def service(self) -> KeyValueService:
        while not (nodes := [node for node in self.cluster.running("node") if node.name != self._idle_node]):
            await asyncio.sleep(0.05)
        return self.rng.choice(nodes).service

    async def work(self, deadline_at: float) -> None:
        rng = self.rng
        while self.now() < deadline_at:
            await asyncio.sleep(rng.uniform(0.001, rng.choice((0.05, 0.8))))
            # Each key is written for a moment and then left alone, so that its tombstone can be purged.
            operation, number = rng.choice(self.cluster.run.operations), int(3 * self.now()) + rng.randint(0, 1)
            key = _key(number)
            if operation == "lock":
                await self._lock(f"lock{rng.randrange(5)}")
            elif operation == "read":
                await self._read([_key(earlier) for earlier in range(number + 1)])
            elif operation == "prefix":
                await self._delete_prefix(key[:2])
            elif operation == "new key":
                await self.write(self._random_write(f"a/new{next(self._numbers)}"), rng.choice(("accepted", "stored")))
            else:
                await self.write(self._random_write(key), "accepted" if operation == "accepted" else "stored")

    def _random_write(self, key: str) -> Write:
        value = b"%d" % next(self._numbers)
        return self.rng.choice((Write(key), Write(key, value), Write(key, value, ttl_s=1)))

    async def write(self, write: Write, ack: Ack = "stored") -> Version | None:
        (result,) = await (await self.service()).write([write], ack=ack)
        if isinstance(result, WriteResult):
            if write.condition is None:
                self.acknowledged.append((write.key, result))
            return result.version
        if not isinstance(result, UnavailableError | ConditionFailedError):
            self.violations.append(f"a write has failed for good: {write} {result!r}")
        self.counts["writes refused for their clock"] += isinstance(result, ClockSkewError)
        return None

    async def _lock(self, name: str) -> None:
        earlier_token = self._tokens[name]
        if token := await self.write(Write(name, b"holder", ttl_s=1, condition=ABSENT)):
            self.counts["locks"] += 1
            if token <= earlier_token:
                self.violations.append(f"a fencing token went back from {earlier_token} to {token}")
            self._tokens[name] = max(self._tokens[name], token)
            if self.rng.random() < 0.8:
                await self.write(Write(name, condition=Condition(token)))

    async def _read(self, keys: Sequence[str]) -> None:
        started_at = self.now()
        for key, result in zip(keys, await (await self.service()).read(keys), strict=True):
            if isinstance(result, ReadResult) and result.entry and result.cache != "unconfirmed":
                version = result.entry.version
                replaced_at = self.cluster.replaced_at.get((key, version), math.inf)
                if version < self.cluster.highest[key] and started_at - replaced_at > MAX_STALENESS_S:
                    self.violations.append(f"a deleted key has returned from the cache: {key} {result}")

    async def _delete_prefix(self, prefix: str) -> None:
        try:
            await (await self.service()).delete_prefix(prefix, limit=100, ack="stored", undo=self.rng.random() < 0.5)
        except UnavailableError, NotInHistoryError:  # for a clock that is ahead, the deletion has expired
            self.counts["failed deletions by prefix"] += 1

    async def import_purged_key(self) -> None:
        """Import a value after its delete was purged. The cache still has the tombstone."""
        cluster = self.cluster
        while not (version := await self.write(Write(_IMPORTED, b"old"))) or not await self.write(Write(_IMPORTED)):
            await asyncio.sleep(0.1)
        await self.wait_for_purge()
        await asyncio.sleep(max(0, version_ms(version) - cluster.true_ms()) / 1000)  # no import takes a future version
        service = cluster.processes["node1"].service
        status: RestoreStatus | KvcoreError | None = None
        while status is None or isinstance(status, UnavailableError):
            await asyncio.sleep(0.05)
            (status,) = await service.restore({_IMPORTED: Entry(version, b"old")})
        (result,) = await service.read([_IMPORTED])
        if status != RestoreStatus(version, "restored") or (isinstance(result, ReadResult) and not result.entry):
            self.violations.append(f"an import has no effect: {status!r} {result!r}")

    async def wait_for_purge(self) -> None:
        store, deadline_at = self.cluster.store, self.now() + 40  # a purge whose reply is lost takes 30 s
        while left := [key for key, entry in store._entries.items() if entry.value is None] + store._prefix_fences:
            if self.now() > deadline_at:
                self.violations.append(f"the purge has left {left}")
                return
            await asyncio.sleep(0.1)

    def find_vanished_writes(self) -> list[str]:
        cluster = self.cluster
        dead = {letter.mutation.version for letter in run_sync(cluster.queue.dead_letters(1000))}
        self.counts["dead letters"] += len(dead)
        return [
            f"an acknowledged write has vanished: {key} {result}"
            for key, result in self.acknowledged
            if (result.version > cluster.decided[key] or (result.stored and cluster.refused.get(result.version)))
            and (result.stored or result.version not in dead)
        ]


def _key(number: int) -> str:
    return f"{'ab'[number % 2]}/{number}"


async def _drain(cluster: _ObservedCluster) -> None:
    while not await cluster.is_drained():
        await asyncio.sleep(0.1)


async def _check_retention(cluster: _ObservedCluster) -> None:
    rng, run, users = cluster.rng, cluster.run, _Users(cluster)
    for name in ("node1", "node2", *["node3"] * ("fast node" in run.faults), "worker1", *rng.choice(([], ["worker2"]))):
        await cluster.start(name).ready.wait()
    cluster.network.rates = {fault: rng.uniform(0, rate) for fault, rate in _RATES.items() if fault in run.faults}
    busy_s = rng.uniform(2, 4)
    await asyncio.gather(
        *(users.work(cluster.now() + busy_s) for _ in range(rng.randint(2, 4))),
        *(cluster.inject(fault, rng.uniform(0, busy_s / 2)) for fault in run.faults if fault in _OUTAGES),
    )
    cluster.network.rates = {}
    run.events.append((cluster.now(), "the faults end"))
    await _drain(cluster)
    run.violations += users.find_vanished_writes()
    if rng.random() < 0.3:
        letters = await cluster.queue.dead_letters(1000)
        await cluster.queue.publish("writes", [replace(letter.mutation, restored=True) for letter in letters])
        await cluster.queue.discard([letter.id for letter in letters])
        await _drain(cluster)
        await users.import_purged_key()


def simulate_retention(seed: int, *, faults: Sequence[str] = (), operations: Sequence[str] = ()) -> Run:
    """Run a seed, which chooses the faults and operations unless they are given."""
    rng = random.Random(seed)
    run = Run(
        faults or [fault for fault in (*_OFFSETS_MS, *_RATES, *_OUTAGES) if rng.random() < 0.3],
        operations or [name for name in _OPERATIONS if rng.random() < 0.7] + ["read"],
        None,
    )
    run_scenario(rng, run, _ObservedCluster, _check_retention)
    # Workers log each dead letter as an error.
    run.violations = [text for text in run.violations if "older than the store's horizon" not in text]
    return run
