"""The deadline and the circuit breaker around the calls to a tier."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from itertools import starmap
from typing import Any

import pytest

from kvcore.config.settings import TierSettings
from kvcore.errors import CircuitOpenError, UnavailableError
from kvcore.node.tiers.circuit_breaker import BreakerState, CircuitBreaker
from kvcore.node.tiers.tier import Tier, ping
from kvcore.node.tuning import TierTuning, Tuning
from tests.support.fakes import FakeStore, Fault

CLOSED, OPEN, HALF_OPEN = BreakerState.CLOSED, BreakerState.OPEN, BreakerState.HALF_OPEN

TRANSITIONS = {
    "too few failures": ("acquire failure acquire failure", CLOSED),
    "failures in a row": ("acquire failure acquire failure acquire failure", OPEN),
    "a success in between": ("acquire failure acquire failure acquire success acquire failure acquire failure", CLOSED),
    "refused while open": ("failure failure failure refused", OPEN),
    "a trial after the recovery": ("failure failure failure wait acquire", HALF_OPEN),
    "one trial at a time": ("failure failure failure wait acquire refused", HALF_OPEN),
    "the trial succeeds": ("failure failure failure wait acquire success acquire", CLOSED),
    "the trial fails": ("failure failure failure wait acquire failure refused", OPEN),
    "the next trial": ("failure failure failure wait acquire failure wait acquire success", CLOSED),
    "a cancelled trial makes room for another": (
        "failure failure failure wait acquire cancellation acquire",
        HALF_OPEN,
    ),
    "a cancelled call does not count": ("acquire cancellation acquire failure acquire failure", CLOSED),
    "one success resets the count": (
        "failure failure failure wait acquire success acquire failure acquire failure",
        CLOSED,
    ),
    "a ping during the recovery": ("failure failure failure ping", OPEN),
    "a ping after the recovery": ("failure failure failure wait ping", CLOSED),
}


@pytest.mark.parametrize("name", TRANSITIONS)
def test_a_breaker_follows_the_transition_table(name: str) -> None:
    """Three failures in a row open it, and after the recovery time a trial decides."""
    steps, expected = TRANSITIONS[name]
    now = 0.0
    breaker = CircuitBreaker("the test", failures=3, recovery_s=5.0, clock=lambda: now)
    for step in steps.split():
        if step == "wait":
            now += 5.0
        elif step == "refused":
            with pytest.raises(CircuitOpenError) as exc_info:
                breaker.acquire()
            assert exc_info.value.outcome == "not-applied"
            assert exc_info.value.retry_after_s == (0.1 if breaker.state is HALF_OPEN else 5.0)
        else:
            getattr(breaker, step if step == "acquire" else f"record_{step}")()
    assert breaker.state is expected


def test_a_breaker_logs_the_start_and_the_end_of_an_outage(caplog: pytest.LogCaptureFixture) -> None:
    """Failed trials in between are not logged."""
    caplog.set_level(logging.INFO)
    breaker = CircuitBreaker("the tier", failures=1, recovery_s=0.0, clock=lambda: 0.0)
    breaker.record_failure()
    for _ in range(5):
        breaker.acquire()
        breaker.record_failure()
    breaker.acquire()
    breaker.record_success()
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO"]


def make_tier(store: FakeStore) -> Tier[FakeStore]:
    """Return a tier whose breaker opens after one failure."""
    settings = TierSettings(backend="fake", deadline_s=0.5)
    tuning = Tuning(store=TierTuning(failures=1, recovery_s=2.0))
    return Tier("store", store, settings, tuning=tuning, clock=asyncio.get_running_loop().time)


@pytest.mark.parametrize(
    ("fault", "options", "outcome", "state", "elapsed_s"),
    [
        ("before", {}, "not-applied", OPEN, 0),
        ("after", {}, "unknown", OPEN, 0),
        ("hang", {}, "unknown", OPEN, 0.5),
        ("hang", {"deadline_s": 30.0}, "unknown", OPEN, 30),
        ("hang", {"deadline_s": 0.1}, "unknown", OPEN, 0.5),
        ("full", {}, "not-applied", CLOSED, 0),
        ("bug", {}, "unknown", CLOSED, 0),
    ],
)
async def test_a_failed_call_raises_in_time(
    fault: Fault, options: dict[str, Any], outcome: str, state: BreakerState, elapsed_s: float
) -> None:
    """The breaker opens if the tier does not respond, but not for a full tier or a bug in its backend."""
    store = FakeStore()
    tier = make_tier(store)
    store.faults.always = fault
    started_at = asyncio.get_running_loop().time()
    with pytest.raises(UnavailableError) as exc_info:
        await tier.guarded("get", store.get, **options)(["key"])
    assert exc_info.value.outcome == outcome
    assert tier.breaker.state is state
    assert asyncio.get_running_loop().time() - started_at == pytest.approx(elapsed_s, abs=0.01)  # of virtual time


async def test_each_call_has_its_own_deadline() -> None:
    """The calls share a timer. Neither an earlier call nor a timeout affects what a task does next."""
    loop = asyncio.get_running_loop()
    sleep = make_tier(FakeStore()).without_breaker().guarded("sleep", asyncio.sleep)

    async def measure(start_s: float, duration_s: float) -> float:
        await asyncio.sleep(start_s)  # in virtual time
        started_at = loop.time()
        with suppress(UnavailableError):
            await sleep(duration_s)
        elapsed_s = loop.time() - started_at
        await asyncio.sleep(5)  # no cancellation may follow
        assert [task.cancelling() for task in asyncio.all_tasks()] == [0] * len(asyncio.all_tasks())
        return elapsed_s

    calls = [(0, 0.1), (0.2, 9), (0.3, 0.45), (0.4, 9), (0.4, 9), (2, 9)]
    assert await asyncio.gather(*starmap(measure, calls)) == pytest.approx([0.1, 0.5, 0.45, 0.5, 0.5, 0.5], abs=0.01)


async def test_an_open_tier_is_not_called() -> None:
    """After the recovery time one call is let through; if it is cancelled, the next one is."""
    store = FakeStore()
    tier = make_tier(store)
    get = tier.guarded("get", store.get)
    store.faults.planned.extend(["before", "hang"])
    with pytest.raises(UnavailableError):
        await get(["key"])
    with pytest.raises(CircuitOpenError):
        await get(["key"])
    assert store.faults.calls["get"] == 1
    await asyncio.sleep(2.0)
    trial = asyncio.ensure_future(get(["key"]))
    await asyncio.sleep(0.1)
    assert tier.breaker.state is HALF_OPEN
    trial.cancel()
    await asyncio.wait([trial])
    assert await get(["key"]) == [None]
    assert tier.breaker.state is CLOSED


async def test_a_backend_that_raises_a_cancellation_does_not_end_its_caller() -> None:
    """Nobody cancelled the caller, so the call counts as failed."""

    async def raise_cancellation(keys: Sequence[str]) -> Sequence[str]:
        raise asyncio.CancelledError

    tier = make_tier(FakeStore())
    with pytest.raises(UnavailableError):
        await tier.guarded("get", raise_cancellation)(["key"])
    assert tier.breaker.state is CLOSED


async def test_an_open_breaker_names_the_last_error() -> None:
    """So does the health check, although the server responds to its ping."""
    tier = make_tier(FakeStore())

    async def refuse() -> None:
        raise UnavailableError("the disk is full")

    write = tier.for_writes().guarded("apply", refuse)
    for kind in (UnavailableError, CircuitOpenError):
        with pytest.raises(kind, match="the disk is full"):
            await write()

    health = await ping(tier)
    assert health.status == "up"
    assert health.detail == "the disk is full"
