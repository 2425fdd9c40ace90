"""Write the samples of this release's stored formats into a new folder of tests/plugins/formats.

It starts its own nodes, PostgreSQL and RabbitMQ. docs/extend/releases.md says when to run it.
"""

import argparse
import gzip
import json
import os
import re
import shutil
import sys
import tempfile
from base64 import b64encode
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any, Final

import kvcore
from deploy.servers import MissingServerError, RabbitCluster
from deploy.servers.nodes import running_node
from deploy.servers.postgresql import PostgresServer, find_postgres_executable
from deploy.servers.process import clean_environment, run_tool
from kvcore.client import Client
from tests.plugins.formats.samples import (
    CENTURY_S,
    EXPIRES_AT,
    HISTORY_SETTINGS,
    SAMPLES,
    describe_changes,
    describe_history,
    describe_keys,
    describe_value,
    hash_migrations,
    run_kvctl,
)

_ENCRYPTION_KEY: Final = b64encode(b"only for the samples of kvcore..").decode()
_ALL_BYTES: Final = bytes(range(256))
_BOUNDARY_KEY_BYTES: Final = (400, 401, 2047, 2048)
"""The sizes of the longest short key and the shortest long key, on SQLite and on PostgreSQL."""
_UNPORTABLE_LINES: Final = re.compile(r"^(\\(un)?restrict |SET transaction_timeout ).*\n?", re.MULTILINE)
"""Commands that only recent versions of psql know, and a setting that PostgreSQL 15 and 16 lack."""


def main() -> None:
    """Write the samples. Their folder appears only when all of them are complete."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    target = SAMPLES / kvcore.__version__
    if target.exists():
        sys.exit(f"{target} exists. If that version is not released yet, remove the folder and try again.")

    # Keep the commands away from the user's own settings, in the environment and in ./kvcore.toml.
    for name in [name for name in os.environ if name.startswith("KVCORE_")]:
        del os.environ[name]

    with tempfile.TemporaryDirectory() as scratch, chdir(scratch):
        folder = Path(scratch, "samples")
        folder.mkdir()

        token = _write_tokens(folder)
        try:
            _write_sqlite(folder, token, Path(scratch))
            _write_postgresql(folder, token)
        except MissingServerError as error:
            sys.exit(str(error))
        _write_json(folder / "migrations.json", hash_migrations())

        shutil.copytree(folder, target, copy_function=shutil.copyfile)  # without the private permissions

    print(f"Wrote {target}")


def _write_tokens(folder: Path) -> str:
    """Write the token file and the secrets. Return the token that may do everything."""
    grants = {
        "operator": ["--scope=read", "--scope=write", "--scope=admin"],
        "reports": ["--scope=read", "--prefix=plain/", "--prefix=größe/", "--expires=2100-01-01T00:00:00Z"],
    }
    tokens = {
        name: run_kvctl("token", "create", name, *options, "--file", folder / "tokens.toml").strip()
        for name, options in grants.items()
    }

    _write_json(folder / "secrets.json", {"tokens": tokens, "encryption_key": _ENCRYPTION_KEY})
    return tokens["operator"]


def _write_sqlite(folder: Path, token: str, scratch: Path) -> None:
    database, backup = scratch / "sqlite.db", scratch / "sqlite-backup.db"

    # On SQLite, a deletion leaves a fence only if the node has a durable queue.
    with RabbitCluster() as rabbitmq:
        settings = {
            "store.sqlite.path": str(database),
            "queue.backend": "rabbitmq",
            "queue.rabbitmq.url": f"amqp://{rabbitmq.username}:{rabbitmq.password}@{rabbitmq.hosts[0]}",
            "queue.default_ack": "stored",
            "worker.in_node": "true",
        }
        with _filled_node(settings, folder / "sqlite.json", token) as url:
            run_kvctl("export", "--output", folder / "export.jsonl", "--url", url, KVCORE_TOKEN=token)
            run_kvctl("sqlite", "backup", backup, "--path", database)

    for file in (database, backup):
        _write_gzip(folder / f"{file.name}.gz", file.read_bytes())


def _write_postgresql(folder: Path, token: str) -> None:
    with PostgresServer() as server:
        run_kvctl("store", "migrate", "--store", server.url())
        settings = {"store.backend": "postgres", "store.postgres.url": server.url()}

        # With --inserts, a driver can load the dump. The reports are left out, because they name this machine.
        options = ["--inserts", "--no-owner", "--exclude-table-data=kvcore_reports"]
        command = [find_postgres_executable("pg_dump"), *options, server.url()]
        with _filled_node(settings, folder / "postgresql.json", token):
            dump = run_tool(command, environment=clean_environment(folder) | {"PGTZ": "UTC"}, folder=folder)

    _write_gzip(folder / "postgresql.sql.gz", _UNPORTABLE_LINES.sub("", dump).encode())


@contextmanager
def _filled_node(store_settings: dict[str, str], expected_file: Path, token: str) -> Iterator[str]:
    """Fill an empty store, save in `expected_file` what a node reads from the store, and yield the URL of that node."""
    settings = {
        **store_settings,
        **{f"history.{name}": json.dumps(value) for name, value in HISTORY_SETTINGS.items()},
        "store.retention_s": str(CENTURY_S),
        "auth.file": str(expected_file.with_name("tokens.toml")),
    }
    expected: dict[str, Any] = {}

    with running_node(settings) as node, Client(node.url, token=token) as client:
        expected["cursor"] = client.changes(wait_s=0).cursor
        _write_values(client, "plain/")
        expected["plain/"] = _write_past(client, "plain/")

    settings["plugins.store_encryption.keys"] = f"{_ENCRYPTION_KEY} plaintext"
    with running_node(settings) as node, Client(node.url, token=token) as client:
        _write_values(client, "encrypted/")
        expected["encrypted/"] = _write_past(client, "encrypted/")

        stored = client.admin.create_token("stored", scopes=["read"], prefixes=["größe/"], expires_at=EXPIRES_AT)
        expected["stored_token"] = stored.token

        expected["keys"] = describe_keys(client)
        expected["changes"] = describe_changes(client, expected["cursor"])
        _write_json(expected_file, expected)

        yield node.url
        assert node.stop() == 0  # only after a clean stop does the SQLite file have all writes


def _write_values(client: Client, prefix: str) -> None:
    """Write a key of each kind that a store or an export treats differently."""
    client.put(f"{prefix}json", {"text": "größe 🔑", "list": [1.5, True, None]})
    client.put(f"{prefix}json-null", None)
    client.put(f"{prefix}json-lines", b'{\n  "exact": 1.10\n}\n', media_type="application/json")
    client.put(f"{prefix}bytes", _ALL_BYTES)
    client.put(f"{prefix}empty", b"")
    client.put(f"{prefix}large", _ALL_BYTES * 36)  # more than a page of either database
    client.put(f"{prefix}Größe '🔑'", b"text", media_type="text/plain; charset=utf-8")
    client.put(f"{prefix}expiring", "later", expires_at=EXPIRES_AT)

    for size_bytes in _BOUNDARY_KEY_BYTES:
        client.put(f"{prefix}long-".ljust(size_bytes, "k"), size_bytes)
    client.put(f"{prefix}long-{'🔑' * 600}", _ALL_BYTES * 2)

    client.put(f"{prefix}counter", 40)
    client.increment(f"{prefix}counter", idempotency_key=prefix)


def _write_past(client: Client, prefix: str) -> dict[str, Any]:
    """Leave a tombstone, the versions of a key, and a deletion by prefix with its fence. Return their description."""
    client.put(f"{prefix}deleted", 1)
    tombstone = client.delete(f"{prefix}deleted")

    client.put(f"{prefix}config", {"step": 1})
    client.put(f"{prefix}config", _ALL_BYTES, expires_at=EXPIRES_AT)
    client.delete(f"{prefix}config")
    client.put(f"{prefix}config", {"step": 4})

    client.put(f"{prefix}cart/json", [1, 2], expires_at=EXPIRES_AT)
    client.put(f"{prefix}cart/bytes", _ALL_BYTES)
    cart = {item.key: describe_value(item.value) for item in client.keys(f"{prefix}cart/", values=True)}
    deletion = client.delete_prefix(f"{prefix}cart/")

    return {
        "tombstone_version": tombstone.version,
        "history": describe_history(client, f"{prefix}config"),
        "deletion_id": deletion.deletion_id,
        "deletion_values": cart,
    }


def _write_json(file: Path, content: object) -> None:
    file.write_text(json.dumps(content, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


def _write_gzip(file: Path, content: bytes) -> None:
    """Compress a database. That also keeps SQLite, and a search for the version number, from changing the sample."""
    file.write_bytes(gzip.compress(content, mtime=0))


if __name__ == "__main__":
    main()
