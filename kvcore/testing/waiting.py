"""Waiting in tests: for a condition, never for a time."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, Final, cast

from hypothesis import HealthCheck, given, settings
from hypothesis.strategies import SearchStrategy

SWALLOWED: Final = "the backend has swallowed a cancellation, or hangs while it cleans up: let `CancelledError` pass"
_RECANCEL_INTERVAL_S: Final = 0.1


def now_ms() -> int:
    """Return the wall clock in Unix milliseconds."""
    return time.time_ns() // 1_000_000


async def eventually[T](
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


async def read_all[K, T](read: Callable[[Sequence[K]], Awaitable[Sequence[T]]], keys: Sequence[K]) -> list[T]:
    """Read all keys with `Cache.read` or `Store.get`, which may return results for the first ones only."""
    results: list[T] = []
    while len(results) < len(keys):
        chunk = await read(keys[len(results) :])
        assert 0 < len(chunk) <= len(keys) - len(results)
        results += chunk
    return results


@asynccontextmanager
async def time_limit(timeout_s: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but cancels again if a backend swallows the cancellation.

    Raises:
        TimeoutError: the block has taken longer than `timeout_s`.
        AssertionError: after twice that time, the block was still running.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle
    is_swallowed = False

    def cancel_again() -> None:
        nonlocal is_swallowed, timer
        is_swallowed = True
        timer = loop.call_later(_RECANCEL_INTERVAL_S, cancel_again)

        for task in asyncio.all_tasks():  # the block may wait for the tasks of a `TaskGroup`
            if task.cancelling():
                task.uncancel()  # with two cancellations, `asyncio.timeout` would end the task that runs the tests
                task.cancel()

    timer = loop.call_later(2 * timeout_s, cancel_again)
    try:
        async with asyncio.timeout(timeout_s):
            yield
    finally:
        timer.cancel()
        if is_swallowed:
            raise AssertionError(SWALLOWED)


@contextmanager
def end_stuck_tasks(timeout_s: float) -> Iterator[None]:
    """If the block takes longer than `timeout_s`, end the other tasks that are running although they were cancelled.

    Raises:
        AssertionError: there was such a task.
    """
    own_task = asyncio.current_task()
    stuck: list[asyncio.Task[Any]] = []

    def end_tasks() -> None:
        stuck.extend(task for task in asyncio.all_tasks() if task.cancelling() and task is not own_task)
        for task in stuck:
            _end(task)

    timer = asyncio.get_running_loop().call_later(timeout_s, end_tasks)
    try:
        yield
    finally:
        timer.cancel()
        if stuck:
            raise AssertionError(SWALLOWED)


async def cancel(*tasks: asyncio.Task[Any], timeout_s: float) -> None:
    """Cancel tasks and wait for their end. Raise AssertionError if a task goes on for `timeout_s`."""
    for task in tasks:
        task.cancel()
    await _wait_for_cancelled(tasks, timeout_s)


async def cancel_midway(calls: Iterable[Coroutine[Any, Any, Any]], *, timeout_s: float) -> None:
    """Start all calls at once, and `cancel` each after a different number of iterations of the event loop."""
    tasks = [asyncio.create_task(call) for call in calls]
    for index, task in enumerate(tasks):
        task.cancel()
        if index % 3 == 0:
            await asyncio.sleep(0)  # let the remaining calls get one step further
    await _wait_for_cancelled(tasks, timeout_s)


async def _wait_for_cancelled(tasks: Sequence[asyncio.Task[Any]], timeout_s: float) -> None:
    _, stuck = await asyncio.wait(tasks, timeout=timeout_s)

    # A stuck task would keep pytest from ending. So cancel the task again, and close its coroutine if that fails too.
    for task in stuck:
        task.cancel()
    await asyncio.wait(tasks, timeout=timeout_s)

    for task in stuck:
        _end(task)
    await asyncio.gather(*tasks, return_exceptions=True)

    if stuck:
        raise AssertionError(SWALLOWED)


def _end(task: asyncio.Task[Any]) -> None:
    with suppress(RuntimeError):  # the coroutine has awaited something in a `finally`
        cast("Coroutine[Any, Any, Any]", task.get_coro()).close()
    task.cancel()


async def for_all[T](strategy: SearchStrategy[T], check: Callable[[T], Awaitable[None]], *, examples: int) -> None:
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


async def _run_check[T](check: Callable[[T], Awaitable[None]], example: T) -> None:
    await check(example)
