"""Fences that are added while writes are running."""

import asyncio
from typing import Any

import pytest

from kvcore.backends.key_range import KeyRange
from kvcore.backends.transactions import Commit
from kvcore.errors import ClockSkewError
from kvcore.model import ApplyResult, ApplyStatus, Entry, Mutation, successor
from kvcore.testing import eventually
from kvcore.testing.samples import version
from kvcore_store_cockroach import CockroachSettings
from kvcore_store_cockroach.connection import Connection, connect
from kvcore_store_cockroach.store import PgwireStore
from tests.plugins.store_cockroach.calls import locking, postgresql_only, put

BLOCKED = "SELECT 1 FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))"


@postgresql_only
async def test_a_fence_waits_for_writes_that_cannot_see_it(
    test_db: CockroachSettings, store: PgwireStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A listing after the fence finds their keys; the fence blocks no other write, and does not wait for a dump."""
    run = Connection.run
    statements: list[str] = []

    async def record_run(connection: Connection, name: str, parameters: Any = None, **options: bool) -> Any:
        statements.append(name)
        return await run(connection, name, parameters, **options)

    async def is_blocked() -> bool:
        return bool(await (await blocker.execute(BLOCKED)).fetchall())

    async def has_polled() -> bool:
        return fence.done() or statements.count("writers") > 2

    monkeypatch.setattr(Connection, "run", record_run)
    await store.apply([put("a")])
    async with (
        await connect(test_db, test_db.hosts[0]) as blocker,
        await connect(test_db, test_db.hosts[0]) as dump,
        asyncio.timeout(30),
    ):
        await dump.execute("BEGIN; LOCK TABLE kvcore_entries, kvcore_fences IN ACCESS SHARE MODE")
        await blocker.execute("BEGIN; SELECT FROM kvcore_entries FOR UPDATE")
        write = asyncio.create_task(store.apply([put("a", 2), put("p/early", 2)]))
        await eventually(is_blocked)
        fence = asyncio.create_task(store.add_prefix_fence("p/", version(5)))
        await eventually(has_polled)
        results = await store.apply([put("p/late", 2), put("other", 2)])
        assert [result.status for result in results] == [ApplyStatus.SUPERSEDED, ApplyStatus.APPLIED]
        assert not fence.done()
        await blocker.execute("COMMIT")
        await fence
        assert [item.key for item in (await store.scan(KeyRange().with_prefix("p/"), 10)).items] == ["p/early"]
        await write


@pytest.mark.parametrize("concurrent_change", ["deletion", "write"])
async def test_a_write_passes_a_fence_only_while_its_key_exists(
    store: PgwireStore, monkeypatch: pytest.MonkeyPatch, concurrent_change: str
) -> None:
    """The key may change after the first statement has met the fence. Only a deletion stops the write."""
    stored, newer = successor(version(1), version(6)), successor(version(1), version(9))
    await store.apply([Mutation("key", Entry(stored, b""))])
    await store.add_prefix_fence("k", version(8))
    transact = store.transact
    changes = [Mutation("key", Entry(newer, b"" if concurrent_change == "write" else None))]

    async def transact_after_change(*arguments: Any) -> None:
        await transact(locking("key"), lambda _: Commit([changes.pop()]))
        await transact(*arguments)

    monkeypatch.setattr(store, "transact", transact_after_change)
    assert await store.apply([put("key", 2)]) == [
        ApplyResult(ApplyStatus.SUPERSEDED, version(8), stopped_by="prefix_fence")
        if concurrent_change == "deletion"
        else ApplyResult(ApplyStatus.APPLIED, version(2))
    ]
    assert not changes


async def test_a_fence_from_the_future_is_refused(store: PgwireStore) -> None:
    """It would stop the writes of all nodes whose clocks are right."""
    with pytest.raises(ClockSkewError):
        await store.add_prefix_fence("", version(2**95))
    assert [result.status for result in await store.apply([put("key", 1)])] == [ApplyStatus.APPLIED]
