"""`/changes` as pages of JSON, on a store in memory that has several lanes."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Sequence
from typing import Any, NamedTuple

import httpx
import pytest

from kvcore.backends import Ability, LogEnds, Record, RecordHead, RecordId
from kvcore.errors import UnavailableError
from kvcore.model import Entry, Mutation, version_at
from kvcore.node.changelog import Log
from kvcore.node.runtime import Node
from kvcore.testing.samples import version
from kvcore.testing.waiting import eventually, now_ms
from kvcore_store_memory import MemoryStore
from tests.unit.http.nodes import serving

RECENT = int(version_at(now_ms()), 16)
"""The node would purge tombstones with old versions at once."""


class LaneStore(MemoryStore):
    """Puts each record into a random lane. Answers take a random time, so writes come in between."""

    def __init__(self) -> None:
        super().__init__()
        self.random = random.Random(1)
        self.records: dict[RecordId, tuple[RecordHead, Record]] = {}
        self.ends = [0, 0, 0]
        self.times = itertools.count(now_ms() * 1000)
        self.reads = 0
        self.failure = ""

    def _append(self, record: Record) -> None:
        if record:
            lane = self.random.choice((0, 0, 0, 1, 2))
            self.ends[lane] += 1
            self.records[RecordId(lane, self.ends[lane])] = RecordHead(next(self.times), 10), record

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Count the call."""
        self.reads += 1
        return await asyncio.sleep(self.random.random() / 100, await super().get(keys))  # virtual time

    async def log_ends(self) -> LogEnds:
        """Return the ends."""
        if self.failure:
            raise UnavailableError(self.failure)
        ends = LogEnds(epoch=self._epoch, numbers=tuple(self.ends))
        return await asyncio.sleep(self.random.random() / 100, ends)  # virtual time

    async def log_heads(self, ids: Sequence[RecordId]) -> Sequence[RecordHead | None]:
        """Return heads."""
        return [self.records.get(id_, (None, None))[0] for id_ in ids]

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[Record | None]:
        """Return records."""
        return [self.records.get(id_, (None, None))[1] for id_ in ids]

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        """Remove records."""
        for id_ in ids:
            self.records.pop(id_, None)


class Served(NamedTuple):
    """A node, its client and its store."""

    node: Node
    client: httpx.AsyncClient
    store: LaneStore

    async def write(self, *keys: str, value: bytes | None = b"1") -> None:
        """Write keys in one transaction, as another process would."""
        await self.store.apply([Mutation(key, Entry(version(RECENT + next(self.store.times)), value)) for key in keys])

    async def page(self, **query: Any) -> Any:
        """Return a page or a problem."""
        return (await self.client.get("/changes", params=query)).json()

    async def now(self) -> str:
        """Return the current cursor."""
        return str((await self.page())["cursor"])

    async def keys(self, after: str, **query: Any) -> list[str]:
        """Return the keys of all changes after a cursor."""
        page = await self.page(after=after, **query)
        return [one["key"] for one in page["data"]] + (await self.keys(page["cursor"], **query) if page["more"] else [])

    async def until_watchers(self, count: int) -> None:
        """Wait for a number of watchers."""

        async def reached() -> bool:
            return self.node.metrics.registry.get_sample_value("kvcore_watchers") == count

        await eventually(reached)


@pytest.fixture
async def served(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Served]:
    """Yield a node with small limits."""
    monkeypatch.setattr("kvcore_store_memory.store.MemoryStore", LaneStore)
    limits = {"limits__page_bytes": "10000", "limits__watchers": "100", "limits__concurrent_requests": "10"}
    async with serving(None, **limits) as (node, client):
        yield Served(node, client, node.tiers["store"].backend)


async def test_changes_come_in_the_order_of_commits(served: Served) -> None:
    """This holds across lanes and pages. On a page, a key is at its last change."""
    start, keys = await served.now(), [f"{n}" for n in range(1500)]
    for key in ["3", *keys]:
        await served.write(key)
    assert await served.keys(start) == keys


@pytest.mark.parametrize("start", ["beginning", "cursor"])
async def test_every_change_has_a_cursor_that_resumes_after_it(served: Served, start: str) -> None:
    """A cursor can point into a batch or a listing."""
    start = await served.now() if start == "cursor" else start
    for batch in ("abc", "d", "ef"):
        await served.write(*batch)
    changes = (await served.page(after=start))["data"]
    assert ["".join(await served.keys(one["cursor"], limit=2)) for one in changes] == [
        "bcdef",
        "cdef",
        "def",
        "ef",
        "f",
        "",
    ]


@pytest.mark.parametrize("start", ["beginning", "cursor"])
async def test_large_values_end_a_page_early(served: Served, start: str) -> None:
    """The rest of the batch comes on the next pages."""
    start = await served.now() if start == "cursor" else start
    await served.write(*"abcde", value=b"1" * 4000)
    assert len((await served.page(after=start, values=True))["data"]) == 2
    assert await served.keys(start, values=True) == list("abcde")


async def test_a_full_page_does_not_put_off_a_key_that_changes_again(served: Served) -> None:
    """Otherwise a watcher that stays behind would never get a hot key."""
    start = await served.now()
    for key in "abcda":
        await served.write(key, value=b"1" * 4000)
    assert [one["key"] for one in (await served.page(after=start))["data"]] == ["a", "b"]


async def test_polls_do_not_close_the_circuit_breaker_of_the_store(served: Served) -> None:
    """Writes may fail while the log can be read."""
    breaker = served.node.tiers["store"].breaker
    for _ in range(3):
        await served.now()
        breaker.failed()
    assert breaker.state == "open"


async def test_a_rate_limit_does_not_stop_an_event_source() -> None:
    """If it reconnects, it gets the problem as an event."""
    async with serving(limits__address_rate_per_s="0.001") as (_, client):
        headers = {"Last-Event-ID": (await client.get("/changes")).json()["cursor"]}
        assert (await client.get("/changes", headers=headers)).status_code == 429
        answer = await client.get("/changes", headers=headers | {"Accept": "text/event-stream"})
    assert answer.status_code == 200
    assert "/problems/rate-limited" in answer.text


@pytest.mark.parametrize("seed", range(3))
async def test_copies_end_up_equal_to_the_store(served: Served, seed: int) -> None:
    """Watchers of any speed and page size start from the beginning during writes. None sees a version go back."""
    draw = random.Random(seed)

    async def write() -> None:
        for n in range(150):
            keys = {f"{draw.choice('ab')}/{draw.choice((n, draw.randrange(9)))}" for _ in range(draw.randint(1, 5))}
            await served.write(*keys, value=draw.choice((None, b"1", b"1" * 3000)))
            await asyncio.sleep(draw.random() / 50)  # virtual time

    async def watch(prefix: str, limit: int) -> None:
        await asyncio.sleep(draw.random())  # virtual time
        page: Any = {"cursor": "beginning"}
        copy: dict[str, Any] = {}
        is_last = False
        while not is_last or page["more"]:
            is_last = writing.done()
            page = await served.page(after=page["cursor"], prefix=prefix, limit=limit, wait=1)
            for change in page["data"]:
                assert change["version"] >= copy.get(change["key"], change)["version"]
                copy[change["key"]] = change
        listed = (await served.store.scan(prefix, None, 1000)).listed
        live = {key: one["version"] for key, one in copy.items() if not one["deleted"]}
        assert live == {one.key: one.version for one in listed}

    writing = asyncio.create_task(write())
    await asyncio.gather(*(watch(prefix, limit) for prefix in ("", "a/", "b/1") for limit in (3, 1000, 1000)))


async def test_waiting_watchers_share_a_read_and_have_their_own_limit(served: Served) -> None:
    """They leave room for other requests. Those without a match get a newer cursor after `wait`."""
    start = await served.now()
    pages = asyncio.gather(*(served.page(after=start, prefix=prefix, wait=5) for prefix in "ab" * 50))
    await served.until_watchers(100)
    assert (await served.page())["type"] == "/problems/overloaded"
    assert (await served.client.get("/keys")).status_code == 200
    await served.write("a1")
    await served.until_watchers(50)
    assert [len(page["data"]) for page in await pages] == [1, 0] * 50
    assert {page["cursor"] for page in await pages} == {await served.now()}
    assert served.store.reads == 1


async def test_watchers_that_are_behind_do_not_delay_the_others(served: Served) -> None:
    """Sixty watchers with different cursors search a long log for a rare prefix."""
    cursors = []
    for n in range(1500):
        await served.write(f"{n}")
        cursors += [await served.now()] if n < 60 else []
    behind = [asyncio.create_task(served.page(after=cursor, prefix="new", wait=30)) for cursor in cursors]
    await served.until_watchers(60)
    current = asyncio.create_task(served.page(after=await served.now(), prefix="new", wait=30))
    await served.until_watchers(61)
    began_s = asyncio.get_running_loop().time()
    await served.write("new")
    assert (await current)["data"]
    assert asyncio.get_running_loop().time() - began_s < 0.07
    assert all(page["data"] for page in await asyncio.gather(*behind))


async def test_the_delay_metric_leaves_out_a_watcher_that_was_away(served: Served) -> None:
    """Its pause is not a delay of the feed."""
    start = await served.now()
    await served.write("a")
    await asyncio.sleep(5)  # virtual time
    waiting = asyncio.create_task(served.page(after=(await served.page(after=start))["cursor"], wait=5))
    await served.until_watchers(1)
    await served.write("b")
    await waiting
    assert served.node.metrics.registry.get_sample_value("kvcore_change_delay_seconds_count") == 1


async def test_a_cursor_expires_only_if_it_would_miss_a_change(served: Served) -> None:
    """A cursor that has read all old records stays valid, however old it is."""
    cursors = []
    for n in range(1200):
        cursors += [await served.now()] if n < 2 else []
        await served.write(f"{n}")
    current, bound_us = await served.now(), next(served.store.times)
    await served.write("young")
    assert await Log(served.node.tiers["store"]).trim(bound_us) == len(served.store.records) == 4
    assert [(await served.page(after=cursor))["type"] for cursor in cursors] == ["/problems/cursor-expired"] * 2
    assert await served.keys(current) == ["young"]


async def test_a_cursor_from_after_a_restored_backup_expires(served: Served) -> None:
    """It stays expired when new records reuse its numbers."""
    store = served.store
    await served.write("kept")
    backup = dict(store.records), list(store.ends)
    await served.write("lost")
    cursor = await served.now()
    in_listing = (await served.page(after="beginning", limit=1))["cursor"]
    store.records, store.ends = backup
    assert (await served.page(after=in_listing))["status"] == 410
    for _ in range(30):
        assert (await served.page(after=cursor))["status"] == 410
        await served.write("new")


async def test_deletions_are_reported_after_a_purge(served: Served) -> None:
    """The log has the version of a key that the store no longer has."""
    start = await served.now()
    await served.store.apply(
        [Mutation("deleted", Entry(version(1))), Mutation("expired", Entry(version(2), b"1", expires_at_ms=1))]
    )
    for _ in range(2):
        found = [(one["key"], one["version"], one["deleted"]) for one in (await served.page(after=start))["data"]]
        assert found == [("deleted", version(1), True), ("expired", version(2), True)]
        await served.store.purge(version_at(now_ms()), 10)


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
async def test_a_forged_cursor_is_refused(served: Served, after: str, status: int) -> None:
    """It is either malformed, or not from this store."""
    assert (await served.page(after=after))["status"] == status


async def test_an_unavailable_log_is_not_served(served: Served) -> None:
    """The answer says why. A reconnecting EventSource gets it as an event, so that it tries again."""
    start = await served.now()
    served.store.failure = "the log is locked"
    problem = await served.page(after="beginning")
    assert (problem["status"], problem["outcome"]) == (503, "not-applied")
    answer = await served.client.get("/changes", headers={"Accept": "text/event-stream", "Last-Event-ID": start})
    assert answer.status_code == 200
    assert "event: problem" in answer.text
    assert "the log is locked" in answer.text


async def test_the_feed_survives_a_bug_in_the_store(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    """The watcher gets a problem document, and the next one is served."""
    with monkeypatch.context() as patch:
        patch.setattr(served.store, "_epoch", None)
        assert (await served.page())["type"] == "/problems/internal"
    assert await served.now()


async def test_a_store_without_the_ability_answers_501(monkeypatch: pytest.MonkeyPatch) -> None:
    """The answer names the store."""
    monkeypatch.setattr(MemoryStore, "abilities", frozenset({Ability.LISTING}))
    async with serving() as (_, client):
        answer = await client.get("/changes")
    assert answer.status_code == 501
    assert "(memory) has no change feed" in answer.text
