"""A restore brings back neither a revoked token nor a lower fencing token."""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from deploy.servers.nodes import running_node
from deploy.servers.postgresql import PostgresServer, find_postgres_executable
from kvcore.client import Client
from tests.support.encrypted_nodes import new_key
from tests.support.fixtures import required
from tests.support.kvctl import kvctl
from tests.support.tokens import new_token, write_token_file

GUIDE = (Path(__file__).parents[2] / "docs/operate/operations.md").read_text(encoding="utf-8")


class Service:
    """The settings of a node with a token file."""

    def __init__(self, folder: Path, settings: dict[str, str]) -> None:
        self._token = new_token()
        self.settings = {"auth.file": str(write_token_file(folder, operator=self._token)), **settings}

    @contextmanager
    def run(self) -> Iterator[Client]:
        """Start the node, and yield a client of its operator."""
        with running_node(self.settings) as node, Client(node.url, token=self._token) as client:
            yield client


def take_lock(client: Client) -> str:
    """Take and release a lock, and return its fencing token."""
    with client.lock("locks/job") as lock:
        return lock.fencing_token


def before_backup(client: Client) -> None:
    """Create two tokens, and use the lock."""
    for name in ("leaked", "shop"):
        client.admin.create_token(name, scopes=["read"])
    take_lock(client)


def after_backup(client: Client) -> str:
    """Replace a token, and free the lock by hand. Return the highest fencing token."""
    client.admin.revoke_token("leaked")
    client.admin.create_token("successor", scopes=["read"])
    client.delete("locks/job", ack="stored")
    return take_lock(client)


def stored_names(client: Client) -> list[str]:
    """Return the names of the stored tokens."""
    return [token.name for token in client.admin.tokens().data if token.source == "store"]


@pytest.mark.parametrize(
    ("old_database", "is_encrypted"),
    [
        ("intact", False),
        *(
            pytest.param(*case, marks=pytest.mark.slow)
            for case in [("intact", True), ("absent", False), ("absent", True), ("garbage", False), ("other", False)]
        ),
    ],
)
def test_sqlite(tmp_path: Path, old_database: str, is_encrypted: bool) -> None:
    """The tokens of the old database stay. If it has none of this service, the command lists those of the backup."""
    path, backup, key = tmp_path / "kv.db", tmp_path / "backup.db", new_key()
    encryption = {"plugins.store_encryption.keys": key} if is_encrypted else {}
    service = Service(tmp_path, {"store.sqlite.path": str(path), **encryption})
    with service.run() as client:
        before_backup(client)
        assert kvctl("sqlite", "backup", backup, "--path", path).exit_code == 0
        highest = after_backup(client)

    if old_database != "intact":
        for file in tmp_path.glob("kv.db*"):
            file.unlink()
    if old_database == "garbage":
        path.write_bytes(b"garbage" * 1000)
    elif old_database == "other":
        with service.run() as client:
            client.admin.create_token("foreign", scopes=["read"])

    variables = {"KVCORE_PLUGINS__STORE_ENCRYPTION__KEYS": key} if is_encrypted else {}
    result = kvctl("sqlite", "restore", backup, "--path", path, stdin=None, **variables)
    assert result.exit_code == 0, result.stderr
    is_kept = old_database == "intact"
    assert ("stay revoked" if is_kept else "now valid: 'leaked', 'shop'") in result.stderr

    with service.run() as client:
        assert stored_names(client) == (["shop", "successor"] if is_kept else ["leaked", "shop"])
        assert take_lock(client) > highest


@pytest.mark.slow
@pytest.mark.parametrize("has_old_database", [True, False])
def test_postgresql(tmp_path: Path, has_old_database: bool) -> None:
    """The commands of the guide do the same."""
    with required(PostgresServer) as server:
        url = server.url("kvcore")
        variables = server._environment(server.primary)
        variables["PATH"] = f"{Path(find_postgres_executable('pg_dump')).parent}:{os.environ['PATH']}"

        def run_guide(first_word: str) -> None:
            (commands,) = re.findall(rf"```console\n *({first_word} [^`]*)```", GUIDE)
            commands = commands.replace("/backup/", "")
            subprocess.run(["sh", "-c", commands], cwd=tmp_path, env=variables, check=True, capture_output=True)

        # With a queue, the fencing tokens depend on `kvctl store accept`, and not on the start of the node.
        queue = {"queue.backend": "memory", "worker.in_node": "true"} if has_old_database else {}
        service = Service(tmp_path, {"store.backend": "postgres", "store.postgres.url": url, **queue})
        with service.run() as client:
            before_backup(client)
            run_guide("pg_dump")
            highest = after_backup(client)

        run_guide("createdb")
        if not has_old_database:
            server.execute("DROP DATABASE replaced")
        result = kvctl("store", "accept", "--store", url, "--yes")
        assert result.exit_code == 0, result.stderr

        expected = ["shop", "successor"] if has_old_database else ["leaked", "shop"]
        assert f"now valid: {expected[0]!r}, {expected[1]!r}" in result.stderr
        with service.run() as client:
            assert stored_names(client) == expected
            assert take_lock(client) > highest


@pytest.mark.slow
def test_a_running_node_follows_an_acceptance_at_once(tmp_path: Path) -> None:
    """After a move to a stack with a queue, the very next lock has a higher fencing token than on the old node."""
    with required(PostgresServer) as server:
        url = server.url("kvcore")
        settings = {"store.backend": "postgres", "store.postgres.url": url, "queue.backend": "memory"}
        with Service(tmp_path, settings | {"worker.in_node": "true"}).run() as client:
            with running_node({"store.sqlite.path": str(tmp_path / "kv.db")}) as old, Client(old.url) as old_client:
                old_client.put("locks/job", 1)
                old_client.delete("locks/job")
                highest = take_lock(old_client)

            assert kvctl("store", "accept", "--store", url, "--yes").exit_code == 0
            assert take_lock(client) > highest


COMPOSE_RESTORE = """
set -euf
. "$1/deploy/compose/production/backup.sh"
database=postgres folder=. processes=
as_superuser() { psql --quiet --set ON_ERROR_STOP=1 postgres "$@"; }
in_postgres() { "$@"; }
fail() { echo "$*" >&2 && exit 1; }
say() { echo "$*"; }
for step in containers record_database restore_secrets run_job accept_database; do eval "$step() { :; }"; done
pg_dump --format=custom saved >postgres.dump
restore
"""


@pytest.mark.slow
@pytest.mark.parametrize("has_old_database", [True, False])
def test_compose_switches_the_database(tmp_path: Path, has_old_database: bool) -> None:
    """The script also restores a database that somebody has dropped."""
    with required(PostgresServer) as server:
        variables = server._environment(server.primary)
        variables["PATH"] = f"{Path(find_postgres_executable('pg_dump')).parent}:{os.environ['PATH']}"
        server.execute("CREATE DATABASE saved")
        if not has_old_database:
            server.execute("DROP DATABASE kvcore")

        command = ["sh", "-c", COMPOSE_RESTORE, "sh", str(Path(__file__).parents[2])]
        result = subprocess.run(command, cwd=tmp_path, env=variables, check=False, capture_output=True, text=True)

        assert result.returncode == 0, result.stderr
        assert "could not" not in result.stdout
        assert server.execute("SELECT datname FROM pg_database WHERE datname ~ 'kvcore|replaced'") == "kvcore"


SWITCH_SCRIPT = """
set -euf
. "$1/deploy/compose/production/backup.sh"
database=postgres
in_postgres() { "$@"; }
switch_to_backup
"""


@pytest.mark.slow
def test_a_repeated_restore_of_compose_keeps_the_replaced_database() -> None:
    """Only that database knows which tokens were revoked. The first restore has failed after its switch."""
    with required(PostgresServer) as server:
        variables = server._environment(server.primary)
        variables["PATH"] = f"{Path(find_postgres_executable('psql')).parent}:{os.environ['PATH']}"
        server.execute("COMMENT ON DATABASE kvcore IS 'current'")

        for backup in ("first", "second"):
            server.execute("CREATE DATABASE kvcore_restored")
            server.execute(f"COMMENT ON DATABASE kvcore_restored IS '{backup}'")
            subprocess.run(["sh", "-c", SWITCH_SCRIPT, "sh", Path(__file__).parents[2]], env=variables, check=True)

        query = "SELECT datname, shobj_description(oid, 'pg_database') FROM pg_database ORDER BY 1"
        assert {"kvcore|second", "replaced|current"} <= set(server.execute(query).splitlines())
