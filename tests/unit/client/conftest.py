"""Both clients, one after the other, connected to a node with scripted responses."""

import asyncio
import inspect
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from kvcore.client import AsyncAdmin, AsyncClient, Client
from tests.support.fake_node import FakeNode


class Clock:
    """A clock that advances only by sleeping."""

    def __init__(self) -> None:
        self.slept_s: list[float] = []

    def __call__(self) -> float:
        """Return the time."""
        return sum(self.slept_s)

    async def sleep(self, seconds: float) -> None:
        """Advance the clock."""
        self.slept_s.append(seconds)


class SyncAdapter:
    """An `AsyncClient`, or its `admin`, with the methods of a `Client`."""

    def __init__(self, client: AsyncClient | AsyncAdmin, runner: asyncio.Runner) -> None:
        self._client = client
        self._runner = runner

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._client, name)
        if isinstance(member, AsyncAdmin):
            return SyncAdapter(member, self._runner)

        def call(*arguments: Any, **options: Any) -> Any:
            result = member(*arguments, **options)
            if isinstance(result, AsyncClient):
                return SyncAdapter(result, self._runner)
            return self._iterate(result) if inspect.isasyncgen(result) else self._runner.run(result)

        return call

    def _iterate(self, generator: Any) -> Iterator[Any]:
        while True:
            try:
                yield self._runner.run(anext(generator))
            except StopAsyncIteration:
                return


@pytest.fixture
def clock() -> Clock:
    """Return a clock."""
    return Clock()


@pytest.fixture(params=["sync", "async"])
def connect(request: pytest.FixtureRequest, node: FakeNode, clock: Clock) -> Iterator[Callable[..., Any]]:
    """Return a function that makes a client of the node."""
    if request.param == "sync":
        yield partial(Client, "http://node", sleep=clock.slept_s.append, clock=clock)
        return
    with asyncio.Runner() as runner:
        create = partial(AsyncClient, "http://node", sleep=clock.sleep)
        yield lambda **options: SyncAdapter(create(clock=clock, **options), runner)


@pytest.fixture
def client(connect: Callable[..., Any]) -> Any:
    """Return a client of the node."""
    return connect()
