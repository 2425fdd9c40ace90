"""The SQL statements, one file each, and the types of their array parameters.

CockroachDB and PostgreSQL run the same statements, except those in the folders with their names. Smaller differences
are placeholders such as `{log}`, which `_FRAGMENTS` defines.

For an ordinary list, the driver chooses the type by the items: a list of small integers,
or of NULLs only, would not have the type of the column.
"""

from __future__ import annotations

import re
from base64 import b64encode
from binascii import hexlify
from functools import cache
from importlib import resources
from typing import Final, LiteralString

import psycopg
from psycopg.adapt import AdaptersMap, Dumper
from psycopg.pq import Format

__all__ = ("ADAPTERS", "ByteaArray", "Int8Array", "TextArray", "is_write", "statement")

_FOLDER: Final = resources.files(__package__)
_MAX_HEX_BYTES: Final = 1024
"""The server parses a constant in hex faster than a call of `decode`. For larger values, the shorter base64 wins."""
_LIVE_KEY: Final = "(CASE WHEN deleted_at_ms IS NULL THEN key END)"
_FRAGMENTS: Final = {
    # Text that sorts by its bytes.
    "text": {"PostgreSQL": 'TEXT COLLATE "C"', "CockroachDB": "STRING"},
    # Logs the rows of `written`. PostgreSQL has triggers for that.
    "log": {"PostgreSQL": "", "CockroachDB": (_FOLDER / "cockroachdb/log.sql").read_text("utf-8")},
    "dangers": {
        "PostgreSQL": (_FOLDER / "postgresql/dangers.sql").read_text("utf-8"),
        "CockroachDB": "ARRAY[]::text[]",
    },
    "horizon": dict.fromkeys(("PostgreSQL", "CockroachDB"), "(SELECT horizon FROM kvcore_store WHERE id = 0)"),
    # CockroachDB is serializable, so a purge needs no locks.
    "skip_locked": {"PostgreSQL": "FOR UPDATE SKIP LOCKED", "CockroachDB": ""},
    # PostgreSQL locks a conflicting row even if it does not update it. CockroachDB does not promise that.
    "lock_only": {"PostgreSQL": "WHERE false", "CockroachDB": ""},
    # PostgreSQL needs an array to look up the rows of a subquery by key.
    "in": {"PostgreSQL": "= ANY", "CockroachDB": "IN"},
    "array": {"PostgreSQL": "ARRAY", "CockroachDB": ""},
    # A listing must use the index of live keys, whatever the statistics say. CockroachDB takes a hint. PostgreSQL has
    # none, so there the index is on an expression: no other index can serve a listing, and it serves nothing else.
    "live_key": {"PostgreSQL": _LIVE_KEY, "CockroachDB": "key"},
    "is_live": {"PostgreSQL": f"{_LIVE_KEY} IS NOT NULL", "CockroachDB": "deleted_at_ms IS NULL"},
    "live_hint": {"PostgreSQL": "", "CockroachDB": "@kvcore_entries_live"},
    # Only on CockroachDB can a migration run twice: see `schema`.
    "if_not_exists": {"PostgreSQL": "", "CockroachDB": "IF NOT EXISTS"},
}


@cache
def statement(name: str, kind: str = "PostgreSQL") -> LiteralString:
    """Return the text of `<name>.sql` for "CockroachDB" or "PostgreSQL"."""
    dialect_file = _FOLDER / f"{kind.lower()}/{name}.sql"
    text = (dialect_file if dialect_file.is_file() else _FOLDER / f"{name}.sql").read_text("utf-8")
    return text.format_map({placeholder: variants[kind] for placeholder, variants in _FRAGMENTS.items()})


@cache
def is_write(name: str) -> bool:
    """Return True if the statement `<name>.sql` may change rows."""
    return re.search(r"\b(INSERT|UPDATE|DELETE)\b", statement(name)) is not None


class TextArray(list[str]):
    """A parameter of type `text[]`."""


class ByteaArray(list[bytes | None]):
    """A parameter of type `bytea[]`."""


class Int8Array(list[int | None]):
    """A parameter of type `int8[]`."""


# These write the arrays into scripts. The driver's own dumpers inspect each item, which takes many times as long.


class _TextArrayDumper(Dumper):
    def dump(self, obj: TextArray) -> bytes:
        items = ['"' + item.replace("\\", "\\\\").replace('"', '\\"') + '"' for item in obj]
        if "\0" in (text := ",".join(items)):  # quoting would cut the text off there
            raise psycopg.DataError("text cannot contain NUL")
        return b"{%b}" % text.encode()


class _Int8ArrayDumper(Dumper):
    def dump(self, obj: Int8Array) -> bytes:
        return b"{%b}" % b",".join([b"NULL" if item is None else b"%d" % item for item in obj])


class _ByteaArrayDumper(Dumper):
    """Writes an expression. In the literal of an array, each value would be escaped twice."""

    def dump(self, obj: ByteaArray) -> bytes:
        return b"ARRAY[%b]" % b",".join(map(_quote_bytes, obj))

    def quote(self, obj: ByteaArray) -> bytes:
        return self.dump(obj)


def _quote_bytes(value: bytes | None) -> bytes:
    if value is None:
        return b"NULL::bytea"
    if len(value) <= _MAX_HEX_BYTES:
        return rb"E'\\x%b'::bytea" % hexlify(value)  # with E, standard_conforming_strings does not matter
    return b"decode('%b', 'base64')" % b64encode(value)


ADAPTERS: Final = AdaptersMap(psycopg.adapters)
"""The adapters of the driver, and those for the types above."""
ADAPTERS.register_dumper(TextArray, _TextArrayDumper)
ADAPTERS.register_dumper(Int8Array, _Int8ArrayDumper)
ADAPTERS.register_dumper(ByteaArray, _ByteaArrayDumper)
for _type, _oid in (
    (TextArray, 1009),
    (ByteaArray, 1001),
    (Int8Array, 1016),
):  # oids of pg_type, the same on CockroachDB
    ADAPTERS.register_dumper(_type, ADAPTERS.get_dumper_by_oid(_oid, Format.BINARY))
