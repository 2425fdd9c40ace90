"""The Batcher joins calls, and each caller gets the result of its own item."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

import pytest

from kvcore.errors import BackendError, KvcoreError, OverloadedError, UnavailableError, unwrap
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tuning import TierTuning

T = TypeVar("T")


def make_batcher(
    call: Any, *, size_of: Any = lambda item: 0, coalesce: bool = False, **limits: Any
) -> Batcher[Any, Any]:
    """Return a batcher that makes one call at a time, unless `limits` say otherwise."""
    tuning = TierTuning(**{"in_flight": 1, "batch": 100, "waiting": 100} | limits)
    return Batcher(call, "the test", tuning, size_of=size_of, coalesce=coalesce)


class Echo:
    """A bulk call that records its items, and returns when the gate is open."""

    def __init__(self, *, closed: bool = False) -> None:
        self.calls: list[str] = []
        self.running = self.max_running = 0
        self.gate = asyncio.Event()
        if not closed:
            self.gate.set()

    async def __call__(self, items: Sequence[str]) -> Sequence[str]:
        self.calls.append("".join(items))
        self.running += 1
        self.max_running = max(self.max_running, self.running)
        await asyncio.sleep(0)
        await self.gate.wait()
        self.running -= 1
        return [item.upper() for item in items]

    def batcher(self, **options: Any) -> Batcher[str, str]:
        """Return a batcher over this call."""
        return make_batcher(self, **options)

    async def wait_until_called(self) -> None:
        """Wait until a call has begun."""
        while not self.calls:
            await asyncio.sleep(0)


async def send(batcher: Batcher[T, T], items: Sequence[T], deadline_at: float | None = None) -> list[T | KvcoreError]:
    """Return the replies to items."""
    return [reply for _, reply in await batcher.send(items, deadline_at)]


async def call(batcher: Batcher[T, T], item: T) -> T:
    """Return the result of one item, or raise its error."""
    (result,) = await send(batcher, [item])
    return unwrap(result)


async def start_calls(batcher: Batcher[str, str], items: str) -> list[asyncio.Task[str]]:
    """Return a task for each item, when all of them wait."""
    tasks = [asyncio.create_task(call(batcher, item)) for item in items]
    await asyncio.sleep(0)  # the tasks start
    return tasks


async def test_a_deadline_keeps_the_results_that_came_in_time() -> None:
    """The other items get an error each. Their late results change nothing, and those that still wait are not sent."""
    requested: list[str] = []

    async def slow_call(items: Sequence[str]) -> Sequence[str]:
        requested.extend(items)
        await asyncio.sleep(1)  # in virtual time
        return items

    batcher = make_batcher(slow_call, batch=1, waiting=10)
    results = await send(batcher, "abc", asyncio.get_running_loop().time() + 1.5)
    await batcher.aclose()
    assert [type(result) for result in results] == [str, UnavailableError, UnavailableError]
    assert results[1] is not results[2]
    assert requested == ["a", "b"]


async def test_items_go_together_in_order_within_the_limits() -> None:
    """Items of one turn of the loop share a call, up to a number of items, and no more calls run than allowed."""
    echo = Echo()
    assert await asyncio.gather(*map(partial(call, echo.batcher()), "abc")) == ["A", "B", "C"]
    assert echo.calls == ["abc"]
    echo = Echo()
    assert await asyncio.gather(*map(partial(call, echo.batcher(batch=2, in_flight=2)), "abcdefg")) == [*"ABCDEFG"]
    assert echo.calls == ["ab", "cd", "ef", "g"]
    assert echo.max_running == 2


async def test_calls_and_waiting_items_are_limited_in_bytes() -> None:
    """A call takes one item of any size, or several within the limit; too many waiting bytes are refused."""
    echo = Echo()
    batcher = echo.batcher(batch_bytes=5, waiting_bytes=23, size_of=lambda item: int(item))
    *results, error = await send(batcher, "9234411")
    assert results == list("923441")
    assert isinstance(error, OverloadedError)
    assert echo.calls == ["9", "23", "4", "41"]
    assert await call(batcher, "1") == "1"


async def test_equal_items_that_wait_together_are_sent_once() -> None:
    """They never join a call that runs already, because it may have read its result before."""
    echo = Echo(closed=True)
    batcher = echo.batcher(coalesce=True, in_flight=2, waiting=50)
    (first,) = await start_calls(batcher, "a")
    await echo.wait_until_called()
    cancelled, *others = await start_calls(batcher, "a" * 50)
    cancelled.cancel()
    echo.gate.set()
    assert await asyncio.gather(first, *others) == ["A"] * 50
    await asyncio.gather(*(call(batcher, "b") for _ in range(50)))
    assert echo.calls == ["a", "a", "b"]


async def test_cancelled_items_are_not_sent() -> None:
    """A cancelled caller affects no other caller, neither before nor during a call."""
    echo = Echo(closed=True)
    batcher = echo.batcher()
    running, also_running = await start_calls(batcher, "ab")
    await echo.wait_until_called()
    waiting, kept = await start_calls(batcher, "cd")
    running.cancel()
    waiting.cancel()
    echo.gate.set()
    assert [await also_running, await kept] == ["B", "D"]
    assert echo.calls == ["ab", "d"]


@pytest.mark.parametrize("timeout_s", [None, 0], ids=["cancelled", "too late"])
async def test_the_item_of_a_waiter_that_has_left_is_freed_at_once(timeout_s: float | None) -> None:
    """The memory budget no longer counts the item, and the next call may be far away."""
    echo = Echo(closed=True)
    batcher: Batcher[Any, Any] = echo.batcher()
    first = asyncio.create_task(call(batcher, "a"))
    await echo.wait_until_called()

    items: list[set[int]] = [set()]
    reference = weakref.ref(items[0])
    deadline_at = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
    with suppress(TimeoutError):
        async with asyncio.timeout(0.01):
            await send(batcher, [items.pop()], deadline_at)
    await asyncio.sleep(0)  # the loop drops the cancellation, with its traceback

    assert reference() is None
    echo.gate.set()
    assert await first == "A"


async def test_too_many_waiting_items_are_refused_at_once() -> None:
    """A refused item is never sent, and there is room again after a call."""
    echo = Echo(closed=True)
    batcher = echo.batcher(waiting=2)
    waiting = await start_calls(batcher, "ab")
    with pytest.raises(OverloadedError) as exc_info:
        await call(batcher, "c")
    assert exc_info.value.outcome == "not-applied"
    echo.gate.set()
    await asyncio.gather(*waiting)
    assert await call(batcher, "d") == "D"
    assert echo.calls == ["ab", "d"]


async def test_an_inline_call_has_only_the_items_of_its_caller() -> None:
    """It counts as a running call. If its caller is cancelled, it ends, and the others get their results."""
    echo = Echo(closed=True)
    batcher = echo.batcher()

    async def read(items: str) -> list[object]:
        return [result async for chunk in batcher.stream(items, inline=True) for _, result in chunk]

    first, *others = (asyncio.create_task(read(items)) for items in ("ab", "c", "d"))
    await asyncio.sleep(1)  # in virtual time
    assert echo.calls == ["ab"]
    first.cancel()
    echo.gate.set()
    assert await asyncio.gather(*others) == [["C"], ["D"]]
    assert first.cancelled()
    assert echo.calls == ["ab", "cd"]


class UncopyableError(Exception):
    """Cannot be copied."""

    def __init__(self, first: str, second: str) -> None:
        super().__init__(first + second)


@pytest.mark.parametrize(
    "error", [UnavailableError("down"), UncopyableError("a", "b"), None], ids=["usual", "odd", "long"]
)
async def test_a_failed_call_fails_for_all_its_callers(error: Exception | None) -> None:
    """Each gets a copy of the error if possible; a wrong number of results is an error too."""

    async def failing_call(items: Sequence[str]) -> Sequence[str]:
        if error is not None:
            raise error
        return [*items, "one too many"]

    batcher: Batcher[str, str] = make_batcher(failing_call, batch=10, waiting=10)
    async with asyncio.timeout(60):
        first, second = await asyncio.gather(call(batcher, "a"), call(batcher, "b"), return_exceptions=True)
    assert type(first) is type(second) is type(error or BackendError(""))
    assert first is not second or isinstance(error, UncopyableError)


async def test_a_call_may_return_the_first_items_only() -> None:
    """The others are sent again before newer items, and an equal item that came meanwhile shares their result."""
    calls: list[str] = []
    later: list[asyncio.Future[str]] = []

    async def return_first_two(items: Sequence[str]) -> Sequence[str]:
        if not calls:
            later.extend(await start_calls(batcher, "xd"))
        calls.append("".join(items))
        return [item.upper() for item in items[:2]]

    batcher = make_batcher(return_first_two, batch=10, waiting=10, coalesce=True)
    async with asyncio.timeout(60):
        assert await asyncio.gather(*map(partial(call, batcher), "abcde")) == list("ABCDE")
        assert await asyncio.gather(*later) == ["X", "D"]
    assert calls == ["abcde", "cdex", "ex"]


@pytest.mark.parametrize("bad", [{7}, {7, 990}, set(range(1000))], ids=["one", "two", "all"])
async def test_items_that_make_the_backend_fail_fail_alone(bad: set[int]) -> None:
    """The others of their call get their results. A backend that always fails is not called for each item."""
    calls = 0

    async def buggy_call(items: Sequence[int]) -> Sequence[int]:
        nonlocal calls
        calls += 1
        if not bad.isdisjoint(items):
            raise BackendError("a bug")
        return items

    batcher: Batcher[int, int] = make_batcher(buggy_call, batch=1000, waiting=1000)
    async with asyncio.timeout(60):
        results = await asyncio.gather(*map(partial(call, batcher), range(1000)), return_exceptions=True)
    assert {n for n, result in enumerate(results) if isinstance(result, BackendError)} == bad
    assert calls <= 40


async def test_closing_waits_for_all_results() -> None:
    """Both running and waiting items get results before the batcher is closed."""
    echo = Echo()
    batcher = echo.batcher(batch=1)
    tasks = await start_calls(batcher, "abc")
    await batcher.aclose()
    assert all(task.done() for task in tasks)
