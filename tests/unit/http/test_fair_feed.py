"""No watcher starves in silence. All times are virtual."""

import asyncio
import itertools
import random

import pytest

from kvcore.errors import CursorExpiredError, UnavailableError
from kvcore.node.changes.log import Position
from kvcore.node.changes.starvation import Miss, track_miss
from kvcore.node.changes.watchers import MAX_MISSED_KEYS, Page
from tests.support.fakes import loop_ms
from tests.support.virtual_node import VirtualNode
from tests.unit.http.test_change_moments import repeating


@pytest.fixture
async def node():
    """Yield a running node."""
    async with VirtualNode() as node:
        yield node


@pytest.fixture
async def client(node):
    """Yield a client of the node."""
    async with node.connect() as client:
        yield client


def name_keys(prefix, count):
    """Return keys with the value 1."""
    return {f"{prefix}{number:05}": 1 for number in range(count)}


def elapsed_s():
    """Return the virtual time."""
    return asyncio.get_running_loop().time()


async def test_a_page_has_ten_thousand_keys_however_often_they_have_changed(node, client):
    """One key more does not fit."""
    cursor = (await client.changes("hot/")).cursor
    for _ in range(3):
        for keys in itertools.batched(name_keys("hot/", 10_000), 1000, strict=True):
            await node.write(dict.fromkeys(keys, 1))
    page = await client.changes("hot/", after=cursor)
    assert (len(page.changes), page.more) == (10_000, False)

    await node.write({"hot/last": 1})
    page = await client.changes("hot/", after=cursor)
    assert (len(page.changes), page.more) == (10_000, True)


async def test_values_count_only_if_the_watcher_wants_them(node, client):
    """The sizes are right either way, also if both watchers ask at once."""
    cursor = (await client.changes()).cursor
    await node.write(dict.fromkeys(name_keys("", 200), b"1" * 65_536))
    full, bare = await asyncio.gather(*(client.changes(after=cursor, values=values) for values in (True, False)))
    assert (len(full.changes), full.more) == (127, True)  # 8 MiB with the names
    assert (len(bare.changes), bare.more) == (200, False)
    assert {change.size_bytes for change in (*full.changes, *bare.changes)} == {65_536}
    assert {len(change.value.data) for change in full.changes} == {65_536}


async def test_other_prefixes_do_not_use_up_a_page(node, client):
    """Neither do the watchers of these prefixes, who ask with the same cursor at the same time."""
    cursor = (await client.changes()).cursor
    await node.write({"quiet/first": 1})
    for key in name_keys("busy/", 12_000):
        await node.write({key: 1})
    await node.write({"quiet/last": 1})

    busy, quiet = await asyncio.gather(*(client.changes(prefix, after=cursor) for prefix in ("busy/", "quiet/")))
    assert busy.more
    assert ([change.key for change in quiet.changes], quiet.more) == (["quiet/first", "quiet/last"], False)


async def test_watchers_in_step_do_not_starve_each_other(node, client):
    """Each has room for its own keys, but not for those of all twenty."""
    prefixes = [f"{number}/" for number in range(20)]
    cursor = (await client.changes()).cursor
    for _ in range(2):
        await node.write({prefix + key: 1 for prefix in prefixes for key in "abc"})
        await node.write({prefix + "a": 2 for prefix in prefixes})
    pages = await asyncio.gather(*(client.changes(prefix, after=cursor, limit=5) for prefix in prefixes))
    assert {(len(page.changes), page.more) for page in pages} == {(3, False)}


@pytest.mark.parametrize("pause_s", [0.1, 3])
@pytest.mark.parametrize("resumes_after_change", [False, True])
async def test_a_watcher_that_keeps_missing_a_key_gets_an_error(node, client, pause_s, resumes_after_change):
    """Eleven keys change between any two pages of ten. The error has the cause and the remedy."""
    cursor = (await client.changes()).cursor
    started_at = elapsed_s()
    with pytest.raises(CursorExpiredError, match=r"missed the same keys.*after=beginning"):  # noqa: PT012 - a loop
        while elapsed_s() - started_at < 70:
            await node.write(name_keys("", 11))
            page = await client.changes(after=cursor, limit=10)
            cursor = page.changes[-1].cursor if resumes_after_change else page.cursor
            await asyncio.sleep(pause_s)
    assert elapsed_s() - started_at >= 60


async def test_one_busy_key_is_noticed_among_keys_that_arrive(node, client):
    """The watcher stays behind. It misses many keys once, but only one key all the time."""
    cursor = (await client.changes()).cursor
    chance = random.Random(1)

    async def write():
        for _ in range(30):
            await node.write({f"{chance.randrange(2000)}": 1, "busy": 1})

    for _ in range(10):
        await write()
    with pytest.raises(CursorExpiredError):  # noqa: PT012 - a loop
        for _ in range(100):
            await write()
            cursor = (await client.changes(after=cursor, limit=25)).cursor
            await asyncio.sleep(1)


async def test_the_sample_of_missed_keys_begins_with_the_most_frequent(node, client):
    """Keys that have changed only twice will probably arrive."""
    position = Position.parse((await client.changes()).cursor)
    await node.write(name_keys("first/", 10))
    for _ in range(2):
        await node.write(name_keys("", 500) | {"busy": 1})
    await node.write({"busy": 1})
    assert (await node.node.feed.read(position, "", limit=10)).missed_keys[0] == "busy"


async def test_a_watcher_that_misses_other_keys_each_time_gets_no_error(node, client):
    """It stays behind for three minutes, but each key arrives at its second change."""
    cursor = (await client.changes()).cursor
    numbers = itertools.count()

    async def write():
        number = next(numbers)
        await node.write({f"{number}": 1, f"{number - 3}": 2})

    for _ in range(10):
        await write()
    for _ in range(180):
        await write()
        page = await client.changes(after=cursor, limit=1)
        assert page.more
        cursor = page.cursor
        await asyncio.sleep(1)


@pytest.mark.parametrize("stop_s", [pytest.param(0, marks=pytest.mark.slow), 600])
async def test_a_watcher_with_a_long_way_gets_no_error(node, client, stop_s):
    """It misses a busy key for ten minutes, while it reads only a third faster than the writer writes."""
    cursor = (await client.changes()).cursor
    numbers = itertools.count()

    async def write(count):
        for _ in range(count):
            await node.write({f"{next(numbers)}": 1, "busy": 1})

    await write(600)
    for page_count in itertools.count():
        await write(3)
        page = await client.changes(after=cursor, limit=4)
        cursor = page.cursor
        if not page.more:
            break
        await asyncio.sleep(1)
        if stop_s and page_count == 400:  # the watcher is stopped in its fourth lap
            await write(100)
            await asyncio.sleep(stop_s)

    assert page_count > 500
    assert "busy" in [change.key for change in page.changes]
    assert Miss.split_off(cursor) == (None, cursor)


async def test_pages_that_the_memory_budget_cuts_starve_nobody_in_silence(node, client, monkeypatch):
    """Only the first block of each page fits."""
    monkeypatch.setattr("kvcore.node.memory.MemoryClaim.share", lambda _, blocks: min(1, len([*blocks])))
    cursor = (await client.changes()).cursor
    with pytest.raises(CursorExpiredError):  # noqa: PT012 - a loop
        for _ in range(70):
            await node.write(dict.fromkeys("abc", b"1" * 30_000))
            cursor = (await client.changes(after=cursor, values=True)).cursor
            await asyncio.sleep(1)


async def test_a_stream_that_starves_ends_with_the_problem(node, monkeypatch):
    """Its reader takes a second for each page."""
    monkeypatch.setattr("kvcore.http.routes.changes.MAX_CHANGES", 10)
    events = []

    async def send(message):
        events.append(message.get("body", b""))
        await node.write(name_keys("", 11))
        await asyncio.sleep(1)

    headers = [(b"host", b"localhost"), (b"accept", b"text/event-stream")]
    scope = {"type": "http", "method": "GET", "path": "/changes", "raw_path": b"/changes", "query_string": b""}
    async with asyncio.timeout(90):
        await node._transport.app(scope | {"headers": headers, "client": ("127.0.0.1", 1)}, asyncio.Future, send)
    assert b"event: problem" in events[-1]
    assert b"/problems/cursor-expired" in events[-1]


async def test_each_lagging_watcher_has_its_turn(node, client, monkeypatch):
    """Both readers of long pages are always busy. A watcher that does not wait gets empty pages meanwhile."""
    cursors = []
    for key in name_keys("", 2100):
        cursors += [(await client.changes()).cursor] if len(cursors) < 9 else []
        await node.write({key: 1})
    read_long = node.node.feed._pages.read_long

    async def read_slowly(*arguments):
        await asyncio.sleep(1)
        return await read_long(*arguments)

    async def compete(_):
        async with asyncio.TaskGroup() as group:
            for cursor in cursors[1:]:
                group.create_task(ask_again(cursor))

    async def ask_again(cursor):
        while True:
            await client.changes(after=cursor, wait_s=30, limit=1)

    monkeypatch.setattr(node.node.feed._pages, "read_long", read_slowly)
    async with repeating(compete):
        await asyncio.sleep(2)
        pages = [await client.changes(after=cursors[0], limit=1) for _ in range(12)]
    assert {(len(page.changes), page.more, page.cursor == cursors[0]) for page in pages} == {
        (0, True, True),
        (1, True, False),
    }


async def test_watchers_that_miss_a_key_share_the_bytes_of_their_page(node, client, monkeypatch):
    """Their misses differ, because each reads the clock at another time."""
    cursor = (await client.changes()).cursor
    await node.write(name_keys("", 101))
    await node.write({"00000": 2})
    encoded = []
    monkeypatch.setattr("kvcore.node.changes.blocks.embed_value", lambda *_, **__: encoded.append(1) or {})
    monkeypatch.setattr(node.node.feed, "now_ms", itertools.count(loop_ms()).__next__)

    pages = await asyncio.gather(*(client.changes(after=cursor, values=True, limit=100) for _ in range(10)))
    assert len({page.cursor for page in pages}) == 10
    assert len(encoded) == 99 + 10


@pytest.mark.parametrize(("speed", "catches_up"), [(0.5, False), (1, False), (1.05, True), (1.1, True), (3, True)])
def test_small_gains_add_up(speed, catches_up):
    """The watcher is 600,000 records behind a writer of 1,000 a second, and reads `speed` times as fast."""
    miss = None
    for second in itertools.count(1):
        log_end = 600_000 + 1000 * second
        read = min(log_end, int(1000 * speed * second))
        page = Page((), Position((read,), 0), more=read < log_end, log_end=log_end, missed_keys=("busy",))
        miss = track_miss(miss, page, 1000 * second)
        if miss is None or miss.is_starving:
            break
    assert (miss is None) == catches_up


async def test_a_page_has_the_time_of_its_moment(node, client):
    """That is the end of its wait, and not the time at which the response arrives."""
    cursor = (await client.changes()).cursor
    node.delay_s = 3
    started_ms = loop_ms()
    page = await client.changes(after=cursor, wait_s=5)
    assert page.time.timestamp() * 1000 == pytest.approx(started_ms + 5000, abs=50)


async def test_the_time_of_a_page_is_before_the_writes_that_may_be_queued(node, client, monkeypatch):
    """A renewal that is accepted after the backlog was stored may be missing from the page."""
    stored_at_ms = []

    async def store_slowly(_):
        stored_at_ms.append(loop_ms())
        await asyncio.sleep(1.5)

    cursor = (await client.changes()).cursor
    monkeypatch.setattr(node.node.service.backlog, "may_lag", True)
    monkeypatch.setattr(node.node.service.backlog, "store_ranges", store_slowly)
    async with repeating(lambda _: node.node.feed.follow_backlog(node.node.service.backlog)):
        page = await client.changes(after=cursor, wait_s=9)
    finished_ms = [at_ms for at_ms in stored_at_ms if at_ms + 1500 < loop_ms()]
    assert round(page.time.timestamp() * 1000) == finished_ms[-1]


async def test_a_node_of_the_previous_release_takes_a_miss_for_an_expired_cursor(node, client):
    """It must not refuse the cursor as invalid, because a program would not start again after that."""
    cursor = Miss(frozenset(range(MAX_MISSED_KEYS)), 2, loop_ms()).add_to((await client.changes()).cursor)
    with pytest.raises(CursorExpiredError):
        await node.node.feed.read(Position.parse(cursor), "")


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 40))])
async def test_each_changed_key_arrives_or_the_watcher_gets_an_error(node, client, seed):
    """The hot keys, the limit, the pauses and the restarts are random. The writes never pause."""
    chance = random.Random(seed)
    hot_keys = list(name_keys("hot/", chance.randint(2, 40)))
    limit = chance.choice([2, 5, len(hot_keys) - 1, len(hot_keys) - 1, len(hot_keys)])
    pause_s = chance.uniform(0.5, 3)
    group_size = chance.choice([1, 3, len(hot_keys)])

    async def write(_):
        for keys in itertools.batched(hot_keys, group_size, strict=False):
            await node.write(dict.fromkeys(keys, 1) | {f"other/{chance.random()}": 1}, chance.choice([None, 1, 600]))
            await asyncio.sleep(0.4 * len(keys) / len(hot_keys))

    cursor = (await client.changes("hot/")).cursor
    arrived_at = dict.fromkeys(hot_keys, elapsed_s())
    end_at = elapsed_s() + 100
    async with repeating(write):
        while elapsed_s() < end_at:
            await asyncio.sleep(pause_s * chance.uniform(0.9, 1.1))
            if chance.random() < 0.01:
                await node.restart(down_s=chance.uniform(0, 3))
            try:
                page = await client.changes("hot/", after=cursor, limit=limit)
            except UnavailableError:
                continue
            except CursorExpiredError:
                assert limit < len(hot_keys)
                assert elapsed_s() - min(arrived_at.values()) >= 59, "no key has been missing for a minute"
                return

            cursor = page.cursor
            arrived_at |= dict.fromkeys((change.key for change in page.changes), elapsed_s())
    assert [key for key, at in arrived_at.items() if end_at - at >= 100] == []
