"""What a node does while tiers are down."""

from __future__ import annotations

import asyncio

import pytest

from kvcore.config.settings import StoreSettings
from kvcore.errors import RejectedError, UnavailableError
from kvcore.model import PRESENT
from tests.unit.core.fakes import Fault
from tests.unit.core.stage import Stage, fate_of, settings_of

WAYS: list[Fault] = ["before", "after", "hang", "bug"]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("down", "accepted", "stored"),
    [
        ("", "accepted", "stored"),
        ("cache", "accepted", "stored"),
        ("queue", "stored", "stored"),
        ("store", "accepted", "503"),
        ("cache queue", "stored", "stored"),
        ("cache store", "accepted", "503"),
        ("queue store", "503", "503"),
        ("cache queue store", "503", "503"),
    ],
)
async def test_a_write_while_tiers_are_down(down: str, accepted: str, stored: str, way: Fault) -> None:
    """A write needs one durable tier; without any, it is refused within 2 s."""
    stage = Stage()
    async with stage.working():
        await stage.service.put("key", b"0", ack="stored")
        stage.fail(**dict.fromkeys(down.split(), way))
        began = asyncio.get_running_loop().time()
        fates = [
            await fate_of(stage.service.put("key", b"1", ack="accepted")),
            await fate_of(stage.service.put("key", b"2", ack="stored")),
            await fate_of(stage.service.put("key", b"3", expected=PRESENT)),
        ]
        assert asyncio.get_running_loop().time() - began <= 6.0  # of virtual time
        for fate, expected in zip(fates, (accepted, stored, stored), strict=True):
            assert fate in (("not-applied", "unknown") if expected == "503" else (expected,))
        stage.heal()
        await stage.drained()


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("down", "hit", "miss"),
    [
        ("", b"value", b"value"),
        ("cache", b"value", b"value"),
        ("queue", b"value", b"value"),
        ("store", b"value", None),
        ("cache store", None, None),
        ("queue store", b"value", None),
        ("cache queue store", None, None),
    ],
)
async def test_a_read_while_tiers_are_down(down: str, hit: bytes | None, miss: bytes | None, way: Fault) -> None:
    """A read needs the store or a cached entry; without them it fails, and never says that the key is missing."""
    stage = Stage()
    async with stage.working():
        for key in ("cached", "evicted"):
            await stage.service.put(key, b"value", ack="stored")
        await stage.service.get("cached")
        del stage.cache.slots["evicted"]
        stage.fail(**dict.fromkeys(down.split(), way))
        for key, expected in (("cached", hit), ("evicted", miss)):
            if expected is None:
                with pytest.raises(UnavailableError):
                    await stage.service.get(key)
            else:
                found = await stage.service.get(key)
                assert found.entry is not None
                assert found.entry.value == expected


@pytest.mark.parametrize("way", WAYS)
async def test_a_write_that_was_not_applied_never_appears(way: Fault) -> None:
    """Writes that may appear later are answered as "unknown"."""
    stage = Stage()
    stage.fail(queue=way, store=way)
    fates = {str(i): await fate_of(stage.service.put(str(i), b"1")) for i in range(8)}
    stage.heal()
    async with stage.working():
        await stage.drained()
    assert set(fates.values()) <= {"not-applied", "unknown"}
    assert all(fates[key] == "unknown" for key in stage.store.entries)


async def test_a_write_stays_unknown_if_the_queue_refuses_its_second_attempt() -> None:
    """A backend that fails with a bug may have published the writes before."""
    stage = Stage()
    stage.queue.faults.planned.append("bug")
    stage.fail(queue="full")
    assert await asyncio.gather(*(fate_of(stage.service.put(key, b"1")) for key in "ab")) == ["unknown"] * 2


@pytest.mark.parametrize("faults", [["before"], ["hang"], [None, "before"], [None, "hang"], [None, "full"]])
async def test_an_accepted_write_that_the_cache_does_not_take_is_visible(faults: list[Fault | None]) -> None:
    """Another node reads it at once, although no worker runs."""
    stage = Stage()
    await stage.service.put("key", b"old", ack="stored")
    stage.cache.faults.planned.extend(faults)
    assert await fate_of(stage.service.delete("key")) == "accepted"
    assert (await stage.node().get("key")).entry is None


async def test_a_full_queue_refuses_writes() -> None:
    """They do not go straight to the store instead."""
    stage = Stage()
    stage.fail(queue="full")
    assert await fate_of(stage.service.put("key", b"1")) == "not-applied"
    assert not stage.store.entries


@pytest.mark.parametrize("way", ["after", "hang after", "hang"])
async def test_a_direct_write_of_unknown_outcome_leaves_nothing_stale_in_the_cache(way: Fault) -> None:
    """The cache agrees with the store, whether the write was applied or not."""
    stage = Stage(with_queue=False)
    assert await fate_of(stage.service.put("key", b"old")) == "stored"
    assert (await stage.service.get("key")).cache == "hit"
    stage.store.faults.planned.append(way)
    assert await fate_of(stage.service.put("key", b"new")) == "unknown"
    await stage.service.get("key")
    await asyncio.sleep(1)
    found = await stage.service.get("key")
    assert found.entry == stage.store.entries["key"]
    assert found.entry.value == (b"old" if way == "hang" else b"new")


def patient_stage() -> Stage:
    """Return a stage without a queue, whose store may fail at any rate."""
    store = StoreSettings(backend="fake", failures=1_000_000)
    return Stage(with_queue=False, settings=settings_of(store=store))


@pytest.mark.parametrize("bug", [KeyError(), SystemExit(), asyncio.CancelledError()], ids=repr)
async def test_a_write_that_makes_the_store_fail_is_refused_alone(bug: BaseException) -> None:
    """The other writes of its bulk call are stored, and its key keeps its value."""
    stage = patient_stage()
    await stage.service.put("key 30", b"old")
    stage.store.bugs.add(b"bug")
    stage.store.bug = bug
    values = [b"bug" if n == 30 else b"1" for n in range(50)]
    writes = (stage.service.put(f"key {n}", value) for n, value in enumerate(values))
    results = await asyncio.gather(*writes, return_exceptions=True)
    assert [n for n, result in enumerate(results) if isinstance(result, Exception)] == [30]
    assert isinstance(results[30], RejectedError)
    assert (await stage.service.get("key 30")).entry == stage.store.entries["key 30"]


async def test_writes_are_unknown_if_the_store_fails_again_while_the_bug_is_looked_for() -> None:
    """The store has applied some of them before it failed the first time."""
    stage = patient_stage()
    stage.store.bugs.add(b"bug")
    stage.store.faults.planned.extend([None, "before"])
    fates = await asyncio.gather(*(fate_of(stage.service.put(value.decode(), value)) for value in (b"good", b"bug")))
    assert "good" in stage.store.entries
    assert fates == ["unknown", "unknown"]


async def test_a_read_that_the_store_does_not_answer_fails_alone() -> None:
    """The other reads of its bulk call are answered."""
    stage = patient_stage()
    stage.store.unread.add("key 30")
    reads = (stage.service.get(f"key {n}", from_store=True) for n in range(50))
    results = await asyncio.gather(*reads, return_exceptions=True)
    assert [n for n, result in enumerate(results) if isinstance(result, Exception)] == [30]
    assert isinstance(results[30], UnavailableError)


async def test_a_store_that_fails_for_every_write_is_unavailable() -> None:
    """A bug that has nothing to do with one value makes no dead letters: the writes wait until it is gone."""
    stage = Stage()
    for n in range(5):
        await stage.service.put(f"key {n}", b"1")
    stage.store.faults.always = "bug"
    async with stage.working():
        await asyncio.sleep(60)  # of virtual time
        assert not stage.store.entries
        stage.heal()
        await stage.drained()
    assert len(stage.store.entries) == 5
