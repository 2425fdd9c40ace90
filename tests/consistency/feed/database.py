"""Reads the store with SQL, and disturbs it with long transactions and late commits."""

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from random import Random
from typing import Final, LiteralString

import psycopg
from psycopg.rows import TupleRow

from deploy.servers import Database
from kvcore.testing.waiting import now_ms
from tests.consistency.feed.watchers import State

# A deferred trigger runs at commit, after the change was logged. Other transactions overtake this one.
_DELAY_COMMITS: Final = """
CREATE FUNCTION wait_at_commit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.3); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER wait_at_commit AFTER INSERT ON kvcore_entries INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.key LIKE '%/late/%') EXECUTE FUNCTION wait_at_commit();
"""
_INSERT: Final = (
    """INSERT INTO kvcore_entries (key, version, value, media_type) VALUES (%s, %s, '"sql"', 'application/json')"""
)


@dataclass(frozen=True)
class Sql:
    """Direct access to the database `name`."""

    server: Database
    name: str

    @property
    def is_postgresql(self) -> bool:
        """Whether triggers write the log."""
        return self.server.kind == "postgresql"

    async def execute(self, statements: LiteralString) -> None:
        """Run statements in one transaction."""
        async with await self._connect() as connection:
            await connection.execute(statements)

    async def stored(self, prefixes: tuple[str, ...]) -> dict[str, State]:
        """Return all keys with these prefixes, including tombstones."""
        states = {}
        async with await self._connect() as connection:
            for prefix in prefixes:
                rows = await connection.execute(
                    "SELECT key, version, value FROM kvcore_entries WHERE key LIKE %s", [f"{prefix}%"]
                )
                for key, version, value in await rows.fetchall():
                    states[key] = State(version, value is None, value and json.loads(value))
        return states

    @asynccontextmanager
    async def late_commits(self) -> AsyncIterator[None]:
        """On PostgreSQL, delay the commit of each key that contains `/late/`."""
        if self.is_postgresql:
            await self.execute(_DELAY_COMMITS)
        try:
            yield
        finally:
            if self.is_postgresql:
                await self.execute("DROP FUNCTION wait_at_commit CASCADE")

    async def hold_transactions(self, random: Random, counts: Counter[str]) -> None:
        """Keep transactions of another application open for up to two minutes each, until cancelled."""
        while True:
            try:
                async with await self._connect() as connection:
                    await connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")  # keeps its snapshot
                    await connection.execute("SELECT count(*) FROM kvcore_migrations")
                    if self.is_postgresql:
                        await connection.execute("SELECT txid_current()")  # takes an id, as a write does
                    counts["long transactions"] += 1
                    for _ in range(random.randint(5, 120)):
                        await connection.execute("SELECT pg_sleep(1)")  # keeps the transaction open
            except psycopg.OperationalError:
                await asyncio.sleep(0.5)  # the database is down

    async def write_slowly(self, key: str, random: Random, counts: Counter[str]) -> None:
        """Insert a key, and commit or roll back up to three seconds later."""
        try:
            async with await self._connect() as connection:
                await connection.execute(_INSERT, [key, f"{now_ms():012x}{0:012x}"])
                counts["long transactions on kv"] += 1
                await asyncio.sleep(random.uniform(0.5, 3))  # lets other commits overtake this one
                if random.random() < 0.3:
                    await connection.rollback()
        except psycopg.OperationalError:
            await asyncio.sleep(0.5)  # the database is down

    async def _connect(self) -> psycopg.AsyncConnection[TupleRow]:
        node = self.server.nodes[0]
        return await psycopg.AsyncConnection.connect(
            host=node.host, port=node.port, user=self.server.user, password=self.server.password, dbname=self.name
        )
