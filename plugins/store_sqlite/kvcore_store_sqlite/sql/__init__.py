"""Loads SQL statements and migrations from their files.

To add a migration, follow docs/extend/releases.md, and keep `kvctl sqlite repair` working. Its salvage.py and census.py
recognise rows by their columns, because the schema may be damaged. Their patterns must match rows with and without a
new column, and no rows of another table. A repair leaves a new table empty unless you add a pattern for it. Then run
tests/plugins/store_sqlite/test_random_damage.py.
"""

import re
from collections.abc import Mapping
from functools import cache
from importlib import resources
from typing import Final

_METADATA: Final = (
    "CAST(version AS BLOB), CAST(media_type AS BLOB), CAST(expires_at AS INTEGER), CAST(checksum AS INTEGER)"
)
"""The columns that replace `{metadata}`. They are cast because the driver raises an error for damaged text."""


def compact(text: str) -> str:
    """Return SQL without its comments, in one line."""
    return " ".join(re.sub("--.*", "", text).split())


@cache
def statement(name: str, table: str = "", rows: int = 1) -> str:
    """Return the statement in `<name>.sql`.

    `table` replaces `{table}`, in statements for either table of entries. The list after VALUES appears `rows` times.
    """
    text = resources.files(__package__).joinpath(f"{name}.sql").read_text(encoding="utf-8")
    text = compact(text)  # the driver hashes the text in every call, so shorten it
    text = re.sub(r"(?<=VALUES )\([^()]*\)", lambda row: ", ".join([row[0]] * rows), text)
    return text.replace("{table}", table).replace("{metadata}", _METADATA)


@cache
def migrations() -> Mapping[int, str]:
    """Return the migration scripts by number, in order. The first script needs an empty database."""
    folder = resources.files(__package__).joinpath("migrations")
    scripts = sorted((file for file in folder.iterdir() if file.name.endswith(".sql")), key=lambda file: file.name)
    return {int(script.name[:4]): script.read_text(encoding="utf-8") for script in scripts}
