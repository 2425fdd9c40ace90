"""`kvctl doctor` finds what would stop a start, and `kvctl store forget` ends the need for a plugin that is gone."""

import asyncio
import socket
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from typer.testing import Result

from deploy.servers import Database
from deploy.servers.nodes import running_node
from kvcore.config import resolve
from kvcore.errors import SettingsError
from kvcore.model import DEPENDENCY_ROWS
from kvcore.node.dependencies import write_rows
from kvcore.node.runtime import open_node
from kvcore.registry import load_plugins
from tests.support.encrypted_nodes import new_key
from tests.support.kvctl import kvctl
from tests.support.tokens import new_token, write_token_file

Settings = dict[str, str]
KEYS = "plugins.store_encryption.keys"


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Settings]:
    """Yield the settings of a store that does not exist yet."""
    if request.param == "sqlite":
        yield {"store.sqlite.path": str(tmp_path / "data/kv.db")}
        return

    database: Database = request.getfixturevalue("database")
    name = database.create_database()
    yield {"store": database.url(name)}
    database.drop_database(name)


def run(settings: Settings, *command: str) -> Result:
    """Run kvctl with these settings."""
    return kvctl(*command, *(f"--set={path}={value}" for path, value in settings.items()))


def start(settings: Settings, remember: str = "") -> str:
    """Start a node and stop it, and let its store remember a name. Return the refusal, or an empty string."""

    async def open_and_close() -> None:
        plugins = load_plugins()
        async with open_node(resolve(plugins, environment={}, flags=settings), plugins) as node:
            await node.health()
            if remember:
                await write_rows(node.tiers["store"].backend, {DEPENDENCY_ROWS + remember: True})

    try:
        asyncio.run(open_and_close())
    except SettingsError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    "lack",
    ["tokens", *(pytest.param(lack, marks=pytest.mark.slow) for lack in ["keys", "that key", "queue", "plugin"])],
)
def test_the_doctor_gives_the_refusal_of_the_start(store: Settings, tmp_path: Path, lack: str) -> None:
    """It records nothing itself, even if its settings give the dependency up."""
    tokens = {"auth.file": str(write_token_file(tmp_path, operator=new_token()))}
    earlier = {"tokens": tokens, "keys": {KEYS: new_key()}, "that key": {KEYS: new_key()}}.get(lack, {})
    assert start(store | earlier, remember={"queue": "queue", "plugin": "audit"}.get(lack, "")) == ""
    now = store | ({KEYS: new_key()} if lack == "that key" else {})

    if lack != "plugin":
        assert run(store | earlier | {"queue": "none"}, "doctor").exit_code == 0
    if lack == "tokens":
        assert run(store | {"auth.mode": "none"}, "doctor").exit_code == 0

    result = run(now, "doctor")
    assert result.exit_code == 1
    refusal = start(now)
    assert refusal
    assert refusal in result.stdout


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False])
def test_the_doctor_reads_the_store_of_a_running_or_killed_node(
    store: Settings, tmp_path: Path, is_running: bool
) -> None:
    """This is its use before a restart. The record is then only in the write-ahead log of SQLite."""
    tokens = {"auth.file": str(write_token_file(tmp_path, operator=new_token()))}
    with running_node(store | tokens) as node:
        if not is_running:
            node.kill()
        assert "protected by tokens" in run(store, "doctor").stdout
        assert run(store | tokens, "doctor").exit_code == 0


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"http.host": "0.0.0.0"}, "there are no tokens"),  # noqa: S104 - nothing listens
        ({"auth.file": "missing.toml"}, "the file does not exist"),
        ({"auth.open_metrics": "false"}, "needs a token"),
        ({"http.tls_cert_file": "missing.crt", "http.tls_key_file": "missing.key"}, "missing."),
        ({"http.host": "192.0.2.1", "auth.mode": "none"}, "does not have the address"),
    ],
)
def test_the_doctor_finds_settings_that_stop_a_start(settings: Settings, message: str) -> None:
    """These need no store."""
    result = run({"profile": "memory"} | settings, "doctor")
    assert result.exit_code == 1
    assert message in result.output


def test_the_doctor_opens_the_tracer(monkeypatch: pytest.MonkeyPatch) -> None:
    """An exporter may refuse its settings only when it is opened."""
    monkeypatch.setattr(
        "kvcore_tracing_otel.exporter.open_tracer", Mock(side_effect=SettingsError("no such collector"))
    )
    assert "no such collector" in run({"profile": "memory", "tracing.exporter": "otel"}, "doctor").stdout


def test_a_port_in_use_is_no_error() -> None:
    """The node that will be restarted has it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        result = run({"profile": "memory", "http.port": str(listener.getsockname()[1])}, "doctor")
    assert result.exit_code == 0


def test_the_doctor_of_a_worker_asks_for_a_queue_and_not_for_tokens(tmp_path: Path) -> None:
    """A worker's machine need not have the token file."""
    store = {"store.sqlite.path": str(tmp_path / "kv.db")}
    start(store, remember="tokens")
    output = run(store, "doctor", "--worker").stdout
    assert "a worker needs a queue" in output
    assert "protected by tokens" not in output


@pytest.mark.parametrize("has_log", [False, True])
def test_the_doctor_creates_no_database(tmp_path: Path, has_log: bool) -> None:
    """A log without its database stops a start."""
    if has_log:
        (tmp_path / "kv.db-wal").write_bytes(b"log")
    result = run({"store.sqlite.path": str(tmp_path / "kv.db")}, "doctor")
    assert result.exit_code == has_log
    assert not (tmp_path / "kv.db").exists()


def test_the_doctor_leaves_an_empty_file_empty(tmp_path: Path) -> None:
    """Only a node creates the tables."""
    path = tmp_path / "kv.db"
    path.touch()
    assert run({"store.sqlite.path": str(path)}, "doctor").exit_code == 0
    assert path.stat().st_size == 0


def test_a_store_forgets_a_plugin_with_the_command_of_the_refusal(store: Settings, tmp_path: Path) -> None:
    """The command asks first, and cannot take a protection away that has a setting of its own."""
    store |= {"auth.file": str(write_token_file(tmp_path, operator=new_token())), KEYS: new_key()}
    start(store, remember="audit")
    assert "`kvctl store forget audit`" in start(store)

    assert run(store, "store", "forget", "audit").exit_code == 2
    assert 'auth.mode = "none"' in run(store, "store", "forget", "tokens", "--yes").stderr
    assert "but on 'audit'" in run(store, "store", "forget", "audti", "--yes").stderr
    assert start(store)

    assert run(store, "store", "forget", "audit", "--yes").exit_code == 0
    assert start(store) == ""
    del store["auth.file"]
    assert "protected by tokens" in start(store)
