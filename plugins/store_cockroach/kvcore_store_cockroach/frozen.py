"""Frees the keys that a node has locked, if it freezes where PostgreSQL runs no timeout: see `pipeline`."""

import asyncio
import logging
import time
from collections.abc import Iterable
from typing import Final

import psycopg

from kvcore_store_cockroach.connection import Connection, connect, time_limit
from kvcore_store_cockroach.settings import PgwireSettings

logger = logging.getLogger(__name__)

_SLOW_S: Final = 0.25
"""A statement that takes longer than this may be waiting for the locks of a frozen node."""
_TIMES_EACH_STATEMENT: Final = "CockroachDB"
"""This server lacks the functions of end_frozen.sql, so we rely on its `idle_in_transaction_session_timeout`.

We assume that this timeout also runs between two statements of a pipeline. That is unconfirmed.
"""
_GRANT: Final = "Grant EXECUTE on pg_terminate_backend to the user of kvcore"
_LINGER_S: Final = 5.0
"""The connection stays open for this long after the last slow statement, because opening it takes many round trips."""


async def end_frozen_blockers(settings: PgwireSettings, pooled: Iterable[Connection]) -> None:
    """Run end_frozen.sql regularly while a statement of the pool is slow, until cancelled.

    This uses a connection of its own, because all those of the pool may be waiting for the locks.
    """
    while True:
        await asyncio.sleep(_SLOW_S)  # the server does not tell a statement that it waits for a lock
        slow = _find_slow(pooled)
        if slow is None:
            continue

        try:
            await _watch(await connect(settings, slow.address), settings, pooled)
        except psycopg.errors.InsufficientPrivilege as error:
            logger.warning(
                "cannot end the sessions of frozen nodes, so their keys would stay locked: %s. %s", error, _GRANT
            )
            await asyncio.sleep(60)  # keeps the log short
        except psycopg.Error:  # the slow call reports a server that fails
            await asyncio.sleep(1)  # spares a server that is at its connection limit


async def _watch(connection: Connection, settings: PgwireSettings, pooled: Iterable[Connection]) -> None:
    ends_at = time.monotonic() + _LINGER_S
    try:
        while time.monotonic() < ends_at:
            slow = _find_slow(pooled)
            if slow is not None:
                if slow.started_at != connection.started_at:  # the pool has moved to another server
                    return
                async with time_limit(settings):
                    await connection.run("end_frozen", {"is_fence": False}, prepare=False)
                ends_at = time.monotonic() + _LINGER_S
            await asyncio.sleep(_SLOW_S)  # as above
    finally:
        await connection.close()


def _find_slow(pooled: Iterable[Connection]) -> Connection | None:
    """Return a connection whose statement is slow, on a server that cannot end a frozen session itself."""
    slow_before = time.monotonic() - _SLOW_S
    slow = (connection for connection in pooled if connection.is_busy and connection.waiting_since < slow_before)
    return next((connection for connection in slow if connection.server.kind != _TIMES_EACH_STATEMENT), None)
