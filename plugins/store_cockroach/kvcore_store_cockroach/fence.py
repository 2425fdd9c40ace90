"""Adds the fence of a prefix."""

from __future__ import annotations

import asyncio
from typing import Final

from kvcore.plugin import ClockSkewError, UnavailableError, Version, exponential_delays, version_ms
from kvcore_store_cockroach.pool import Database

__all__ = ("fence",)

_MAX_POLL_S: Final = 0.1
_MAX_FENCE_AHEAD_MS: Final = 60_000


async def fence(database: Database, prefix: str, version: Version) -> None:
    """Add a fence: see `kvcore.backends.PrefixFences.add_prefix_fence`."""
    server = await database.get_server()
    ((server_ms,),) = await database.run("now")
    if (ahead_ms := version_ms(version) - server_ms) > _MAX_FENCE_AHEAD_MS:
        raise ClockSkewError(
            f"the clock of this node is {ahead_ms / 1000:.0f} s ahead of the database's: synchronize the clocks with NTP"
        )
    may_exist = asyncio.Event()
    try:
        await database.run("fence", {"prefix": prefix, "version": version}, on_in_doubt=may_exist.set)
        may_exist.set()
        if server.kind == "PostgreSQL":  # CockroachDB is serializable
            await _wait_for_writers(database)
    except UnavailableError as error:
        raise error.after(may_have_applied=may_exist.is_set()) from error.__cause__


async def _wait_for_writers(database: Database) -> None:
    """Wait for the running writes, whose snapshots may lack a new fence. A lock would make later writes wait too."""
    writers = set(await database.run("writers"))
    delays = exponential_delays(0.002, _MAX_POLL_S)
    while writers:
        await asyncio.sleep(next(delays))  # the database does not announce their end, so poll
        writers.intersection_update(await database.run("writers"))
