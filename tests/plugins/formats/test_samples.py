"""This code reads what each release has stored, and goes on writing to it. The tests work on copies of the samples.

If a test fails, users would lose data in an upgrade. Fix the code, and not the sample: see docs/extend/releases.md.
"""

import gzip
import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import apsw
import psycopg
import pytest

import kvcore
from deploy.servers import Database
from kvcore.backends.migrations import read_oldest_version
from kvcore.cli.transfer.entries import parse_item
from kvcore.client import Client, EntryToRestore, RestoreOutcome
from kvcore.errors import SettingsError, UnreadableValueError
from kvcore.model import version_at
from kvcore.testing.pytest_plugin._server import run_server
from kvcore_store_encryption.settings import parse_keys
from tests.plugins.formats.samples import (
    CENTURY_S,
    EXPIRES_AT,
    HISTORY_SETTINGS,
    PREFIXES,
    SAMPLES,
    describe_changes,
    describe_history,
    describe_keys,
    describe_value,
    hash_migrations,
    read_migrations,
    run_kvctl,
)
from tests.plugins.store_sqlite.damage import zero_page
from tests.support.encrypted_nodes import new_key

RELEASES = sorted(folder.name for folder in SAMPLES.glob("[0-9]*"))

OpenNode = Callable[..., AbstractContextManager[str]]

oldest_release_unless_slow = pytest.mark.parametrize(
    "release", [RELEASES[0], *(pytest.param(name, marks=pytest.mark.slow) for name in RELEASES[1:])], indirect=True
)
"""For the tests that take seconds. The oldest release needs the most migrations."""


@pytest.fixture(params=RELEASES)
def release(request: pytest.FixtureRequest) -> Path:
    """The folder with the samples of each release."""
    return SAMPLES / str(request.param)


@pytest.fixture(scope="module")
def open_node() -> Iterator[OpenNode]:
    """Opens a node with the given tables of settings, and yields its URL."""

    def open_node(store: dict[str, Any], **tables: object) -> AbstractContextManager[str]:
        # The results must not depend on today's date, even if this machine's clock shows a time before the release.
        settings = {
            "store": store | {"retention_s": CENTURY_S},
            "clock": {"max_ahead_s": CENTURY_S},
            "history": HISTORY_SETTINGS,
            # The samples were written with tokens, and those of SQLite with a queue.
            "auth": {"mode": "none"},
            "queue": {"backend": "none"},
        }
        return server.open_node(settings | tables, {})

    with run_server() as server:
        yield open_node


def _read_json(file: Path) -> Any:
    return json.loads(file.read_bytes())


def _unpack(file: Path, folder: Path) -> Path:
    copy = folder / file.stem
    copy.write_bytes(gzip.decompress(file.read_bytes()))
    return copy


def _sqlite_store(path: Path) -> dict[str, Any]:
    return {"backend": "sqlite", "sqlite": {"path": str(path)}}


def _encryption(release: Path) -> dict[str, Any]:
    key = _read_json(release / "secrets.json")["encryption_key"]
    return {"store_encryption": {"keys": f"{key} plaintext"}}


def _check_database(client: Client, expected: dict[str, Any]) -> None:
    """Read everything in a sample database, and then change everything."""
    assert describe_keys(client) == expected["keys"]

    for prefix in PREFIXES:
        _check_tombstone(client, f"{prefix}deleted", expected[prefix])
        _check_history(client, f"{prefix}config", expected[prefix]["history"])
        _check_undo(client, f"{prefix}cart/", expected[prefix])
        assert client.increment(f"{prefix}counter").json() == 42

    _check_writes(client)


def _check_tombstone(client: Client, key: str, expected: dict[str, Any]) -> None:
    """The tombstone still wins against an older value."""
    older = EntryToRestore(key, b"1", "application/json", version_at(1))

    assert client.admin.restore([older]) == [RestoreOutcome(key, expected["tombstone_version"], "newer")]
    assert client.get(key) is None


def _check_history(client: Client, key: str, versions: list[dict[str, Any]]) -> None:
    """The versions can be read, and a revert adds to them."""
    assert describe_history(client, key) == versions

    oldest = versions[-1]
    client.revert(key, oldest["version"])
    reverted, *earlier = describe_history(client, key)
    assert reverted["value"] == oldest["value"]
    assert earlier == versions


def _check_undo(client: Client, prefix: str, expected: dict[str, Any]) -> None:
    """The deletion can be undone, and still has its fence."""
    deletion = client.deletion(expected["deletion_id"])
    assert deletion.prefix == prefix
    assert deletion.author == "operator"
    assert deletion.complete is True

    client.undo(deletion.id)
    restored = list(client.keys(prefix, values=True))
    assert {item.key: describe_value(item.value) for item in restored} == expected["deletion_values"]

    # An undo writes successors of the fence, whose version is the deletion's id. Without a fence they would be lower.
    assert all(item.version.startswith(deletion.id) for item in restored)


def _check_writes(client: Client) -> None:
    """Writes replace the old rows instead of adding rows beside them, and reach the change log."""
    cursor = client.changes(wait_s=0).cursor
    keys = sorted([*(item.key for item in client.keys("")), "new"])

    client.put_many(dict.fromkeys(keys, b"new"))
    listed = [(item.key, item.value and item.value.data) for item in client.keys(values=True)]
    assert listed == [(key, b"new") for key in keys]
    assert sorted(describe_changes(client, cursor)) == sorted(item.version for item in client.keys(""))

    client.delete_many(keys)
    assert list(client.keys("")) == []


def test_this_release_has_samples() -> None:
    """A new version number cannot be released without its samples."""
    assert kvcore.__version__ in RELEASES, "run: python -m tests.plugins.formats.write_samples"


def test_released_migrations_are_unchanged(release: Path) -> None:
    """A database never repeats a migration, so an edit would give old and new databases different schemas."""
    current = hash_migrations()

    for name, digest in _read_json(release / "migrations.json").items():
        assert name in current, f"the released migration {name} was removed or renamed: put it back"
        assert current[name] == digest, f"the released migration {name} was edited: add a new migration instead"


def test_later_migrations_name_their_oldest_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """If that line is missing or mistyped, nodes of the previous release refuse the schema during an upgrade."""
    monkeypatch.setattr(kvcore, "__version__", "")  # what a script without the line gets

    for name, script in read_migrations().items():
        assert " 0001" in name or read_oldest_version(script), f"{name} needs a line `-- oldest version: X.Y.Z`"


def test_uses_the_sqlite_database(release: Path, open_node: OpenNode, tmp_path: Path) -> None:
    """A node starts on the file as it is, and a watcher continues from its old cursor."""
    path = _unpack(release / "sqlite.db.gz", tmp_path)
    expected = _read_json(release / "sqlite.json")
    run_kvctl("sqlite", "check", "--path", path)

    with open_node(_sqlite_store(path), plugins=_encryption(release)) as url, Client(url) as client:
        assert describe_changes(client, expected["cursor"]) == expected["changes"]
        _check_database(client, expected)

    run_kvctl("sqlite", "check", "--path", path)


@oldest_release_unless_slow
def test_restores_the_sqlite_backup(release: Path, open_node: OpenNode, tmp_path: Path) -> None:
    """The backup passes its check, and has everything that the database had."""
    path = tmp_path / "restored.db"
    run_kvctl("sqlite", "restore", _unpack(release / "sqlite-backup.db.gz", tmp_path), "--path", path)

    with open_node(_sqlite_store(path), plugins=_encryption(release)) as url, Client(url) as client:
        _check_database(client, _read_json(release / "sqlite.json"))


@oldest_release_unless_slow
def test_repairs_the_sqlite_database(release: Path, open_node: OpenNode, tmp_path: Path) -> None:
    """A migration does not rewrite rows, so a repair must recognise the rows of every release."""
    path = _unpack(release / "sqlite.db.gz", tmp_path)
    with open_node(_sqlite_store(path), plugins=_encryption(release)):
        pass  # the node migrates the file

    zero_page(path, b"SQLite format")
    run_kvctl("sqlite", "repair", "--path", path)

    with open_node(_sqlite_store(path), plugins=_encryption(release)) as url, Client(url) as client:
        _check_database(client, _read_json(release / "sqlite.json"))


@oldest_release_unless_slow
def test_restores_the_postgresql_dump(release: Path, open_node: OpenNode, database: Database) -> None:
    """The dump works after the commands that the guide gives for a restore."""
    if database.kind != "postgresql":
        pytest.skip("only PostgreSQL can load the dump")

    store_url = database.url(database.create_database())
    with psycopg.connect(store_url) as connection:
        connection.execute(gzip.decompress((release / "postgresql.sql.gz").read_bytes()))
    run_kvctl("store", "migrate", "--store", store_url)
    run_kvctl("store", "accept", "--store", store_url, "--yes")

    store = {"backend": "postgres", "postgres": {"url": store_url}}
    _check_refusals(release, open_node, store)
    with open_node(store, plugins=_encryption(release)) as url, Client(url) as client:
        _check_database(client, _read_json(release / "postgresql.json"))


def _check_refusals(release: Path, open_node: OpenNode, store: dict[str, Any]) -> None:
    """A node does not serve the sample without its encryption key, with another key, or without tokens."""
    mistakes: dict[str, dict[str, Any]] = {
        "no encryption keys": {},
        "encrypted with the key": {"plugins": {"store_encryption": {"keys": new_key()}}},
    }
    if release.name != "0.1.0":  # this release stored no tokens
        mistakes["protected by tokens"] = {"plugins": _encryption(release), "auth": {}}

    for message, tables in mistakes.items():
        with pytest.raises(SettingsError, match=message), open_node(store, **tables):
            pass


def test_refuses_the_sqlite_database_without_its_protection(release: Path, open_node: OpenNode, tmp_path: Path) -> None:
    """Early releases have not recorded what their store depends on, so a node must see it in the data."""
    _check_refusals(release, open_node, _sqlite_store(_unpack(release / "sqlite.db.gz", tmp_path)))


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("0.6.0") :], indirect=True)
def test_the_sqlite_database_remembers_its_queue(release: Path, open_node: OpenNode, tmp_path: Path) -> None:
    """Only the row of the dependency shows that a queue may still have acknowledged writes."""
    store = _sqlite_store(_unpack(release / "sqlite.db.gz", tmp_path))

    with (
        pytest.raises(SettingsError, match="used with a queue"),
        open_node(store, plugins=_encryption(release), queue={}),
    ):
        pass


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("0.9.0") :], indirect=True)
def test_the_sqlite_database_remembers_its_key(release: Path, open_node: OpenNode, tmp_path: Path) -> None:
    """Once the newest values have another key, only the row of the earlier writer shows that its key is needed."""
    store = _sqlite_store(_unpack(release / "sqlite.db.gz", tmp_path))
    old_keys, key = _encryption(release)["store_encryption"]["keys"], new_key()
    with open_node(store, plugins={"store_encryption": {"keys": f"{key} {old_keys}"}}) as url, Client(url) as client:
        client.put_many({f"new/{number}": number for number in range(20)})

    with (
        pytest.raises(SettingsError, match="encrypted with the key"),
        open_node(store, plugins={"store_encryption": {"keys": f"{key} plaintext"}}),
    ):
        pass


def test_only_encrypted_values_need_the_key(release: Path, open_node: OpenNode, tmp_path: Path) -> None:
    """A node that has given up encryption reads the plain values, and never returns ciphertext as a value."""
    path = _unpack(release / "sqlite.db.gz", tmp_path)

    key_id, _ = parse_keys(_encryption(release)["store_encryption"]["keys"])
    plugins = {"store_encryption": {"keys": f"plaintext lost:{key_id}"}}
    with open_node(_sqlite_store(path), plugins=plugins) as url, Client(url) as client:
        assert describe_value(client.get("plain/json"))["media_type"] == "application/json"
        with pytest.raises(UnreadableValueError):
            client.get("encrypted/json")


def test_answers_retries_from_the_saved_results(release: Path, open_node: OpenNode, tmp_path: Path) -> None:
    """An increment that the release has applied is not applied again, whether its result is encrypted or not."""
    path = _unpack(release / "sqlite.db.gz", tmp_path)
    with closing(apsw.Connection(str(path))) as connection:  # no setting keeps results for more than a day
        connection.execute("UPDATE kvcore_results SET expires_at = ?", (1000 * int(EXPIRES_AT.timestamp()),))

    token = _read_json(release / "secrets.json")["tokens"]["operator"]
    auth = {"file": shutil.copyfile(release / "tokens.toml", str(tmp_path / "tokens.toml"))}
    node = open_node(_sqlite_store(path), plugins=_encryption(release), auth=auth)

    with node as url, Client(url, token=token) as client:
        for prefix in PREFIXES:
            assert client.increment(f"{prefix}counter", idempotency_key=prefix).json() == 41


def test_imports_the_export(release: Path, open_node: OpenNode, tmp_path: Path) -> None:
    """An import gives the keys of the database, and a new export still has the members of the old export."""
    export = (release / "export.jsonl").read_bytes()
    copy = tmp_path / "export.jsonl"  # an import writes its progress and its failures beside the file
    copy.write_bytes(export)
    keys = _read_json(release / "sqlite.json")["keys"]

    # The versions are checked apart, because --keep-versions refuses them if the clock shows a time before the release.
    assert [parse_item(line.decode()).version for line in export.splitlines()] == [key["version"] for key in keys]

    with open_node({"backend": "memory"}) as url, Client(url) as client:
        run_kvctl("import", copy, "--url", url)
        assert describe_keys(client) == [key | {"version": ANY} for key in keys]
        new_export = run_kvctl("export", "--url", url)

    for old_line, new_line in zip(export.splitlines(), new_export.splitlines(), strict=True):
        assert (json.loads(old_line) | {"version": ANY}).items() <= json.loads(new_line).items()


def test_accepts_the_tokens(release: Path, open_node: OpenNode, tmp_path: Path) -> None:
    """The tokens keep their grants and their expiry, also after kvctl has added a token to their file."""
    file = shutil.copyfile(release / "tokens.toml", tmp_path / "tokens.toml")
    tokens = _read_json(release / "secrets.json")["tokens"]
    tokens["new"] = run_kvctl("token", "create", "new", "--scope=write", "--file", file).strip()
    grants = {
        "operator": ({"read", "write", "admin"}, {""}),
        "reports": ({"read"}, {"plain/", "größe/"}),
        "new": ({"write"}, {""}),
    }

    with open_node({"backend": "memory"}, auth={"file": str(file)}) as url:
        for name, token in tokens.items():
            with Client(url, token=token) as client:
                caller = client.whoami()
            scopes, prefixes = grants[name]
            assert caller.name == name
            assert set(caller.scopes) == scopes
            assert set(caller.prefixes) == prefixes

    assert "2100-01-01T00:00:00" in run_kvctl("token", "list", "--json", "--file", file)


def test_accepts_the_stored_token(release: Path, open_node: OpenNode, tmp_path: Path) -> None:
    """The token keeps its grant."""
    if release.name == "0.1.0":
        return  # this release stored no tokens

    store = _sqlite_store(_unpack(release / "sqlite.db.gz", tmp_path))
    token = _read_json(release / "sqlite.json")["stored_token"]
    auth = {"file": shutil.copyfile(release / "tokens.toml", str(tmp_path / "tokens.toml"))}

    with open_node(store, plugins=_encryption(release), auth=auth) as url, Client(url, token=token) as client:
        caller = client.whoami()

    assert list(caller.scopes) == ["read"]
    assert list(caller.prefixes) == ["größe/"]
