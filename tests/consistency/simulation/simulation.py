"""Runs real nodes and workers on shared in-memory backends in virtual time, and checks what their clients saw.

A seed decides everything, including which faults and operations a run has at all: a few kinds at a time reach states
that an even mix rarely does (Groce and others, "Swarm Testing", 2012). Clients write for a moment. Reads and faults go
on for longer than the staleness bound. Then the faults end, and the cache must come to agree with the store.

Even seeds add transactions: on the keys of the other writes, and in one of `tests.consistency.workloads`. Two of
three seeds add listings.

Beside the history, a run checks that an idempotency key serves one request, that a condition waits for a queued
version, that no lease outlives its attempt while the cache is reachable, that no pin stays, and that only a fault makes
a transaction fail with 503.

In some runs, the store fails over to a synchronous standby, and the former primary may return: see `failover`. In
others, the queue answers like RabbitMQ, and loses its leader or a worker's machine: see `broker`. And the cache may
have a replica that is promoted or cut off, or may restart from an old snapshot: see `replicas`.

`retention` simulates expiry and the purge, `near_cache` the clients' near cache, `history` versions and undo, and
`repairs` a restored store and faults of the repairer. Not simulated: HTTP, and a queue that loses confirmed data.
"""

import asyncio
import itertools
import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, get_args
from unittest.mock import patch

from msgspec import structs

from kvcore import plugin
from kvcore.backends.cache import RefreshRequest
from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import BackendFactory, Kind
from kvcore.backends.identity import IdentityTracker
from kvcore.backends.operations import ABSENT, PRESENT, Condition, ReadResult, WriteResult
from kvcore.backends.slots import Lease
from kvcore.config import ResolvedSettings, resolve
from kvcore.errors import ConditionFailedError, IdempotencyKeyReusedError, UnavailableError
from kvcore.hookspecs import hookimpl
from kvcore.model import ZERO, Ack, Entry, Version
from kvcore.node.changes.feed import Feed
from kvcore.node.clock import HybridClock
from kvcore.node.runtime import open_node, open_worker
from kvcore.node.service import KeyValueService
from kvcore.node.tiers import tier
from kvcore.node.tiers.circuit_breaker import CircuitBreaker
from kvcore.node.transactions.operations import TransactionOperation
from kvcore.node.tuning import Tuning
from kvcore.registry import KINDS, load_plugins
from kvcore_cache_memory.cache import MemoryCache, MemoryCacheSettings
from kvcore_queue_memory.queue import MemoryQueue, MemoryQueueSettings
from kvcore_store_memory.store import MemoryStore, MemoryStoreSettings
from tests.consistency.checker import Operation, Read, ReadMode, Result, Write, check, listing_as_reads
from tests.consistency.history import HISTORY_PREFIX
from tests.consistency.simulation.broker import Broker, BrokerLink, simulated_plugin
from tests.consistency.simulation.failover import CacheServer, StoreServers, TimelineCacheLink, TimelineStoreLink
from tests.consistency.simulation.network import (
    Link,
    Network,
    Outage,
    QueueLink,
    StoreLink,
    run_sync,
    server_capabilities,
)
from tests.consistency.simulation.replicas import ReplicatedCache
from tests.consistency.transactions import (
    Outcome,
    TransactionClient,
    record_transaction,
    to_checker_condition,
    to_document,
)
from tests.consistency.workloads import LOCK_TTL_S, WORKLOADS, Workload
from tests.support.virtual_time import VirtualTimeLoop

MAX_STALENESS_S = 1.0
_QUIET_S = 1.6
_TIMEOUT_S = 60.0
_MAX_LEASE_AGE_S = 1.5
"""Longer than an attempt whose calls all time out, and shorter than the TTL of a lease."""
_MAX_PIN_AGE_S = 15.0
"""Longer than the time between two sweeps."""
EPOCH_MS = 1_800_000_000_000

_BENIGN_FAULTS = ("backlog", "duplicate", "full queue", "skew", "full cache", "worker crash")
"""With only these, the checker runs in its strict mode."""
_FAULTS = ("delay", "reset", "node crash", "partition", "eviction", "cache loss", "checkpoint loss")
_FAILOVERS = ("failover", "former primary")
_BROKER_FAULTS = ("no leader", "lost worker")
_REPLICA_FAULTS = ("promotion", "cut replica", "old snapshot")
_PROBABILITIES = {"full cache": 0.1, "partition": 0.7, "cache loss": 0.25, "checkpoint loss": 0.25}
_MAX_RATES = {"backlog": 1.0, "duplicate": 0.5, "full queue": 0.3, "delay": 0.1, "reset": 0.1}
_OPERATIONS = ("accepted", "accepted", "stored", "match", "present", "absent", "reuse", "prefix", "cached", "no-cache")


_LINKS: ContextVar[dict[Kind, Link]] = ContextVar("links")


def _factory(kind: Kind, backend: Any) -> list[BackendFactory[Any]]:
    def open_link(settings: object) -> nullcontext[Any]:
        return nullcontext(_LINKS.get()[kind])

    def open_timeline(settings: object, tracker: IdentityTracker) -> AbstractAsyncContextManager[Any]:
        link = _LINKS.get()[kind]
        assert isinstance(link, TimelineCacheLink | TimelineStoreLink)
        return link.open(tracker)

    capabilities = server_capabilities(backend)
    with_identity = capabilities | {Capability.IDENTITY}
    return [
        BackendFactory(name="link", backend=capabilities, settings=MemoryStoreSettings, open=open_link),
        BackendFactory(name="timeline", backend=with_identity, settings=MemoryStoreSettings, open=open_timeline),
    ]


class _Plugin:
    """Gives each process its own links as backends."""

    @hookimpl
    def kvcore_caches(self) -> list[BackendFactory[Any]]:
        return _factory("cache", MemoryCache)

    @hookimpl
    def kvcore_queues(self) -> list[BackendFactory[Any]]:
        return _factory("queue", MemoryQueue)

    @hookimpl
    def kvcore_stores(self) -> list[BackendFactory[Any]]:
        return _factory("store", MemoryStore)


_PLUGINS = load_plugins((), extra=[("simulation", _Plugin())])


@cache
def resolve_settings(*others: tuple[str, str]) -> ResolvedSettings:
    """Return the settings of a simulated process, given further names and values."""
    flags = {f"{kind}.backend": "link" for kind in KINDS} | {
        "cache.max_staleness_s": str(MAX_STALENESS_S),
        "store.deadline_s": "0.3",
        "queue.deadline_s": "0.3",
        "worker.deadline_s": "0.5",
        "worker.shutdown_s": "0.001",
        "history.prefixes": f'["{HISTORY_PREFIX}"]',
    }
    return resolve(_PLUGINS, environment={}, flags=flags | dict(others))


@dataclass
class Run:
    """The result of a seed. `events` has the faults and the calls that reached a backend, each with its time.

    `counts` says how often each kind of transaction ended how, and how often a rare path was reached.
    """

    faults: Sequence[str]
    operations: Sequence[str]
    workload: str | None
    counts: Counter[str] = field(default_factory=Counter)
    history: list[Operation] = field(default_factory=list)
    events: list[tuple[Any, ...]] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    longest_staleness_s: float = 0.0

    @property
    def has_faults(self) -> bool:
        """Whether a fault is more than benign."""
        return any(fault in _FAULTS + _FAILOVERS + _BROKER_FAULTS + _REPLICA_FAULTS for fault in self.faults)


@dataclass
class _Process:
    name: str
    links: dict[Kind, Link]
    ready: asyncio.Event = field(default_factory=asyncio.Event)
    service: KeyValueService = field(init=False)
    feed: Feed | None = field(init=False)
    task: asyncio.Task[None] = field(init=False)

    @property
    def crashed(self) -> bool:
        return self.links["store"].crashed

    def crash(self) -> None:
        # With dead links, nothing that the process does while it unwinds has any effect.
        for link in self.links.values():
            link.crashed = True
        self.task.cancel()


class SimulatedCluster:
    """The backends, the processes, and the faults that hit them."""

    def __init__(self, rng: random.Random, run: Run, group: asyncio.TaskGroup) -> None:
        self.rng, self.run, self.group = rng, run, group
        self.now = asyncio.get_running_loop().time
        self.keys = ["a/1", "a/2", "b/1", "b/2"][: rng.randint(1, 4)]
        self.skew_ms = rng.choice((5, 50, 300)) if "skew" in run.faults else 0
        self.settings = resolve_settings()
        self.tuning = Tuning(worker_batch=rng.choice((1, 3, 1000)), ttl_jitter=0)
        self._cache_numbers = itertools.count()
        self.cache = self._create_cache()
        self.queue = MemoryQueue(MemoryQueueSettings())
        self.store = MemoryStore(now_ms=self.build_clock("store"))
        self.network = Network(rng, {}, self._on_call)
        self.broker = None if set(_BROKER_FAULTS).isdisjoint(run.faults) else Broker(self.queue, self.network)
        self.processes: dict[str, _Process] = {}
        self.values: dict[tuple[str, Version], bytes | None] = {}
        """What the store has had for each key and version, because a listing returns only versions."""
        self._stored: dict[str, bytes | None] = {}
        self._leased_at: dict[tuple[str, Lease], float] = {}
        self._stored_at_reserve: dict[tuple[str, str], Version] = {}
        self._outdated: set[Version] = set()
        self.outdated_hits: dict[tuple[str, str], float] = {}
        """When each node last got an outdated accepted write for each key: see `_track_outdated`."""
        self._can_release = {"delay", "reset", "node crash"}.isdisjoint(run.faults)

    def _create_cache(self) -> MemoryCache:
        settings = MemoryCacheSettings(max_keys=0 if "full cache" in self.run.faults else 99)
        if not set(_REPLICA_FAULTS).isdisjoint(self.run.faults):
            return ReplicatedCache(settings, clock_s=self.now, name=next(self._cache_numbers))

        cache = MemoryCache(settings, clock_s=self.now)
        cache._gap = f"new {next(self._cache_numbers)}"  # as in Redis, the gaps of two generations differ
        return cache

    def build_clock(self, name: str) -> Callable[[], int]:
        """Return the wall clock of a node, or of the store."""
        ahead_ms = 0 if name == "store" else self.rng.choice((0, self.skew_ms // 2, self.skew_ms))
        return lambda: EPOCH_MS + int(self.now() * 1000) + ahead_ms

    def _on_call(self, link: str, method: str, arguments: Sequence[Any], result: Any) -> None:
        now = self.now()
        self.run.events.append((now, link, method, *arguments, "->", result))
        if method in ("apply", "transact"):
            # These reads tell the checker exactly when a value was stored.
            for key, entry in zip(self.keys, run_sync(self.store.get(self.keys)), strict=True):
                if entry is None:
                    continue
                self.values[key, entry.version] = entry.value
                if entry.value != self._stored.get(key):
                    self._stored[key] = entry.value
                    self.run.history.append(Read(key=key, start=now, end=now, value=entry.value, mode="store"))
        elif method == "refresh":
            self.run.counts["released leases"] += sum(request.version == ZERO for request in arguments[0])
        elif method in ("reserve", "install", "read") and not isinstance(result, UnavailableError):
            self._track_outdated(link, method, arguments[0], result)
        if self._can_release:
            self._check_leases(now)

    def _track_outdated(self, link: str, method: str, requests: Sequence[Any], results: Sequence[Any]) -> None:
        """Find the reads that "Clocks" in docs/understand/exceptions.md allows, and that no register can explain.

        A key is not cached, so an accepted write gets its version from a slow clock, below one that was already stored.
        The cache shows it until a worker discards it. The checker still tests that the two writes were close enough.
        """
        for request, result in zip(requests, results, strict=True):
            if method == "reserve" and result.granted and not request.reader:
                (stored,) = run_sync(self.store.get([request.key]))
                self._stored_at_reserve[request.key, request.lease_id] = stored.version if stored else ZERO
            elif method == "install" and request.accepted:
                if request.entry.version < self._stored_at_reserve.get((request.key, request.lease_id), ZERO):
                    self._outdated.add(request.entry.version)
            elif method == "read" and result is not None and result.version in self._outdated:
                self.outdated_hits[link, request] = self.now()

    async def evict(self, key: str) -> None:
        self.run.events.append((self.now(), "eviction", key))
        if key in self.cache._pinned:  # as under a policy of Redis that evicts any key
            self.cache._gap = self.rng.randbytes(4).hex()
        await self.cache.refresh([RefreshRequest(key, Version("f" * 24), None, 1)])

    def _check_leases(self, now: float) -> None:
        for key, item in self.cache._items.items():
            if (
                isinstance(item.slot, Lease)
                and now - self._leased_at.setdefault((key, item.slot), now) > _MAX_LEASE_AGE_S
            ):
                self.run.violations.append(f"{key}: {item.slot} was not released")
                self._can_release = False

    def _create_links(self, name: str) -> dict[Kind, Link]:
        return {
            "cache": Link(name, self.cache, self.network),
            "queue": BrokerLink(name, self.broker) if self.broker else QueueLink(name, self.queue, self.network),
            "store": StoreLink(name, self.store, self.network),
        }

    def start(self, name: str) -> _Process:
        process = self.processes[name] = _Process(name, self._create_links(name))
        process.task = self.group.create_task(self._serve(process))
        return process

    async def _serve(self, process: _Process) -> None:
        _LINKS.set(process.links)
        if process.name.startswith("worker"):
            tag = process.name[-1].encode().hex().zfill(8)
            clock = HybridClock(max_ahead_ms=1 << 40, now_ms=self.build_clock("store"), tag=tag)
            async with open_worker(self.settings, _PLUGINS, clock=clock, tuning=self.tuning) as instance:
                process.ready.set()
                await instance.worker.run()
        else:
            now_ms = self.build_clock(process.name)
            clock = HybridClock(max_ahead_ms=60_000, now_ms=now_ms, tag=self.rng.randbytes(4).hex())
            async with open_node(self.settings, _PLUGINS, clock=clock, tuning=self.tuning) as node:
                process.service, process.feed = node.service, node.feed
                process.ready.set()
                await asyncio.Future()

    def running(self, role: str) -> list[_Process]:
        processes = [process for name, process in self.processes.items() if name.startswith(role)]
        return [process for process in processes if process.ready.is_set() and not process.crashed]

    async def inject(self, fault: str, after_s: float) -> None:
        """Inject one fault, and return when it is over."""
        rng = self.rng
        await asyncio.sleep(after_s)
        duration_s = rng.uniform(0, rng.choice((0.3, 2.5)))
        if fault == "eviction":
            await self.evict(rng.choice(self.keys))
        elif fault in ("cache loss", "checkpoint loss"):
            await self._damage_cache(fault)
        elif fault == "cut replica":
            self.run.events.append((self.now(), fault, duration_s))
            cache = self.cache
            cache.cut_count += 1
            await asyncio.sleep(duration_s)
            cache.cut_count -= 1
        elif fault in _REPLICA_FAULTS:
            self._replace_master(fault)
        elif fault in _BROKER_FAULTS:
            await self._lose_machine(fault, duration_s)
        elif fault == "partition":
            kind, outage = rng.choice(("cache", *KINDS)), rng.choice(get_args(Outage))
            links = [process.links[kind] for process in self.processes.values() if rng.random() < 0.5]
            self.run.events.append((self.now(), fault, kind, outage, [link.name for link in links], duration_s))
            self._can_release &= kind != "cache"
            for link in links:
                link.outage = outage
            await asyncio.sleep(duration_s)
            for link in links:
                link.outage = None
        elif fault.endswith(" crash") and (running := self.running(fault.split()[0])):
            process = rng.choice(running)
            self.run.events.append((self.now(), fault, process.name))
            process.crash()
            await asyncio.sleep(duration_s)
            await self.start(process.name).ready.wait()

    async def _damage_cache(self, fault: str) -> None:
        self.run.events.append((self.now(), fault))
        await self.cache.save_checkpoint(await self.cache.checkpoint(), "")
        if fault == "cache loss":
            for key in list(self.cache._pinned):
                await self.evict(key)
            await self.cache.clear()
            self.cache._gap = self.rng.randbytes(4).hex()

    def _replace_master(self, fault: str) -> None:
        self.run.events.append((self.now(), fault))
        self.run.counts[f"new masters of the cache, {fault}"] += 1
        if fault == "promotion":
            self.cache.promote_replica()
        else:
            self.cache.start_from(self._snapshot.take_snapshot(), is_complete=False)

    async def _lose_machine(self, fault: str, duration_s: float) -> None:
        """Lose the queue's leader or a worker, mostly together with the cache. The worker's machine may stay away."""
        assert self.broker is not None
        for _ in range(500 * (fault == "lost worker")):
            if self._find_busy_workers():
                break
            await asyncio.sleep(0.001)  # virtual time; a worker that holds nothing is a harmless loss

        if replacements := [fault for fault in ("promotion", "old snapshot") if fault in self.run.faults]:
            self._replace_master(self.rng.choice(replacements))
        elif self.rng.random() < 0.8:
            await self._damage_cache("cache loss")

        if fault == "no leader":
            self.run.events.append((self.now(), fault, duration_s))
            self.run.counts["losses of the queue's leader"] += 1
            self.broker.has_leader.clear()
            await asyncio.sleep(duration_s)
            self.broker.has_leader.set()
        elif workers := self._find_busy_workers() or self.running("worker"):
            worker = self.rng.choice(workers)
            self.run.events.append((self.now(), fault, worker.name))
            self.run.counts["lost workers"] += 1
            worker.links["queue"].is_lost = True
            worker.crash()
            await asyncio.sleep(duration_s)
            if self.rng.random() < 0.5:
                self.broker.lost_consumers.clear()
            await self.start(worker.name).ready.wait()

    def _find_busy_workers(self) -> list[Any]:
        """Return the workers that hold writes."""
        busy = [each.link for each in self.broker.subscriptions if each.channel == "writes" and each.reply().oldest_ms]
        return [worker for worker in self.running("worker") if worker.links["queue"] in busy]

    def set_rates(self) -> None:
        faults = self.run.faults
        if "old snapshot" in faults:
            self._snapshot = self.cache.take_snapshot()
            asyncio.get_running_loop().call_later(
                self.rng.uniform(0, 0.2), lambda: setattr(self, "_snapshot", self.cache.take_snapshot())
            )
        self.network.rates = {fault: self.rng.uniform(0, rate) for fault, rate in _MAX_RATES.items() if fault in faults}

    def plan_faults(self, busy_s: float) -> Iterator[tuple[str, Coroutine[Any, Any, None]]]:
        for fault in self.run.faults:
            count = self.rng.randint(1, 20 if fault == "eviction" else 2)
            if fault not in (*_MAX_RATES, "skew", "full cache"):
                # Further writes would hide a write that is lost with a machine, so let that mostly happen late.
                first_s = busy_s * self.rng.choice((0, 0.9, 0.9)) if fault == "lost worker" else 0
                yield from ((fault, self.inject(fault, self.rng.uniform(first_s, busy_s))) for _ in range(count))

    async def end_faults(self) -> None:
        """Return when all writes are stored."""
        self.network.rates = {}
        self.run.events.append((self.now(), "the faults end"))
        while not await self.is_drained():
            await asyncio.sleep(0.1)

    async def is_drained(self) -> bool:
        stats = await self.queue.stats()
        return not (self.network.in_flight or any(stats.waiting.values()) or any((stats.unacked or {}).values()))

    async def differing_keys(self) -> list[str]:
        entries = zip(self.keys, await self.cache.read(self.keys), await self.store.get(self.keys), strict=True)
        return [key for key, cached, stored in entries if cached and cached.value != (stored and stored.value)]


class FailoverCluster(SimulatedCluster):
    """A cluster whose store fails over. `store` and `cache` are those of the newest timeline."""

    def __init__(self, rng: random.Random, run: Run, group: asyncio.TaskGroup) -> None:
        super().__init__(rng, run, group)
        self._servers, self._cache_server = StoreServers(self.store), CacheServer(self._create_cache)
        self.settings = resolve_settings(("cache.backend", "timeline"), ("store.backend", "timeline"))
        self._failing_over = asyncio.Lock()
        self.cache = self._cache_server.slots[self._servers.primary.identity]

    def _create_links(self, name: str) -> dict[Kind, Link]:
        return super()._create_links(name) | {
            "cache": TimelineCacheLink(name, self._cache_server, self._servers, self.network),
            "store": TimelineStoreLink(name, self._servers, self.network),
        }

    async def inject(self, fault: str, after_s: float) -> None:
        """Inject one fault. A former primary stays until the next failover."""
        if fault not in _FAILOVERS:
            await super().inject(fault, after_s)
            return
        await asyncio.sleep(after_s)
        async with self._failing_over:
            await self._fail_over()
            if fault == "former primary":
                await self._start_former_primary()

    def _replace_master(self, fault: str) -> None:
        # A process on the former timeline would go on using slots that this leaves alone.
        if self._cache_server.newest == self._servers.primary.identity:
            super()._replace_master(fault)

    async def _fail_over(self) -> None:
        self.run.events.append((self.now(), "the primary dies"))
        self._servers.kill()
        await asyncio.sleep(self.rng.uniform(0, self.rng.choice((0.01, 0.3, 1.5))))
        self._servers.promote()
        primary = self._servers.primary
        previous_cache = self.cache
        self.store, self.cache = primary.store, self._cache_server.slots[primary.identity]
        if isinstance(self.cache, ReplicatedCache):
            self.cache.start_from(previous_cache, is_complete=True)
        self.run.events.append((self.now(), "promotion", primary.identity))
        self.run.counts["failovers"] += 1

    async def _start_former_primary(self) -> None:
        newest = self._servers.primary.identity
        while self._cache_server.newest != newest or any(
            process.links["store"].is_behind for process in self.processes.values()
        ):
            await asyncio.sleep(0.02)
        self.run.events.append((self.now(), "the former primary returns"))
        self.run.counts["former primaries"] += 1
        self._servers.start_former_primary()
        if self.rng.random() < 0.5 and (nodes := self.running("node")):
            node = self.rng.choice(nodes)
            self.run.events.append((self.now(), "restart", node.name))
            self._can_release = False
            node.crash()
            await self.start(node.name).ready.wait()


class _Clients:
    """Sends requests to random nodes, and records them. A node that crashes meanwhile does not respond."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster, self.rng, self.now, self.history = cluster, cluster.rng, cluster.now, cluster.run.history
        self.counts, self.violations = cluster.run.counts, cluster.run.violations
        self.numbers = itertools.count()
        self.etags: dict[str, list[Version]] = {key: [] for key in cluster.keys}
        self.rivals: list[Sequence[Write]] = []
        self.transactions = TransactionClient(self._send_transaction, self.rng, self.now)

    async def work(self, deadline_at: float) -> None:
        rng = self.rng
        while self.now() < deadline_at:
            await asyncio.sleep(rng.uniform(0.0001, rng.choice((0.005, 0.08))))
            operation, key = rng.choice(self.cluster.run.operations), rng.choice(self.cluster.keys)
            if operation in ("cached", "no-cache"):
                await self.read([key], "cached" if operation == "cached" else "no-cache")
            elif operation == "listing":
                await self._list(key[:2])
            elif operation == "transaction":
                self.history.extend(await record_transaction(self.transactions, self.cluster.keys, bytes))
            elif operation == "reuse":
                await self._reuse_idempotency_key()
            elif operation != "prefix":
                request = self._build_write(key, operation, is_idempotent=rng.random() < 0.5)
                write, _ = await self._write(request, "accepted" if operation == "accepted" else "stored")
                self.history.append(write)
                if write.accepted and write.etag and "eviction" in self.cluster.run.faults and rng.random() < 0.3:
                    await self._update_lost_write(key, Version(write.etag))
            elif rng.random() < 0.4:
                await self._delete_prefix(key[:2])

    async def work_after(self, fault: Awaitable[None]) -> None:
        """Send more requests after a fault that may outlast the other clients."""
        await fault
        await asyncio.gather(*(self.work(self.now() + 0.25) for _ in range(2)))

    async def repeat(self, workload: Workload, deadline_at: float) -> None:
        while self.now() < deadline_at:
            await asyncio.sleep(self.rng.uniform(0.0001, 0.05))
            await workload.step()

    async def poll(self, deadline_at: float, mode: ReadMode = "cached") -> None:
        while self.now() < deadline_at:
            await asyncio.sleep(self.rng.uniform(0.1, 0.4))
            await self.read(self.cluster.keys, mode)

    async def _node(self) -> _Process:
        while not (nodes := self.cluster.running("node")):
            await asyncio.sleep(0.1)
        return self.rng.choice(nodes)

    async def read(self, keys: Sequence[str], mode: ReadMode) -> None:
        node, start = await self._node(), self.now()
        for key, result in zip(keys, await node.service.read(keys, from_store=mode != "cached"), strict=True):
            if node.crashed or isinstance(result, UnavailableError):
                continue
            assert isinstance(result, ReadResult), result
            if result.cache == "hit" and self.cluster.outdated_hits.get((node.name, key), -1) >= start:
                self.counts["hits of an accepted write from a slow clock"] += 1
                continue
            read = Read(key=key, start=start, end=self.now(), value=None, mode=mode, note=f"{node.name} {result.cache}")
            if result.entry is not None:
                read = replace(read, value=result.entry.value, etag=result.entry.version)
                self.etags[key].append(result.entry.version)
            self.history.append(replace(read, mode="unconfirmed") if result.cache == "unconfirmed" else read)

    async def _list(self, prefix: str) -> None:
        """List a prefix, with each page from any node."""
        start, limit = self.now(), self.rng.choice((1, 10))
        items: list[tuple[str, Version]] = []
        after = None
        while True:
            node = await self._node()
            try:
                page = await node.service.scan(prefix, after=after, limit=limit)
            except UnavailableError:
                self.counts["listings, failed"] += 1
                return
            if node.crashed:
                return
            items += [(item.key, item.version) for item in page.items]
            if (after := page.after) is None:
                break

        self.counts["listings, ok"] += 1
        listed = {key: (self.cluster.values.get((key, version), "never stored"), version) for key, version in items}
        if [key for key, _ in items] != sorted(listed):
            self.violations.append(f"a listing repeats a key, or is out of order: {items}")
        keys = [key for key in self.cluster.keys if key.startswith(prefix)]
        self.history += listing_as_reads(listed, keys, start=start, end=self.now(), note="listing")

    def _build_write(self, key: str, operation: str, *, is_idempotent: bool) -> plugin.Write:
        rng, name = self.rng, to_document(next(self.numbers))
        conditions = {"present": PRESENT, "absent": ABSENT}
        if self.etags[key]:
            conditions["match"] = Condition(rng.choice(self.etags[key][-rng.randint(1, 3) :]))
        condition, value = conditions.get(operation), name if rng.random() < 0.75 else None
        return plugin.Write(
            key, value, condition=condition, idempotency_key=name if condition and is_idempotent else b""
        )

    async def _write(
        self, request: plugin.Write, ack: Ack = "stored", *, caller: str = "", has_rival: bool = False
    ) -> tuple[Write, bool]:
        """Send a write, and repeat it if it has an idempotency key. Return its record, and whether it got 422."""
        key, condition, start = request.key, request.condition, self.now()
        results: list[Result] = []
        notes: list[str] = []
        response: object = None
        is_reused = False
        for _ in range(3 if request.idempotency_key else 1):
            node = await self._node()
            (response,) = await node.service.write([request], ack=ack, caller=caller)
            if condition:
                self._check_availability(response)
            # A lost response makes the client repeat a request that has a final result.
            is_lost = node.crashed or (request.idempotency_key and self.rng.random() < 0.2)
            results.append("unknown" if is_lost else _classify_response(response))
            notes.append(f"{node.name} {results[-1]}")
            is_reused = isinstance(response, IdempotencyKeyReusedError) and not is_lost
            if is_reused or results[-1] in ("ok", "condition-failed"):
                break
        # After a 422, no earlier attempt can have had an effect either.
        result = "unknown" if results[-1] == "not-applied" and "unknown" in results and not is_reused else results[-1]
        etag = response.version if result == "ok" and isinstance(response, WriteResult) else None
        if etag is not None:
            self.etags[key].append(etag)
        write = Write(
            key=key,
            start=start,
            end=self.now(),
            value=request.value,
            result=result,
            accepted=ack == "accepted",
            condition=to_checker_condition(condition) if condition else None,
            if_match=condition.version if condition else None,
            etag=etag,
            note=", ".join(notes),
        )
        if is_reused and not has_rival:
            self.violations.append(f"422, although no other request of the caller has the idempotency key: {write}")
        if result == "condition-failed" and isinstance(response, ConditionFailedError):
            self._check_failed_condition(write, response.version)
        return write, is_reused

    async def _update_lost_write(self, key: str, version: Version) -> None:
        """Evict an accepted write, and name its version in a condition."""
        await self.cluster.evict(key)
        request = plugin.Write(key, to_document(next(self.numbers)), condition=Condition(version))
        write, _ = await self._write(request)
        self.history.append(write)
        self.counts[f"conditions on an evicted accepted write, {write.result}"] += 1

    def _check_availability(self, response: object) -> None:
        """A transaction decides under a lock, so even `If-Match: *` on a hot key has a final result."""
        if isinstance(response, UnavailableError) and not self.cluster.run.has_faults:
            self.violations.append(f"a transaction got 503 without a fault: {response}")

    def _check_failed_condition(self, write: Write, found: str | None) -> None:
        """A 412 names the version that it has found.

        So it is a read too, and shows whether it was ahead of the queue.
        """
        values = {item.etag: item.value for item in self.history if item.key == write.key and item.etag}
        if found is None or found in values:
            read = Read(key=write.key, start=write.start, end=write.end, value=found and values[found], etag=found)
            self.history.append(replace(read, mode="snapshot", note="412"))
        if found and write.if_match and found < write.if_match:
            self.counts["conditions that waited in vain for a queued version"] += 1
            if write.end - write.start < self.cluster.settings.settings.limits.write_deadline_s / 4:
                self.violations.append(f"a condition did not wait for a queued version: {write}")

    async def _reuse_idempotency_key(self) -> None:
        """Send two different writes with one idempotency key, at about the same time. Mostly, they have one caller."""
        rng, callers = self.rng, ("a", self.rng.choice("aaab"))
        are_rivals, idempotency_key = callers[0] == callers[1], b"shared %d" % next(self.numbers)

        async def send(caller: str) -> tuple[Write, bool]:
            await asyncio.sleep(rng.uniform(0, rng.choice((0.001, 0.1))))
            key, condition = rng.choice(self.cluster.keys), rng.choice((PRESENT, ABSENT))
            value = to_document(next(self.numbers))
            request = plugin.Write(key, value, condition=condition, idempotency_key=idempotency_key)
            return await self._write(request, caller=caller, has_rival=are_rivals)

        writes, refusals = zip(*await asyncio.gather(*map(send, callers)), strict=True)
        self.counts["reused idempotency keys, 422"] += sum(refusals)
        final = [write for write in writes if write.result in ("ok", "condition-failed")]
        if not are_rivals:
            self.history += writes
        elif len(final) == 2 or all(refusals):
            self.violations.append(f"an idempotency key does not belong to exactly one request: {writes}")
            self.history += writes
        elif final:  # the other one must never take effect, whatever its outcome was
            self.history += [write if write in final else replace(write, result="not-applied") for write in writes]
        else:
            self.history += writes
            self.rivals.append(writes)

    def find_double_effects(self) -> list[str]:
        """Check the writes with one idempotency key of which none got a final result."""
        seen = {read.value for read in self.history if isinstance(read, Read)}
        both = [writes for writes in self.rivals if all(write.value in seen for write in writes)]
        return [f"two requests with one idempotency key took effect: {writes}" for writes in both]

    async def _send_transaction(self, operations: Sequence[TransactionOperation], idempotency_key: bytes) -> Outcome:
        node = await self._node()
        response: object
        match operations:
            case [plugin.Patch() as update]:
                (response,) = await node.service.patch([structs.replace(update, idempotency_key=idempotency_key)])
            case [plugin.Write(ttl_s=int()) as write]:
                (response,) = await node.service.write([structs.replace(write, idempotency_key=idempotency_key)])
            case _:
                (response,) = await node.service.transact_many([plugin.TransactionRequest(operations, idempotency_key)])
        self._check_availability(response)
        return Outcome("unknown") if node.crashed else _to_outcome(response)

    async def _delete_prefix(self, prefix: str) -> None:
        node, start, after = await self._node(), self.now(), None
        ack: Ack = self.rng.choice(get_args(Ack))
        delete_page = partial(node.service.delete_prefix, prefix, limit=self.rng.choice((1, 10)), ack=ack)
        result: Result = "ok"
        try:
            while (after := (await delete_page(after=after)).after) is not None:
                pass
        except UnavailableError as error:
            result = error.outcome if after is None else "unknown"
        delete = Write(key=prefix, start=start, end=self.now(), value=None, by_prefix=True, note=node.name)
        delete = replace(delete, result="unknown" if node.crashed else result, accepted=ack == "accepted")
        self.history += [replace(delete, key=key) for key in self.cluster.keys if key.startswith(prefix)]


def _classify_response(response: object) -> Result:
    if isinstance(response, IdempotencyKeyReusedError):
        return "not-applied"
    if isinstance(response, UnavailableError):
        return response.outcome
    assert isinstance(response, WriteResult | ConditionFailedError), response
    return "ok" if isinstance(response, WriteResult) else "condition-failed"


def _to_outcome(response: object) -> Outcome:
    match response:
        case list():
            entries = [entry or Entry(ZERO) for entry in response]
            return Outcome("ok", [entry.value for entry in entries], [entry.version for entry in entries])
        case Entry():
            return Outcome("ok", [response.value], [response.version])
        case WriteResult():
            return Outcome("ok", [None], [response.version])
        case ConditionFailedError():
            return Outcome("condition-failed", failed=[failure.index for failure in response.operations] or [0])
    assert isinstance(response, UnavailableError), response
    return Outcome(response.outcome)


async def _check_histories(cluster: SimulatedCluster) -> None:
    rng, run, clients = cluster.rng, cluster.run, _Clients(cluster)
    for name in ["node1", "node2", "worker1", *rng.choice(([], ["node3"], ["worker2"]))]:
        await cluster.start(name).ready.wait()
    if rng.random() < 0.5:
        await clients.read(cluster.keys, "cached")

    cluster.set_rates()
    busy_s = rng.uniform(0.2, 0.7)
    deadline_at, has_faults = cluster.now() + busy_s, run.has_faults
    activities: list[Coroutine[Any, Any, None]] = [clients.work(deadline_at) for _ in range(rng.randint(2, 5))]
    activities.append(clients.poll(deadline_at + _QUIET_S * has_faults))
    if cluster.broker and "no-cache" in run.operations:  # for as long as a lost worker can hold a write
        activities.append(clients.poll(deadline_at + 2 * _QUIET_S, "no-cache"))
    workload = WORKLOADS[run.workload](clients.transactions, run.workload) if run.workload else None
    if workload:
        busy_s += 1.5 * LOCK_TTL_S * (run.workload == "locks")
        activities += [clients.repeat(workload, cluster.now() + busy_s) for _ in range(3)]
    for fault, injected in cluster.plan_faults(busy_s):
        may_outlast_clients = fault in _FAILOVERS + _BROKER_FAULTS + _REPLICA_FAULTS
        activities.append(clients.work_after(injected) if may_outlast_clients else injected)
    await asyncio.gather(*activities)

    await cluster.end_faults()
    drained_at = cluster.now()
    while (differing := await cluster.differing_keys()) and cluster.now() < drained_at + 3 * MAX_STALENESS_S:
        await asyncio.sleep(0.1)
    run.violations += [f"{key}: the cache and the store do not converge" for key in differing]
    while not any(isinstance(read, Read) and read.mode == "final" for read in run.history):
        await asyncio.sleep(0.05)  # a circuit breaker may still be open
        await clients.read(cluster.keys, "final")
    await clients.read(cluster.keys, "cached")

    pins_end_at = cluster.now() + _MAX_PIN_AGE_S
    while cluster.cache._pinned and cluster.now() < pins_end_at:
        await asyncio.sleep(0.1)
    run.violations += [f"{key}: its entry stays pinned" for key in cluster.cache._pinned]

    checked = check(
        run.history, faults=has_faults, max_staleness_s=MAX_STALENESS_S, skew_s=(cluster.skew_ms + 1) / 1000
    )
    run.violations += checked.violations + (await workload.violations() if workload else [])
    run.violations += clients.transactions.violations + clients.find_double_effects()
    run.counts += clients.transactions.counts
    run.longest_staleness_s = checked.longest_staleness_s


async def _main[C: SimulatedCluster](
    rng: random.Random, run: Run, cluster_type: type[C], scenario: Callable[[C], Awaitable[None]]
) -> None:
    async with asyncio.TaskGroup() as group:
        cluster = cluster_type(rng, run, group)
        try:
            await asyncio.wait_for(scenario(cluster), _TIMEOUT_S)
        except TimeoutError:
            run.violations.append("the cluster did not recover")
        for process in cluster.processes.values():
            process.crash()
    cluster.network.on_call = lambda *call: None  # the loop cancels the remaining tasks in no fixed order


@contextmanager
def _capture_errors(violations: list[str]) -> Iterator[None]:
    """Count logged errors as violations: the core survives its own bugs, and only logs them.

    The event loop logs the bugs of the simulated servers, which would otherwise look like lost requests.
    """

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            violations.append(self.format(record))

    capture = partial(patch.multiple, handlers=[Handler(logging.ERROR)], propagate=False)
    with capture(logging.getLogger("kvcore")), capture(logging.getLogger("asyncio")):
        yield


def simulate(
    seed: int, *, faults: Sequence[str] = (), operations: Sequence[str] = (), workload: str | None = None
) -> Run:
    """Run a seed, which chooses the faults and operations unless they are given.

    The same arguments give the same run.
    """
    rng = random.Random(seed)
    run = Run(
        choose_faults(rng, faults),
        operations or [name for name in _OPERATIONS if rng.random() < 0.6] + ["cached"],
        workload,
    )
    if not operations and seed % 2 == 0:
        run.operations = [*run.operations, *["transaction"] * rng.randint(1, 4)]
        run.workload = workload or rng.choice(list(WORKLOADS))
    if not operations and seed % 3 != 1:
        run.operations = [*run.operations, "listing"]
    if not faults and run.has_faults and seed % 5 < len(_FAILOVERS):
        run.faults = [*run.faults, _FAILOVERS[seed % 5]]
    if not faults and run.has_faults and seed % 7 < 3:
        run.faults = [*run.faults, *rng.sample(_BROKER_FAULTS, rng.randint(1, 2))]
    if not faults and run.has_faults and seed % 11 < 4:
        run.faults = [*run.faults, *rng.sample(_REPLICA_FAULTS, rng.randint(1, 3))]
    return run_scenario(rng, run, cluster_for(run), _check_histories)


def choose_faults(rng: random.Random, given: Sequence[str]) -> Sequence[str]:
    """Return the faults of a run, other than failovers."""
    candidates = rng.choices(((), _BENIGN_FAULTS, _BENIGN_FAULTS + _FAULTS), (1, 3, 6))[0]
    return given or [fault for fault in candidates if rng.random() < _PROBABILITIES.get(fault, 0.4)]


def cluster_for(run: Run) -> type[SimulatedCluster]:
    """Return the kind of cluster that can have the faults of a run."""
    return SimulatedCluster if set(_FAILOVERS).isdisjoint(run.faults) else FailoverCluster


def run_scenario[C: SimulatedCluster](
    rng: random.Random, run: Run, cluster_type: type[C], scenario: Callable[[C], Awaitable[None]]
) -> Run:
    """Run a scenario on a new cluster in virtual time, and return `run` with its results."""
    loop = VirtualTimeLoop()

    def create_breaker(name: str, **options: Any) -> CircuitBreaker:
        options["clock"] = loop.time
        return CircuitBreaker(name, **options)

    with (
        _capture_errors(run.violations),
        patch.object(tier, "CircuitBreaker", create_breaker),
        patch("time.time", lambda: EPOCH_MS / 1000 + loop.time()),
        patch("secrets.randbits", rng.getrandbits),
        simulated_plugin(loop.time, rng),
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        runner.run(_main(rng, run, cluster_type, scenario))
    return run
