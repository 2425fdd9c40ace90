"""The SQL statements, one file each, and the types of their array parameters.

CockroachDB and PostgreSQL run the same statements, except those in the folders with their names. PostgreSQL writes the change log
with triggers. On CockroachDB, `cockroachdb/log.sql` replaces the marker `/* log */`, and reads the rows of `written`.

For a plain list, the driver chooses the type by the items: a list of small integers,
or of NULLs only, would not have the type of the column.
"""

from __future__ import annotations

from functools import cache
from importlib import resources
from typing import Final, LiteralString

import psycopg
from psycopg.adapt import AdaptersMap
from psycopg.pq import Format

__all__ = ("ADAPTERS", "Blobs", "Integers", "Texts", "statement")

_LOG: Final = "/* log */"


@cache
def statement(name: str, kind: str = "PostgreSQL") -> LiteralString:
    """Return the text of `<name>.sql` for "CockroachDB" or "PostgreSQL"."""
    folder = resources.files(__package__)
    own = folder.joinpath(f"{kind.lower()}/{name}.sql")
    text = (own if own.is_file() else folder.joinpath(f"{name}.sql")).read_text(encoding="utf-8")
    if kind != "CockroachDB":
        return text
    # It is serializable, so a purge needs no locks. It finds the rows of IN by key, for which PostgreSQL needs an array.
    text = text.replace("FOR UPDATE SKIP LOCKED", "").replace("= ANY (ARRAY(", "IN ((")
    return text.replace(_LOG, statement("log", kind)) if _LOG in text else text


class Texts(list[str]):
    """A parameter of type `text[]`."""


class Blobs(list[bytes | None]):
    """A parameter of type `bytea[]`."""


class Integers(list[int | None]):
    """A parameter of type `int8[]`."""


ADAPTERS: Final = AdaptersMap(psycopg.adapters)
"""The adapters of the driver, and those for the types above."""
for _type, _oid in ((Texts, 1009), (Blobs, 1001), (Integers, 1016)):  # oids of pg_type, the same on CockroachDB
    ADAPTERS.register_dumper(_type, ADAPTERS.get_dumper_by_oid(_oid, Format.BINARY))
