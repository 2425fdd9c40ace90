"""Callers share a call, and each gets a result that is as new as it asked for. Time is virtual."""

import asyncio
import itertools
import weakref
from unittest.mock import AsyncMock

import pytest

from kvcore.errors import UnavailableError
from kvcore.node.tiers.shared_call import SharedCall


def numbered_calls() -> SharedCall[int]:
    """Return a call that takes a second, and returns how many calls have begun."""
    numbers = itertools.count(1)
    return SharedCall(lambda: asyncio.sleep(1, next(numbers)))


async def test_a_fresh_result_is_not_from_a_call_that_has_begun() -> None:
    """Those who come meanwhile share the next call, also if one of them gives up."""
    call = numbered_calls()
    early = [asyncio.create_task(call.fresh()) for _ in range(3)]
    await asyncio.sleep(0.5)
    impatient, *late = (asyncio.create_task(call.fresh()) for _ in range(3))
    await asyncio.sleep(1)
    impatient.cancel()
    assert await asyncio.gather(*early, *late) == [1, 1, 1, 2, 2]
    assert list(await asyncio.gather(call.fresh(), call.fresh())) == [3, 3]
    assert call.last is None


@pytest.mark.parametrize(("slow_s", "number"), [(0.9, 1), (1.1, 2)])
async def test_a_caller_need_not_wait_for_two_slow_calls(slow_s: float, number: int) -> None:
    """A health check of a store that hangs must end within the timeout of a probe."""
    call = numbered_calls()
    early = asyncio.create_task(call.fresh())
    await asyncio.sleep(0.5)

    assert await call.fresh(slow_s=slow_s) == number
    assert await early == 1


async def test_fresh_callers_share_a_call_after_the_running_call() -> None:
    """Only one call runs at a time, also if another method has started the running call."""
    call = numbered_calls()
    await call.latest(0)
    await call.latest(0)  # returns after half a second, in the middle of the second call
    started_at = asyncio.get_running_loop().time()

    assert list(await asyncio.gather(call.fresh(), call.fresh())) == [3, 3]
    assert asyncio.get_running_loop().time() - started_at == pytest.approx(1.5)


async def test_a_recent_result_serves_until_the_interval_ends() -> None:
    """The interval counts from the start of the call."""
    call = numbered_calls()
    assert [await call.recent(5), await call.recent(5)] == [1, 1]
    await asyncio.sleep(4.5)
    assert await call.recent(5) == 2


async def test_each_caller_gets_the_error() -> None:
    """Each has a copy of its own."""

    async def fail() -> None:
        raise UnavailableError("down")

    call = SharedCall(fail)
    first, second = await asyncio.gather(call.fresh(), call.fresh(), return_exceptions=True)
    assert type(first) is UnavailableError
    assert str(second) == "down"
    assert first is not second
    with pytest.raises(UnavailableError):
        await call.recent(1)


@pytest.mark.parametrize(
    ("pause_s", "duration_s", "result", "elapsed_s"),
    [
        pytest.param(0.5, 0, "old", 0, id="within the interval"),
        pytest.param(1, 0.25, "new", 0.25, id="a fast call"),
        pytest.param(5, 9, "old", 0.5, id="a slow call after a recent result"),
        pytest.param(6, 2, "new", 2, id="a slow call after an outdated result"),
        pytest.param(6, 9, "no response within 3 s", 3, id="no response"),
    ],
)
async def test_latest_waits_only_briefly(pause_s: float, duration_s: float, result: str, elapsed_s: float) -> None:
    """A second caller does not wait again for the same slow call."""
    loop = asyncio.get_running_loop()
    await asyncio.sleep(100 - loop.time() % 1)  # to a whole second, so that the times below have no rounding errors
    plan = iter([(0, "old"), (duration_s, "new")])
    call = SharedCall(lambda: asyncio.sleep(*next(plan)))
    await call.latest(1)
    assert call.last_at == loop.time()
    await asyncio.sleep(pause_s)
    started_at = loop.time()

    results = [str(await call.latest(interval_s)) for interval_s in (1, 2.5)]

    assert results == [result, result]
    assert loop.time() - started_at == pytest.approx(elapsed_s)
    await call.aclose()


async def test_latest_returns_an_error_until_a_call_succeeds() -> None:
    """An error counts as a recent result, also if no call has succeeded before."""
    call = SharedCall(AsyncMock(side_effect=[UnavailableError("down"), "up", UnavailableError("down again")]))

    assert [str(await call.latest(0)) for _ in range(3)] == ["down", "up", "down again"]


async def test_a_fresh_result_is_not_kept_in_memory() -> None:
    """The result may be a long list of dead letters."""
    call = SharedCall(lambda: asyncio.sleep(1, set[int]()))

    reference = weakref.ref(await call.fresh())
    await asyncio.sleep(1)

    assert reference() is None


async def test_closing_ends_the_call_and_gives_its_callers_an_error() -> None:
    """The callers themselves are not cancelled, so their clients get a response."""
    call = numbered_calls()
    others = asyncio.all_tasks()
    caller = asyncio.create_task(call.fresh())
    await asyncio.sleep(0.5)

    await call.aclose()

    assert asyncio.all_tasks() - {caller} <= others
    with pytest.raises(UnavailableError, match="stopping"):
        await caller
