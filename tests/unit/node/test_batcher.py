"""The Batcher joins calls, and each caller gets the result of its own item."""

import asyncio
import math
import weakref
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from kvcore.backends.operations import Requester
from kvcore.errors import BackendError, KvcoreError, OverloadedError, UnavailableError, unwrap
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tuning import TierTuning


def make_batcher(call: Any, **options: Any) -> Batcher[Any, Any]:
    """Return a batcher that makes one call at a time. `options` are its limits and its other arguments."""
    limits = {name: options.pop(name) for name in TierTuning.__struct_fields__ if name in options}
    tuning = TierTuning(**{"in_flight": 1, "batch": 100, "waiting": 100} | limits)
    options.setdefault("size_of", lambda item: 0)
    return Batcher(call, "the test", tuning, **options)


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


async def send[T](
    batcher: Batcher[T, T], items: Sequence[T], deadline_at: float | None = None
) -> list[T | KvcoreError]:
    """Return the replies to items."""
    return [reply for _, reply in await batcher.send(items, deadline_at)]


async def call[T](batcher: Batcher[T, T], item: T) -> T:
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


async def sleep_for_items(items: Sequence[str]) -> Sequence[str]:
    """Return the items, which are digits, after as many seconds as the first item says."""
    await asyncio.sleep(int(items[0]))
    return items


def refuse_two(reply: str) -> None:
    """Refuse the reply "2", as a memory budget refuses a large value."""
    if int(reply) == 2:
        raise OverloadedError("no memory")


@pytest.mark.parametrize(
    ("items", "limits", "chunks"),
    [
        pytest.param("11345", {"batch": 2}, ["11", "34", "5"], id="after each call"),
        pytest.param("314", {"batch": 1, "in_flight": 3}, ["31", "4"], id="in order"),
        pytest.param("121", {}, ["1!1"], id="a refusal in the last call"),
        pytest.param("1211", {"batch": 1}, ["1", "!", "!!"], id="a refusal ends the other calls"),
        pytest.param("231", {"batch": 1, "in_flight": 3}, ["!", "!1"], id="a refusal keeps the earlier replies"),
        pytest.param("11", {"waiting": 1}, ["1!"], id="an error is not checked"),
    ],
)
async def test_a_stream_yields_the_checked_replies(items: str, limits: dict[str, int], chunks: list[str]) -> None:
    """In the table, "!" stands for an error."""
    stream = make_batcher(sleep_for_items, **limits).stream(items, check_reply=refuse_two)

    replies = [
        ["!" if isinstance(reply, OverloadedError) else str(reply) for _, reply in chunk] async for chunk in stream
    ]

    assert list(map("".join, replies)) == chunks


@pytest.mark.parametrize("is_closed", [True, False], ids=["closed", "refused"])
async def test_a_stream_that_has_ended_sends_no_more_items(*, is_closed: bool) -> None:
    """Nobody would read their replies."""
    counts: list[int] = []
    batcher = make_batcher(sleep_for_items, batch=2, observe=counts.append)
    stream = batcher.stream("2111111", check_reply=None if is_closed else refuse_two)

    await anext(stream)
    if is_closed:
        await stream.aclose()
    await batcher.aclose()
    await stream.aclose()

    assert counts == [2]


@pytest.mark.parametrize(
    ("options", "is_inline"),
    [({"inline": True}, True), ({}, False), ({"inline": True, "deadline_at": math.inf}, False)],
)
async def test_a_call_is_inline_only_on_request(options: dict[str, Any], *, is_inline: bool) -> None:
    """A deadline could not end an inline call. An earlier call that has ended does not matter."""
    batcher = make_batcher(lambda items: asyncio.sleep(0, [asyncio.current_task()]))
    await call(batcher, "a")

    [[(_, task)]] = [chunk async for chunk in batcher.stream("a", **options)]

    assert (task is asyncio.current_task()) == is_inline


@pytest.mark.parametrize("is_stream", [True, False])
async def test_an_unexpected_exception_is_raised_at_once(*, is_stream: bool) -> None:
    """The waiter does not wait for its other items."""
    batcher = make_batcher(sleep_for_items, batch=1, in_flight=2)

    with pytest.raises(ValueError, match="'x'"):
        await asyncio.wait_for(anext(batcher.stream("9x")) if is_stream else batcher.send("9x"), 1)
    await batcher.aclose()


async def test_a_call_without_results_is_not_repeated() -> None:
    """The batcher would otherwise call the backend forever."""
    results = iter([[], ["A"]])

    with pytest.raises(BackendError, match="0 results for 1 items"):
        await call(make_batcher(lambda items: asyncio.sleep(0, next(results))), "a")


async def test_the_item_of_a_client_that_has_gone_is_not_sent() -> None:
    """The client may since have written a newer value through another node."""
    echo = Echo()
    batcher = make_batcher(echo, drops_abandoned=True, argument_of=lambda item: item.key)
    items = [SimpleNamespace(key=key, requester=Requester(is_gone=key == "a")) for key in "ab"]

    error, _ = await send(batcher, items)

    assert "closed the connection" in str(error)
    assert echo.calls == ["b"]


@pytest.mark.parametrize(
    ("items", "options", "calls"),
    [("1111", {"batch": 2}, ["11", "11"]), ("11213", {"batch": 2, "coalesce": True}, ["12", "3"])],
)
async def test_only_items_that_are_sent_fill_a_call(items: str, options: dict[str, Any], calls: list[str]) -> None:
    """Neither coalesced items count, nor the items of waiters that have left."""
    echo = Echo(closed=True)
    batcher = echo.batcher(**options)
    running = await start_calls(batcher, "0")
    await echo.wait_until_called()
    cancelled, *others = await start_calls(batcher, "9" + items)

    cancelled.cancel()
    echo.gate.set()
    await asyncio.gather(*running, *others)

    assert echo.calls == ["0", *calls]


async def test_the_waiting_bytes_are_those_of_the_items_that_wait() -> None:
    """Refused items take no room. Items that wait again, because a call has stopped early, take their room again."""
    batcher = make_batcher(lambda items: asyncio.sleep(1, items[:1]), size_of=int, waiting_bytes=8, batch=2)
    first = asyncio.create_task(send(batcher, "22222"))
    await asyncio.sleep(1.5)  # one item has its reply, two are in a call, and one waits

    second = await send(batcher, "22222")

    assert (await first).count("2") == 4
    assert second.count("2") == 3


@pytest.mark.parametrize(
    ("arrivals", "limits", "first_call"),
    [
        pytest.param(["1 2", "3", "4", "", "", "5"], {}, "1234", id="while waiters arrive"),
        pytest.param(["1 2", "3"], {"batch_bytes": 3}, "12", id="a full call"),
        pytest.param(["1", "2"], {}, "1", id="an idle node"),
        pytest.param(["123", "4"], {}, "123", id="a single waiter"),
    ],
)
async def test_a_call_waits_only_for_arriving_waiters(arrivals: list[str], limits: Any, first_call: str) -> None:
    """Each element of `arrivals` has the waiters that arrive in one iteration of the event loop."""
    echo = Echo()
    batcher = echo.batcher(size_of=int, **limits)

    async with asyncio.TaskGroup() as tasks:
        for waiters in arrivals:
            for items in waiters.split():
                tasks.create_task(batcher.send(items))
            await asyncio.sleep(0)

    assert echo.calls[0] == first_call


async def test_other_tasks_run_while_many_waiters_wake_up() -> None:
    """A large call would otherwise delay all other requests."""
    tasks = await start_calls(Echo().batcher(batch=500, waiting=500), "a" * 500)

    await tasks[0]

    assert 1 < sum(task.done() for task in tasks) < 500
    await asyncio.wait_for(asyncio.gather(*tasks), 0.001)  # of virtual time


async def test_a_reply_is_freed_when_its_waiter_drops_it() -> None:
    """A large value must wait neither for the deadline nor for the garbage collector."""
    batcher = make_batcher(lambda items: asyncio.sleep(0, [set()]))

    reference = weakref.ref((await send(batcher, "a", asyncio.get_running_loop().time() + 60))[0])
    await asyncio.sleep(1)

    assert reference() is None


async def test_each_waiter_has_its_own_deadline() -> None:
    """The deadlines share a timer, and can arrive in any order."""
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    batcher = make_batcher(sleep_for_items)

    async def measure(timeout_s: float) -> float:
        await send(batcher, "9", started_at + timeout_s)
        return loop.time() - started_at

    assert await asyncio.gather(*map(measure, [5, 1, 8])) == pytest.approx([5, 1, 8])
    await batcher.aclose()
