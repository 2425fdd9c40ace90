"""The locks of transactions, and connections that fail in the middle of them: directly and through PgBouncer."""

import asyncio
import json
import random
import time
from collections.abc import AsyncIterator, Iterator
from itertools import count

import msgspec
import pytest

from deploy.servers import Database, PgBouncer
from kvcore.backends.changelog import RecordId
from kvcore.backends.transactions import Commit, Snapshot
from kvcore.errors import UnavailableError
from kvcore.model import ZERO
from kvcore.testing import eventually
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import to_save
from kvcore_store_cockroach import CockroachSettings, transact
from kvcore_store_cockroach.connection import Connection, connect
from kvcore_store_cockroach.store import PgwireStore, open_store
from tests.plugins.store_cockroach.calls import local_only, locking, postgresql_only, put, query
from tests.support.fixtures import required
from tests.support.links import Direction, Link

pytestmark = [postgresql_only, local_only, pytest.mark.slow]

DIGESTS = [bytes(32), bytes([1]) * 32]
BLOCKED = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


@pytest.fixture(params=["direct", "pooled"])
def server(
    request: pytest.FixtureRequest, database: Database, empty_db: CockroachSettings
) -> Iterator[Database | PgBouncer]:
    """Yield the database, or a pooler that stops before `empty_db` is dropped."""
    if request.param == "direct":
        yield database
    else:
        with required(lambda: PgBouncer(database)) as pooler:
            yield pooler


@pytest.fixture
def link(server: Database | PgBouncer) -> Link:
    """Return a link to the server."""
    return Link(server.processes)


@pytest.fixture
async def remote(server: Database | PgBouncer, link: Link, test_db: CockroachSettings) -> AsyncIterator[PgwireStore]:
    """Yield a second store, behind the link. It has written the key "a", so its statements are prepared."""
    hosts = tuple(json.loads(link.addresses(server.processes)))
    settings = msgspec.structs.replace(test_db, hosts=hosts, max_connections=1)
    async with link.serve(), open_store(settings) as store:
        await store.transact(locking("a"), increment)
        yield store


@pytest.fixture
async def blocker(test_db: CockroachSettings) -> AsyncIterator[Connection]:
    """Yield a connection whose open transaction has locked the key "z"."""
    async with await connect(test_db, test_db.hosts[0]) as connection:
        await connection.execute("BEGIN; INSERT INTO kvcore_entries VALUES ('z', '', NULL, '')")
        yield connection


def increment(snapshot: Snapshot) -> Commit:
    """Add 1 to the key "a"."""
    number = int(snapshot.entries["a"].value or 0) + 1 if "a" in snapshot.entries else 1
    return Commit([put("a", number, value=b"%d" % number)])


async def wait_until_blocked(settings: CockroachSettings, sessions: int = 1) -> None:
    """Wait until this many sessions wait for a lock."""

    async def is_blocked() -> bool:
        return len(await query(settings, BLOCKED)) == sessions

    await eventually(is_blocked)


async def test_placeholders_leave_no_trace(remote: PgwireStore, test_db: CockroachSettings) -> None:
    """Keys that are only locked get no row and no record in the log."""
    await remote.transact(locking("a", "b"), lambda _: Commit())
    await remote.transact(locking("a", "c"), lambda _: Commit(results=to_save({bytes(16): b""})))
    await remote.transact(locking("a", "d", "e"), lambda _: Commit([put("d")]))
    assert await query(test_db, "SELECT key FROM kvcore_entries ORDER BY key") == [("a",), ("d",)]
    assert await remote.log_records([RecordId(0, 2), RecordId(0, 3)]) == [{"d": version(1)}, None]
    assert remote.pool().retries == 0


@pytest.mark.parametrize("value_bytes", [1, 16 << 20], ids=["idle", "sending"])
async def test_a_frozen_link_does_not_keep_locks(
    remote: PgwireStore,
    store: PgwireStore,
    link: Link,
    blocker: Connection,
    test_db: CockroachSettings,
    value_bytes: int,
) -> None:
    """Another node gets the keys, and the transaction starts again once the link is back."""
    await store.apply([put("b", value=bytes(value_bytes))])
    task = asyncio.create_task(remote.transact(locking("a", "b", "z"), increment))
    await wait_until_blocked(test_db)
    link.cut()
    await blocker.rollback()
    async with asyncio.timeout(5):
        await store.apply([put("a", 7, value=b"7"), put("b", 7)])
    link.heal(drop=True)
    await task
    assert await store.versions(["a"]) == [version(8)]


async def test_a_slow_node_gets_more_time(remote: PgwireStore, store: PgwireStore) -> None:
    """A transaction that outlasts the first idle timeout commits once, in a later attempt."""

    def decide(snapshot: Snapshot) -> Commit:
        time.sleep(0.8)  # the slowness under test
        return increment(snapshot)

    await store.transact(locking("a"), decide)
    assert store.pool().retries > 0
    assert await remote.versions(["a"]) == [version(2)]


async def test_a_commit_without_a_reply_is_not_repeated(remote: PgwireStore, store: PgwireStore, link: Link) -> None:
    """Its outcome is unknown."""

    def decide(snapshot: Snapshot) -> Commit:
        if snapshot.entries["a"].value == b"1":
            link.cut(Direction.RESPONSES)
        return increment(snapshot)

    async def has_committed() -> bool:
        return await store.versions(["a"]) == [version(2)]

    task = asyncio.create_task(remote.transact(locking("a"), decide))
    await eventually(has_committed)
    await store.ping()  # the reply reaches the link meanwhile
    link.heal(drop=True)
    with pytest.raises(UnavailableError) as caught:
        await task
    assert caught.value.outcome == "unknown"
    assert await has_committed()


@pytest.mark.usefixtures("blocker")
async def test_cancelling_releases_the_locks(
    remote: PgwireStore, store: PgwireStore, test_db: CockroachSettings
) -> None:
    """This holds for the lock of a missing key too, and while the transaction waits for a further key."""
    task = asyncio.create_task(remote.transact(locking("a", "b", "z"), increment))
    await wait_until_blocked(test_db)
    write = asyncio.create_task(store.apply([put("b")]))
    await wait_until_blocked(test_db, 2)
    task.cancel()
    await asyncio.wait_for(write, 5)
    assert await store.versions(["a", "b"]) == [version(1), version(1)]


async def test_a_fence_waits_for_a_transaction(
    remote: PgwireStore, store: PgwireStore, blocker: Connection, test_db: CockroachSettings
) -> None:
    """It waits from before the snapshot until the commit."""
    task = asyncio.create_task(remote.transact(locking("a", "z"), increment))
    await wait_until_blocked(test_db)
    assert len(await blocker.run("writers")) == 1
    fence = asyncio.create_task(store.add_prefix_fence("a", version(5)))
    await blocker.rollback()
    await fence
    assert await store.versions(["a"]) == [version(2)]
    await task


async def test_a_deadlock_with_another_program_is_retried(
    remote: PgwireStore, blocker: Connection, test_db: CockroachSettings
) -> None:
    """The caller sees no error."""
    await blocker.execute("SET LOCAL deadlock_timeout = '20s'")
    task = asyncio.create_task(remote.transact(locking("a", "z"), increment))
    await wait_until_blocked(test_db)
    await blocker.execute("SELECT FROM kvcore_entries WHERE key = 'a' FOR UPDATE; ROLLBACK")
    await task
    assert remote.pool().retries > 0
    assert await remote.versions(["a"]) == [version(2)]


@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
async def test_only_one_transaction_saves_a_result(
    remote: PgwireStore, blocker: Connection, test_db: CockroachSettings, end: str
) -> None:
    """If a transaction on other keys commits the same digest first, this one writes nothing, and sees that result."""
    await blocker.execute("INSERT INTO kvcore_results VALUES (%s, 1, 'first')", [DIGESTS[0]])
    seen: list[bytes | None] = []

    def decide(snapshot: Snapshot) -> Commit:
        seen.append(snapshot.results.get(DIGESTS[0]))
        return Commit() if seen[-1] else Commit([put("b")], to_save(dict.fromkeys(DIGESTS, b"second")))

    task = asyncio.create_task(remote.transact(msgspec.structs.replace(locking("b"), digests=DIGESTS), decide))
    await wait_until_blocked(test_db)
    await blocker.execute(end.encode())
    await task
    saved = [result for (result,) in await query(test_db, "SELECT result FROM kvcore_results")]
    assert seen == ([None, b"first"] if end == "COMMIT" else [None])
    assert saved == ([b"first"] if end == "COMMIT" else [b"second"] * 2)
    assert await remote.versions(["b"]) == [ZERO if end == "COMMIT" else version(1)]


async def test_transactions_with_the_same_digests_do_not_deadlock(
    remote: PgwireStore, store: PgwireStore, blocker: Connection, test_db: CockroachSettings
) -> None:
    """They save their results in opposite orders, and exactly one of them commits."""
    digests = [bytes([number]) * 32 for number in range(3)]
    await blocker.execute("INSERT INTO kvcore_results VALUES (%s, 1, '')", [digests[1]])

    async def save(node: PgwireStore, key: str, order: list[bytes]) -> None:
        commit = Commit([put(key)], to_save(dict.fromkeys(order, key.encode())))
        transaction = msgspec.structs.replace(locking(key), digests=digests)
        await node.transact(transaction, lambda snapshot: Commit() if snapshot.results else commit)

    both = asyncio.gather(save(remote, "b", digests), save(store, "c", digests[::-1]))
    await wait_until_blocked(test_db, 2)
    assert await query(test_db, f"{BLOCKED} AND {blocker.info.backend_pid} = ANY (pg_blocking_pids(pid))") == [(1,)]
    await blocker.rollback()
    await both
    ((winner,),) = await query(test_db, "SELECT key FROM kvcore_entries WHERE key > 'a'")
    assert await query(test_db, "SELECT result FROM kvcore_results") == [(winner.encode(),)] * 3


async def test_a_large_commit_is_atomic(remote: PgwireStore, test_db: CockroachSettings) -> None:
    """All its statements belong to one transaction."""
    writes = [put(f"key {number}", value=random.randbytes(1 << 20)) for number in range(17)]
    await remote.transact(locking(*(write.key for write in writes)), lambda _: Commit(writes))
    assert await query(test_db, "SELECT count(*), count(DISTINCT xmin::text) FROM kvcore_entries WHERE key > 'a'") == [
        (17, 1)
    ]
    assert await remote.get([writes[-1].key]) == [writes[-1].entry]


async def test_all_writers_lock_in_the_same_order(store: PgwireStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Transactions, unconditional writes, and the purge never deadlock."""
    monkeypatch.setattr(transact, "_MIN_IDLE_TIMEOUT_MS", 30_000)  # only a deadlock causes a retry
    numbers = count(1)

    async def write(kind: int) -> None:
        keys = random.sample("aBcDéFgH😀\uffff", 6)
        writes = [put(key, next(numbers), random.choice([b"", b"", None])) for key in keys]
        if kind < 2:
            await store.apply(writes)
        elif kind == 2:
            await store.purge(version(2**90), 10)
        else:
            await store.transact(locking(*keys), lambda _: Commit(writes[:4]))

    await asyncio.gather(*(write(number % 5) for number in range(300)))
    assert store.pool().retries == 0
