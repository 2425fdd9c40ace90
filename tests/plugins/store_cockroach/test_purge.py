"""The purge: its limits, clocks, locks and indexes."""

import asyncio
import time
from types import SimpleNamespace

import pytest
from psycopg.types.numeric import Int8

from kvcore.backends.store import PurgeResult
from kvcore.backends.transactions import Commit
from kvcore.model import ZERO, ApplyStatus, Entry, Mutation, version_at
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import read_snapshot, to_save, transact
from kvcore.testing.waiting import eventually, now_ms
from kvcore_store_cockroach import CockroachSettings, purge
from kvcore_store_cockroach.apply import build_entry_parameters
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.store import PgwireStore
from tests.plugins.store_cockroach.calls import postgresql_only, put, query

EXPIRED = Entry(version(1), bytes(1000), expires_at_ms=1)


async def test_a_call_frees_a_limited_number_of_bytes(store: PgwireStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """It stops after the value that reaches the limit, and says that there is more."""
    monkeypatch.setattr(purge, "_MAX_BYTES", 1500)
    await store.apply([Mutation(key, EXPIRED) for key in "abc"])
    assert [await store.purge(ZERO, 10) for _ in range(3)] == [
        PurgeResult(2, True),
        PurgeResult(1, False),
        PurgeResult(0, False),
    ]


async def test_only_a_sweep_searches_from_the_start(store: PgwireStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other purges free what has just expired, and leave a value that expired long ago to the next sweep."""
    for interval_s in (0, 3600):
        monkeypatch.setattr(purge, "_SWEEP_INTERVAL_S", interval_s)
        await store.purge(ZERO, 10)
    recent = Entry(version(1), b"value", expires_at_ms=now_ms())
    await store.apply([Mutation("old", EXPIRED), Mutation("recent", recent)])
    assert (await store.purge(ZERO, 10)).removed == 1
    store._purger._next_sweep_at = 0
    assert (await store.purge(ZERO, 10)).removed == 1


@pytest.mark.parametrize("skew_s", [8 * 86_400, -8 * 86_400], ids=["ahead", "behind"])
async def test_results_expire_by_the_clock_of_the_database(
    store: PgwireStore, test_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch, skew_s: int
) -> None:
    """A node with a wrong clock saves them for their TTL, and removes only the expired ones, up to each limit."""
    digests, node_ms = [bytes([number]) * 16 for number in range(20)], now_ms() + 1000 * skew_s
    results = to_save(dict.fromkeys(digests[::2], b""), 0) | to_save(dict.fromkeys(digests[1::2], b""), 600)
    with monkeypatch.context() as patch:
        patch.setattr(time, "time_ns", lambda: node_ms * 1_000_000)
        await transact(store, ["key"], lambda _: Commit(results=results), digests)
        assert [(await store.purge(version_at(node_ms), 4)).removed for _ in range(4)] == [4, 4, 2, 0]
    assert sorted((await read_snapshot(store, ["key"], digests)).results) == digests[1::2]
    ((expires_at_ms,),) = await query(test_db, "SELECT max(expires_at_ms) FROM kvcore_results")
    assert abs(expires_at_ms - now_ms() - 600_000) < 30_000


@pytest.mark.parametrize(("node_ms", "expires_at_ms"), [(1 << 47, 1 << 46), (1, 2)], ids=["ahead", "behind"])
async def test_a_wrong_clock_destroys_no_value(
    store: PgwireStore, monkeypatch: pytest.MonkeyPatch, node_ms: int, expires_at_ms: int
) -> None:
    """The node and the database must agree that it has expired."""
    monkeypatch.setattr(purge, "time", SimpleNamespace(time_ns=lambda: node_ms * 1_000_000))
    await store.apply([Mutation("key", Entry(version(1), b"value", expires_at_ms=expires_at_ms))])
    assert await store.purge(version_at(node_ms), 10) == PurgeResult(0, False)


@postgresql_only
async def test_a_purge_skips_locked_rows(test_db: CockroachSettings, store: PgwireStore) -> None:
    """It never waits for a writer or another purge, so it cannot deadlock with them."""
    await store.apply([Mutation("expired", EXPIRED), put("deleted", value=None), put("free", value=None)])
    async with await connect(test_db, test_db.hosts[0]) as writer, writer.transaction(), asyncio.timeout(10):
        await writer.execute("SELECT FROM kvcore_entries WHERE key <> 'free' FOR UPDATE")
        assert await store.purge(version_at(10), 10) == PurgeResult(1, False)


@postgresql_only
async def test_a_tombstone_stays_until_older_writes_have_ended(test_db: CockroachSettings, store: PgwireStore) -> None:
    """A write has read the horizon, and waits for another row. It must still find the tombstone afterwards."""

    async def is_blocked() -> bool:
        return bool(await (await blocker.execute("SELECT FROM pg_locks WHERE NOT granted")).fetchall())

    await store.apply([put("a"), put("deleted", 5, value=None)])
    async with await connect(test_db, test_db.hosts[0]) as blocker, asyncio.timeout(30):
        await blocker.execute("BEGIN; SELECT FROM kvcore_entries WHERE key = 'a' FOR UPDATE")
        write = asyncio.create_task(store.apply([put("a", 2), put("deleted", 2)]))
        await eventually(is_blocked)
        for _ in range(3):
            await store.purge(version_at(10), 10)
        await blocker.execute("COMMIT")
        assert [result.status for result in await write] == [ApplyStatus.APPLIED, ApplyStatus.SUPERSEDED]
    assert await store.purge(version_at(10), 10) == PurgeResult(1, False)
    assert await store.get(["deleted"]) == [None]


@postgresql_only
async def test_an_overwrite_changes_no_index(
    test_db: CockroachSettings, store: PgwireStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Overwrites are HOT updates, also those of a transaction."""
    await store.apply([put("key")])
    async with await connect(test_db, test_db.hosts[0]) as connection, connection.transaction():
        monkeypatch.setattr(store._database, "run", lambda name, parameters, **_: connection.run(name, parameters))
        await store.apply([put("key", 2, value=b"second")])
        await connection.run("write_locked", build_entry_parameters([put("key", 3, b"third")], Int8(0)))
        cursor = await connection.execute("SELECT pg_stat_get_xact_tuples_hot_updated('kvcore_entries'::regclass)")
        assert await cursor.fetchall() == [(2,)]
