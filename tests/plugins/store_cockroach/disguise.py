"""Lets PostgreSQL pass for CockroachDB. `SUBSTITUTIONS` has all that the tests change in the plugin's SQL."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from kvcore_store_cockroach.connection import Connection, Server

SUBSTITUTIONS = {
    " STRING ": ' TEXT COLLATE "C" ',
    "@kvcore_entries_live": "",
    "SET default_transaction_use_follower_reads = off": "SELECT",
    "SHOW ZONE CONFIGURATION FROM TABLE kvcore_entries": "SELECT 'RANGE default', 'gc.ttlseconds = 14400'",
}


@contextmanager
def disguise_as_cockroachdb() -> Iterator[None]:
    """Make every server pass for CockroachDB, and replace what PostgreSQL lacks."""
    execute = Connection.execute

    async def substitute(connection: Connection, text: Any, *arguments: Any, **keywords: Any) -> Any:
        if isinstance(text, str):
            for original, replacement in SUBSTITUTIONS.items():
                text = text.replace(original, replacement)
        return await execute(connection, text, *arguments, **keywords)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Server, "parse", lambda _: Server("CockroachDB", (25, 4)))
        patch.setattr(Connection, "execute", substitute)
        yield
