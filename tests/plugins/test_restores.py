"""A restore brings back neither a revoked token nor a lower fencing token."""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from typer.testing import Result

from deploy.servers.nodes import running_node
from deploy.servers.postgresql import PostgresServer, find_postgres_executable
from kvcore.client import Client
from kvcore_store_encryption.settings import parse_keys
from tests.support.encrypted_nodes import new_key
from tests.support.fixtures import required
from tests.support.kvctl import kvctl
from tests.support.tokens import new_token, write_token_file

GUIDE = (Path(__file__).parents[2] / "docs/operate/backups.md").read_text(encoding="utf-8")
KEYS = {"A": new_key(), "B": new_key(), "plaintext": "plaintext"}


def spell(names: str) -> str:
    """Return the setting for the encryption keys of these names."""
    return " ".join(KEYS[name] for name in names.split())


class Service:
    """The settings of a node with a token file."""

    def __init__(self, folder: Path, settings: dict[str, str]) -> None:
        self._token = new_token()
        self.settings = {"auth.file": str(write_token_file(folder, operator=self._token)), **settings}

    @contextmanager
    def run(self, keys: str = "") -> Iterator[Client]:
        """Start the node with the encryption keys of these names, and yield a client of its operator."""
        encryption = {"plugins.store_encryption.keys": spell(keys)} if keys else {}
        with running_node(self.settings | encryption) as node, Client(node.url, token=self._token) as client:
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


class Sqlite:
    """Backs up and restores a SQLite store."""

    def __init__(self, folder: Path) -> None:
        self._path, self._backup = folder / "kv.db", folder / "backup.db"
        self.settings = {"store.sqlite.path": str(self._path)}

    def back_up(self) -> None:
        assert kvctl("sqlite", "backup", self._backup, "--path", self._path).exit_code == 0

    def drop(self) -> None:
        for file in self._path.parent.glob("kv.db*"):
            file.unlink()

    def damage(self) -> None:
        self.drop()
        self._path.write_bytes(b"garbage" * 1000)

    def restore(self, variables: dict[str, str]) -> Result:
        return kvctl("sqlite", "restore", self._backup, "--path", self._path, stdin=None, **variables)


class Postgres:
    """Backs up and restores a PostgreSQL store, with the commands of the guide."""

    def __init__(self, folder: Path, server: PostgresServer) -> None:
        self._folder, self._server = folder, server
        self.settings = {"store.backend": "postgres", "store.postgres.url": server.url("kvcore")}
        # With a queue, the fencing tokens depend on `kvctl store accept`, and not on the start of the node.
        self.settings |= {"queue.backend": "memory", "worker.in_node": "true"}

        self.drop()
        server.execute("DROP DATABASE IF EXISTS replaced WITH (FORCE)")
        server.execute("CREATE DATABASE kvcore")

    def _run_guide(self, first_word: str) -> None:
        variables = self._server._environment(self._server.primary)
        variables["PATH"] = f"{Path(find_postgres_executable('pg_dump')).parent}:{os.environ['PATH']}"
        (commands,) = re.findall(rf"```console\n *({first_word} [^`]*)```", GUIDE)
        command = ["sh", "-c", commands.replace("/backup/", "")]
        subprocess.run(command, cwd=self._folder, env=variables, check=True, capture_output=True)

    def back_up(self) -> None:
        self._run_guide("pg_dump")

    def drop(self) -> None:
        self._server.execute("DROP DATABASE IF EXISTS kvcore WITH (FORCE)")

    def damage(self) -> None:
        statement = "UPDATE kvcore_entries SET value = 'garbage' WHERE value IS NOT NULL"
        self._server.execute_on(self._server.primary, statement, database="kvcore")

    def restore(self, variables: dict[str, str]) -> Result:
        self._run_guide("createdb")
        return kvctl("store", "accept", "--store", self._server.url("kvcore"), "--yes", stdin=None, **variables)


@pytest.fixture(scope="module")
def postgres() -> Iterator[PostgresServer]:
    """Yield a server on which the tests may rename databases."""
    with required(PostgresServer) as server:
        yield server


@pytest.mark.slow
def test_fencing_tokens_keep_growing_after_a_move_to_a_new_store(tmp_path, postgres):
    """The new node has a queue, so its own start says nothing about earlier tokens."""
    with running_node(Sqlite(tmp_path).settings) as node, Client(node.url) as client:
        before = take_lock(client)

    with running_node(Postgres(tmp_path, postgres).settings) as node, Client(node.url) as client:
        assert take_lock(client) > before


RESTORES = [
    # The encryption keys at the backup, after it, and of the restore; the old database; whether its tokens are kept.
    ("", "", "", "intact", True),
    ("", "B plaintext", "", "intact", False),
    ("", "B plaintext", "B plaintext", "intact", True),
    ("", "B plaintext", "B", "intact", True),
    ("", "", "", "damaged", False),
    ("", "", "", "absent", False),
    ("", "", "", "of another service", False),
    ("A", "A", "A", "intact", True),
    ("A", "B A", "A", "intact", False),
    ("A", "B A", "B A", "intact", True),
    ("A", "plaintext A", "A", "intact", False),
    ("A", "A", "A", "damaged", False),
    ("A", "A", "A", "absent", False),
    # The command lacks the keys of the node.
    ("A", "A", "", "intact", True),
    ("A", "B A", "", "intact", False),
    ("A", "plaintext A", "", "intact", False),
    ("A", "A", "no such file", "intact", True),
]


@pytest.mark.parametrize(
    ("kind", "at_backup", "later", "at_restore", "old_database", "is_kept"),
    [
        pytest.param(kind, *row, marks=() if (kind, row) == ("sqlite", RESTORES[0]) else pytest.mark.slow)
        for kind in ("sqlite", "postgres")
        for row in RESTORES
        if kind == "sqlite" or "no such file" not in row  # `kvctl store accept` refuses settings that are not valid
    ],
)
def test_a_good_backup_restores(
    request: pytest.FixtureRequest,
    tmp_path: Path,
    *,
    kind: str,
    at_backup: str,
    later: str,
    at_restore: str,
    old_database: str,
    is_kept: bool,
) -> None:
    """The tokens of the old database stay if the restored store can read them. Otherwise those of the backup apply."""
    store = Sqlite(tmp_path) if kind == "sqlite" else Postgres(tmp_path, request.getfixturevalue("postgres"))
    service = Service(tmp_path, store.settings)

    with service.run(at_backup) as client:
        client.put("order", 1, ack="stored")
        before_backup(client)
        store.back_up()
        if later == at_backup:
            highest = after_backup(client)
    if later != at_backup:
        with service.run(later) as client:
            highest = after_backup(client)

    if old_database == "damaged":
        store.damage()
    elif old_database != "intact":
        store.drop()
    if old_database == "of another service":
        if kind == "postgres":
            request.getfixturevalue("postgres").execute("CREATE DATABASE kvcore")
        with service.run() as client:
            client.admin.create_token("foreign", scopes=["read"])

    if at_restore == "no such file":
        result = store.restore({"KVCORE_PLUGINS__STORE_ENCRYPTION__KEYS_FILE": str(tmp_path / "lost")})
    else:
        result = store.restore({"KVCORE_PLUGINS__STORE_ENCRYPTION__KEYS": spell(at_restore)} if at_restore else {})
    assert result.exit_code == 0, result.stderr

    if is_kept:
        assert "stay revoked" in result.stderr
    elif at_backup and not at_restore:
        assert "check `kvctl token list`" in result.stderr
    else:
        assert "now valid: 'leaked', 'shop'" in result.stderr

    with service.run(later if is_kept else at_backup) as client:
        assert client.get("order").data == b"1"
        assert stored_names(client) == (["shop", "successor"] if is_kept else ["leaked", "shop"])
        assert take_lock(client) > highest


@pytest.mark.slow
def test_an_operator_is_told_of_tokens_that_need_a_lost_key(tmp_path: Path) -> None:
    """The restore keeps them, because the key may turn up. The doctor warns of them, although a node would start."""
    store = Sqlite(tmp_path)
    service = Service(tmp_path, store.settings)
    with service.run("A") as client:
        before_backup(client)
    store.back_up()

    restored = store.restore({"KVCORE_PLUGINS__STORE_ENCRYPTION__KEYS": spell("B")})
    assert restored.exit_code == 0
    assert "can read neither the backup nor the stored tokens" in restored.stderr

    settings = service.settings | {
        "plugins.store_encryption.keys": spell("B") + f" lost:{next(iter(parse_keys(KEYS['A'])))}"
    }
    examined = kvctl("doctor", *(f"--set={name}={value}" for name, value in settings.items()))
    assert examined.exit_code == 0
    assert re.search(r"warning +stored tokens: .*kvctl token reset", examined.stdout, re.DOTALL)


def test_a_restore_without_its_key_file_names_the_way_on(tmp_path: Path) -> None:
    """The settings are needed only to find the database."""
    result = kvctl("sqlite", "restore", "copy.db", KVCORE_PLUGINS__STORE_ENCRYPTION__KEYS_FILE=str(tmp_path / "lost"))
    assert "cannot be read" in result.stderr
    assert "name the database with --path" in result.stderr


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
