"""`/changes` as pages of JSON, on a store in memory that has several partitions."""

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Sequence
from copy import copy as shallow_copy
from typing import Any, NamedTuple

import httpx
import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.changelog import ChangeRecord, ChangeRecordHeader, HighWatermarks, RecordId
from kvcore.backends.key_range import KeyRange
from kvcore.errors import UnavailableError
from kvcore.model import Entry, Mutation, version_at
from kvcore.node.changes.log import ChangeLogReader
from kvcore.node.instance import Node
from kvcore.testing.samples import version
from kvcore.testing.waiting import eventually, now_ms
from kvcore_store_memory import MemoryStore
from tests.unit.http.nodes import serve_node

RECENT = int(version_at(now_ms()), 16)
"""The node would purge tombstones with old versions at once."""


class PartitionedStore(MemoryStore):
    """Puts each record into a random partition. Calls take a random time, so writes come in between."""

    def __init__(self) -> None:
        super().__init__()
        self.random = random.Random(1)
        self.records: dict[RecordId, tuple[ChangeRecordHeader, ChangeRecord]] = {}
        self.watermarks = [0, 0, 0]
        self.times = itertools.count(now_ms() * 1000)
        self.reads = 0
        self.failure = ""

    def _append(self, record: ChangeRecord) -> None:
        if record:
            partition = self.random.choice((0, 0, 0, 1, 2))
            self.watermarks[partition] += 1
            self.records[RecordId(partition, self.watermarks[partition])] = (
                ChangeRecordHeader(next(self.times), 10, self.watermarks[partition]),
                record,
            )

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Count the call."""
        self.reads += 1
        return await asyncio.sleep(self.random.random() / 100, await super().get(keys))  # virtual time

    async def log_watermarks(self) -> HighWatermarks:
        """Return the high watermarks."""
        if self.failure:
            raise UnavailableError(self.failure)
        watermarks = HighWatermarks(
            epoch=self._epoch, numbers=tuple(self.watermarks), purge_horizon=self._purge_horizon
        )
        return await asyncio.sleep(self.random.random() / 100, watermarks)  # virtual time

    async def log_headers(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecordHeader | None]:
        """Return record headers."""
        return [self.records.get(id_, (None, None))[0] for id_ in ids]

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord | None]:
        """Return records."""
        return [self.records.get(id_, (None, None))[1] for id_ in ids]

    async def log_snapshot(self, read):
        """Read a copy of the store."""
        view = shallow_copy(self)
        view._entries, view.records, view.watermarks = dict(self._entries), dict(self.records), list(self.watermarks)
        view.reads = 0
        try:
            return await read(view)
        finally:
            self.reads += view.reads

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        """Remove records."""
        for id_ in ids:
            self.records.pop(id_, None)


class FeedHarness(NamedTuple):
    """A node, its client and its store."""

    node: Node
    client: httpx.AsyncClient
    store: PartitionedStore

    async def write(self, *keys: str, value: bytes | None = b"1") -> None:
        """Write keys in one transaction, as another process would."""
        await self.store.apply([Mutation(key, Entry(version(RECENT + next(self.store.times)), value)) for key in keys])

    async def page(self, **query: Any) -> Any:
        """Return a page or a problem."""
        return (await self.client.get("/changes", params=query)).json()

    async def current_cursor(self) -> str:
        """Return the current cursor."""
        return str((await self.page())["cursor"])

    async def keys(self, after: str, **query: Any) -> list[str]:
        """Return the keys of all changes after a cursor."""
        page = await self.page(after=after, **query)
        return [item["key"] for item in page["data"]] + (
            await self.keys(page["cursor"], **query) if page["more"] else []
        )

    async def wait_for_watchers(self, count: int) -> None:
        """Wait for a number of watchers."""

        async def reached() -> bool:
            return self.node.metrics.registry.get_sample_value("kvcore_watchers") == count

        await eventually(reached)


@pytest.fixture
async def harness(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FeedHarness]:
    """Yield a node with small limits."""
    monkeypatch.setattr("kvcore_store_memory.store.MemoryStore", PartitionedStore)
    limits: dict[str, Any] = {
        "limits__page_bytes": "10000",
        "limits__watchers": "100",
        "limits__concurrent_requests": "10",
    }
    async with serve_node(None, auth__mode="none", **limits) as (node, client):
        yield FeedHarness(node, client, node.tiers["store"].backend)


async def test_changes_come_in_the_order_of_commits(harness: FeedHarness) -> None:
    """This holds across partitions and pages. On a page, a key is at its last change."""
    start, keys = await harness.current_cursor(), [f"{n}" for n in range(1500)]
    for key in ["3", *keys]:
        await harness.write(key)
    assert await harness.keys(start) == keys


@pytest.mark.parametrize("start", ["beginning", "cursor"])
async def test_every_change_has_a_cursor_that_resumes_after_it(harness: FeedHarness, start: str) -> None:
    """A cursor can point into a batch or a listing."""
    start = await harness.current_cursor() if start == "cursor" else start
    for batch in ("abc", "d", "ef"):
        await harness.write(*batch)
    changes = (await harness.page(after=start))["data"]
    assert ["".join(await harness.keys(item["cursor"], limit=2)) for item in changes] == [
        "bcdef",
        "cdef",
        "def",
        "ef",
        "f",
        "",
    ]


@pytest.mark.parametrize(("start", "fitting"), [("beginning", 2), ("cursor", 9)])
async def test_large_values_end_a_page_early(harness: FeedHarness, start: str, fitting: int) -> None:
    """The rest comes on the next pages. A page that can reach the end of the log has four times the room."""
    start = await harness.current_cursor() if start == "cursor" else start
    await harness.write(*"abcdefghijkl", value=b"1" * 4000)
    assert len((await harness.page(after=start, values=True))["data"]) == fitting
    assert await harness.keys(start, values=True) == list("abcdefghijkl")


@pytest.mark.parametrize("has_changed", [False, True])
async def test_the_last_page_of_the_listing_has_more_only_after_a_change(
    harness: FeedHarness, has_changed: bool
) -> None:
    """The change is to a key that the listing has passed, so only the log has it."""
    await harness.write(*"abc")
    assert not (await harness.page(after="beginning"))["more"]

    first = await harness.page(after="beginning", limit=2)
    assert first["more"]
    if has_changed:
        await harness.write("a")
    assert (await harness.page(after=first["cursor"]))["more"] == has_changed


async def test_a_full_page_leaves_out_a_key_that_changes_again(harness: FeedHarness) -> None:
    """Its entry is from a later commit than the keys on the next page."""
    start = await harness.current_cursor()
    for key in "abcdb":
        await harness.write(key, value=b"1" * 4000)
    assert [item["key"] for item in (await harness.page(after=start, limit=2))["data"]] == ["a", "c"]
    assert await harness.keys(start, limit=2) == list("acdb")


async def test_polls_do_not_close_the_circuit_breaker_of_the_store(harness: FeedHarness) -> None:
    """Writes may fail while the log can be read."""
    breaker = harness.node.tiers["store"].breaker
    for _ in range(3):
        await harness.current_cursor()
        breaker.record_failure()
    assert breaker.state == "open"


async def test_a_rate_limit_does_not_stop_an_event_source() -> None:
    """If it reconnects, it gets the problem as an event."""
    async with serve_node(limits__address_rate_per_s="0.001") as (_, client):
        headers = {"Last-Event-ID": (await client.get("/changes")).json()["cursor"]}
        assert (await client.get("/changes", headers=headers)).status_code == 429
        response = await client.get("/changes", headers=headers | {"Accept": "text/event-stream"})
    assert response.status_code == 200
    assert "/problems/rate-limited" in response.text


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
async def test_copies_end_up_equal_to_the_store(harness: FeedHarness, seed: int) -> None:
    """Watchers of any speed and page size start from the beginning during writes. None sees a version go back."""
    rng = random.Random(seed)

    async def write() -> None:
        for n in range(150):
            keys = {f"{rng.choice('ab')}/{rng.choice((n, rng.randrange(9)))}" for _ in range(rng.randint(1, 5))}
            await harness.write(*keys, value=rng.choice((None, b"1", b"1" * 3000)))
            await asyncio.sleep(rng.random() / 50)  # virtual time

    async def watch(prefix: str, limit: int) -> None:
        await asyncio.sleep(rng.random())  # virtual time
        page: Any = {"cursor": "beginning"}
        copy: dict[str, Any] = {}
        is_last = False
        while not is_last or page["more"]:
            is_last = writer.done()
            page = await harness.page(after=page["cursor"], prefix=prefix, limit=limit, wait=1)
            for change in page["data"]:
                assert change["version"] >= copy.get(change["key"], change)["version"]
                copy[change["key"]] = change
        stored_keys = (await harness.store.scan(KeyRange().with_prefix(prefix), 1000)).items
        live = {key: item["version"] for key, item in copy.items() if not item["deleted"]}
        assert live == {item.key: item.version for item in stored_keys}

    writer = asyncio.create_task(write())
    await asyncio.gather(*(watch(prefix, limit) for prefix in ("", "a/", "b/1") for limit in (3, 1000, 1000)))


async def test_waiting_watchers_share_a_read_and_have_their_own_limit(harness: FeedHarness) -> None:
    """They leave room for other requests. Those without a match get a newer cursor after `wait`."""
    start = await harness.current_cursor()
    pages = asyncio.gather(*(harness.page(after=start, prefix=prefix, wait=5) for prefix in "ab" * 50))
    await harness.wait_for_watchers(100)
    refusal = await harness.client.get("/changes")
    assert refusal.json()["type"] == "/problems/overloaded"
    assert refusal.headers["connection"] == "close"
    assert (await harness.client.get("/keys")).status_code == 200
    await harness.write("a1")
    await harness.wait_for_watchers(50)
    assert [len(page["data"]) for page in await pages] == [1, 0] * 50
    assert {page["cursor"] for page in await pages} == {await harness.current_cursor()}
    assert harness.store.reads == 1


async def test_watchers_with_nested_prefixes_get_their_keys_in_order(harness: FeedHarness) -> None:
    """They share one read of the log."""
    keys = ["b/2", "a", "ab/1", "b", "c", "aa", "b/1", "a\U0010ffff", "ab", "bb"]
    prefixes = ["ab", "ab/", "aa", "b", "b/1", "b/", "a\U0010ffff", "bb"]
    start = await harness.current_cursor()
    pages = asyncio.gather(*(harness.page(after=start, prefix=prefix, wait=5) for prefix in prefixes))
    await harness.wait_for_watchers(len(prefixes))
    await harness.write(*keys)
    logged = await harness.keys(start)
    for prefix, page in zip(prefixes, await pages, strict=True):
        assert [item["key"] for item in page["data"]] == [key for key in logged if key.startswith(prefix)]


async def test_watchers_that_are_behind_do_not_delay_the_others(harness: FeedHarness) -> None:
    """Sixty watchers with different cursors search a long log for a rare prefix."""
    cursors = []
    for n in range(1500):
        await harness.write(f"{n}")
        cursors += [await harness.current_cursor()] if n < 60 else []
    lagging_watchers = [asyncio.create_task(harness.page(after=cursor, prefix="new", wait=30)) for cursor in cursors]
    await harness.wait_for_watchers(60)
    current = asyncio.create_task(harness.page(after=await harness.current_cursor(), prefix="new", wait=30))
    await harness.wait_for_watchers(61)
    started_at = asyncio.get_running_loop().time()
    await harness.write("new")
    assert (await current)["data"]
    assert asyncio.get_running_loop().time() - started_at < 0.07
    assert all(page["data"] for page in await asyncio.gather(*lagging_watchers))


async def test_the_delay_metric_leaves_out_a_watcher_that_was_away(harness: FeedHarness) -> None:
    """Its pause is not a delay of the feed."""
    start = await harness.current_cursor()
    await harness.write("a")
    await asyncio.sleep(5)  # virtual time
    watcher = asyncio.create_task(harness.page(after=(await harness.page(after=start))["cursor"], wait=5))
    await harness.wait_for_watchers(1)
    await harness.write("b")
    await watcher
    assert harness.node.metrics.registry.get_sample_value("kvcore_change_delay_seconds_count") == 1


async def test_a_cursor_expires_only_if_it_would_miss_a_change(harness: FeedHarness) -> None:
    """A cursor that has read all old records stays valid, however old it is."""
    cursors = []
    for n in range(1200):
        cursors += [await harness.current_cursor()] if n < 2 else []
        await harness.write(f"{n}")
    current, bound_us = await harness.current_cursor(), next(harness.store.times)
    await harness.write("young")
    log = ChangeLogReader(harness.node.tiers["store"])
    trimmed = await log.trim(before_us=bound_us, max_changes=10_000, keep_from_us=2 * bound_us, now_us=bound_us)
    assert trimmed.records == len(harness.store.records) == 4
    assert [(await harness.page(after=cursor))["type"] for cursor in cursors] == ["/problems/cursor-expired"] * 2
    assert await harness.keys(current) == ["young"]


async def test_the_log_keeps_the_newest_changes_of_all_partitions(harness: FeedHarness) -> None:
    """A limit on their number removes the oldest first, but none that is too young."""
    times_us = []
    for n in range(1200):
        await harness.write(f"{n}")
        times_us.append(next(harness.store.times))
    log = ChangeLogReader(harness.node.tiers["store"])
    for keep_from_us, kept in ((times_us[199], 1000), (times_us[-1], 100)):
        trimmed = await log.trim(before_us=0, max_changes=100, keep_from_us=keep_from_us, now_us=times_us[-1])
        assert trimmed == (kept + 3, times_us[-kept - 1] - 1, False)  # each partition also keeps its last old record
        keys = {key for _, record in harness.store.records.values() for key in record}
        assert keys >= set(map(str, range(1200 - kept, 1200)))


async def test_a_cursor_from_after_a_restored_backup_expires(harness: FeedHarness) -> None:
    """It stays expired when new records reuse its numbers."""
    store = harness.store
    await harness.write("kept")
    backup = dict(store.records), list(store.watermarks)
    await harness.write("lost")
    cursor = await harness.current_cursor()
    in_listing = (await harness.page(after="beginning", limit=1))["cursor"]
    store.records, store.watermarks = backup
    assert (await harness.page(after=in_listing))["status"] == 410
    for _ in range(30):
        assert (await harness.page(after=cursor))["status"] == 410
        await harness.write("new")


async def test_deletions_are_reported_after_a_purge(harness: FeedHarness) -> None:
    """They have the version of the horizon then, which is not below any that a watcher has seen."""
    start = await harness.current_cursor()
    await harness.store.apply(
        [Mutation("deleted", Entry(version(1))), Mutation("expired", Entry(version(2), b"1", expires_at_ms=1))]
    )
    for deleted_version in (version(1), version(2)):
        changes = [
            (item["key"], item["version"], item["deleted"]) for item in (await harness.page(after=start))["data"]
        ]
        assert changes == [("deleted", deleted_version, True), ("expired", version(2), True)]
        await harness.store.purge(version_at(now_ms()), 10)


@pytest.mark.parametrize(
    ("after", "status"),
    [
        ("0", 400),
        ("é", 400),
        ("00000000_x", 400),
        ("00000000" + ".1" * 65, 400),
        ("00000000.1.1.1.1", 410),
        ("00000000-3f-1", 410),
    ],
)
async def test_a_forged_cursor_is_refused(harness: FeedHarness, after: str, status: int) -> None:
    """It is either malformed, or not from this store."""
    assert (await harness.page(after=after))["status"] == status


async def test_an_unavailable_log_is_not_served(harness: FeedHarness) -> None:
    """The response says why. A reconnecting EventSource gets it as an event, so that it tries again."""
    start = await harness.current_cursor()
    harness.store.failure = "the log is locked"
    problem = await harness.page(after="beginning")
    assert problem["status"] == 503
    assert problem["outcome"] == "not-applied"
    response = await harness.client.get("/changes", headers={"Accept": "text/event-stream", "Last-Event-ID": start})
    assert response.status_code == 200
    assert "event: problem" in response.text
    assert "the log is locked" in response.text


async def test_the_feed_survives_a_bug_in_the_store(harness: FeedHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """The watcher gets a problem document, and the next one is served."""
    with monkeypatch.context() as patch:
        patch.setattr(harness.store, "_epoch", None)
        assert (await harness.page())["type"] == "/problems/internal"
    assert await harness.current_cursor()


async def test_a_store_without_the_capability_returns_501(monkeypatch: pytest.MonkeyPatch) -> None:
    """The response names the store."""
    monkeypatch.setattr(MemoryStore, "capabilities", frozenset({Capability.LISTING, Capability.FENCES}))
    async with serve_node() as (_, client):
        response = await client.get("/changes")
    assert response.status_code == 501
    assert "(memory) has no change feed" in response.text
