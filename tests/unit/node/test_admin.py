"""What operators do with the tiers of a running node."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from kvcore.backends.queue import DeadLetter, QueueStats
from kvcore.errors import UnavailableError, UnsupportedError
from kvcore.model import Entry, Mutation, Version
from kvcore.node.admin.operations import Administration
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.circuit_breaker import BreakerState
from kvcore.node.tiers.tier import Tier
from tests.support.fake_cluster import FakeCluster
from tests.support.fake_plugins import VolatileQueue
from tests.support.fakes import FakeQueue


class InspectableAdministration(Administration):
    """An administration that shows its tiers and metrics."""

    def __init__(self, cluster: FakeCluster, **backends: Any) -> None:
        by_kind = {"cache": cluster.cache, "queue": cluster.queue, "store": cluster.store} | backends
        clock = asyncio.get_running_loop().time
        self.tiers: dict[Any, Tier[Any]] = {
            kind: Tier(kind, backend, getattr(cluster.settings, kind), clock=clock)  # type: ignore[arg-type]  # the keys are kinds
            for kind, backend in by_kind.items()
            if backend is not None
        }
        self.metrics = Metrics()
        super().__init__(self.tiers, self.metrics)


class DeadLetterQueue(FakeQueue):
    """Has a number of dead letters."""

    def __init__(self, count: int) -> None:
        super().__init__()
        mutation = Mutation("key", Entry(Version("1" * 24), b"value"))
        self.letters = {str(n): DeadLetter(str(n), mutation, "refused") for n in range(count)}

    async def stats(self) -> QueueStats:
        return await self.faults.call("stats", lambda: QueueStats(waiting={"writes": 0, "refreshes": 0}, consumers={}))

    async def dead_letters(self, limit: int) -> Sequence[DeadLetter]:
        return await self.faults.call("dead-letters", lambda: list(self.letters.values())[:limit])

    async def find_dead_letters(self, ids: Sequence[str]) -> Sequence[DeadLetter]:
        return await self.faults.call("find", lambda: [letter for letter in self.letters.values() if letter.id in ids])

    async def discard(self, ids: Sequence[str]) -> int:
        return await self.faults.call(
            "discard", lambda: sum(self.letters.pop(letter_id, None) is not None for letter_id in ids)
        )


async def test_a_cleared_cache_is_empty() -> None:
    """Clearing may take long, and a slow one does not open the circuit breaker."""
    cluster = FakeCluster(with_queue=False)
    admin = InspectableAdministration(cluster)
    await cluster.service.put("key", b"value")
    assert (await cluster.service.get("key")).cache == "hit"
    await admin.clear_cache()
    assert (await cluster.service.get("key")).cache == "miss"
    cluster.fail(cache="hang")
    tier = admin.tiers["cache"]
    started_at = asyncio.get_running_loop().time()
    with pytest.raises(UnavailableError) as exc_info:
        await admin.clear_cache()
    assert exc_info.value.outcome == "unknown"
    assert asyncio.get_running_loop().time() - started_at > 100 * tier.settings.deadline_s  # of virtual time
    assert tier.breaker.state is BreakerState.CLOSED


@pytest.mark.parametrize("is_used", [False, True])
async def test_the_lag_probe_changes_nothing(is_used: bool) -> None:
    """Store, cache, dead letters and the count of mutations do not change, even if a client uses the same key."""
    cluster = FakeCluster()
    metrics = Metrics()
    async with cluster.run_worker():
        if is_used:
            await cluster.service.put("kvcore.probe", b"of a client", ack="stored")
            await cluster.service.get("kvcore.probe")
    entries, slots = dict(cluster.store.entries), dict(cluster.cache.slots)
    async with cluster.run_worker(metrics=metrics):
        assert await InspectableAdministration(cluster).lag_s() > 0
        await cluster.wait_until_drained()
    assert cluster.store.entries == entries
    assert cluster.cache.slots == slots
    assert not cluster.queue.rejected
    counts = (family for family in metrics.registry.collect() if family.name == "kvcore_mutations")
    assert not any(sample.value for family in counts for sample in family.samples)
    assert metrics.registry.get_sample_value("kvcore_lag_seconds_count") == 0  # a probe has no time


async def test_the_lag_probe_gives_up_after_five_seconds() -> None:
    """Missing workers do not open the circuit breaker of the queue."""
    cluster = FakeCluster()
    admin = InspectableAdministration(cluster)
    for _ in range(cluster.tuning.queue.failures + 1):
        started_at = asyncio.get_running_loop().time()
        with pytest.raises(UnavailableError) as exc_info:
            await admin.lag_s()
        assert exc_info.value.outcome == "not-applied"
        assert 4.9 < asyncio.get_running_loop().time() - started_at < 5.1  # of virtual time
    assert admin.tiers["queue"].breaker.state is BreakerState.CLOSED


async def test_callers_share_a_lag_probe() -> None:
    """A hundred callers cost one message; those who come later share the next one."""
    cluster = FakeCluster()
    admin = InspectableAdministration(cluster)
    first = [asyncio.ensure_future(admin.lag_s()) for _ in range(100)]
    while not cluster.queue.waiting["writes"]:
        await asyncio.sleep(0)
    second = [asyncio.ensure_future(admin.lag_s()) for _ in range(100)]
    await asyncio.sleep(1)  # of virtual time
    assert len(cluster.queue.waiting["writes"]) == 1
    async with cluster.run_worker():
        await asyncio.gather(*first, *second)
    assert cluster.queue.faults.calls["publish writes"] == 2


async def test_unsupported_operations_are_refused() -> None:
    """A node may have no queue, and a queue may keep no dead letters."""
    without_queue, without_letters = (
        InspectableAdministration(FakeCluster(), queue=None),
        InspectableAdministration(FakeCluster(), queue=VolatileQueue()),
    )
    for admin in (without_queue, without_letters):
        for call in (
            admin.dead_letters(1),
            admin.dead_letter("1"),
            admin.replay([], FakeCluster().service),
            admin.discard([]),
        ):
            with pytest.raises(UnsupportedError):
                await call
    for query in (without_queue.queue_stats(), without_queue.lag_s()):
        with pytest.raises(UnsupportedError):
            await query
    assert (await without_letters.queue_stats()).dead_letters is None


async def test_callers_share_a_listing_of_dead_letters() -> None:
    """Callers who list at the same time share one call."""
    queue = DeadLetterQueue(3)
    admin = InspectableAdministration(FakeCluster(), queue=queue)
    listings = await asyncio.gather(*(admin.dead_letters(2) for _ in range(50)))
    assert {len(listing) for listing in listings} == {2}
    assert queue.faults.calls["dead-letters"] == 1


@pytest.mark.parametrize(
    ("operation", "arguments", "outcome"),
    [
        ("queue_stats", (), "not-applied"),
        ("lag_s", (), "not-applied"),
        ("dead_letters", (1,), "not-applied"),
        ("replay", (["0"], None), "not-applied"),  # it finds the dead letters first
        ("discard", (["0"],), "unknown"),
    ],
)
async def test_a_lost_connection_is_reported(operation: str, arguments: tuple[Any, ...], outcome: str) -> None:
    """The outcome is unknown only for operations that change something."""
    queue = DeadLetterQueue(1)
    queue.faults.always = "after"
    with pytest.raises(UnavailableError) as exc_info:
        await getattr(InspectableAdministration(FakeCluster(), queue=queue), operation)(*arguments)
    assert exc_info.value.outcome == outcome
