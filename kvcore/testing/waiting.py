"""Waiting in tests: for a condition, never for a time."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any, TypeVar

from hypothesis import HealthCheck, given, settings
from hypothesis.strategies import SearchStrategy

T = TypeVar("T")


def now_ms() -> int:
    """Return the wall clock in Unix milliseconds."""
    return time.time_ns() // 1_000_000


async def eventually(
    condition: Callable[[], Awaitable[T]], *, timeout_s: float = 60.0, what: str = "the condition"
) -> T:
    """Await `condition` repeatedly until it returns a true value, and return that.

    Raises:
        AssertionError: it did not within `timeout_s` seconds; the message has `what`, and what the last call returned.
    """
    loop = asyncio.get_running_loop()
    deadline_at = loop.time() + timeout_s
    while not (result := await condition()):
        if loop.time() > deadline_at:
            raise AssertionError(f"{what} did not come true within {timeout_s:g} s; the last call returned {result!r}")
        await asyncio.sleep(0.005)  # a backend does not announce the change, so poll
    return result


async def read_all(read: Callable[[Sequence[str]], Awaitable[Sequence[T]]], keys: Sequence[str]) -> list[T]:
    """Read all keys with `Cache.read` or `Store.get`, which may return results for the first ones only."""
    results: list[T] = []
    while len(results) < len(keys):
        chunk = await read(keys[len(results) :])
        assert 0 < len(chunk) <= len(keys) - len(results)
        results += chunk
    return results


async def cancel_midway(calls: Iterable[Coroutine[Any, Any, Any]]) -> None:
    """Start all calls at once and cancel each after a different number of iterations of the event loop."""
    tasks = [asyncio.ensure_future(call) for call in calls]
    for index, task in enumerate(tasks):
        task.cancel()
        if index % 3 == 0:
            await asyncio.sleep(0)  # let the remaining calls get one step further
    await asyncio.gather(*tasks, return_exceptions=True)


async def for_all(strategy: SearchStrategy[T], check: Callable[[T], Awaitable[None]], *, examples: int) -> None:
    """Await `check` with examples that Hypothesis draws; a failure is the smallest one found.

    Hypothesis is synchronous, and a backend belongs to the event loop in which it was opened. So Hypothesis runs in a
    thread, and each check in the caller's loop.
    """
    loop = asyncio.get_running_loop()

    @settings(max_examples=examples, deadline=None, suppress_health_check=[HealthCheck.too_slow])
    @given(strategy)
    def run_example(example: T) -> None:
        asyncio.run_coroutine_threadsafe(_run_check(check, example), loop).result()

    await asyncio.to_thread(run_example)


async def _run_check(check: Callable[[T], Awaitable[None]], example: T) -> None:
    await check(example)
