"""Callers share a call, and each gets a result that is as new as it asked for. Time is virtual."""

from __future__ import annotations

import asyncio
import itertools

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
    assert await call.fresh() == 3
    assert call.last is None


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
