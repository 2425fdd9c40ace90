"""The worker settles a message only after the store has applied it and the cache knows."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

import pytest

from kvcore.model import Entry, Mutation, Version
from kvcore.node.metrics import Metrics
from tests.unit.core.fakes import Fault
from tests.unit.core.stage import Stage


async def until(condition: Callable[[], object]) -> None:
    """Wait for a condition."""
    async with asyncio.timeout(600):
        while not condition():
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("way", ["before", "after", "hang", "bug"])
async def test_a_worker_keeps_its_messages_while_the_store_is_down(way: Fault) -> None:
    """Nothing is settled or given back until the store works; the metrics show how old the messages are."""
    stage = Stage()
    stage.fail(store=way)
    for i in range(10):
        await stage.service.put(str(i), b"value")
    metrics = Metrics()
    oldest = metrics.registry.get_sample_value
    async with stage.working(metrics=metrics):
        await until(lambda: stage.store.faults.calls["apply"] > 1)
        assert stage.queue.in_hand["writes"] == 10
        assert not stage.queue.faults.calls["settle"]
        assert (oldest("kvcore_lag_oldest_seconds") or 0) > 0
        stage.heal()
        await stage.drained()
        assert oldest("kvcore_lag_oldest_seconds") == 0
    assert len(stage.store.entries) == 10


async def test_a_worker_logs_the_start_and_the_end_of_an_outage(caplog: pytest.LogCaptureFixture) -> None:
    """Repeated failures in between are not logged."""
    caplog.set_level(logging.INFO, logger="kvcore.node.worker")
    stage = Stage()
    stage.fail(store="before")
    await stage.service.put("key", b"value")
    async with stage.working():
        await until(lambda: stage.store.faults.calls["apply"] > 5)
        stage.heal()
        await stage.drained()
    levels = [record.levelname for record in caplog.records if record.name == "kvcore.node.worker"]
    assert levels == ["WARNING", "INFO"]


@pytest.mark.parametrize("way", ["before", "hang", "bug"])
async def test_refreshes_are_put_off_while_the_cache_is_down(way: Fault) -> None:
    """Writes go on, and the cache gets the missed refreshes when it works again."""
    stage = Stage()
    await stage.service.put("key", b"old")
    async with stage.working():
        await stage.drained()
        old = stage.cache.slot("key")
        stage.fail(cache=way)
        await stage.queue.publish("writes", [Mutation("key", Entry(Version("5" * 24), b"new"))])
        await until(lambda: stage.store.entries["key"].value == b"new" and not stage.queue.in_hand["writes"])
        assert stage.cache.slot("key") is old is not None
        stage.heal()
        await stage.drained()
    assert stage.cache.slot("key") is None


async def test_a_worker_can_empty_a_full_queue_while_the_cache_is_down() -> None:
    """If the queue takes no refreshes, the worker repeats them itself until the cache works."""
    stage = Stage()
    await stage.service.put("key", b"value")
    stage.queue.bound = 0
    stage.fail(cache="before")
    async with stage.working():
        await until(lambda: stage.cache.faults.calls["refresh"])
        stage.cache.faults.heal()
        await stage.drained()
    assert stage.cache.slot("key") == stage.store.entries["key"]


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        ("poison", "poison"),
        ("bugs", "the store (fake) failed: KeyError"),
        ("unanswered", "the store (fake) failed: RuntimeError"),
    ],
)
async def test_a_rejected_mutation_harms_no_others(kind: str, reason: str) -> None:
    """It goes to the dead letters, also if the store fails by a bug; observers see only the applied ones."""
    stage = Stage()
    getattr(stage.store, kind).add(b"poison")
    for key, value in (("a", b"good"), ("b", b"poison"), ("c", b"good")):
        await stage.service.put(key, value)
    seen: list[Mutation] = []
    async with stage.working(applied=seen.extend):
        await stage.drained()
    assert [mutation.key for mutation in seen] == [*stage.store.entries] == ["a", "c"]
    assert [(mutation.key, why) for mutation, why in stage.queue.dead] == [("b", reason)]
    assert stage.cache.slot("b") is None


async def test_a_key_for_which_the_store_is_unavailable_stops_no_others() -> None:
    """Its write is tried again until the store takes it."""
    stage = Stage()
    stage.store.stuck.add(b"stuck")
    async with stage.working():
        await stage.service.put("b", b"stuck")
        for n in range(20):
            await stage.service.put(f"key {n}", b"stuck" if n == 7 else b"good")
        await until(lambda: len(stage.store.entries) == 19)
        assert stage.queue.dead == []
        stage.store.stuck.clear()
        await until(lambda: len(stage.store.entries) == 21)
        await stage.drained()


async def test_a_stopped_worker_finishes_the_messages_it_has_received() -> None:
    """They need not be delivered again."""
    stage = Stage()
    for number in range(3):
        await stage.service.put(str(number), b"value")
    async with stage.working() as worker:
        stage.fail(store="before")
        await until(lambda: stage.store.faults.calls["apply"])
        worker.cancel()
        tried = stage.store.faults.calls["apply"]
        await until(lambda: stage.store.faults.calls["apply"] > tried + 1)  # it goes on after the cancellation
        stage.heal()
        await asyncio.wait([worker])
        assert worker.cancelled()
    assert stage.queue.is_empty
    assert stage.store.entries.keys() == {"0", "1", "2"}


@pytest.mark.parametrize("hurried", [False, True])
async def test_a_stopped_worker_that_cannot_finish_gives_its_messages_back(hurried: bool) -> None:
    """It tries for the configured time, or gives up at once when it is told to hurry."""
    stage = Stage()
    await stage.service.put("key", b"value")
    stage.fail(store="before")
    worker = stage.worker()
    task = asyncio.create_task(worker.run())
    await until(lambda: stage.store.faults.calls["apply"])
    began = asyncio.get_running_loop().time()
    task.cancel()
    if hurried:
        worker.hurry()
    await asyncio.wait([task])
    took_s = asyncio.get_running_loop().time() - began  # of virtual time
    assert took_s == pytest.approx(0 if hurried else stage.settings.worker.shutdown_s, abs=0.1)
    (message,) = stage.queue.waiting["writes"]
    assert message.redelivered


@pytest.mark.parametrize("faults", [["after", "after", "before"], ["bug"] * 3, [None, "hang"]])
@pytest.mark.parametrize("cache_fault", [None, "before"])
async def test_a_worker_survives_any_failure_of_the_queue(
    faults: list[Fault | None], cache_fault: Fault | None
) -> None:
    """It may fail while messages are taken or settled, or refreshes put off; they are delivered again."""
    stage = Stage()
    await stage.service.put("key", b"value")
    stage.fail(cache=cache_fault)
    stage.queue.faults.planned.extend(faults)
    async with stage.working() as worker:
        await until(lambda: not stage.queue.faults.planned)
        await until(lambda: not stage.queue.in_hand["writes"] and not stage.queue.waiting["writes"])
        stage.heal()
        await stage.drained()
        assert not worker.done()
    assert stage.store.entries["key"].value == b"value"
