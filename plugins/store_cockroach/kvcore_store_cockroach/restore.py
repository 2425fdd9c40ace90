"""`kvctl store accept` after a restore, which must not bring back revoked tokens.

One row has all stored tokens, and each change gives it a higher version. The guide for a restore keeps the old database
under the name `replaced`, so that row can be copied from there, even if it is encrypted.
"""

from typing import Final

import psycopg
from psycopg.types.numeric import Int8

from kvcore.plugin import MAX_READ_BYTES, TOKENS_ROW, ApplyStatus, Entry, IdentityTracker, Mutation
from kvcore_store_cockroach import servers
from kvcore_store_cockroach.connection import Connection, connect, connect_to_primaries
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.sql import TextArray
from kvcore_store_cockroach.store import open_store

_REPLACED_DATABASE: Final = "replaced"


async def accept(settings: PgwireSettings, tracker: IdentityTracker) -> str:
    """Accept the database, and give it the stored tokens of the database that it replaces.

    Raises:
        UnavailableError: No server works, several are primaries, or the schema cannot be used.
    """
    message = await servers.accept(settings, tracker)

    entry = await _read_replaced_tokens(settings)
    if entry is None:
        return message

    async with open_store(settings) as store:
        (result,) = await store.apply([Mutation(TOKENS_ROW, entry, restored=True)])
    if result.status is not ApplyStatus.APPLIED:  # the accepted database has newer tokens
        return message
    return f"{message}\nkept the stored tokens of the database {_REPLACED_DATABASE}, so revoked tokens stay revoked"


async def _read_replaced_tokens(settings: PgwireSettings) -> Entry | None:
    """Return the row of the tokens, or None unless the replaced database is readable and belongs to the same store."""
    async with connect_to_primaries(settings) as (connection, *_):
        try:
            async with await connect(settings, connection.address, database=_REPLACED_DATABASE) as replaced:
                if await _read_seed(replaced) != await _read_seed(connection):
                    return None
                rows = await replaced.run("get", {"keys": TextArray([TOKENS_ROW]), "max_bytes": Int8(MAX_READ_BYTES)})
        except psycopg.Error:  # usually there is no such database; the command then lists the tokens
            return None
    return next((Entry(*fields) for _, _, *fields in rows), None)


async def _read_seed(connection: Connection) -> object:
    """Return the random value that a database shares with its dumps."""
    ((seed, *_),) = await connection.run("identity", prepare=False)
    return seed
