"""Calls that the tests of this folder make."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from deploy.servers import database_class
from kvcore.errors import UnavailableError
from kvcore.model import Entry, Mutation, Version
from kvcore.testing.samples import version
from kvcore_store_cockroach.store import CockroachStore

__all__ = ("calls", "postgresql_only", "put", "refuses")

postgresql_only = pytest.mark.skipif(database_class().kind != "postgresql", reason="this is about PostgreSQL")


def put(key: str, number: int = 1, expected: Version | None = None, value: bytes | None = b"value") -> Mutation:
    """Return a write."""
    return Mutation(key, Entry(version(number), value), expected)


def calls(store: CockroachStore) -> list[Callable[[], Coroutine[Any, Any, object]]]:
    """Return one call of each kind."""
    return [
        store.ping,
        lambda: store.get(["key"]),
        lambda: store.apply([put("key")]),
        lambda: store.scan("", None, 1),
        lambda: store.purge(version(0), 1),
        lambda: store.fence("fenced/", version(1)),
        store.stats,
    ]


async def refuses(store: CockroachStore, reason: str) -> None:
    """Assert that the store soon refuses every call for a reason, and that nothing was done."""
    for call in calls(store):
        with pytest.raises(UnavailableError, match=reason) as caught:
            async with asyncio.timeout(20):
                await call()
        assert caught.value.outcome == "not-applied"
