"""Puts the clients of this process into the state that a long outage would leave them in, so that no test waits.

An application creates its own clients, so the garbage collector finds them.
"""

# ruff: noqa: SLF001 - the clients need no public way to skip time

import asyncio
import gc
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

from kvcore.client import AsyncClient, AsyncLock, AsyncMirror, Client, Lock, Mirror
from kvcore.client._calls.retry import Steps
from kvcore.client._clients.shared import to_seconds
from kvcore.errors import KvcoreError
from kvcore.testing.pytest_plugin._server import BYPASS_HEADER, BackgroundServer


@contextmanager
def imitate_outage(server: BackgroundServer, url: str, elapsed_s: float | timedelta) -> Iterator[None]:
    """See the fixture `kvcore_outage`."""
    elapsed_s = to_seconds("elapsed_s", elapsed_s)
    _bring_up_to_date(url)  # otherwise a mirror could lack the write just before the block, or not
    try:
        with server.interrupt():
            for client, each in _find_users(url):
                _age(client, each, elapsed_s)
            yield
    finally:
        _bring_up_to_date(url)


def _age(client: Client | AsyncClient, each: object, elapsed_s: float) -> None:
    if isinstance(each, Lock | AsyncLock):
        if each.remaining_s():
            each._state._lost_at -= elapsed_s
            if not each._state.is_active():
                _end_lock(client, each)
    elif isinstance(each, Mirror | AsyncMirror):
        each._follower.age_by(elapsed_s)
        each._check_again_at = 0.0
    elif client._owns_connections and client._near_cache:
        client._near_cache._memory.get().age_by(elapsed_s)


def _bring_up_to_date(url: str) -> None:
    for client, each in _find_users(url):
        client._breakers.close()
        if isinstance(each, Lock | AsyncLock) and each.remaining_s():
            _run(client, each._state.renew())
        elif isinstance(each, Mirror | AsyncMirror) and each._is_open and not each._follower.error:
            with suppress(KvcoreError):  # its reads report that
                _run(client, each._follower.refresh())


def _find_users(url: str) -> Iterator[tuple[Client | AsyncClient, object]]:
    """Yield each client, lock and mirror of a node, with its client."""
    names = {Lock: "_run_steps", AsyncLock: "_run_steps", Mirror: "_run", AsyncMirror: "_run"}
    for each in gc.get_objects():
        # `isinstance` would wake the lazy objects of other libraries. A half-built object lacks attributes.
        client: Any = each if issubclass(type(each), (Client, AsyncClient)) else None
        if name := names.get(type(each)):
            client = getattr(getattr(each, name, None), "__self__", None)
        if hasattr(client, "_connections") and client._endpoint.url == url:
            yield client, each


def _end_lock(client: Client | AsyncClient, lock: Lock | AsyncLock) -> None:
    _run(client, lock._state.release())  # in place of its expiry

    if isinstance(lock, AsyncLock) and (loop := lock._tasks[0].get_loop()) is not asyncio._get_running_loop():
        loop.call_soon_threadsafe(lock.lost.set)
    else:
        lock.lost.set()


def _run(client: Client | AsyncClient, steps: Steps[None]) -> None:
    """Run steps with the token of a client, but at once, and despite the outage."""
    with Client(client._endpoint.url, headers={**client._endpoint.headers, BYPASS_HEADER: "1"}) as bypass:
        bypass._run_steps(steps)
