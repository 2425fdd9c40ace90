"""Encryption on running nodes: the files of the database, wrong keys, and replacing a key under load."""

import json
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from deploy.servers import Database, Service
from deploy.servers.nodes import running_node
from deploy.servers.postgresql import PostgresServer
from deploy.servers.process import wait_until
from kvcore.backends.operations import TransactionRequest, Write
from kvcore.client import Check, Client, Get, Increment, Put, Retries
from kvcore.errors import UnavailableError, UnreadableValueError, ValueGoneError
from kvcore.model import ZERO, Entry
from kvcore.node.transactions.saved_results import _checksum, request_fingerprint
from kvcore.plugin import WRITER_ROWS
from kvcore_store_encryption.settings import parse_keys
from tests.api.calls import make_client
from tests.support.encrypted_nodes import new_key
from tests.support.kvctl import kvctl
from tests.support.topology import SETTINGS

pytestmark = pytest.mark.slow

KEYS = "plugins.store_encryption.keys"
OLD, NEW = new_key(), new_key()
(OLD_ID,), (NEW_ID,) = parse_keys(OLD), parse_keys(NEW)


def write_secrets(client: Client) -> dict[str, bytes]:
    """Write random values in every way. Return them, and the hashes that would confirm a guess."""
    names = ("put", "large", "conditional", "transaction", "merge", "deleted")
    texts, prefix = {name: secrets.token_hex(16) for name in names}, secrets.token_hex(4)
    large = texts["large"].encode() + secrets.token_bytes(20_000)
    client.put(f"{prefix}/put", texts["put"])
    client.put(f"{prefix}/large", large, media_type="a/b")
    client.put(f"{prefix}/conditional", texts["conditional"], if_absent=True)
    client.transaction([Put(f"{prefix}/transaction", texts["transaction"])])
    client.transaction([Get(f"{prefix}/large")], idempotency_key=prefix)
    client.merge(f"{prefix}/merge", {"a": texts["merge"]})
    client.put(f"{prefix}/deleted", texts["deleted"])
    client.transaction([Get(f"{prefix}/deleted")], idempotency_key=prefix * 2)  # its saved result has the value
    client.delete(f"{prefix}/deleted")
    request = TransactionRequest([Write(f"{prefix}/transaction", json.dumps(texts["transaction"]).encode())])
    return {name: text.encode() for name, text in texts.items()} | {
        "fingerprint": request_fingerprint(request, is_batch=True),
        "checksum": _checksum([Entry(ZERO, large, "a/b")]),
    }


def search(folder: Path, needles: dict[str, bytes]) -> set[str]:
    """Return the names of the needles that a file below the folder has."""
    found: set[str] = set()
    for file in folder.rglob("*"):
        try:
            data = file.read_bytes() if file.is_file() else b""
        except FileNotFoundError:  # the server has removed it
            continue
        found |= {name for name, needle in needles.items() if needle in data}
    return found


def encrypt_existing_store(settings: dict[str, str], folder: Path) -> dict[str, bytes]:
    """Check that the files have all plain secrets and no encrypted one. Return plain values that were rewritten."""
    with running_node(settings) as node, Client(node.url) as client:
        plain = write_secrets(client)
        # A page header in the WAL can cut a secret in two, so each kind of secret has a second sample.
        assert search(folder, plain) | search(folder, write_secrets(client)) == plain.keys()
        node.stop()  # or the cluster view would show it for five minutes
    with running_node(settings | {KEYS: f"{NEW} plaintext"}) as node, Client(node.url) as client:
        assert search(folder, write_secrets(client)) == set()
        result = kvctl("encryption", "rewrite", "--url", node.url, "--json")
        assert result.exit_code == 0, result.stderr
        assert json.loads(result.stdout)["rewritten"] >= 5
    return {name: plain[name] for name in ("put", "large", "conditional", "transaction")}


def test_no_value_is_in_the_files_of_sqlite(tmp_path: Path) -> None:
    """The steps of the README also remove the old plain text."""
    path, backup = str(tmp_path / "kvcore.db"), str(tmp_path / "backup.db")
    rewritten = encrypt_existing_store({"store.sqlite.path": path}, tmp_path)
    for command in ("backup", "restore"):
        assert kvctl("sqlite", command, backup, "--path", path).exit_code == 0
    for file in tmp_path.glob("*.replaced-*"):
        file.unlink()
    assert search(tmp_path, rewritten) == set()


def test_no_value_is_in_the_files_of_postgresql(database: Database) -> None:
    """This includes its WAL and its log. The steps of the README remove the old plain text from the tables."""
    if not isinstance(database, PostgresServer):
        pytest.skip("needs PostgreSQL")
    name = database.create_database()
    rewritten = encrypt_existing_store({"store": database.url(name)}, database.folder)
    for statement in (
        "VACUUM (FULL, ANALYZE) kvcore_entries, kvcore_results",
        "VACUUM FULL pg_statistic",
        "CHECKPOINT",
    ):
        database.execute_on(database.processes[0], statement, database=name)
    (tables,) = database.folder.rglob("base")
    assert search(tables, rewritten) == set()


def test_an_erasure_reaches_the_encrypted_saved_results_of_a_database(database: Database) -> None:
    """A retry is not applied again, and the retry of another key keeps its value."""
    settings = {"store": database.url(database.create_database()), KEYS: NEW}
    with running_node(settings) as node, Client(node.url) as client:
        for key in ("erased", "other"):
            client.increment(key, 7, idempotency_key=key)
            client.delete(key)
        client.admin.erase_history(key="erased")

        with pytest.raises(ValueGoneError):
            client.increment("erased", 7, idempotency_key="erased")
        assert client.increment("other", 7, idempotency_key="other").json() == 7
        assert list(client.keys()) == []


@pytest.mark.slow
def test_kvctl_names_its_own_option_if_a_deletion_cannot_keep_a_value(tmp_path):
    settings = {"store.sqlite.path": str(tmp_path / "kvcore.db")}
    for key, keys in (("old", OLD), ("new", f"{NEW} {OLD}")):
        with running_node(settings | {KEYS: keys}) as node, Client(node.url) as client:
            client.put(key, 1)
    # Without the rows of its writers, as 0.8.0 leaves a store, a node starts if it can read a sample.
    with closing(apsw.Connection(settings["store.sqlite.path"])) as connection:
        connection.execute("DELETE FROM kvcore_entries WHERE instr(key, ?) = 1", [WRITER_ROWS])

    with running_node(settings | {KEYS: NEW}) as node:
        assert kvctl("delete", "--prefix", "old", "--yes", "--url", node.url).stderr.endswith("add --no-undo\n")


@pytest.mark.parametrize("keys", [f"{NEW} plaintext", f"plaintext {NEW}"], ids=["other", "none"])
def test_a_lost_key_gives_a_clear_error_and_loses_nothing(tmp_path: Path, keys: str) -> None:
    """Only requests that need such a value fail. All is back with the right key, also what was written meanwhile."""
    settings = {"store.sqlite.path": str(tmp_path / "kvcore.db")}
    with running_node(settings | {KEYS: OLD}) as node, Client(node.url) as client:
        start = client.changes().cursor
        counter = client.increment("a", 7, idempotency_key="first")
        client.put("replaced", 1)
    with (
        running_node(settings | {KEYS: f"{keys} lost:{next(iter(parse_keys(OLD)))}"}) as node,
        Client(node.url, retries=Retries(tries=1)) as client,
    ):
        calls = (
            lambda: client.get("a"),
            lambda: client.get("a", from_store=True),
            lambda: client.increment("a", idempotency_key="second"),
            lambda: client.merge("a", {"b": 1}),
            lambda: client.expire("a", 1),
            lambda: client.transaction([Put("c", 1), Get("a")]),
            lambda: client.transaction([Check("a", value=7), Put("c", 1)]),
            lambda: client.page(values=True),
        )
        for call in calls * 10:  # enough to open a circuit breaker
            with pytest.raises(UnreadableValueError, match=OLD_ID):
                call()
        with pytest.raises(UnavailableError, match=OLD_ID) as caught:
            client.increment("a", 7, idempotency_key="first")
        assert caught.value.outcome == "unknown"

        replaced = client.page("replaced").items[0]
        client.put("replaced", 2, if_match=replaced.version)
        bad, good = client.batch([Get("a"), Get("replaced")], from_store=True)
        assert type(bad) is UnreadableValueError
        assert good == client.get("replaced")
        for after in (start, "beginning"):
            changes = {change.key: change for change in client.changes(after=after, values=True).changes}
            assert changes["replaced"].value == good
            assert changes["a"].deleted is False
            assert changes["a"].size_bytes == 1
            assert changes["a"].version == counter.version
            with pytest.raises(UnreadableValueError, match=OLD_ID):
                _ = changes["a"].value
        assert client.health().status == "healthy"
        assert kvctl("encryption", "rewrite", "--url", node.url).exit_code == 1
    with running_node(settings | {KEYS: f"{OLD} {NEW} plaintext"}) as node, Client(node.url) as client:
        assert client.get("a") == counter == client.increment("a", 7, idempotency_key="first")
        assert client.increment("a", idempotency_key="second").json() == 8
        assert client.get("replaced") == good
        assert client.get("c") is None


def test_a_key_is_replaced_on_two_nodes_under_load(database: Database, tmp_path: Path) -> None:
    """The steps of the README, without a restart. No request fails, and every increment counts."""
    names, counters, stop = ("node-1", "node-2"), [f"counter/{n}" for n in range(20)], threading.Event()

    def set_keys(name: str, *keys: str) -> None:
        (tmp_path / "new").write_text("\n".join(keys))
        (tmp_path / "new").rename(tmp_path / name)

    def wait_for_keys(*key_ids: list[str]) -> None:
        def read() -> list[list[str]]:
            return sorted(item["key_ids"] for item in json.loads(kvctl("encryption", "status", *url, "--json").stdout))

        wait_until(lambda: read() == sorted(key_ids), timeout_s=30, what="the nodes report their keys")

    def increment(client: Client) -> int:
        rounds = 0
        while not stop.wait(0.01):
            client.transaction([Increment(key) for key in counters])
            rounds += 1
        return rounds

    for name in names:
        set_keys(name, OLD)
    store = f"--store={database.url(database.create_database())}"
    with (
        Service(SETTINGS, nodes=2, flags=lambda name: (store, f"--set={KEYS}_file={tmp_path / name}")) as service,
        Client(service.urls[0]) as first,
        Client(service.urls[1]) as second,
        ThreadPoolExecutor() as pool,
    ):
        url = ("--url", service.urls[0])
        first.put_many({f"key/{n}": n for n in range(3000)}, ttl_s=3600)
        before = first.get_many(f"key/{n}" for n in range(3000))
        writer = pool.submit(increment, second)
        try:
            for name in names:
                set_keys(name, OLD, NEW)
            wait_for_keys([OLD_ID, NEW_ID], [OLD_ID, NEW_ID])
            set_keys("node-1", NEW, OLD)
            wait_for_keys([NEW_ID, OLD_ID], [OLD_ID, NEW_ID])
            assert "same first key" in kvctl("encryption", "rewrite", *url).stderr
            set_keys("node-2", NEW, OLD)
            wait_for_keys([NEW_ID, OLD_ID], [NEW_ID, OLD_ID])
            first_run, second_run = (json.loads(kvctl("encryption", "rewrite", *url, "--json").stdout) for _ in names)
            assert first_run["rewritten"] >= len(before)
            assert second_run["rewritten"] == 0
            assert f"{NEW_ID} is your new key" in kvctl("encryption", "rewrite", *url).stderr
            for name in names:
                set_keys(name, NEW)
            wait_for_keys([NEW_ID], [NEW_ID])
        finally:
            stop.set()
        rounds = writer.result()
        assert second.get_many(before) == before
        assert [value.json() for value in first.get_many(counters).values()] == [rounds] * len(counters)


def test_the_history_is_encrypted_and_rewritten(tmp_path: Path) -> None:
    """Former versions and deleted values are in no file, and outlive their first key."""
    settings = {"store.sqlite.path": str(tmp_path / "kvcore.db"), "history.prefixes": '["kept/"]'}
    values = {key: secrets.token_hex(16) for key in ("kept/a", "deleted/a")}
    with running_node(settings | {KEYS: OLD}) as node, Client(node.url) as client, make_client(node) as http:
        former = client.put_many(values)["kept/a"].version
        client.put("kept/a", "new")
        deletion_id = http.delete("/keys", params={"prefix": "deleted/"}).json()["data"]["deletion_id"]
    assert search(tmp_path, {key: value.encode() for key, value in values.items()}) == set()
    with running_node(settings | {KEYS: f"{NEW} {OLD}"}) as node:
        assert kvctl("encryption", "rewrite", "--url", node.url).exit_code == 0
    with running_node(settings | {KEYS: NEW}) as node, make_client(node) as http:
        assert http.get("/history/value", params={"key": "kept/a", "version": former}).json() == values["kept/a"]
        assert http.post("/undo", json={"id": deletion_id}).json()["data"]["restored"] == 1
        assert http.get("/kv/deleted/a").json() == values["deleted/a"]
