"""Restored entries come back as they were, and never replace newer ones."""

import asyncio

import pytest

from kvcore.backends.operations import ABSENT
from kvcore.backends.slots import Lease, Slot
from kvcore.errors import RequestError, UnavailableError, ValueTooLargeError
from kvcore.model import MAX_TTL_S, ZERO, Entry, Version, version_at
from kvcore.node.metrics.families import Metrics
from kvcore.node.writes.requests import RestoreStatus
from tests.support.fake_cluster import FakeCluster
from tests.support.fakes import EPOCH_MS, Fault, loop_ms

OLD = version_at(EPOCH_MS - 86_400_000)
OLDER = version_at(EPOCH_MS - 2 * 86_400_000)


@pytest.mark.parametrize("scenario", ["queue", "no queue", "queue down"])
async def test_an_entry_comes_back_as_it_was(scenario: str) -> None:
    """It keeps its version, bytes, media type and expiry; restoring it again changes nothing."""
    entry = Entry(OLD, b"\x00\xff", "image/png", EPOCH_MS + 3_600_000)
    cluster = FakeCluster(with_queue=scenario != "no queue")
    cluster.fail(queue="before" if scenario == "queue down" else None)
    async with cluster.run_worker():
        for _ in range(2):
            assert await cluster.service.restore("key", entry) == RestoreStatus(OLD, "restored")
        assert (await cluster.service.get("key")).entry == entry
    assert cluster.store.entries == {"key": entry}
    assert len(cluster.store.history) == 1


@pytest.mark.parametrize("with_queue", [True, False])
async def test_newer_and_expired_entries_are_not_restored(with_queue: bool) -> None:
    """The store keeps a newer value or delete, and the result has its version."""
    cluster = FakeCluster(with_queue=with_queue)
    async with cluster.run_worker():
        value = await cluster.service.put("value", b"new", ack="stored")
        deletion = await cluster.service.delete("gone", ack="stored")
        for key, write_result in (("value", value), ("gone", deletion)):
            assert await cluster.service.restore(key, Entry(OLD, b"old")) == RestoreStatus(
                write_result.version, "newer"
            )
            assert cluster.store.entries[key].version == write_result.version
        assert await cluster.service.restore("key", Entry(OLD, b"x", expires_at_ms=EPOCH_MS)) == RestoreStatus(
            OLD, "expired"
        )
        assert "key" not in cluster.store.entries


@pytest.mark.parametrize(
    "entry",
    [
        Entry(ZERO),
        Entry(ZERO, b"value"),
        Entry(version_at(EPOCH_MS + 30_000), b"value"),
        Entry(OLD, b"value", expires_at_ms=EPOCH_MS + 1000 * MAX_TTL_S + 60_000),
    ],
    ids=["a delete without a version", "no version", "a version from the future", "an expiry too far away"],
)
async def test_an_impossible_entry_is_refused(entry: Entry) -> None:
    """Nothing is stored, and the clock does not follow the entry's version."""
    cluster = FakeCluster(with_queue=False)
    with pytest.raises(RequestError):
        await cluster.service.restore("key", entry)
    assert not cluster.store.entries
    assert (await cluster.service.put("key", b"value")).version < version_at(loop_ms() + 1)


async def test_a_restored_value_has_the_usual_size_limit() -> None:
    """A value that cannot be written cannot be restored."""
    service = FakeCluster().service
    with pytest.raises(ValueTooLargeError):
        await service.restore("key", Entry(OLD, bytes(service.batch.validator.limits.max_value_bytes + 1)))


async def test_a_later_write_is_newer_than_a_restored_entry() -> None:
    """This holds even if the restored version is from the same millisecond."""
    cluster = FakeCluster()
    async with cluster.run_worker():
        latest = Version(f"{loop_ms():012x}fff000000000")
        await cluster.service.restore("key", Entry(latest, b"restored"))
        write_result = await cluster.service.put("key", b"written", ack="accepted")
        assert write_result.version > latest
        await cluster.wait_until_drained()
    assert cluster.store.entries["key"].value == b"written"


NEWER = Entry(version_at(EPOCH_MS), b"accepted, and not stored yet")


@pytest.mark.parametrize("with_queue", [True, False])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (None, None),
        (Entry(ZERO), None),
        (Entry(OLDER, b"older"), None),
        (Entry(OLD, b"restored"), Entry(OLD, b"restored")),
        (NEWER, NEWER),
        (Lease("of a reader"), None),
    ],
    ids=["absent", "missing", "older", "the same", "newer", "lease"],
)
async def test_the_cache_loses_older_entries(with_queue: bool, before: Slot, after: Slot) -> None:
    """A restored entry is not put into the cache, because nobody has asked for it."""
    cluster = FakeCluster(with_queue=with_queue)
    if before is not None:
        cluster.cache.slots["key"] = (before, 1 << 60)
    async with cluster.run_worker():
        await cluster.service.restore("key", Entry(OLD, b"restored"))
    assert cluster.cache.slot("key") == after


async def test_entries_that_come_together_cost_one_call_to_the_store() -> None:
    """Each of a thousand entries has its own result, although they share a version."""
    cluster = FakeCluster(with_queue=False)
    newer = await cluster.service.put("500", b"newer", ack="stored")
    calls = cluster.store.faults.calls["apply"]
    results = await asyncio.gather(*(cluster.service.restore(str(n), Entry(OLD, b"value")) for n in range(1000)))
    assert cluster.store.faults.calls["apply"] == calls + 1
    assert results.pop(500) == RestoreStatus(newer.version, "newer")
    assert results == [RestoreStatus(OLD, "restored")] * 999


@pytest.mark.parametrize(("fault", "outcome"), [("before", "not-applied"), ("after", "unknown"), ("hang", "unknown")])
async def test_an_unavailable_store_is_reported(fault: Fault, outcome: str) -> None:
    """The error says whether the entry may have been stored."""
    cluster = FakeCluster(with_queue=False)
    cluster.fail(store=fault)
    with pytest.raises(UnavailableError) as exc_info:
        await cluster.service.restore("key", Entry(OLD, b"value"))
    assert exc_info.value.outcome == outcome


async def test_an_old_version_is_not_counted_as_lag() -> None:
    """Only ordinary writes count."""
    cluster = FakeCluster()
    metrics = Metrics()
    async with cluster.run_worker(metrics=metrics):
        restore = cluster.service.restore("old", Entry(OLD, b"value"))
        await asyncio.gather(restore, cluster.service.put("new", b"value"))
        await cluster.wait_until_drained()
    assert metrics.registry.get_sample_value("kvcore_lag_seconds_count") == 1
    assert (metrics.registry.get_sample_value("kvcore_lag_seconds_sum") or 0) < 1


async def test_restoring_keeps_a_later_conditional_write() -> None:
    """Its version has an old base, and sorts below that of the restored entry."""
    cluster = FakeCluster()
    created = await cluster.service.put("key", b"created", condition=ABSENT)
    assert created.version < OLD
    assert (await cluster.service.restore("key", Entry(OLD, b"restored"))).status == "newer"
    assert cluster.store.entries["key"].value == b"created"
