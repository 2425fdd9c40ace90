"""The worker settles a message only after the store has applied it and the cache knows."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import ClassVar

import pytest

from kvcore.backends import Ability, Channel, Message
from kvcore.model import ZERO, Entry, Mutation, Outcome, Verdict, Version
from kvcore.node.metrics import Metrics
from tests.unit.core.fakes import FakeDelivery, FakeQueue, Fault
from tests.unit.core.stage import Stage, fate_of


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
        await stage.service.put("key", b"new", ack="stored")
        await until(lambda: not stage.queue.in_hand["writes"])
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
    """Its write is tried again until the store takes it, even if no client is waiting."""
    stage = Stage()
    stage.store.stuck.add(b"stuck")
    async with stage.working():
        waiting = asyncio.create_task(fate_of(stage.service.put("b", b"stuck", ack="stored")))
        for n in range(20):
            await stage.service.put(f"key {n}", b"stuck" if n == 7 else b"good")
        await until(lambda: len(stage.store.entries) == 19)
        assert await waiting == "unknown"
        assert stage.queue.dead == []
        stage.store.stuck.clear()
        await until(lambda: len(stage.store.entries) == 21)
        await stage.drained()


class PrefetchingQueue(FakeQueue):
    """Sends all messages ahead, and hands them over one by one."""

    abilities: ClassVar = FakeQueue.abilities | {Ability.PREFETCHING}

    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[AsyncIterator[FakeDelivery]]:
        async with super().consume(channel, 1) as deliveries:
            yield Received(self, channel, deliveries)


class Received:
    """The messages that were sent ahead to a consumer."""

    def __init__(self, queue: FakeQueue, channel: Channel, deliveries: AsyncIterator[FakeDelivery]) -> None:
        self._queue = queue
        self._channel = channel
        self._deliveries = deliveries
        self._is_stopped = False

    async def stop(self) -> None:
        self._is_stopped = True

    def __aiter__(self) -> Received:
        return self

    async def __anext__(self) -> FakeDelivery:
        if self._is_stopped and not self._queue.waiting[self._channel]:
            raise StopAsyncIteration
        return await anext(self._deliveries)


@pytest.mark.parametrize("queue", [FakeQueue, PrefetchingQueue])
async def test_a_stopped_worker_finishes_the_messages_it_has_received(queue: type[FakeQueue]) -> None:
    """Nothing needs to be delivered again, not even what the queue has sent ahead."""
    stage = Stage()
    stage.queue = queue()
    stage.service = stage.node()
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


@pytest.mark.parametrize(
    ("number", "expected", "request_id", "redelivered", "fault", "verdict"),
    [
        (6, ZERO, b"", False, None, Verdict.CONFLICT),
        (6, ZERO, b"", True, None, Verdict.UNKNOWN),
        (6, ZERO, b"", False, "before", Verdict.CONFLICT),
        (6, ZERO, b"", False, "after", Verdict.UNKNOWN),
        (6, ZERO, b"r" * 32, True, None, Verdict.CONFLICT),  # the store remembers the request
        (4, None, b"", False, None, Verdict.SUPERSEDED),
        (4, None, b"", True, None, Verdict.UNKNOWN),
    ],
)
async def test_a_failed_mutation_that_may_have_been_applied_before_is_unknown(
    number: int, expected: Version | None, request_id: bytes, redelivered: bool, fault: Fault | None, verdict: Verdict
) -> None:
    """A redelivered or repeated mutation may have been applied, and then overwritten by a newer one."""
    stage = Stage()
    await stage.store.apply([Mutation("key", Entry(Version("5" * 24), b"newer"))])
    stage.store.faults.planned.append(fault)
    mutation = Mutation("key", Entry(Version(str(number) * 24), b"value"), expected, request_id)
    answer: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
    stage.queue.submitted[mutation.version] = [answer]
    stage.queue.waiting["writes"] = [Message(mutation, redelivered)]
    async with stage.working():
        assert (await answer).verdict is verdict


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
