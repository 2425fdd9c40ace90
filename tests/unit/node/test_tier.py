"""The deadline and the circuit breaker around the calls to a tier."""

import asyncio
import logging
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise, starmap
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from kvcore.backends.capabilities import Capability
from kvcore.config.settings import TierSettings
from kvcore.errors import (
    BackendError,
    CircuitOpenError,
    DamagedStoreError,
    DiskFullError,
    KvcoreError,
    OverloadedError,
    RejectedByStoreError,
    UnavailableError,
    UnsupportedError,
)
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
    "a ping during the trial": ("failure failure failure wait acquire ping", HALF_OPEN),
    "a ping resets no count": ("failure failure ping failure", OPEN),
    "a late response ends the recovery": ("failure failure failure success check", CLOSED),
    "a check is no trial": ("check failure failure failure wait check", OPEN),
    "a late trial fails": ("failure failure failure wait acquire late_timeout refused", OPEN),
    "late timeouts of one pause": ("failure failure" + " late_timeout" * 20, CLOSED),
    "too many late timeouts": ("failure failure" + " late_timeout" * 21, OPEN),
    "late timeouts after a response": ("late_timeout success failure failure" + " late_timeout" * 20, CLOSED),
    "the same state is not reported twice": ("success failure failure failure failure", OPEN),
}


@pytest.mark.parametrize("name", TRANSITIONS)
def test_a_breaker_follows_the_transition_table(name: str) -> None:
    """Three failures in a row open it, and after the recovery time a trial decides."""
    steps, expected = TRANSITIONS[name]
    now = 0.0
    states, on_refused = [CLOSED], Mock()
    breaker = CircuitBreaker(
        "the test", failures=3, recovery_s=5.0, clock=lambda: now, on_state_change=states.append, on_refused=on_refused
    )
    for step in steps.split():
        if step == "wait":
            now += 5.0
        elif step == "refused":
            with pytest.raises(CircuitOpenError) as exc_info:
                breaker.acquire()
            assert exc_info.value.outcome == "not-applied"
            assert exc_info.value.retry_after_s == (0.1 if breaker.state is HALF_OPEN else 5.0)
        else:
            getattr(breaker, step if step in ("acquire", "check") else f"record_{step}")()
    assert breaker.state is expected
    assert states[-1] is expected
    assert all(before is not after for before, after in pairwise(states))
    assert on_refused.call_count == steps.count("refused")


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


def make_tier(store: FakeStore, **options: Any) -> Tier[FakeStore]:
    """Return a tier whose breaker opens after one failure."""
    settings = TierSettings(backend="fake", deadline_s=0.5)
    tuning = Tuning(store=TierTuning(failures=1, recovery_s=2.0))
    return Tier("store", store, settings, tuning=tuning, clock=asyncio.get_running_loop().time, **options)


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
    await asyncio.sleep(1.9)
    with pytest.raises(CircuitOpenError):
        await get(["key"])
    await asyncio.sleep(0.2)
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
    assert health.breaker == OPEN
    assert await tier.guarded("get", tier.backend.get)(["key"]) == [None]  # reads have their own breaker


@pytest.mark.parametrize(
    ("effect", "outcome", "state"),
    [
        (None, "ok", CLOSED),
        (RejectedByStoreError("too long"), "ok", CLOSED),
        (OverloadedError("busy"), "overloaded", CLOSED),
        (DiskFullError("full"), "unavailable", CLOSED),
        (DamagedStoreError("a page"), "unavailable", CLOSED),
        (UnavailableError("down"), "unavailable", OPEN),
        (TimeoutError(), "timeout", OPEN),
        (KeyError(), "fault", OPEN),
        (SystemExit(), "fault", OPEN),
        (GeneratorExit(), "cancelled", OPEN),
    ],
    ids=repr,
)
async def test_the_end_of_a_trial_is_counted(
    effect: BaseException | None, outcome: str, state: BreakerState, caplog: pytest.LogCaptureFixture
) -> None:
    """Any response closes the breaker. Only a fault is logged with its traceback."""
    durations: dict[str, float] = {}
    tier = make_tier(FakeStore(), call_observer=lambda _, outcome: partial(durations.__setitem__, outcome))
    tier.breaker.record_failure()
    await asyncio.sleep(3)
    started_at = time.perf_counter()

    with suppress(KvcoreError, GeneratorExit):
        await tier.guarded("get", AsyncMock(side_effect=effect), refusals=(RejectedByStoreError,))()

    assert list(durations) == [outcome]
    assert 0 <= durations[outcome] <= time.perf_counter() - started_at
    assert tier.breaker_state is state
    assert ("Traceback" in caplog.text) == (outcome == "fault")


@pytest.mark.parametrize(
    ("results_for", "accepted_counts"), [("all", [3]), ("first", [1, 2, 3]), (None, [0, 1, 2, 3, 4])]
)
async def test_a_wrong_number_of_results_is_a_bug(results_for: Any, accepted_counts: list[int]) -> None:
    """The results would otherwise go to the wrong keys."""
    get = make_tier(FakeStore()).guarded(
        "get", lambda keys, count: asyncio.sleep(0, [None] * count), results_for=results_for
    )
    counts = []

    for count in range(5):
        with suppress(BackendError):
            counts.append(len(await get("abc", count)))

    assert counts == accepted_counts


async def hang_in_retries() -> None:
    """Hang, and note the reason on the cancellation, as a backend does that retries a call."""
    try:
        await asyncio.sleep(60)
    except asyncio.CancelledError as cancellation:
        cancellation.add_note("the password is wrong")
        raise


@pytest.mark.parametrize(
    ("hang", "deadline_s", "message"),
    [
        (partial(asyncio.sleep, 60), 0, r"within 0\.5 s: .* raise store\.deadline_s"),
        (partial(asyncio.sleep, 60), 9, r"within 9 s: .* raise store\.deadline_s above 9"),
        (hang_in_retries, 0, "during retries after this error: the password is wrong"),
    ],
)
async def test_a_timeout_says_what_helps(hang: Any, deadline_s: float, message: str) -> None:
    """The error names the setting, which also extends a call that has a deadline of its own."""
    with pytest.raises(UnavailableError, match=message):
        await make_tier(FakeStore()).guarded("get", hang, deadline_s=deadline_s)()


async def test_a_cancellation_at_the_deadline_stays_a_cancellation() -> None:
    """The task would otherwise go on although the node stops. In its cleanup, deadlines still work."""
    tier = make_tier(FakeStore()).without_breaker()

    async def hang_and_get_cancelled() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            task.cancel()

    async def work() -> None:
        with pytest.raises(asyncio.CancelledError):
            await tier.guarded("get", hang_and_get_cancelled)()
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)  # the second cancellation arrives
        with pytest.raises(UnavailableError):
            await tier.guarded("get", asyncio.sleep)(60)

    task = asyncio.create_task(work())
    await task


@pytest.mark.parametrize(
    ("effect", "status", "detail", "state"),
    [
        (None, "up", "^$", CLOSED),
        (DiskFullError("full"), "up", "^full$", OPEN),
        (UnavailableError("refused"), "down", "^refused$", OPEN),
        (TimeoutError(), "down", r"^no response within 0\.5 s", OPEN),
        (hang_in_retries, "down", "the password is wrong$", OPEN),
        (KeyError("a secret"), "down", "^KeyError$", OPEN),
    ],
)
async def test_a_ping_describes_the_tier(
    effect: Any, status: str, detail: str, state: BreakerState, caplog: pytest.LogCaptureFixture
) -> None:
    """A response closes both breakers, so that an idle node recovers too."""
    store = Mock(capabilities={Capability.STATUS}, warnings=lambda: ["no fsync"])
    store.ping = AsyncMock(side_effect=effect, return_value="a server")
    tier = make_tier(store)
    tier.breaker.record_failure()
    tier.write_breaker.record_failure()
    await asyncio.sleep(3)
    started_at = time.perf_counter()

    health = await ping(tier)

    assert 0 < health.ping_ms <= (time.perf_counter() - started_at) * 1000 + 0.001
    assert health.status == status
    assert re.search(detail, health.detail)
    assert health.breaker == state
    assert health.warnings == ("no fsync",)
    assert ("Traceback" in caplog.text) == isinstance(effect, KeyError)


@pytest.mark.parametrize(("faults", "status"), [(["hang", "hang"], "down"), (["hang", None], "up")])
async def test_a_hanging_store_delays_its_health_check_by_one_deadline(faults: list[Fault | None], status: str) -> None:
    """The console and `kvctl status` wait only 3 s. The first fault hits the ping, and the second hits the read."""
    store = FakeStore()
    store.faults.planned.extend(faults)
    tier = make_tier(store)
    loop = asyncio.get_running_loop()
    started_at = loop.time()

    health = await ping(tier)

    assert health.status == status
    assert loop.time() - started_at < tier.settings.deadline_s + 0.2


async def test_a_missing_capability_names_the_backend() -> None:
    """The operator must know which setting to change."""
    with pytest.raises(UnsupportedError, match=r"the store \(fake\) lacks"):
        make_tier(Mock(capabilities=set())).require(Capability.LISTING)


async def test_a_trial_whose_timeout_is_noticed_late_has_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The breaker would otherwise wait for the end of the trial forever."""
    monkeypatch.setattr("kvcore.node.tiers.tier._MAX_LATE_S", -1)  # every timeout counts as late
    tier = make_tier(FakeStore())
    tier.breaker.record_failure()
    await asyncio.sleep(3)

    with pytest.raises(UnavailableError, match="did not respond"):
        await tier.guarded("get", asyncio.sleep)(60)

    assert tier.breaker.state is OPEN
