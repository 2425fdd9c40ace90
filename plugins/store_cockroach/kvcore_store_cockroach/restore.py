"""Reads the database that a restore has replaced, which the guide keeps under the name `replaced`."""

from typing import Final

import psycopg
from psycopg.types.numeric import Int8

from kvcore.plugin import MAX_READ_BYTES, Entry
from kvcore_store_cockroach.connection import Connection, connect, connect_to_primaries
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.sql import TextArray

_REPLACED_DATABASE: Final = "replaced"


async def read_replaced(settings: PgwireSettings, key: str) -> Entry | None:
    """Return the entry of a key, or None unless the replaced database is readable and belongs to the same store."""
    async with connect_to_primaries(settings) as (connection, *_):
        try:
            async with await connect(settings, connection.address, database=_REPLACED_DATABASE) as replaced:
                if await _read_seed(replaced) != await _read_seed(connection):
                    return None
                rows = await replaced.run("get", {"keys": TextArray([key]), "max_bytes": Int8(MAX_READ_BYTES)})
        except psycopg.Error:  # usually there is no such database
            return None
    return next((Entry(*fields) for _, _, *fields in rows), None)


async def _read_seed(connection: Connection) -> object:
    """Return the random value that a database shares with its dumps."""
    ((seed, *_),) = await connection.run("identity", prepare=False)
    return seed
