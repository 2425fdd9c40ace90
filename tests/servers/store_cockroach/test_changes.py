"""The change log: long transactions, upgrades, and what `kvctl doctor` says."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import ClassVar

import msgspec
import pytest

from deploy.servers import database_class
from kvcore.backends import Factory, Finding, RecordId, Store
from kvcore.errors import UnavailableError
from kvcore.testing import eventually
from kvcore.testing.store_changes import ChangeLogTests
from kvcore_store_cockroach import CockroachSettings, kvcore_stores
from kvcore_store_cockroach.connection import Server, connect
from kvcore_store_cockroach.diagnosis import diagnose
from kvcore_store_cockroach.schema import migrate, migrations, start_feed
from kvcore_store_cockroach.sql import statement
from kvcore_store_cockroach.store import CockroachStore, open_cockroach
from tests.servers.store_cockroach.calls import put

Execute = Callable[[str], Awaitable[None]]
PLAIN_WRITE = "INSERT INTO kv VALUES (%s, '000000000000000000000001', 'x', '', NULL)"
"""A write of a program that does not know of the log."""
postgresql_only = pytest.mark.skipif(
    database_class().kind != "postgresql", reason="this is about PostgreSQL's triggers"
)


async def logged(store: CockroachStore) -> set[str]:
    """Return all keys in the log."""
    ids = [RecordId(lane, n + 1) for lane, end in enumerate((await store.log_ends()).numbers) for n in range(end)]
    return {key for record in await store.log_records(ids) for key in record or ["a gap"]}


async def findings(settings: CockroachSettings) -> list[Finding]:
    """Return the findings about the feed."""
    return [one for one in (await diagnose(settings)).findings if one.about == "change feed"]


@postgresql_only
@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
async def test_an_open_transaction_holds_nothing_back(own: CockroachSettings, store: CockroachStore, end: str) -> None:
    """Later writes appear at once. Its own write appears when it commits, and leaves no gap otherwise."""
    async with await connect(own, own.hosts[0]) as slow:
        await slow.execute("BEGIN")
        await slow.execute(PLAIN_WRITE, ["slow"])
        await store.apply([put("fast")])
        assert await logged(store) == {"fast"}
        await slow.execute(end)
    await store.apply([put("last")])
    assert await logged(store) == {"fast", "last"} | ({"slow"} if end == "COMMIT" else set())


@postgresql_only
async def test_truncating_the_log_changes_its_epoch(store: CockroachStore, execute: Execute) -> None:
    """Operators do this to expire all cursors."""
    before = await store.log_ends()
    await execute("TRUNCATE changes")
    assert (await store.log_ends()).epoch != before.epoch


async def test_an_upgrade_loses_no_write_of_an_older_version(empty: CockroachSettings) -> None:
    """PostgreSQL logs these writes. On CockroachDB, the feed starts only after the older version has gone."""
    async with await connect(empty, empty.hosts[0]) as old:
        await old.execute("SET application_name = 'kvcore'")
        for name, script in list(migrations(old.server).items())[:3]:
            await old.execute(script)
            await old.run("record", {"name": name})
        await old.execute(PLAIN_WRITE, ["before"])
        await migrate(empty)
        await old.execute(PLAIN_WRITE, ["old"])
        async with open_cockroach(empty) as store:
            await store.apply([put("new")])
            assert None not in await store.get(["before", "old", "new"])
            if old.server.kind == "PostgreSQL":
                assert await logged(store) == {"old", "new"}
            else:
                assert (await store.log_ends()).incomplete == (await findings(empty))[0].remedy
                with pytest.raises(UnavailableError, match="older nodes"):
                    await start_feed(empty)
                await old.execute("SET application_name = 'gone'")
            await start_feed(empty)
            assert not (await store.log_ends()).incomplete


@postgresql_only
@pytest.mark.slow
async def test_doctor_names_what_holds_the_feed_back(own: CockroachSettings, execute: Execute) -> None:
    """It names the program that locks a table, and a disabled trigger."""
    async with await connect(own, own.hosts[0]) as other:
        await other.execute("SET application_name = 'nightly report'; BEGIN; LOCK TABLE changes")
        (found,) = await eventually(lambda: findings(own))
        assert "nightly report" in found.evidence
        assert f"pg_terminate_backend({other.info.backend_pid})" in found.remedy
    await execute("ALTER TABLE kv DISABLE TRIGGER log_updates")
    assert [one.level for one in await findings(own)] == ["error"]


@postgresql_only
class TestStatementsForCockroach(ChangeLogTests):
    """PostgreSQL can run them too, so they are tested on machines without CockroachDB."""

    factory: ClassVar[Factory[Store]] = next(iter(kvcore_stores()))

    @pytest.fixture
    async def settings(
        self, own: CockroachSettings, execute: Execute, monkeypatch: pytest.MonkeyPatch
    ) -> msgspec.Struct:
        """Return the settings of a database with lanes in a table, and without triggers."""
        scripts = migrations(Server("CockroachDB", (21, 2)))
        await execute(f"DROP FUNCTION kvcore_log_changes CASCADE; {scripts['0006_lanes']} {scripts['0007_lane_rows']}")
        await execute("INSERT INTO kvcore_migrations (name) VALUES ('0005_feed_breaking')")
        monkeypatch.setattr(
            "kvcore_store_cockroach.connection.statement", lambda name, *_: statement(name, "CockroachDB")
        )
        return own
