"""The commands that `kvctl doctor` advises repair what it has found."""

import re
import shutil
from collections.abc import Awaitable, Callable, Iterator

import pytest
from msgspec.structs import replace

from deploy.servers import PostgresServer
from deploy.servers.process import wait_until
from kvcore.backends.factory import Finding
from kvcore.system.secret import Secret
from kvcore.testing import eventually
from kvcore_store_cockroach import CockroachSettings, PostgresSettings
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.doctor import diagnose
from kvcore_store_cockroach.schema import migrate
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.store import open_store
from kvcore_store_cockroach.target import Target
from tests.plugins.store_cockroach.calls import local_only, postgresql_only, put
from tests.support.fixtures import required

pytestmark = [postgresql_only, pytest.mark.slow]


async def problems(settings: PgwireSettings) -> list[Finding]:
    """Return the warnings and errors."""
    return [finding for finding in (await diagnose(settings)).findings if finding.level != "ok"]


async def repair(settings: PgwireSettings, admin: PgwireSettings) -> None:
    """Run the commands of the only remedy, and check that all is well afterwards."""

    async def is_healthy() -> bool:
        return not await problems(settings)

    findings = await eventually(lambda: problems(settings))
    (remedy,) = {finding.remedy for finding in findings}  # each host may report the same problem
    async with await connect(admin, Target.from_settings(admin).hosts[0]) as connection:
        for command in re.findall("`(.*?)`", remedy):
            if command == "kvctl store migrate":
                await migrate(replace(admin, database=settings.database))
            else:
                await connection.execute(command)
    await eventually(is_healthy)
    async with open_store(settings) as store:
        await store.apply([put("key")])
        assert sum((await store.log_watermarks()).numbers) == 1


async def warnings(settings: PgwireSettings) -> str:
    """Return what /health would show."""
    async with open_store(settings) as store:
        await store.ping()
        return " ".join(store.warnings())


@pytest.mark.parametrize(
    ("breaking_sql", "warning"),
    [
        ("ALTER TABLE kvcore_entries SET UNLOGGED", "unlogged"),
        ("ALTER TABLE kvcore_entries DISABLE TRIGGER kvcore_log_inserts", "disabled"),
        ("DROP TRIGGER kvcore_log_inserts ON kvcore_entries", "missing"),
        ("ALTER TABLE kvcore_entries ENABLE ROW LEVEL SECURITY", "row security"),
        ("ALTER TABLE kvcore_migrations ENABLE ROW LEVEL SECURITY", None),
        ("REVOKE DELETE ON kvcore_entries FROM {0.username}", None),
        ("REVOKE USAGE ON SCHEMA public FROM PUBLIC", None),
        ("REVOKE CONNECT ON DATABASE {0.database} FROM PUBLIC", None),
        ("ALTER DATABASE {0.database} SET default_transaction_read_only = on", None),
    ],
)
async def test_remedies_for_the_database(
    test_db: CockroachSettings,
    unprivileged: CockroachSettings,
    execute: Callable[[str], Awaitable[None]],
    breaking_sql: str,
    warning: str | None,
) -> None:
    """What a ping survives is also a warning of the store."""
    await execute(breaking_sql.format(unprivileged))
    assert warning is None or warning in await warnings(unprivileged)
    await repair(unprivileged, test_db)
    assert not await warnings(unprivileged)


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    """Yield a server whose configuration may be changed."""
    with required(PostgresServer) as server:
        yield server


@local_only
async def test_the_remedy_for_a_missing_database(shared_db: CockroachSettings) -> None:
    """It creates the database and the tables."""
    await repair(replace(shared_db, database="Not there"), shared_db)


@local_only
@pytest.mark.parametrize("name", ["fsync", "full_page_writes"])
@pytest.mark.servers
async def test_unsafe_storage_settings_are_reported(server: PostgresServer, name: str) -> None:
    """The operator can declare that the storage does not need them."""
    settings = PostgresSettings(url=Secret(server.url(server.create_database())))
    await migrate(settings)
    server.execute(f"ALTER SYSTEM SET {name} = off")
    server.execute("SELECT pg_reload_conf()")
    assert name in await eventually(lambda: warnings(settings))
    assert not await warnings(replace(settings, trust_storage=True))
    await repair(settings, settings)


@local_only
@pytest.mark.servers
async def test_a_standby_is_healthy_beside_its_primary() -> None:
    """Asynchronous replication is a warning, and a second primary is an error."""
    with required(PostgresServer) as primary, PostgresServer() as standby:
        admin = PostgresSettings(url=Secret(primary.url()))
        await migrate(admin)
        for node in (*primary.nodes, *standby.nodes):
            node.stop()
        source, data = (group.nodes[0].folder / "data" for group in (primary, standby))
        shutil.rmtree(data)
        shutil.copytree(source, data)
        (data / "standby.signal").touch()
        (data / "postgresql.auto.conf").write_text(f"primary_conninfo = '{primary.url()}'\n")
        for path in (data, *data.rglob("*")):
            shutil.chown(path, source.stat().st_uid)
        standby.password = primary.password
        primary.start()
        standby.start()
        wait_until(lambda: bool(primary.execute("TABLE pg_stat_replication")), timeout_s=30, what="replication")
        both = PostgresSettings(url=Secret(primary.url().replace("@", f"@{standby.hosts[0]},")))
        assert [finding.level for finding in (await diagnose(both)).findings] == ["ok", "ok", "warning"]
        await repair(both, admin)
        primary.execute("ALTER SYSTEM RESET synchronous_standby_names")
        primary.execute("SELECT pg_reload_conf()")
        standby.execute("SELECT pg_promote()")
        assert "primaries" in (await problems(both))[-1].summary
