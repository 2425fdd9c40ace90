"""Adds a prefix fence, and waits until no running write can miss it."""

import asyncio
from contextlib import suppress
from typing import Final

from kvcore.plugin import ClockSkewError, UnavailableError, Version, exponential_delays, version_ms
from kvcore_store_cockroach.pool import Database

_MAX_POLL_S: Final = 0.1
_MAX_FENCE_AHEAD_MS: Final = 60_000


async def fence(database: Database, prefix: str, version: Version) -> None:
    """Add a fence: see `kvcore.plugin.PrefixFences.add_prefix_fence`."""
    server = await database.get_server()
    ((server_ms,),) = await database.run("now")
    ahead_ms = version_ms(version) - server_ms
    if ahead_ms > _MAX_FENCE_AHEAD_MS:
        raise ClockSkewError(
            f"the clock of this node is {ahead_ms / 1000:.0f} s ahead of the database's: synchronize the clocks with NTP"
        )

    may_exist = False  # once the fence may be written, no error may say "not-applied"

    def on_in_doubt() -> None:
        nonlocal may_exist
        may_exist = True

    try:
        await database.run("fence", {"prefix": prefix, "version": version}, on_in_doubt=on_in_doubt)
        may_exist = True
        # CockroachDB is serializable, so it orders each write before or after the fence by itself.
        if server.kind == "PostgreSQL":
            await _wait_for_writers(database)
    except UnavailableError as error:
        raise error.after(may_have_applied=may_exist) from error.__cause__


async def _wait_for_writers(database: Database) -> None:
    """Wait until the writes that are running now have ended, because they may not have seen the new fence.

    For example, a write of `a/1` with version 9 starts and finds no fence. Then the fence for `a/` with version 10
    commits. If the deletion listed its keys now, it would miss `a/1`, which commits a moment later. A table lock would
    prevent this too, but would block all later writes while it waits.
    """
    writers = set(await database.run("writers"))
    delays = exponential_delays(0.002, _MAX_POLL_S)
    while writers:
        delay_s = next(delays)
        await asyncio.sleep(delay_s)  # the database does not announce the end of a transaction, so poll
        if delay_s == _MAX_POLL_S:
            with suppress(UnavailableError):  # the user may lack the privilege, and `writers` reports an outage
                await database.run("end_frozen", {"is_fence": True})
        writers.intersection_update(await database.run("writers"))
