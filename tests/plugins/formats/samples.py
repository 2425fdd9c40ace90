"""What `write_samples` and the tests share: the settings of their nodes, and how they describe what a node holds.

Each release has a folder of samples beside this module::

    sqlite.db.gz          the SQLite database of a node that was stopped
    sqlite-backup.db.gz   `kvctl sqlite backup` of that database, made while the node ran
    export.jsonl          `kvctl export` of that database
    sqlite.json           what the release itself read from that database
    postgresql.sql.gz     `pg_dump` of a PostgreSQL database with the same keys
    postgresql.json       what the release itself read from that database
    tokens.toml           the file of `kvctl token create`
    secrets.json          the tokens and the encryption key, which protect nothing but these samples
    migrations.json       the SHA-256 of each migration

Each database has its keys twice: under `plain/`, and with encrypted values under `encrypted/`. After 0.1.0, it
also has a stored token, whose secret is in the JSON file of the database.

The JSON files contain results of the functions below. So do not change what a function returns; add a function instead.
"""

from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from kvcore.client import Client, Value
from kvcore_store_cockroach import schema
from kvcore_store_cockroach.connection import Server
from kvcore_store_sqlite import sql
from tests.support.kvctl import kvctl

SAMPLES: Final = Path(__file__).parent
PREFIXES: Final = ("plain/", "encrypted/")
EXPIRES_AT: Final = datetime(2100, 1, 2, 3, 4, 5, 678_000, tzinfo=UTC)
CENTURY_S: Final = 100 * 365 * 86_400
"""How long the samples keep tombstones, fences, the change log and the history."""
HISTORY_SETTINGS: Final = {
    "prefixes": [f"{prefix}config" for prefix in PREFIXES],
    "retention_s": CENTURY_S,
    "undo_s": CENTURY_S,
}


def run_kvctl(*arguments: object, **variables: str) -> str:
    """Run a command that must succeed, and return what it prints on stdout."""
    result = kvctl(*arguments, stdin=None, **variables)
    assert result.exit_code == 0, result.output or result.exception
    return result.stdout


def describe_value(value: Value | None) -> dict[str, Any]:
    """Return everything about a value except its version, because an undo gives the value a new version."""
    assert value is not None
    expires_at = value.expires_at.isoformat() if value.expires_at else None
    return {"sha256": sha256(value.data).hexdigest(), "media_type": value.media_type, "expires_at": expires_at}


def describe_keys(client: Client) -> list[dict[str, Any]]:
    """Return all keys in their order. Each key is also read by name, because a listing finds its row in another way."""
    return [
        {"key": item.key, "version": item.version, "size": item.size_bytes, **describe_value(client.get(item.key))}
        for item in client.keys("")
    ]


def describe_history(client: Client, key: str) -> list[dict[str, Any]]:
    """Return the versions of a key with their values, newest first."""
    return [
        {
            "version": kept.version,
            "time": kept.time.isoformat(),
            "author": kept.author,
            "value": None if kept.deleted else describe_value(client.get_version(key, kept.version)),
        }
        for kept in client.history(key).versions
    ]


def describe_changes(client: Client, cursor: str) -> list[str]:
    """Return the version of each change after a cursor."""
    page = client.changes(after=cursor, wait_s=0)
    assert not page.more
    return [change.version for change in page.changes]


def read_migrations() -> dict[str, str]:
    """Return each migration as its database receives it, with placeholders such as `{text}` filled."""
    scripts = {f"SQLite {number:04}": script for number, script in sql.migrations().items()}
    for server in (Server("PostgreSQL", ()), Server("CockroachDB", ())):
        scripts |= {f"{server.kind} {name}": script for name, script in schema.migrations(server).items()}
    return scripts


def hash_migrations() -> dict[str, str]:
    """Return the SHA-256 of each migration."""
    return {name: sha256(script.encode()).hexdigest() for name, script in read_migrations().items()}
