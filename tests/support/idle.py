"""Fails a test if something stays counted after its requests have ended.

A request takes memory, a place in a batcher or a turn, and must give them back however it ends. So whenever a test
closes a node or worker in its own process, each attribute in `_COUNTERS` must return to its initial value. A test only
has to drop a request; it needs no assertion about leaks.
"""

import asyncio
import copy
import reprlib
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any, Final, NamedTuple

import pytest

from kvcore.http.monitor import RequestMonitor
from kvcore.http.rate_limit import Limiter
from kvcore.http.turns import Turns
from kvcore.node import runtime
from kvcore.node.components import Components
from kvcore.node.memory import MemoryBudget
from kvcore.node.reads import ReadPath
from kvcore.node.tiers.batcher import Batcher
from kvcore.system.semaphore import WeightedSemaphore
from kvcore_resp.memory import PausedInput
from kvcore_resp.rounds import Scheduler
from kvcore_resp.server import Server

_COUNTERS: Final[dict[type[Any], tuple[str, ...]]] = {
    MemoryBudget: ("used_bytes", "_medium_bytes", "_queue", "_sharers"),
    Batcher: ("_waiting", "_waiting_bytes", "_running_calls", "_deadlines"),
    ReadPath: ("_version_waiters",),
    RequestMonitor: ("in_progress", "awaiting_body"),
    Limiter: ("_watchers",),
    Turns: ("_waiters",),
    WeightedSemaphore: ("_free_units",),
    Server: ("_connections", "_newcomers"),
    PausedInput: ("used_bytes",),
    Scheduler: ("tasks", "_waiting"),
}
_TIMEOUT_S: Final = 10


class _Counter(NamedTuple):
    owner: object
    attribute: str
    idle_value: object


_WATCHED: Final[ContextVar[list[_Counter]]] = ContextVar("watched_counters")


@asynccontextmanager
async def expect_idle_at_end() -> AsyncIterator[None]:
    """Watch the counters that are created inside the block. Unless the block raises, wait until they are idle."""
    counters: list[_Counter] = []
    outer_counters = _WATCHED.get([])

    _WATCHED.set(counters)
    try:
        yield
    finally:
        _WATCHED.set(outer_counters)  # `reset` would fail if another task closes the node

    loop = asyncio.get_running_loop()
    deadline_at = loop.time() + _TIMEOUT_S
    while leaks := _describe_leaks(counters):
        if loop.time() > deadline_at:
            raise AssertionError(f"still counted {_TIMEOUT_S} s after the end of the test's requests: {leaks}")
        await asyncio.sleep(0.005)


def _describe_leaks(counters: list[_Counter]) -> str:
    return "; ".join(
        f"{type(owner).__name__}.{attribute} is {reprlib.repr(value)} instead of {idle_value!r}"
        for owner, attribute, idle_value in counters
        if (value := getattr(owner, attribute)) != idle_value
    )


def _watch_new_instances(patch: pytest.MonkeyPatch, kind: type[Any], attributes: tuple[str, ...]) -> None:
    initialize = kind.__init__

    @wraps(initialize)
    def initialize_and_watch(self: object, *arguments: Any, **options: Any) -> None:
        initialize(self, *arguments, **options)
        _WATCHED.get([]).extend(_Counter(self, name, copy.copy(getattr(self, name))) for name in attributes)

    patch.setattr(kind, "__init__", initialize_and_watch)


@pytest.fixture(scope="session", autouse=True)
def _expect_closed_nodes_to_be_idle() -> Iterator[None]:
    """Put each node and worker inside `expect_idle_at_end`, whichever helper or fixture opens it."""
    open_components = runtime._open_components

    async def open_watched_components(stack: AsyncExitStack, *arguments: Any) -> Components:
        await stack.enter_async_context(expect_idle_at_end())
        return await open_components(stack, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runtime, "_open_components", open_watched_components)
        for kind, attributes in _COUNTERS.items():
            _watch_new_instances(patch, kind, attributes)
        yield
