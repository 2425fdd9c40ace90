"""Calls that the tests of this folder make."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from psycopg.rows import TupleRow
from psycopg.sql import SQL, Identifier

from kvcore.backends.key_range import KeyRange
from kvcore.backends.transactions import Commit, Transaction
from kvcore.errors import UnavailableError
from kvcore.model import Entry, Mutation
from kvcore.testing import eventually
from kvcore.testing.samples import version
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.store import PgwireStore
from kvcore_store_cockroach.target import Target
from tests.plugins.store_cockroach.external import URL, database_kind

postgresql_only = pytest.mark.skipif(database_kind() != "postgresql", reason="this needs PostgreSQL itself")
local_only = pytest.mark.skipif(bool(URL), reason="this needs control over the servers")


async def query(settings: PgwireSettings, text: str) -> list[TupleRow]:
    """Run statements on a new connection, and return the rows of the last one."""
    async with await connect(settings, Target.from_settings(settings).hosts[0]) as connection:
        return (await connection.run_script(text))[-1]


async def empty_the_store(settings: PgwireSettings) -> None:
    """Remove all entries and fences, and reset the horizon."""
    async with await connect(settings, Target.from_settings(settings).hosts[0]) as connection:
        script = SQL(
            "DELETE FROM {0}.kvcore_entries WHERE key > ''; DELETE FROM {0}.kvcore_fences WHERE version > '';"
            " UPDATE {0}.kvcore_store SET horizon = repeat('0', 24) WHERE id = 0"
        )
        await connection.execute(script.format(Identifier(connection.schema)))


def put(key: str, number: int = 1, value: bytes | None = b"value") -> Mutation:
    """Return a write."""
    return Mutation(key, Entry(version(number), value))


def locking(*keys: str) -> Transaction:
    """Return a transaction that reads these keys and may write them."""
    return Transaction(keys=sorted(keys), value_keys=frozenset(keys), max_bytes=64 << 20)


def calls(store: PgwireStore) -> list[Callable[[], Coroutine[Any, Any, object]]]:
    """Return one call of each kind."""
    return [
        store.ping,
        lambda: store.get(["key"]),
        lambda: store.apply([put("key")]),
        lambda: store.scan(KeyRange(), 1),
        lambda: store.purge(version(0), 1),
        lambda: store.add_prefix_fence("fenced/", version(1)),
        lambda: store.transact(locking("locked", "missing"), lambda _: Commit([put("locked")])),
    ]


async def fill_pool(store: PgwireStore) -> None:
    """Make the store open all its connections."""

    async def is_full() -> bool:
        await asyncio.gather(*(store.get(["key"]) for _ in range(20)))
        return store.pool().open == store.pool().limit

    await eventually(is_full, timeout_s=30, what="the pool is full")


async def assert_unavailable(store: PgwireStore, reason: str) -> None:
    """Assert that the store soon refuses every call for a reason, and that nothing was done."""
    for call in calls(store):
        with pytest.raises(UnavailableError, match=reason) as caught:
            async with asyncio.timeout(20):
                await call()
        assert caught.value.outcome == "not-applied"
