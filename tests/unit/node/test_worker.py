"""The worker settles a message only after the store has applied it and the cache knows."""

import asyncio
import logging
from collections.abc import Callable

import pytest

from kvcore.model import Entry, Mutation, Version
from kvcore.node.metrics.families import Metrics
from tests.support.fake_cluster import FakeCluster
from tests.support.fakes import Fault


async def wait_until(condition: Callable[[], object]) -> None:
    """Wait for a condition."""
    async with asyncio.timeout(600):
        while not condition():
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("fault", ["before", "after", "hang", "bug"])
async def test_a_worker_keeps_its_messages_while_the_store_is_down(fault: Fault) -> None:
    """Nothing is settled or given back until the store works; the metrics show how old the messages are."""
    cluster = FakeCluster()
    cluster.fail(store=fault)
    for i in range(10):
        await cluster.service.put(str(i), b"value")
    metrics = Metrics()
    get_sample = metrics.registry.get_sample_value
    async with cluster.run_worker(metrics=metrics):
        await wait_until(lambda: cluster.store.faults.calls["apply"] > 1)
        assert cluster.queue.unacked["writes"] == 10
        assert not cluster.queue.faults.calls["settle"]
        assert (get_sample("kvcore_lag_oldest_seconds") or 0) > 0
        cluster.heal()
        await cluster.wait_until_drained()
        assert get_sample("kvcore_lag_oldest_seconds") == 0
    assert len(cluster.store.entries) == 10


async def test_a_worker_logs_the_start_and_the_end_of_an_outage(caplog: pytest.LogCaptureFixture) -> None:
    """Repeated failures in between are not logged."""
    caplog.set_level(logging.INFO, logger="kvcore.node.worker")
    cluster = FakeCluster()
    cluster.fail(store="before")
    await cluster.service.put("key", b"value")
    async with cluster.run_worker():
        await wait_until(lambda: cluster.store.faults.calls["apply"] > 5)
        cluster.heal()
        await cluster.wait_until_drained()
    levels = [record.levelname for record in caplog.records if record.name == "kvcore.node.worker"]
    assert levels == ["WARNING", "INFO"]


@pytest.mark.parametrize("fault", ["before", "hang", "bug"])
async def test_refreshes_are_deferred_while_the_cache_is_down(fault: Fault) -> None:
    """Writes go on, and the cache gets the missed refreshes when it works again."""
    cluster = FakeCluster()
    await cluster.service.put("key", b"old")
    async with cluster.run_worker():
        await cluster.wait_until_drained()
        old = cluster.cache.slot("key")
        cluster.fail(cache=fault)
        await cluster.queue.publish("writes", [Mutation("key", Entry(Version("5" * 24), b"new"))])
        await wait_until(lambda: cluster.store.entries["key"].value == b"new" and not cluster.queue.unacked["writes"])
        assert cluster.cache.slot("key") is old is not None
        cluster.heal()
        await cluster.wait_until_drained()
    assert cluster.cache.slot("key") is None


async def test_a_worker_can_empty_a_full_queue_while_the_cache_is_down() -> None:
    """If the queue takes no refreshes, the worker repeats them itself until the cache works."""
    cluster = FakeCluster()
    await cluster.service.put("key", b"value")
    cluster.queue.max_messages = 0
    cluster.fail(cache="before")
    async with cluster.run_worker():
        await wait_until(lambda: cluster.cache.faults.calls["refresh"])
        cluster.cache.faults.heal()
        await cluster.wait_until_drained()
    assert cluster.cache.slot("key") == cluster.store.entries["key"]


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        ("rejected_values", "poison"),
        ("crashing_values", "the store (fake) failed: KeyError"),
        ("skipped_values", "the store (fake) failed: RuntimeError"),
    ],
)
async def test_a_rejected_mutation_harms_no_others(kind: str, reason: str) -> None:
    """It goes to the dead letters, also if the store fails by a bug."""
    cluster = FakeCluster()
    getattr(cluster.store, kind).add(b"poison")
    for key, value in (("a", b"good"), ("b", b"poison"), ("c", b"good")):
        await cluster.service.put(key, value)
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    assert [*cluster.store.entries] == ["a", "c"]
    assert [(mutation.key, message) for mutation, message in cluster.queue.rejected] == [("b", reason)]
    assert cluster.cache.slot("b") is None


async def test_a_key_for_which_the_store_is_unavailable_stops_no_others() -> None:
    """Its write is tried again until the store takes it."""
    cluster = FakeCluster()
    cluster.store.unavailable_values.add(b"stuck")
    async with cluster.run_worker():
        await cluster.service.put("b", b"stuck")
        for n in range(20):
            await cluster.service.put(f"key {n}", b"stuck" if n == 7 else b"good")
        await wait_until(lambda: len(cluster.store.entries) == 19)
        assert cluster.queue.rejected == []
        cluster.store.unavailable_values.clear()
        await wait_until(lambda: len(cluster.store.entries) == 21)
        await cluster.wait_until_drained()


async def test_an_older_write_survives_if_the_newer_one_is_delayed_and_then_rejected() -> None:
    """A write is superseded only by one that was stored."""
    cluster = FakeCluster()
    cluster.store.unavailable_values.add(b"second")
    await cluster.service.put("key", b"first")
    await cluster.service.put("key", b"second")
    async with cluster.run_worker():
        await wait_until(lambda: cluster.queue.faults.calls["settle"])
        cluster.store.rejected_values.add(b"second")
        cluster.store.unavailable_values.clear()
        await cluster.wait_until_drained()
    assert [mutation.entry.value for mutation, _ in cluster.queue.rejected] == [b"second"]
    assert cluster.store.entries["key"].value == b"first"


async def test_a_stopped_worker_finishes_the_messages_it_has_received() -> None:
    """They need not be delivered again."""
    cluster = FakeCluster()
    for number in range(3):
        await cluster.service.put(str(number), b"value")
    async with cluster.run_worker() as worker:
        cluster.fail(store="before")
        await wait_until(lambda: cluster.store.faults.calls["apply"])
        worker.cancel()
        attempts = cluster.store.faults.calls["apply"]
        await wait_until(
            lambda: cluster.store.faults.calls["apply"] > attempts + 1
        )  # it goes on after the cancellation
        cluster.heal()
        await asyncio.wait([worker])
        assert worker.cancelled()
    assert cluster.queue.is_empty
    assert cluster.store.entries.keys() == {"0", "1", "2"}


@pytest.mark.parametrize("forced", [False, True])
async def test_a_stopped_worker_that_cannot_finish_gives_its_messages_back(forced: bool) -> None:
    """It tries for the configured time, or gives up at once when it is forced to stop."""
    cluster = FakeCluster()
    await cluster.service.put("key", b"value")
    cluster.fail(store="before")
    worker = cluster.worker()
    task = asyncio.create_task(worker.run())
    await wait_until(lambda: cluster.store.faults.calls["apply"])
    started_at = asyncio.get_running_loop().time()
    task.cancel()
    if forced:
        worker.force_stop()
    await asyncio.wait([task])
    elapsed_s = asyncio.get_running_loop().time() - started_at  # of virtual time
    assert elapsed_s == pytest.approx(0 if forced else cluster.settings.worker.shutdown_s, abs=0.1)
    (message,) = cluster.queue.waiting["writes"]
    assert message.redelivered


@pytest.mark.parametrize("faults", [["after", "after", "before"], ["bug"] * 3, [None, "hang"]])
@pytest.mark.parametrize("cache_fault", [None, "before"])
async def test_a_worker_survives_any_failure_of_the_queue(
    faults: list[Fault | None], cache_fault: Fault | None
) -> None:
    """It may fail while messages are taken or settled, or refreshes deferred; they are delivered again."""
    cluster = FakeCluster()
    await cluster.service.put("key", b"value")
    cluster.fail(cache=cache_fault)
    cluster.queue.faults.planned.extend(faults)
    async with cluster.run_worker() as worker:
        await wait_until(lambda: not cluster.queue.faults.planned)
        await wait_until(lambda: not cluster.queue.unacked["writes"] and not cluster.queue.waiting["writes"])
        cluster.heal()
        await cluster.wait_until_drained()
        assert not worker.done()
    assert cluster.store.entries["key"].value == b"value"
