"""When `more` is false, a watcher's copy is the store at one moment, and changes come in the order of their commits."""

import asyncio
import itertools
import json
from contextlib import asynccontextmanager

import pytest

from kvcore.errors import DamagedStoreError
from kvcore.model import Entry, Mutation
from kvcore.node.changes.log import ChangeLogReader, Position, ReadLimits
from kvcore.testing.samples import version
from kvcore.testing.waiting import now_ms
from kvcore_store_memory.store import MemoryStore
from tests.unit.http.test_changes import RECENT, FeedHarness, PartitionedStore
from tests.unit.http.test_changes import harness as harness  # a fixture


@asynccontextmanager
async def repeating(step):
    """Call `step` with 1, 2, 3 and so on in the background, several times during each read of the store."""

    async def repeat() -> None:
        for number in itertools.count(1):
            await step(number)
            await asyncio.sleep(0.001)  # virtual time

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def read_pages(harness: FeedHarness, after: str, count: int, **query) -> list[dict]:
    """Return the next pages, with values."""
    pages = [{"cursor": after}]
    for _ in range(count):
        pages.append(await harness.page(after=pages[-1]["cursor"], values=True, **query))
    return pages[1:]


def list_copies(pages: list[dict]) -> list[dict]:
    """Return a watcher's copy after each page whose `more` is false."""
    copy, copies = {}, []
    for page in pages:
        copy = copy | {change["key"]: change["value"] for change in page["data"]}
        if not page["more"]:
            copies.append(copy)
    return copies


async def follow_transfers(harness: FeedHarness, after: str) -> list[int]:
    """Return the total of each copy of 20 accounts, between which money moves."""
    balances = {f"{number}": 100 for number in range(20)}
    await harness.write(*balances, value=b"100")

    async def transfer(_: int) -> None:
        source, target = harness.store.random.sample(sorted(balances), 2)
        balances[source] -= 1
        balances[target] += 1
        new = version(RECENT + next(harness.store.times))
        await harness.store.apply([Mutation(key, Entry(new, b"%d" % balances[key])) for key in (source, target)])

    async with repeating(transfer):
        return [sum(copy.values()) for copy in list_copies(await read_pages(harness, after, 10))]


@pytest.mark.parametrize("start", ["beginning", "cursor"])
async def test_a_copy_has_all_of_a_transaction_or_none_of_it(harness: FeedHarness, start: str) -> None:
    """The watcher catches up although accounts change during each of its reads."""
    totals = await follow_transfers(harness, await harness.current_cursor() if start == "cursor" else start)
    assert len(totals) >= 9
    assert set(totals) == {2000}


async def test_a_listing_during_which_a_key_changes_is_no_moment(
    harness: FeedHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A transaction creates one key and changes another, after the keys were listed and before their values are."""
    scan = harness.store.scan

    async def scan_and_write(key_range, limit):
        page = await scan(key_range, limit)
        if key_range.start.startswith("watched/"):
            await harness.write("watched/old", "watched/new", value=b"2")
        return page

    await harness.write("watched/old", value=b"1")
    monkeypatch.setattr(harness.store, "scan", scan_and_write)
    copies = list_copies(await read_pages(harness, "beginning", 2, prefix="watched/"))
    assert copies == [{"watched/old": 2, "watched/new": 2}]


async def test_a_damaged_key_fails_only_the_watchers_that_need_it(
    harness: FeedHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The two watchers have different cursors, but would share a snapshot."""
    get = MemoryStore.get

    async def fail_on_damage(store, keys):
        if "damaged/key" in keys:
            raise DamagedStoreError("a page is damaged")
        return await get(store, keys)

    cursors = {}
    for prefix in ("damaged/", "intact/"):
        cursors[prefix] = await harness.current_cursor()
        await harness.write(f"{prefix}key")
    monkeypatch.setattr(MemoryStore, "get", fail_on_damage)

    reads = (harness.node.feed.read(Position.parse(cursor), prefix) for prefix, cursor in cursors.items())
    damaged, intact = await asyncio.gather(*reads, return_exceptions=True)
    assert isinstance(damaged, DamagedStoreError)
    assert [change.key for change in intact.changes] == ["intact/key"]


@pytest.mark.parametrize("inherits_default", [True, False])
async def test_a_store_without_snapshots_never_shows_a_wrong_copy(
    harness: FeedHarness, monkeypatch: pytest.MonkeyPatch, inherits_default: bool
) -> None:
    """Its watchers catch up only when the writes pause."""
    monkeypatch.delattr(PartitionedStore, "log_snapshot")
    if not inherits_default:
        monkeypatch.setattr("tests.unit.http.test_changes.MemoryStore.log_snapshot", property(), raising=False)
        assert not hasattr(harness.store, "log_snapshot")

    start = await harness.current_cursor()
    assert set(await follow_transfers(harness, start)) <= {2000}
    assert sum(list_copies(await read_pages(harness, start, 2))[-1].values()) == 2000


@pytest.mark.parametrize("limit", [5, 1000])
async def test_a_pointer_never_arrives_before_its_data(harness: FeedHarness, limit: int) -> None:
    """A writer stores `item/7`, and then `head = 7`."""

    async def publish(number: int) -> None:
        await harness.write(f"item/{number}")
        await harness.write("head", value=b"%d" % number)

    start = await harness.current_cursor()
    async with repeating(publish):
        pages = await read_pages(harness, start, 4, limit=limit)
    while pages[-1]["more"]:
        pages += await read_pages(harness, pages[-1]["cursor"], 1, limit=limit)

    changes = [change for page in pages for change in page["data"]]
    keys = [change["key"] for change in changes]
    heads = [(place, change["value"]) for place, change in enumerate(changes) if change["key"] == "head"]
    assert heads
    assert [number for place, number in heads if f"item/{number}" not in keys[:place]] == []


@pytest.mark.parametrize(
    ("sizes", "limit"),
    [([1], 1), ([1, 1], 2), ([1, 50_000], 1000), ([50_000, 1], 1000), ([7000, 7000, 50_000], 1000)],
)
async def test_a_watcher_that_keeps_up_gets_keys_that_change_all_the_time(
    harness: FeedHarness, sizes: list[int], limit: int
) -> None:
    """It does so with the lowest limit that has room for these keys, and if their values do not fit into a page."""

    async def rewrite(number: int) -> None:
        for key, size_bytes in enumerate(sizes):
            await harness.write(f"{key}", value=json.dumps(f"{number}".ljust(size_bytes)).encode())

    start = await harness.current_cursor()
    async with repeating(rewrite):
        copies = list_copies(await read_pages(harness, start, 4, limit=limit))
    numbers = [[int(value) for value in copy.values()] for copy in copies]
    assert len({number for number, *_ in numbers}) == 4
    assert numbers == [[number] * len(sizes) for number, *_ in numbers]


async def test_pages_whose_keys_have_all_changed_again_are_skipped(
    harness: FeedHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each record fills a read of the log, but the watcher catches up with one request."""
    monkeypatch.setattr("kvcore.node.changes.log._FEED_LIMITS", ReadLimits(records=512, key_bytes=1))
    start = await harness.current_cursor()
    for number in range(5):
        await harness.write("a", "b", value=b"%d" % number)
    assert list_copies(await read_pages(harness, start, 1)) == [{"a": 4, "b": 4}]


async def test_a_key_on_a_skipped_page_is_not_forgotten(harness: FeedHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a store without snapshots, its newer record can be beyond the end of the log that the read knows."""
    get = harness.store.get

    async def write_and_get(keys):
        if "a" in keys:
            await harness.write("a", value=b"2")
        return await get(keys)

    async def write_and_read(read):
        await harness.write("a")
        return await read(harness.store)

    monkeypatch.setattr("kvcore.node.changes.log._FEED_LIMITS", ReadLimits(records=512, key_bytes=1))
    monkeypatch.setattr(harness.store, "log_snapshot", write_and_read)
    monkeypatch.setattr(harness.store, "get", write_and_get)
    start = await harness.current_cursor()
    await harness.write("a")
    await harness.write("b")

    (page,) = await read_pages(harness, start, 1)
    assert [change["key"] for change in page["data"]] == ["b"]
    assert page["more"]


async def test_watchers_that_catch_up_share_their_next_page(harness: FeedHarness) -> None:
    """They come from different positions, while writes go on."""
    async with repeating(lambda number: harness.write(f"{number % 5}")):
        cursors = [await harness.current_cursor() for _ in range(3)]
        pages = await asyncio.gather(*(harness.page(after=cursor) for cursor in cursors))
    assert len(set(cursors)) == 3
    assert len({page["cursor"] for page in pages}) == 1


async def test_a_key_is_not_lost_if_its_records_have_their_times_in_the_wrong_order(harness: FeedHarness) -> None:
    """The clocks of the nodes of CockroachDB can differ."""
    start = await harness.current_cursor()
    await harness.write("key", value=b"1")
    await harness.write("key", value=b"2")
    records = harness.store.records
    (first, (first_header, older)), (second, (second_header, newer)) = records.items()
    records |= {first: (first_header, newer), second: (second_header, older)}
    assert list_copies(await read_pages(harness, start, 1)) == [{"key": 2}]


async def test_a_queued_renewal_hides_an_expiry(harness: FeedHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """The snapshot has the expired value, so its page is no moment. A key without a renewal is reported as deleted."""

    async def store_renewal(keys) -> None:
        if "renewed" in keys:
            await harness.write("renewed", value=b"2")

    start = await harness.current_cursor()
    monkeypatch.setattr(harness.node.service.backlog, "may_exist", True)
    monkeypatch.setattr(harness.node.service.backlog, "store_keys", store_renewal)
    expired = Entry(version(RECENT), b"1", expires_at_ms=now_ms() - 1000)
    await harness.store.apply([Mutation("ended", expired), Mutation("renewed", expired)])

    pages = await read_pages(harness, start, 2)
    assert [[(change["key"], change["deleted"]) for change in page["data"]] for page in pages] == [
        [("ended", True)],
        [("renewed", False)],
    ]
    assert [page["more"] for page in pages] == [True, False]


async def test_a_thousand_commits_fit_into_the_last_page(harness: FeedHarness) -> None:
    """So many commits can come between two requests of a watcher if the database is far away."""
    start = await harness.current_cursor()
    for number in range(1000):
        await harness.write(f"{number}")
    assert [len(copy) for copy in list_copies(await read_pages(harness, start, 1))] == [1000]


async def test_a_read_of_the_log_is_full_with_one_busy_partition(
    harness: FeedHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PostgreSQL writes most records into its first partition."""
    monkeypatch.setattr("kvcore.node.changes.log._FEED_LIMITS", ReadLimits(records=30, key_bytes=1 << 20))
    partitions = iter([1, 2, *[0] * 60])
    monkeypatch.setattr(harness.store.random, "choice", lambda _: next(partitions))
    position = Position.parse(await harness.current_cursor())
    for number in range(62):
        await harness.write(f"{number}")

    log = ChangeLogReader(harness.node.tiers["store"])
    for count in (30, 30, 2):
        records = await log.read(position, await log.watermarks())
        assert len(records) == count
        position = records[-1].end
