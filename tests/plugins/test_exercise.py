"""`kvctl doctor --exercise` reaches the statements of the SQL stores, and names those that are broken."""

import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from deploy.servers import Database
from kvcore.cli.exercise.steps import STEPS
from kvcore.client import Client
from kvcore.plugin import Capability
from kvcore_queue_memory import MemoryQueue
from kvcore_store_cockroach import sql as pgwire_sql
from kvcore_store_cockroach.connection import Connection
from kvcore_store_sqlite import sql as sqlite_sql
from tests.plugins.store_cockroach.calls import local_only, postgresql_only
from tests.plugins.store_cockroach.disguise import disguise_as_cockroachdb
from tests.support.kvctl import kvctl

# The statements that no client can trigger, by what runs them instead.
SQLITE_NOT_FOR_CLIENTS = {
    "a write of another client while a node with a queue reads the feed": "expiring",
    "opening the file": "prepare",
    "kvctl sqlite": "census check check_records check_versions new_backup_series salvage_prepare",
    "damage, or a full disk": "reindex shorten_log",
    "the end of the retention": "trim_log",
}
PGWIRE_NOT_FOR_CLIENTS = {
    "a write of another client while a node with a queue reads the feed": "expiring",
    "parts of other statements": "dangers log",
    "connecting": "connection_limit identity layout may_log may_use server_info server_version session system_id timeline",
    "kvctl store": "accept applied_migrations columns own_schemas public_grants record_migration visible",
    "the doctor's checks of servers": "long_transactions privileges replication",
    "a failover, or a server with limits": "log_watermarks_without_wal mark_replaced stalled",
    "a node that freezes": "end_frozen",
    "the timers of a node": "purge_reports save_report",
    "the end of the retention": "raise_horizon trim_log",
    "ranges without an end, while a client's ranges end before the history": "scan_rest scan_rest_reverse",
}


def list_statements(folder: Path) -> set[str]:
    """Return the names of the statements in a folder."""
    return {file.stem for file in folder.glob("*.sql")}


def list_exempt(names_by_reason: dict[str, str]) -> set[str]:
    """Return the names of the statements that no client can trigger."""
    return set(" ".join(names_by_reason.values()).split())


def recording(function: Callable[..., Any], names: set[str]) -> Callable[..., Any]:
    """Return a function that also adds its first string argument to `names`."""

    def record(*arguments: Any, **keywords: Any) -> Any:
        names.add(next(argument for argument in arguments if isinstance(argument, str)))
        return function(*arguments, **keywords)

    return record


class TestSqlite:
    """A node on SQLite. It has a queue, because only then does a deletion by prefix add a fence."""

    @pytest.fixture
    def kvcore_config(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
        """Return the settings of the node. A node on SQLite uses only a queue that claims to be durable."""
        monkeypatch.setattr(MemoryQueue, "capabilities", MemoryQueue.capabilities | {Capability.DURABLE})
        store = {"backend": "sqlite", "deadline_s": 8.0, "sqlite": {"path": str(tmp_path / "kvcore.db")}}
        return {"profile": "memory", "store": store}

    def test_it_reaches_every_statement(self, kvcore_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
        """A new statement needs a step of the self-test, or a reason in `SQLITE_NOT_FOR_CLIENTS`."""
        reached: set[str] = set()
        statement = sqlite_sql.statement
        for name, module in list(sys.modules.items()):
            if name.startswith("kvcore_store_sqlite.") and vars(module).get("statement") is statement:
                monkeypatch.setattr(module, "statement", recording(statement, reached))

        result = kvctl("doctor", "--exercise", "--url", kvcore_url)

        assert result.exit_code == 0, result.output
        assert (
            list_statements(Path(sqlite_sql.__file__).parent) - reached - list_exempt(SQLITE_NOT_FOR_CLIENTS) == set()
        )


@postgresql_only
@local_only
class TestPgwire:
    """A node on PostgreSQL, which gets either dialect."""

    @pytest.fixture
    def kvcore_config(self, database: Database, dialect: str) -> Iterator[dict[str, Any]]:
        """Yield the settings of the node."""
        name = database.create_database()
        # With SERIALIZABLE, a transaction that reads a whole table would conflict with every writer.
        database.execute(f"ALTER DATABASE {name} SET enable_seqscan = off")
        login = {"hosts": database.hosts, "database": name, "username": database.user, "password": database.password}
        store = {"backend": "postgres", "postgres": login}

        with disguise_as_cockroachdb() if dialect == "cockroachdb" else nullcontext():
            yield {"store": store, "cache": {"backend": "none"}}
        database.drop_database(name)

    @pytest.mark.parametrize("dialect", ["cockroachdb", pytest.param("postgresql", marks=pytest.mark.slow)])
    def test_it_reaches_every_statement(self, kvcore_url: str, dialect: str, monkeypatch: pytest.MonkeyPatch) -> None:
        """A new statement needs a step of the self-test, or a reason in `PGWIRE_NOT_FOR_CLIENTS`."""
        reached: set[str] = set()
        for method in ("run", "bind"):
            monkeypatch.setattr(Connection, method, recording(getattr(Connection, method), reached))

        result = kvctl("doctor", "--exercise", "--url", kvcore_url)

        assert result.exit_code == 0, result.output
        folder = Path(pgwire_sql.__file__).parent
        statements = list_statements(folder) | list_statements(folder / dialect)
        assert statements - reached - list_exempt(PGWIRE_NOT_FOR_CLIENTS) == set()

    @pytest.mark.slow
    @pytest.mark.parametrize("dialect", ["cockroachdb"])
    @pytest.mark.parametrize(
        ("broken", "step"),
        [
            ("scan_reverse", "listings"),
            ("fence", "deletion by prefix"),
            ("purge_results", "expiry"),
            ("insert_results", "idempotency keys"),
        ],
    )
    def test_it_names_a_broken_statement(
        self, kvcore_url: str, kvcore_client: Client, monkeypatch: pytest.MonkeyPatch, broken: str, step: str
    ) -> None:
        """The report has the step, the statement and the server's reason. No key stays."""

        def statement(name: str, kind: str = "PostgreSQL") -> str:
            return "SELECT no_such_function();" if name == broken else pgwire_sql.statement(name, kind)

        monkeypatch.setattr("kvcore_store_cockroach.connection.statement", statement)
        monkeypatch.setattr("kvcore.cli.exercise.runner.STEPS", {step: STEPS[step]})  # each failure takes seconds

        result = kvctl("doctor", "--exercise", "--url", kvcore_url)

        assert result.exit_code == 1
        reason = result.stdout.partition(f"error    {step}: a request has failed\n")[2].partition("\n")[0]
        assert f"in {broken}.sql: function no_such_function() does not exist" in reason, result.stdout
        assert list(kvcore_client.keys()) == []
