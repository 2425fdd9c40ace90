"""Reads every key from the store and the cache after the load has ended."""

import asyncio
from collections.abc import Sequence
from typing import Final
from urllib.parse import quote

from kvcore.model import ZERO
from kvcore.testing.waiting import eventually
from tests.cluster.history import History, KeyState, WriteStatus
from tests.support.connection import Connection, Response

_CONNECTIONS: Final = 8
_TIMEOUT_S: Final = 60.0  # longer than an abandoned lease


async def read_back(urls: Sequence[str], history: History) -> None:
    """Add to a history what store and cache have for each of its keys.

    Whatever was accepted gets the time to arrive: the store is asked for the highest version that was acknowledged, and
    a cache that differs from the store, or does not have the key, is asked again, for 60 s.

    Raises:
        AssertionError: the cache still does not have a key, though asking for it fills it.
    """
    min_versions: dict[str, str] = {operation.key: ZERO for operation in history.operations}
    for write in history.writes:
        if write.status is WriteStatus.ACKNOWLEDGED:
            min_versions[write.key] = max(min_versions[write.key], write.version)
    keys = iter(sorted(min_versions))

    async def read_keys() -> None:
        connection = Connection(list(urls))
        try:
            for key in keys:
                await _read_key(connection, key, min_versions[key], history)
        finally:
            connection.close()

    async with asyncio.TaskGroup() as group:
        for _ in range(_CONNECTIONS):
            group.create_task(read_keys())


async def _read_key(connection: Connection, key: str, min_version: str, history: History) -> None:
    target = f"/kv?key={quote(key, safe='')}"

    async def cache_matches_store() -> bool:
        history.stored.pop(key, None)
        history.cached.pop(key, None)
        cached = await connection.request("GET", target)
        stored = await connection.request(
            "GET", f"{target}&min_version={min_version}&wait=10000", {"Cache-Control": "no-cache"}
        )
        if _is_hit(cached):
            history.cached[key] = _parse_state(cached)
        if stored.status in (200, 404):
            history.stored[key] = _parse_state(stored)
        return key in history.stored and history.cached.get(key) == history.stored[key]

    try:
        await eventually(cache_matches_store, timeout_s=_TIMEOUT_S)
    except AssertionError:
        if key not in history.cached:
            raise  # else nothing would have been compared
        # What was read last is in the history, and breaks a rule.


def _is_hit(response: Response) -> bool:
    return response.headers.get("cache-status") == "kvcore; hit"


def _parse_state(response: Response) -> KeyState:
    if response.status == 404:
        return KeyState()
    if response.status != 200:
        raise RuntimeError(f"a read at rest returned {response.status}: {response.body!r}")
    return KeyState(response.document["data"]["value"], response.version)
