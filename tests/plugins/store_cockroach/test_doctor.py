"""What `kvctl doctor` finds, and TLS on a PostgreSQL server of its own."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import psycopg
import pytest

from deploy.servers import Database, PostgresServer
from deploy.servers.ports import free_port
from kvcore.backends.factory import Finding
from kvcore.errors import UnavailableError
from kvcore.system.secret import Secret
from kvcore_store_cockroach import CockroachSettings
from kvcore_store_cockroach.connection import Server, connect
from kvcore_store_cockroach.doctor import diagnose
from kvcore_store_cockroach.schema import migrate
from kvcore_store_cockroach.store import open_store
from tests.plugins.store_cockroach.calls import local_only, postgresql_only
from tests.support.fixtures import required

pytestmark = pytest.mark.slow

Execute = Callable[[str], Awaitable[None]]

PRINT_TLS = """
import asyncio, encodings.idna, json, os, sys
from kvcore.system.secret import Secret
from kvcore_store_cockroach import PostgresSettings
from kvcore_store_cockroach.connection import connect

async def main():
    settings = PostgresSettings(url=Secret(sys.argv[1]), **json.loads(sys.argv[2]))
    async with await connect(settings, sys.argv[3]) as connection:
        cursor = await connection.execute("SELECT ssl, client_dn FROM pg_stat_ssl WHERE pid = pg_backend_pid()")
        print(*await cursor.fetchone())

with asyncio.Runner() as runner:
    if os.geteuid() == 0:  # no folder is locked for root
        os.setuid(os.stat(".").st_uid)
    runner.run(main())
"""
"""A program that connects as the owner of its folder, and prints the server's view of TLS and the certificate."""


async def problem(settings: CockroachSettings) -> Finding:
    """Return the only finding about the first server, which must be an error with evidence and a remedy."""
    (finding,) = (await diagnose(msgspec.structs.replace(settings, hosts=settings.hosts[:1]))).findings
    assert finding.subject == f"database server {settings.hosts[0]}"
    assert finding.level == "error"
    assert finding.evidence
    assert finding.remedy
    return finding


async def test_finds_nothing_wrong_with_a_working_database(shared_db: CockroachSettings) -> None:
    """Each server is healthy, and its clock is compared."""
    diagnosis = await diagnose(shared_db)

    # On CockroachDB, the doctor mentions the licence, and warns about the default gc.ttlseconds of a new database.
    levels = [
        finding.level
        for finding in diagnosis.findings
        if finding.subject != "licence" and not finding.evidence.startswith("gc.ttlseconds")
    ]
    assert levels == ["ok"] * len(shared_db.hosts)

    assert sorted(diagnosis.ahead_ms) == sorted(shared_db.hosts)  # the servers reply in any order
    assert all(abs(ahead_ms) < 60_000 for ahead_ms in diagnosis.ahead_ms.values())


@pytest.mark.parametrize(
    ("changes", "remedy"),
    [
        ({"hosts": (f"127.0.0.1:{free_port()}",)}, "store.cockroach.hosts"),
        ({"hosts": ("no-such-host.invalid",)}, "name service"),
        ({"password": Secret("wrong-one")}, "store.cockroach.password"),
        ({"database": "nowhere"}, "CREATE DATABASE"),
        ({"tls": "require"}, "store.cockroach.tls"),
    ],
    ids=["dead", "unknown", "password", "database", "tls"],
)
@local_only
async def test_finds_wrong_settings(
    shared_db: CockroachSettings, database: Database, changes: dict[str, Any], remedy: str
) -> None:
    """The finding names the setting to change, and shows no password."""
    if "password" in changes and database.password is None:
        pytest.skip("this database has no password")
    finding = await problem(msgspec.structs.replace(shared_db, **changes))
    assert remedy in finding.remedy
    assert "wrong-one" not in repr(finding)


async def test_finds_missing_migrations_and_privileges(
    empty_db: CockroachSettings, database: Database, execute: Execute
) -> None:
    """The remedy is the command to run, and the evidence names each missing privilege."""
    assert "kvctl store migrate" in (await problem(empty_db)).remedy
    await migrate(empty_db)
    await execute(
        "CREATE USER kvcore_test_reader PASSWORD 'reader'" if database.password else "CREATE USER kvcore_test_reader"
    )
    try:
        reader = msgspec.structs.replace(
            empty_db, username="kvcore_test_reader", password=database.password and Secret("reader")
        )
        assert "GRANT" in (await problem(reader)).remedy
        await execute(
            "GRANT SELECT ON TABLE kvcore_entries, kvcore_results, kvcore_changes, kvcore_fences, kvcore_reports, "
            "kvcore_store, kvcore_migrations TO kvcore_test_reader"
        )
        finding = await problem(reader)
        assert "GRANT" in finding.remedy
        assert "DELETE on kvcore_results" in finding.evidence
        assert "SELECT" not in finding.evidence
    finally:
        await execute("DROP OWNED BY kvcore_test_reader")
        await execute("DROP USER kvcore_test_reader")


async def test_finds_databases_that_cannot_be_written(
    test_db: CockroachSettings, database: Database, execute: Execute, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Locked tables, a read-only database and one in another encoding are errors of their own."""
    if database.kind != "postgresql":
        pytest.skip("CockroachDB has none of these")
    monkeypatch.setattr("kvcore_store_cockroach.doctor._CHECK_TIMEOUT_S", 1.0)
    async with await connect(test_db, test_db.hosts[0]) as connection, connection.transaction():
        await connection.execute("LOCK TABLE kvcore_migrations")
        assert "majority" in (await problem(test_db)).remedy
    await execute(f"ALTER DATABASE {test_db.database} SET default_transaction_read_only = on")
    assert "25006" in (await problem(test_db)).evidence
    latin = f"{test_db.database}_latin"
    database.execute(f"CREATE DATABASE {latin} ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
    finding = await problem(msgspec.structs.replace(test_db, database=latin))
    database.execute(f"DROP DATABASE {latin}")
    assert "LATIN1" in finding.evidence


@pytest.mark.parametrize(
    ("version_string", "name", "is_supported"),
    [
        ("CockroachDB CCL v23.1.2 (x86_64-pc-linux-gnu, built 2023/05/25 16:10:39)", "CockroachDB v23.1.2", True),
        ("CockroachDB OSS v21.2.2-beta.1 (x86_64)", "CockroachDB v21.2.2", True),
        ("CockroachDB CCL v21.1.19 (x86_64)", "CockroachDB v21.1.19", False),
        ("PostgreSQL 15.18 (Debian 15.18-0+deb12u1) on x86_64-pc-linux-gnu", "PostgreSQL 15.18", True),
        ("PostgreSQL 17beta1 on x86_64", "PostgreSQL 17", True),
        ("PostgreSQL 14.2 on x86_64", "PostgreSQL 14.2", False),
    ],
)
def test_recognises_supported_servers(version_string: str, name: str, is_supported: bool) -> None:
    """Kind and version are read from what the server says about itself."""
    server = Server.parse(version_string)
    assert str(server) == name
    assert server.is_supported == is_supported


@pytest.fixture(scope="module")
def tls_settings(certificates: Path) -> Iterator[CockroachSettings]:
    """Yield settings for a server with a certificate that the authority `ca` has signed."""
    with required(PostgresServer) as server:
        data = server.nodes[0].folder / "data"
        for name in ("server.key", "server.crt", "ca.crt"):
            shutil.copy(certificates / name, data / name)
            shutil.copystat(data / "PG_VERSION", data / name)
            shutil.chown(data / name, data.stat().st_uid, data.stat().st_gid)
        server.execute("ALTER SYSTEM SET ssl_ca_file = 'ca.crt'")  # so the server asks for a client certificate
        server.execute("ALTER SYSTEM SET ssl = on")
        server.execute("SELECT pg_reload_conf()")
        yield CockroachSettings(
            hosts=tuple(server.hosts),
            database=server.database,
            username=server.user,
            password=Secret(server.password),
            tls="verify-full",
            tls_ca_file=str(certificates / "ca.crt"),
        )


@postgresql_only
@local_only
@pytest.mark.servers
@pytest.mark.parametrize(
    ("query", "settings", "warns"),
    [
        ("", {"tls": "prefer", "tls_cert_file": "client.crt", "tls_key_file": "public.key"}, True),
        ("", {"tls": "prefer", "tls_cert_file": "client.crt"}, True),
        ("sslmode=prefer&sslcert=client.crt&sslkey=public.key", {}, True),
        ("sslmode=prefer&sslrootcert=other.crt", {}, True),
        ("", {"tls_cert_file": "client.crt", "tls_key_file": "client.key"}, False),
        ("", {"tls": "disable", "tls_ca_file": "ca.crt"}, False),
        ("sslmode=allow", {}, False),
    ],
)
async def test_plain_text_despite_a_tls_file_is_reported_once(
    tls_settings: CockroachSettings,
    certificates: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    *,
    query: str,
    settings: dict[str, Any],
    warns: bool,
) -> None:
    """With `prefer`, libpq drops TLS if it cannot use a file, such as a key that others may read. The store works."""
    shutil.copytree(certificates, tmp_path, dirs_exist_ok=True)
    shutil.copy(tmp_path / "client.key", tmp_path / "public.key")
    (tmp_path / "client.key").chmod(0o600)
    (tmp_path / "public.key").chmod(0o644)
    monkeypatch.chdir(tmp_path)

    await migrate(tls_settings)
    host = tls_settings.hosts[0]
    url = f"postgres://{tls_settings.username}@{host},{host.replace('127.0.0.1', 'localhost')}/{tls_settings.database}"
    both_names = CockroachSettings(url=Secret(f"{url}?{query}"), password=tls_settings.password, **settings)

    async with open_store(both_names) as store:
        await asyncio.gather(*(store.get(["a"]) for _ in range(20)))
    findings = (await diagnose(both_names)).findings

    assert caplog.text.count("plain text") == warns
    assert [finding.level for finding in findings if "plain text" in finding.summary] == ["warning"] * warns


@postgresql_only
@local_only
@pytest.mark.servers
@pytest.mark.parametrize("files", [{"tls_ca_file": "other.crt"}, {"tls_cert_file": "client.crt"}], ids=str)
async def test_a_tls_file_without_a_mode_never_gives_plain_text(
    tls_settings: CockroachSettings, certificates: Path, files: dict[str, str]
) -> None:
    """The server is not of this authority, or the client certificate has no key."""
    settings = msgspec.structs.replace(tls_settings, tls=None, tls_ca_file=None)
    settings = msgspec.structs.replace(settings, **{name: str(certificates / file) for name, file in files.items()})
    with pytest.raises(psycopg.OperationalError, match="certificate"):
        await connect(settings, settings.hosts[0])


async def test_connects_only_to_trusted_servers(tls_settings: CockroachSettings, tmp_path: Path) -> None:
    """The certificate must be of a trusted authority and for the host name; the file of authorities may be replaced."""
    await migrate(tls_settings)
    for options in (
        "",
        "sslmode=require&channel_binding=require",
        f"sslmode=verify-ca&sslrootcert={tls_settings.tls_ca_file}",
    ):
        by_url = CockroachSettings(
            url=Secret(f"postgres://{tls_settings.hosts[0]}?{options}"), password=tls_settings.password
        )
        async with await connect(by_url, tls_settings.hosts[0]) as connection:
            assert connection.pgconn.ssl_in_use
    by_hosts = msgspec.structs.replace(tls_settings, tls=None, tls_ca_file=None)
    async with await connect(by_hosts, by_hosts.hosts[0]) as connection:
        assert connection.pgconn.ssl_in_use
    trusted = tmp_path / "trusted.crt"
    shutil.copy(Path(tls_settings.tls_ca_file or "").with_name("other.crt"), trusted)
    other_authority = msgspec.structs.replace(tls_settings, tls_ca_file=str(trusted))
    other_name = msgspec.structs.replace(tls_settings, hosts=(tls_settings.hosts[0].replace("127.0.0.1", "localhost"),))
    assert "store.cockroach.tls_ca_file" in (await problem(other_name)).remedy
    assert "store.cockroach.tls_ca_file" in (await problem(other_authority)).remedy
    async with open_store(other_name) as store:
        with pytest.raises(UnavailableError):
            await store.ping()
    async with open_store(other_authority) as store:
        with pytest.raises(UnavailableError):
            await store.ping()
        shutil.copy(tls_settings.tls_ca_file or "", trusted)
        assert await store.ping()


@postgresql_only
@local_only
@pytest.mark.servers
@pytest.mark.parametrize(
    ("locked", "query", "settings", "variables", "has_certificate"),
    [
        ("home", "", {}, {}, False),
        ("home", "sslmode=verify-full&sslrootcert=ca.crt", {}, {}, False),
        ("home/.postgresql", "", {}, {}, False),
        ("home", "", {"tls_cert_file": "client.crt", "tls_key_file": "client.key"}, {}, True),
        ("home", "sslcert=client.crt&sslkey=client.key", {}, {}, True),
        ("home", "", {}, {"PGSSLCERT": "client.crt", "PGSSLKEY": "client.key"}, True),
        ("home", "", {}, {"PGSERVICE": "shop", "PGSERVICEFILE": "services"}, True),
        (None, "", {}, {}, True),
        (None, "", {}, {"HOME": "missing"}, False),
        (None, "", {}, {"HOME": ""}, False),
    ],
)
def test_a_locked_home_folder_counts_as_empty(
    tls_settings: CockroachSettings,
    certificates: Path,
    tmp_path: Path,
    *,
    locked: str | None,
    query: str,
    settings: dict[str, str],
    variables: dict[str, str],
    has_certificate: bool,
) -> None:
    """The connection has TLS, and presents a client certificate from any source that the user may read."""
    shutil.copytree(certificates, tmp_path, dirs_exist_ok=True)
    (tmp_path / "client.key").chmod(0o600)
    (tmp_path / "services").write_text("[shop]\nsslcert=client.crt\nsslkey=client.key\n")
    (tmp_path / "home/.postgresql").mkdir(parents=True)
    for suffix in ("crt", "key"):
        shutil.copy(tmp_path / f"client.{suffix}", tmp_path / f"home/.postgresql/postgresql.{suffix}")

    if os.geteuid() == 0:
        for path in (tmp_path, *tmp_path.rglob("*")):
            os.chown(path, 54321, -1)  # a user without an account
    if locked:
        (tmp_path / locked).chmod(0)

    # All paths are relative, because the other user may not enter the parents of the temporary folder.
    host = tls_settings.hosts[0]
    url = f"postgres://{tls_settings.username}@{host}/{tls_settings.database}?{query}"
    assert tls_settings.password
    environment = os.environ | {"HOME": "home", "PGPASSWORD": tls_settings.password.reveal()} | variables
    command = [sys.executable, "-c", PRINT_TLS, url, json.dumps(settings), host]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    if locked:
        (tmp_path / locked).chmod(0o700)  # so that pytest can remove it

    assert done.stdout.startswith("True "), done.stderr
    assert ("CN=client" in done.stdout) == has_certificate


@postgresql_only
@local_only
@pytest.mark.servers
async def test_names_verify_ca_for_a_certificate_without_the_host_name(tls_settings: CockroachSettings) -> None:
    """Managed databases have such certificates. The remedy works."""
    await migrate(tls_settings)
    url = Secret(f"postgres://db.example:{tls_settings.hosts[0].rpartition(':')[2]}?hostaddr=127.0.0.1")
    settings = msgspec.structs.replace(tls_settings, url=url, tls=None)

    (finding,) = (await diagnose(settings)).findings
    assert '"verify-ca"' in finding.remedy

    findings = (await diagnose(msgspec.structs.replace(settings, tls="verify-ca"))).findings
    assert {finding.level for finding in findings} == {"ok"}


@postgresql_only
@local_only
@pytest.mark.parametrize(
    ("value", "changes"),
    [
        ("system", {"tls": "disable"}),
        ("system", {"url": Secret("postgres:///kvcore?sslmode=disable")}),
        ("/no/such/ca.crt", {}),
    ],
)
async def test_names_the_variable_that_has_asked_for_tls(
    shared_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch, value: str, changes: dict[str, Any]
) -> None:
    """No setting shows why the connection needs TLS, which this server lacks."""
    monkeypatch.setenv("PGSSLROOTCERT", value)
    (finding,) = (await diagnose(msgspec.structs.replace(shared_db, **changes))).findings
    assert "PGSSLROOTCERT" in finding.remedy
