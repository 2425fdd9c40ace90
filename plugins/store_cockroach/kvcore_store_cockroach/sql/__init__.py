"""The SQL statements, one file each, and the types of their array parameters.

CockroachDB and PostgreSQL run the same statements, except those in the folders with their names. Smaller differences
are placeholders such as `{log}`, which `_FRAGMENTS` defines.

Array parameters have their own classes, because for an ordinary list the driver guesses the type from the items. A list
of small integers, or a list with only NULLs, would then not get the type of its column.

To add a migration, follow docs/extend/releases.md, and these rules:

* Both databases share the folder `migrations`, and each has a subfolder for its own migrations.
* End each statement with a semicolon and a line break.
* On CockroachDB, a statement may run twice, so use `{if_not_exists}`.
* Add a new column to layout.sql. Add a new table there too, and to privileges.sql and `_COLUMNS` in schema.py.
* Never add a column to an existing entry of `_COLUMNS`, because databases of earlier releases would then look like
  those of another program.
"""

import re
from functools import cache
from importlib import resources
from typing import Final, LiteralString

import psycopg
from psycopg.adapt import AdaptersMap
from psycopg.pq import Format

COCKROACH_VARIABLES: Final[tuple[LiteralString, ...]] = (
    # https://www.cockroachlabs.com/docs/stable/session-variables
    "statement_timeout = '30s'",
    # Unlike in PostgreSQL, a plain read waits for a writer of its row. After this time the statement fails and is sent
    # again. Without the limit, the pool would close the connection, and doubt that the server works.
    "lock_timeout = '250ms'",
    "default_transaction_isolation = 'serializable'",  # prefix fences and the purge rely on this level
    "default_transaction_use_follower_reads = off",  # follower reads return data that is seconds old
)
_FOLDER: Final = resources.files(__package__)
_LIVE_KEY: Final = "(CASE WHEN deleted_at_ms IS NULL THEN key END)"
_FRAGMENTS: Final = {
    # Text that sorts by its bytes.
    "text": {"PostgreSQL": 'TEXT COLLATE "C"', "CockroachDB": "STRING"},
    # Adds the rows of the subquery `written` to the change log. On PostgreSQL, triggers do that.
    "log": {"PostgreSQL": "", "CockroachDB": (_FOLDER / "cockroachdb/log.sql").read_text("utf-8")},
    "dangers": {
        "PostgreSQL": (_FOLDER / "postgresql/dangers.sql").read_text("utf-8"),
        "CockroachDB": "ARRAY[]::text[]",
    },
    "horizon": dict.fromkeys(("PostgreSQL", "CockroachDB"), "(SELECT horizon FROM kvcore_store WHERE id = 0)"),
    # CockroachDB is serializable, so a purge needs no locks.
    "skip_locked": {"PostgreSQL": "FOR UPDATE SKIP LOCKED", "CockroachDB": ""},
    # For lock_keys.sql. PostgreSQL locks a conflicting row even if the condition prevents the update, so it need not
    # write the row. CockroachDB does not promise that, so it rewrites the row.
    "lock_only": {"PostgreSQL": "WHERE false", "CockroachDB": ""},
    # PostgreSQL looks up the results of a subquery in the primary key only if they are given as an array.
    "in": {"PostgreSQL": "= ANY", "CockroachDB": "IN"},
    "array": {"PostgreSQL": "ARRAY", "CockroachDB": ""},
    # A listing must use the index of live keys, whatever the planner's statistics say. CockroachDB takes an index hint.
    # PostgreSQL has no hints, so there the index is on an expression that only listings use. No other index can then
    # serve a listing, and no other statement can choose this index.
    "live_key": {"PostgreSQL": _LIVE_KEY, "CockroachDB": "key"},
    "is_live": {"PostgreSQL": f"{_LIVE_KEY} IS NOT NULL", "CockroachDB": "deleted_at_ms IS NULL"},
    "live_hint": {"PostgreSQL": "", "CockroachDB": "@kvcore_entries_live"},
    # Only PostgreSQL has the column `long_key`: see `long_keys`.
    "long_key_definition": {"PostgreSQL": ', long_key TEXT COLLATE "C"', "CockroachDB": ""},
    "long_key_column": {"PostgreSQL": ", long_key", "CockroachDB": ""},
    "long_keys_parameter": {"PostgreSQL": ", %(long_keys)b::text[]", "CockroachDB": ""},
    "whole_key": {"PostgreSQL": "coalesce(long_key, key)", "CockroachDB": "key"},
    "whole_key_as_key": {"PostgreSQL": "coalesce(long_key, key) AS key", "CockroachDB": "key"},
    "whole_mutation_key": {"PostgreSQL": "coalesce(mutation.long_key, mutation.key)", "CockroachDB": "mutation.key"},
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


@cache
def session_variables() -> frozenset[str]:
    """Return the names of the variables that kvcore sets for its sessions, on either kind of server."""
    on_postgresql = re.findall(r"^ +\('(\w+)',", statement("session"), re.MULTILINE)
    return frozenset([*on_postgresql, *(assignment.split()[0] for assignment in COCKROACH_VARIABLES)])


class TextArray(list[str | None]):
    """A parameter of type `text[]`."""


class ByteaArray(list[bytes | None]):
    """A parameter of type `bytea[]`."""


class Int8Array(list[int | None]):
    """A parameter of type `int8[]`."""


ADAPTERS: Final = AdaptersMap(psycopg.adapters)
"""The adapters of the driver, and those for the types above."""
# The numbers are the ids of these array types in pg_type. They are the same on CockroachDB.
for _type, _oid in ((TextArray, 1009), (ByteaArray, 1001), (Int8Array, 1016)):
    ADAPTERS.register_dumper(_type, ADAPTERS.get_dumper_by_oid(_oid, Format.BINARY))
