"""Each metric changes when the event that it counts happens."""

import asyncio
import itertools
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, ClassVar

import pytest
from msgspec.structs import replace

from kvcore.backends.cache import ReserveRequest
from kvcore.backends.capabilities import Capability
from kvcore.backends.operations import PRESENT
from kvcore.backends.queue import Message, QueueStats
from kvcore.backends.status import PoolStats, Status
from kvcore.config import resolve
from kvcore.config.settings import StoreSettings
from kvcore.errors import KvcoreError
from kvcore.model import ZERO, Entry, Mutation, version_at
from kvcore.node.clock import HybridClock
from kvcore.node.instance import Node
from kvcore.node.metrics.families import Metrics
from kvcore.node.runtime import open_node
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import TierTuning, Tuning
from tests.support.fake_cluster import FakeCluster, SingleKeyService
from tests.support.fake_plugins import fake_plugins
from tests.support.fakes import FakeStore, Fault, loop_ms

# Circuit breakers read the real clock, which does not advance with the virtual time of these tests.
QUICK_TIER = TierTuning(recovery_s=0.000001)
QUICK_RECOVERY = Tuning(cache=replace(QUICK_TIER, failures=1), queue=QUICK_TIER, store=QUICK_TIER)


@asynccontextmanager
async def running_node(*, tuning: Tuning = QUICK_RECOVERY, **settings: str) -> AsyncIterator[Node]:
    """Open a node on fake tiers, by default without a queue: `running_node(cache__ttl_s="5")`."""
    defaults = {"cache__backend": "fake", "queue__backend": "none", "store__backend": "fake"}
    environment = {f"KVCORE_{name.upper()}": value for name, value in (defaults | settings).items()}
    plugins = fake_plugins()
    clock = HybridClock(max_ahead_ms=60_000, now_ms=loop_ms)
    async with open_node(resolve(plugins, environment=environment), plugins, clock=clock, tuning=tuning) as node:
        yield node


def get_backend(node: Node, kind: Any) -> Any:
    """Return the fake backend of a tier."""
    return node.tiers[kind].backend


def get_value(metrics: Metrics, name: str) -> float | None:
    """Return the value of a metric without labels."""
    return metrics.registry.get_sample_value(f"kvcore_{name}")


def get_samples(metrics: Metrics, name: str) -> dict[str, float]:
    """Return the samples of a metric that are not 0, by the values of their labels: `{"cache open": 1}`."""
    return {
        " ".join(sample.labels.values()): sample.value
        for family in metrics.registry.collect()
        for sample in family.samples
        if sample.name == f"kvcore_{name}" and sample.value
    }


async def wait_until(condition: Callable[[], object]) -> None:
    """Wait for a condition, in virtual time."""
    async with asyncio.timeout(600):
        while not condition():
            await asyncio.sleep(0.1)


async def test_counters_start_at_zero() -> None:
    """A counter shows 0 for every known combination of labels, so that a rate includes the first event."""
    async with running_node(queue__backend="fake") as node:
        series = {
            (sample.name, *sample.labels.values())
            for family in node.metrics.registry.collect()
            for sample in family.samples
        }
        for metric in node.metrics.list_metrics():
            has_open_labels = any(isinstance(values, str) for values in metric.labels.values())
            if metric.type != "counter" or has_open_labels or metric.name == "kvcore_backend_retries_total":
                continue
            assert {(metric.name, *values) for values in itertools.product(*metric.labels.values())} <= series


def test_a_histogram_counts_a_value_in_every_bucket_that_it_fits() -> None:
    """A value that equals a bound belongs to that bucket; one beyond all bounds is counted too."""
    metrics = Metrics()
    for items in (1, 2, 1024, 1025):
        metrics.tiers.batch_observer("store", "get")(items)
    buckets = get_samples(metrics, "batch_items_bucket")
    assert [buckets[f"store get {bound}"] for bound in ("1.0", "2.0", "512.0", "1024.0", "+Inf")] == [1, 2, 2, 3, 4]
    assert get_samples(metrics, "batch_items_count") == {"store get": 4}
    assert get_samples(metrics, "batch_items_sum") == {"store get": 2052}


async def test_a_node_is_ready_neither_at_its_start_nor_while_it_drains() -> None:
    """The gauge follows the phase of the node."""
    async with running_node() as node:
        for phase, is_ready in (("starting", 0), ("ready", 1), ("draining", 0)):
            node.phase = phase  # type: ignore[assignment]  # mypy takes the items of a tuple for str
            assert get_value(node.metrics, "ready") == is_ready


@pytest.mark.parametrize(("ahead_s", "shown_for_s"), [(10, 10), (3600, 60)], ids=["accepted", "refused"])
async def test_a_version_from_the_future_shows_the_clock_skew(ahead_s: int, shown_for_s: int) -> None:
    """The gauge shows how far a version is ahead, and returns to 0; a version that is refused counts for a minute."""
    async with running_node() as node:
        get_backend(node, "store").entries["key"] = Entry(version_at(loop_ms() + ahead_s * 1000), b"value")
        await SingleKeyService(node.service).get("key")
        assert get_value(node.metrics, "clock_ahead_seconds") == pytest.approx(ahead_s, abs=0.1)
        await asyncio.sleep(shown_for_s + 1)
        assert get_value(node.metrics, "clock_ahead_seconds") == 0


async def test_a_node_purges_its_store_at_every_interval() -> None:
    """The counter is the sum of all purges."""
    async with running_node(tuning=replace(QUICK_RECOVERY, purge_interval_s=5)) as node:
        for total in (7, 14):
            get_backend(node, "store").purgeable_rows = 7
            await wait_until(lambda: get_value(node.metrics, "purged_total") == total)  # noqa: B023 - it is awaited here


async def test_reads_are_counted_by_what_the_cache_had() -> None:
    """Each read counts once. One that waits while somebody else fills the key is counted separately too."""
    async with running_node() as node:
        await SingleKeyService(node.service).put("key", b"value")
        await SingleKeyService(node.service).put("expired", b"value", ttl_s=1)
        await SingleKeyService(node.service).delete("deleted")
        await asyncio.sleep(1 + node.settings.cache.max_staleness_s)  # until then, the store confirms the expiry
        for key in ("key", "deleted", "expired", "unknown"):
            await SingleKeyService(node.service).get(key)
        assert get_samples(node.metrics, "cache_reads_total") == {"hit": 1, "negative": 2, "miss": 1}
        cache = get_backend(node, "cache")
        cache.slots["old"] = (Entry(ZERO, b"old"), loop_ms() + 60_000)
        get_backend(node, "store").purge_horizon = version_at(1)
        await SingleKeyService(node.service).get("old", min_version=version_at(1))
        await SingleKeyService(node.service).get("key", from_store=True)
        assert get_value(node.metrics, "cache_leases_refused_total") == 0
        await cache.reserve([ReserveRequest("leased", "another reader", True, 60_000)])
        await SingleKeyService(node.service).get("leased")
        assert get_value(node.metrics, "cache_leases_refused_total")
        results = {"hit": 1, "negative": 2, "miss": 2, "stale": 1, "bypass": 1}
        assert get_samples(node.metrics, "cache_reads_total") == results


@pytest.mark.parametrize(
    ("queue", "fault", "destination", "queue_fallbacks"),
    [("fake", None, "queue", 0), ("fake", "before", "store", 1), ("none", None, "store", 0)],
    ids=["queue", "queue is down", "no queue"],
)
async def test_a_write_is_counted_by_its_destination(
    queue: str, fault: Fault | None, destination: str, queue_fallbacks: int
) -> None:
    """A write goes through the queue or straight to the store; going past a broken queue is counted separately."""
    async with running_node(queue__backend=queue) as node:
        if fault:
            get_backend(node, "queue").faults.always = fault
        await SingleKeyService(node.service).put("key", b"value")
        assert get_samples(node.metrics, "writes_total") == {destination: 1}
        assert get_value(node.metrics, "writes_queue_bypassed_total") == queue_fallbacks


async def test_mutations_are_counted_by_apply_status() -> None:
    """A write below a version from a faster clock is superseded, and is retried with a newer version."""
    async with running_node() as node:
        store = get_backend(node, "store")
        store.entries["key"] = Entry(version_at(loop_ms() + 10_000), b"of the future")
        store.rejected_values.add(b"poison")
        await SingleKeyService(node.service).put("key", b"value")
        for write in (
            SingleKeyService(node.service).put("missing", b"value", condition=PRESENT),
            SingleKeyService(node.service).put("other", b"poison"),
        ):
            with pytest.raises(KvcoreError):
                await write
        assert get_value(node.metrics, "write_retries_total") == 1
        statuses = {"superseded": 1, "applied": 1, "rejected": 1}
        assert get_samples(node.metrics, "mutations_total") == statuses
        assert get_samples(node.metrics, "transactions_total") == {"conflict": 1}


async def test_concurrent_reads_are_one_call_of_many_items() -> None:
    """The size and the duration of a bulk call are counted by tier and operation."""
    async with running_node() as node:
        await asyncio.gather(*(SingleKeyService(node.service).get(str(number)) for number in range(5)))
        items, batches = get_samples(node.metrics, "batch_items_sum"), get_samples(node.metrics, "batch_items_count")
        calls = get_samples(node.metrics, "backend_call_duration_seconds_count")
        for operation in ("cache read", "store fill"):
            assert items[operation] == 5
            assert batches[operation] == 1
        for operation in ("cache read", "cache reserve", "store get", "cache install"):
            assert calls[f"{operation} ok"] == 1


@pytest.mark.parametrize(
    ("fault", "outcome", "reads"),
    [
        ("before", "unavailable", {"error": 1, "bypass": 1}),
        ("hang", "timeout", {"error": 1, "bypass": 1}),
        ("full", "overloaded", {"error": 2}),
        ("bug", "fault", {"error": 2}),
    ],
)
async def test_a_failed_call_is_counted_by_its_outcome(fault: Fault, outcome: str, reads: dict[str, float]) -> None:
    """A cache that is down opens the circuit breaker, so that the next read bypasses it."""
    async with running_node(tuning=replace(QUICK_RECOVERY, cache=TierTuning(failures=1, recovery_s=1000))) as node:
        get_backend(node, "cache").faults.always = fault
        await SingleKeyService(node.service).get("key")
        await SingleKeyService(node.service).get("key")
        assert get_samples(node.metrics, "cache_reads_total") == reads
        calls = get_samples(node.metrics, "backend_call_duration_seconds_count")
        assert calls[f"cache read {outcome}"] == 2  # two attempts of one read, or two reads
        opened = {"cache": 1} if "bypass" in reads else {}
        assert get_samples(node.metrics, "breaker_open") == opened
        assert get_samples(node.metrics, "breaker_transitions_total") == {f"{tier} open": 1 for tier in opened}
        assert get_samples(node.metrics, "breaker_refused_calls_total").keys() == opened.keys()


async def test_a_cancelled_call_is_counted_as_cancelled() -> None:
    """It is neither a success nor a failure."""
    async with running_node() as node:
        get_backend(node, "store").faults.always = "hang"
        get_backend(node, "store").faults.calls.clear()
        scan = asyncio.create_task(node.service.scan("", limit=1))
        await wait_until(lambda: get_backend(node, "store").faults.calls["scan"])
        scan.cancel()
        await asyncio.gather(scan, return_exceptions=True)
        assert get_samples(node.metrics, "backend_call_duration_seconds_count")["store scan cancelled"] == 1


class PooledStore(FakeStore, Status):
    """A store that reports its connections."""

    capabilities: ClassVar[frozenset[Capability]] = FakeStore.capabilities | {Capability.STATUS}
    pool_stats: PoolStats | None = None

    def pool(self) -> PoolStats:
        if self.pool_stats is None:
            raise KeyError("a bug in the backend")
        return self.pool_stats


def test_the_connections_of_a_backend_are_read_at_each_scrape() -> None:
    """A backend that fails to report them costs only these metrics, not the others."""
    metrics, store = Metrics(), PooledStore()
    metrics.tiers.register(Tier("store", store, StoreSettings(backend="pooled")))
    assert get_samples(metrics, "backend_connections") == {}
    store.pool_stats = PoolStats(open=3, in_use=2, limit=8, retries=5)
    assert get_samples(metrics, "backend_connections") == {"store open": 3, "store in-use": 2}
    assert get_samples(metrics, "backend_connections_limit") == {"store": 8}
    assert get_samples(metrics, "backend_retries_total") == {"store": 5}
    store.pool_stats = PoolStats(open=4, in_use=0, limit=None, retries=6)
    assert get_samples(metrics, "backend_connections") == {"store open": 4}
    assert get_samples(metrics, "backend_connections_limit") == {}


async def test_a_worker_counts_what_it_applies() -> None:
    """Each mutation has one observation of its lag; those that are delivered again are counted separately."""
    async with running_node(queue__backend="fake", worker__in_node="true") as node:
        redeliveries = [
            Message(Mutation(key, Entry(version_at(loop_ms()), b"value")), redelivered=True) for key in "ab"
        ]
        get_backend(node, "queue")._put("writes", 0, redeliveries)
        await SingleKeyService(node.service).put("key", b"value")
        await wait_until(lambda: get_backend(node, "queue").is_empty)
        assert get_value(node.metrics, "lag_seconds_count") == 3
        assert get_value(node.metrics, "redelivered_mutations_total") == 2
        assert get_samples(node.metrics, "mutations_total") == {"applied": 3}
        assert get_samples(node.metrics, "writes_total") == {"queue": 1}
        get_backend(node, "cache").faults.always = "before"
        await SingleKeyService(node.service).put("key", b"value")
        assert get_value(node.metrics, "writes_uncached_total") == 1
        superseded = Mutation("key", Entry(version_at(loop_ms() - 1000), b"older"))
        await get_backend(node, "queue").publish("writes", [superseded])
        await wait_until(lambda: get_value(node.metrics, "refreshes_deferred_total") == 1)


@pytest.mark.parametrize(
    ("operation", "tier"),
    [("apply", "store"), ("late-refresh", "cache"), ("consume-writes", "queue"), ("consume-refreshes", "queue")],
)
async def test_the_retries_of_a_worker_are_counted(operation: str, tier: str) -> None:
    """They are counted by what is retried while a tier is down."""
    cluster, metrics = FakeCluster(), Metrics()
    await cluster.service.put("key", b"value")
    await cluster.queue.publish("refreshes", [Mutation("key", Entry(version_at(1)))])
    getattr(cluster, tier).faults.always = "before"
    async with cluster.run_worker(metrics=metrics):
        await wait_until(lambda: get_samples(metrics, "worker_retries_total").get(operation, 0) > 1)


async def test_a_worker_shows_the_queue_as_it_saw_it_last(monkeypatch: pytest.MonkeyPatch) -> None:
    """Statistics that are not known are not shown; none is shown while the queue cannot be asked."""
    cluster, metrics = FakeCluster(), Metrics()
    stats = QueueStats(
        waiting={"writes": 3, "refreshes": 1}, unacked={"writes": 2}, consumers={"writes": 4}, dead_letters=5
    )
    monkeypatch.setattr(cluster.queue, "stats", lambda: cluster.queue.faults.call("stats", lambda: stats))
    async with cluster.run_worker(metrics=metrics):
        await wait_until(lambda: get_samples(metrics, "queue_messages"))
        messages = {"writes waiting": 3, "writes unacked": 2, "refreshes waiting": 1}
        assert get_samples(metrics, "queue_messages") == messages
        assert get_samples(metrics, "queue_consumers") == {"writes": 4}
        assert get_value(metrics, "queue_dead_letters") == 5
        cluster.fail(queue="before")
        await wait_until(lambda: not get_samples(metrics, "queue_messages"))
        assert get_samples(metrics, "queue_consumers") == {}
        assert math.isnan(get_value(metrics, "queue_dead_letters") or 0)
