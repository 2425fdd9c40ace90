"""Generated idempotency keys are short-lived, and a retry may find its value gone. Each test runs with both clients."""

import math
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from kvcore.client import Get, Increment, Merge, Retries
from kvcore.client._calls import retry
from kvcore.errors import UnavailableError, ValueGoneError, unwrap
from tests.support.fake_node import VERSION, FakeNode, data_response, failed_result, problem
from tests.unit.client.conftest import Clock

Connect = Callable[..., Any]

PATIENT = Retries(tries=100, deadline_s=math.inf, initial_delay_s=20, max_delay_s=20)
LOST, REFUSED = httpx.ReadError("connection reset"), httpx.ConnectError("refused")
GONE = {"key": "k", "version": VERSION, "value_gone": True}
WRITES: dict[str, Callable[..., object]] = {
    "increment": lambda client, **key: client.increment("k", **key),
    "put": lambda client, **key: client.put("k", 1, if_absent=True, **key),
    "delete": lambda client, **key: client.delete("k", if_match="*", **key),
    "transaction": lambda client, **key: client.transaction([Increment("k")], **key),
    "batch": lambda client, **key: unwrap(client.batch([Increment("k", **key)])[0]),
}
each_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)


@each_write
def test_retries_end_five_minutes_after_an_attempt_that_may_have_been_applied(
    node: FakeNode, connect: Connect, clock: Clock, write: Callable[..., object]
) -> None:
    """Attempts that were not applied do not start that time."""
    node.respond_with(*[REFUSED] * 30, LOST, REFUSED)
    with pytest.raises(UnavailableError) as exc_info:
        write(connect(retries=PATIENT))
    assert exc_info.value.outcome == "unknown"
    assert 270 < sum(clock.slept_s[30:]) < 300
    assert node.last_request.headers.get("idempotency-key", node.last_request.content.decode()).count("kvcore-10m:")


@each_write
def test_a_key_of_the_caller_has_only_the_limits_of_the_caller(
    node: FakeNode, connect: Connect, write: Callable[..., object]
) -> None:
    """Its result lasts a day."""
    node.respond_with(LOST)
    with pytest.raises(UnavailableError):
        write(connect(retries=PATIENT), idempotency_key="mine")
    assert len(node.requests) == PATIENT.tries


def test_all_requests_of_a_batch_share_the_five_minutes(node: FakeNode, connect: Connect, clock: Clock) -> None:
    """First the operation fails within responses, and then whole requests fail."""
    node.respond_with(*[data_response([failed_result("k", 503, "unavailable", outcome="unknown")])] * 10, REFUSED)
    (result,) = connect(retries=PATIENT).batch([Increment("k")])
    assert result.outcome == "unknown"
    assert 270 < clock() < 300


@each_write
def test_no_retry_follows_a_long_sleep_of_the_machine(
    node: FakeNode, client: Any, clock: Clock, monkeypatch: pytest.MonkeyPatch, write: Callable[..., object]
) -> None:
    """It sleeps during the pause before the retry, and only the wall clock shows it."""
    monkeypatch.setattr(retry, "time", SimpleNamespace(time=lambda: time.time() + 600 * len(clock.slept_s)))
    node.respond_with(LOST, problem(400, "invalid-request"))
    with pytest.raises(UnavailableError) as exc_info:
        write(client)
    assert exc_info.value.outcome == "unknown"
    assert len(node.requests) == 1


def test_a_retry_whose_value_is_gone_has_a_known_outcome(node: FakeNode, client: Any) -> None:
    """The error has the version. That of a transaction also has the other results."""
    node.respond_with(LOST, data_response(GONE, detail="stored"))
    with pytest.raises(ValueGoneError) as exc_info:
        client.expire("k", 60)
    assert exc_info.value.version == VERSION
    counter = {"status": 200, "key": "n", "version": VERSION, "value": 5, "media_type": "application/json"}
    node.respond_with(LOST, data_response([{"status": 200, **GONE}, counter]))
    with pytest.raises(ValueGoneError) as exc_info:
        client.transaction([Get("k"), Increment("n")])
    results: Any
    for results in (exc_info.value.results, client.batch([Merge("k", {}), Increment("n")])):
        assert type(results[0]) is ValueGoneError
        assert results[1].json() == 5
