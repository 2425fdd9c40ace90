"""The README lists what has never run on CockroachDB. Here, PostgreSQL runs as much of that as it can."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest
from msgspec.structs import replace

from kvcore.backends import Commit, IdentityTracker, KeyRange, RecordId
from kvcore.model import ZERO
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import to_save
from kvcore_store_cockroach import CockroachSettings, sql
from kvcore_store_cockroach.connection import Connection, Server
from kvcore_store_cockroach.doctor import diagnose
from kvcore_store_cockroach.schema import migrate
from kvcore_store_cockroach.servers import accept
from kvcore_store_cockroach.store import open_store
from tests.plugins.store_cockroach.calls import calls, locking, postgresql_only, put

README = Path(__file__).parents[3] / "plugins/store_cockroach/README.md"
INDEX_HINT = "@kvcore_entries_live"
FOLDER = Path(sql.__file__).parent
STATEMENTS = {
    path.relative_to(FOLDER).with_suffix("").as_posix().removeprefix("cockroachdb/")
    for path in FOLDER.rglob("*.sql")
    if path.parent.name != "postgresql"
} - {"log"}  # a part of other statements


def listed(row: str) -> set[str]:
    """Return the statements in a row of the README's table."""
    (line,) = (line for line in README.read_text("utf-8").splitlines() if line.startswith(f"| {row}"))
    return set(re.findall("`(.*?)`", line))


def is_shared(name: str) -> bool:
    """Return True if both servers get the same text."""
    return (
        (FOLDER / f"{name}.sql").is_file()
        and "cockroachdb" not in name
        and (sql.statement(name, "CockroachDB") == sql.statement(name, "PostgreSQL"))
    )


def test_the_readme_lists_every_statement() -> None:
    """It says which have the same text on both servers."""
    shared = set(filter(is_shared, STATEMENTS))
    assert listed("the same text") == shared
    assert listed("a text for CockroachDB") == STATEMENTS - shared


async def use_everything(settings: CockroachSettings) -> None:
    """Migrate, use the store, and run the doctor."""
    runs = await asyncio.gather(*(migrate(settings) for _ in range(3)))
    assert sorted(name for run in runs for name in run) == ["0001_initial", "0001_partitions"]
    server, zone = (await diagnose(settings)).findings
    assert (server.level, zone.level, zone.evidence) == ("ok", "warning", "gc.ttlseconds = 14400")
    async with open_store(settings) as store:
        for call in calls(store):
            await call()
        await store.transact(locking("key"), lambda _: Commit([put("key", 2)], to_save({bytes(16): b"result"})))
        await store.apply([put("key")])  # superseded
        assert await store.versions(["key", "locked", "missing"]) == [version(2), version(1), ZERO]
        assert sum((await store.log_watermarks()).numbers) == 3
        for key_range in (KeyRange(), KeyRange().with_prefix("k")):
            await store.scan(key_range, 1)
            await store.scan(replace(key_range, reverse=True), 1)
        for log_call in (store.log_headers, store.log_records, store.trim_log):
            await log_call([RecordId(0, 1)])
        await store.purge(version(2**90), 10)  # the fence
        await store.save_report("process", b"report")
        await store.reports()
        await store.purge_reports(0)
        await store.servers()
    await accept(settings, IdentityTracker())


@postgresql_only
@pytest.mark.slow
async def test_the_readme_lists_what_no_test_runs(
    empty_db: CockroachSettings, execute: Callable[[str], Awaitable[None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The plugin takes PostgreSQL for CockroachDB. Every file runs, and only the listed commands are unknown."""
    await execute('CREATE DOMAIN string AS text COLLATE "C"')
    used: set[str] = set()
    commands: dict[str, bool] = {}  # whether PostgreSQL knows it
    statement, run = sql.statement, Connection.execute

    def record_statement(name: str, kind: str = "PostgreSQL") -> str:
        used.add(name)
        text = statement(name, kind)
        if INDEX_HINT in text:
            commands[INDEX_HINT] = False
        return text.replace(INDEX_HINT, "")

    async def skip_unknown_variables(connection: Connection, query: Any, *arguments: Any, **keywords: Any) -> Any:
        if isinstance(query, str) and query.startswith("SHOW ZONE"):
            commands["SHOW ZONE"] = False
            return await run(connection, "SELECT 'RANGE default', 'ALTER RANGE default ... gc.ttlseconds = 14400'")
        if not (command := re.match(r"SET \w+", query if isinstance(query, str) else query.as_string())):
            return await run(connection, query, *arguments, **keywords)
        try:
            await run(connection, query)
        except psycopg.errors.UndefinedObject:
            commands[command[0]] = False
        else:
            commands[command[0]] = True
        return None

    monkeypatch.setattr(Server, "parse", lambda _: Server("CockroachDB", (99,)))
    monkeypatch.setattr(Connection, "execute", skip_unknown_variables)
    monkeypatch.setattr("kvcore_store_cockroach.connection.statement", record_statement)
    await use_everything(empty_db)
    assert used == {name for name in STATEMENTS if not name.startswith("migrations/")}
    assert {command for command, is_known in commands.items() if is_known} <= listed("commands")
    assert {command for command, is_known in commands.items() if not is_known} == listed("**no test")
