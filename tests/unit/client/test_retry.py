"""When a request is retried, and which error is raised in the end. Each test runs with both clients."""

from collections.abc import Callable
from typing import Any

import httpx
import pytest

from kvcore.client import Client, Get, Retries
from kvcore.errors import (
    ConditionFailedError,
    OverloadedError,
    RequestError,
    SettingsError,
    UnavailableError,
    ValueTooLargeError,
    VersionNotReachedError,
)
from tests.support.fake_node import (
    FOREIGN_SUCCESSES,
    VERSION,
    FakeNode,
    ScriptedResponse,
    data_response,
    failed_result,
    problem,
    value_response,
    write_response,
)

Connect = Callable[..., Any]
ClientCall = Callable[[], Any]

NOT_APPLIED: list[ScriptedResponse] = [
    problem(503, "overloaded", outcome="not-applied"),
    problem(502, "of-a-proxy", outcome="not-applied"),
    httpx.ConnectError("refused"),
    httpx.ConnectTimeout(""),
]
UNKNOWN: list[ScriptedResponse] = [
    problem(503, "unavailable", outcome="unknown"),
    problem(504, "of-a-proxy"),
    httpx.Response(502, text="<html>bad gateway"),
    httpx.ReadError("connection reset"),
    httpx.ReadTimeout(""),
]


@pytest.mark.parametrize("failure", [*NOT_APPLIED, *UNKNOWN, problem(429, "rate-limited")], ids=repr)
def test_reads_and_unconditional_writes_are_retried(node: FakeNode, client: Any, failure: Any) -> None:
    """Without a condition, doing it twice has the same effect as doing it once."""
    node.respond_with(failure, value_response())
    assert client.get("k").json() == "v"
    node.respond_with(failure, write_response())
    assert client.put("k", 1).version == VERSION
    node.respond_with(failure, write_response())
    assert client.delete("k").version == VERSION
    node.respond_with(failure, data_response({"deleted": 1}, cursor=None))
    assert client.delete_prefix("k").deleted == 1
    assert len(node.requests) == 8


def test_a_conditional_write_is_retried_under_one_idempotency_key(node: FakeNode, client: Any) -> None:
    """Each call has its own key, which all its attempts share."""
    node.respond_with(*UNKNOWN[:2], write_response())
    client.put("k", 1, if_match=VERSION)
    node.respond_with(*UNKNOWN[:2], write_response())
    client.delete("k", if_match="*")
    keys = [request.headers["idempotency-key"] for request in node.requests]
    assert keys == [keys[0]] * 3 + [keys[3]] * 3
    assert keys[0] != keys[3]


def test_a_revert_has_an_idempotency_key_without_a_condition(node: FakeNode, client: Any) -> None:
    """The first attempt can push the version out of the history."""
    node.respond_with(UNKNOWN[0], write_response())
    client.revert("k", VERSION)
    first, second = (request.headers["idempotency-key"] for request in node.requests)
    assert first == second


@pytest.mark.parametrize("failure", UNKNOWN, ids=repr)
def test_a_condition_without_an_idempotency_key_is_not_retried(node: FakeNode, client: Any, failure: Any) -> None:
    """The first attempt could make the second one fail, so the caller learns that the outcome is unknown."""
    node.respond_with(failure, write_response())
    with pytest.raises(UnavailableError) as raised:
        client.put("k", 1, if_absent=True, idempotency_key=False)
    assert raised.value.outcome == "unknown"
    assert len(node.requests) == 1
    assert "idempotency-key" not in node.last_request.headers


@pytest.mark.parametrize("failure", NOT_APPLIED, ids=repr)
def test_a_write_that_was_not_applied_is_always_retried(node: FakeNode, client: Any, failure: Any) -> None:
    """This includes a condition without an idempotency key."""
    node.respond_with(failure, write_response())
    assert client.put("k", 1, if_match=VERSION, idempotency_key=False).version == VERSION


def test_one_unknown_attempt_makes_the_outcome_unknown(node: FakeNode, client: Any) -> None:
    """A later attempt that was not applied does not undo an earlier one that may have been."""
    for responses, outcome in (([UNKNOWN[0], NOT_APPLIED[0]], "unknown"), ([NOT_APPLIED[2]], "not-applied")):
        node.respond_with(*responses)
        with pytest.raises(UnavailableError) as raised:
            client.put("k", 1)
        assert raised.value.outcome == outcome


def test_a_failed_read_has_changed_nothing(node: FakeNode, client: Any) -> None:
    """The outcome of a read is never unknown."""
    node.respond_with(httpx.ReadError("reset"))
    reads: list[ClientCall] = [lambda: client.get("k"), lambda: client.batch([Get("k")]), lambda: next(client.keys())]
    for read in reads:
        with pytest.raises(UnavailableError) as raised:
            read()
        assert raised.value.outcome == "not-applied"


def test_the_number_of_attempts_is_limited(node: FakeNode, connect: Connect, clock: Any) -> None:
    """By default there are four; a pause that is doubled 1,100 times must not overflow a float."""
    for tries, retries in ((4, None), (1, Retries(tries=1)), (1100, Retries(tries=1100, deadline_s=1e6))):
        node.requests.clear()
        clock.slept_s.clear()
        node.respond_with(NOT_APPLIED[0])
        with pytest.raises(OverloadedError):
            connect(retries=retries).get("k")
        assert len(node.requests) == tries
        assert len(clock.slept_s) == tries - 1


def test_pauses_double_up_to_the_maximum(node: FakeNode, connect: Connect, clock: Any) -> None:
    """A pause is shortened at random by up to half, so that clients do not come back all at once."""
    node.respond_with(NOT_APPLIED[0])
    with pytest.raises(OverloadedError):
        connect(retries=Retries(tries=8, initial_delay_s=0.1, max_delay_s=1.5)).get("k")
    max_delays_s = [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4]
    assert all(
        min(max_s / 2, 1.5) <= delay_s <= min(max_s, 1.5)
        for delay_s, max_s in zip(clock.slept_s, max_delays_s, strict=True)
    )
    assert any(delay_s not in (*max_delays_s, 1.5) for delay_s in clock.slept_s)


def test_the_deadline_includes_all_attempts_and_pauses(node: FakeNode, connect: Connect, clock: Any) -> None:
    """A pause that would end after the deadline is not begun."""
    node.respond_with(NOT_APPLIED[0])
    with pytest.raises(OverloadedError):
        connect(retries=Retries(tries=1000, deadline_s=3)).get("k")
    assert 1 < clock() < 3


def test_an_attempt_may_take_its_timeout_and_the_time_that_the_node_waits(node: FakeNode, connect: Connect) -> None:
    """It never lasts beyond the deadline."""
    client = connect(retries=Retries(deadline_s=12, try_timeout_s=5))
    node.respond_with(value_response())
    for options, read_s in (({}, 5), ({"wait_s": 3}, 8), ({"wait_s": 10}, 12)):
        client.get("k", min_version=VERSION if options else None, **options)
        assert node.last_request.extensions["timeout"]["read"] == pytest.approx(read_s, abs=1)


@pytest.mark.parametrize(("status", "name"), [(503, "unavailable"), (429, "rate-limited")])
def test_retry_after_is_obeyed_up_to_the_max_pause(
    node: FakeNode, connect: Connect, clock: Any, status: int, name: str
) -> None:
    """No header can make a caller wait longer than `max_delay_s`."""
    node.respond_with(
        problem(status, name, {"retry-after": "3"}), problem(status, name, {"retry-after": "86400"}), value_response()
    )
    connect(retries=Retries(max_delay_s=4)).get("k")
    assert 3 <= clock.slept_s[0] <= 3.1
    assert clock.slept_s[1] == 4


def test_head_and_the_get_after_it_share_their_attempts(node: FakeNode, connect: Connect, clock: Any) -> None:
    """A busy node is not asked for its reason at once."""
    node.respond_with(problem(503, "overloaded", {"retry-after": "3"}))
    with pytest.raises(OverloadedError):
        connect().head("k")
    assert [request.method for request in node.requests] == ["HEAD", "GET", "GET", "GET"]
    assert 3 <= clock.slept_s[0] <= 3.1
    with pytest.raises(UnavailableError):
        connect(retries=Retries(tries=1)).head("k")
    assert len(node.requests) == 5


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (problem(412, "condition-failed"), ConditionFailedError),
        (problem(413, "body-too-large"), ValueTooLargeError),
        (problem(418, "new-to-this-client"), RequestError),
        (problem(503, "version-not-reached", outcome="not-applied"), VersionNotReachedError),
        (httpx.Response(301, headers={"location": "http://elsewhere/"}), RequestError),
        (httpx.Response(403, text="not here"), RequestError),
        (problem(404, "no-such-resource"), RequestError),
    ],
    ids=str,
)
def test_an_error_that_retrying_cannot_change_is_raised_at_once(
    node: FakeNode, client: Any, response: Any, error: type[Exception]
) -> None:
    """This includes the pages of another server."""
    node.respond_with(response)
    calls: list[ClientCall] = [lambda: client.get("k"), lambda: client.put("k", 1), client.cache_stats]
    for call in calls:
        with pytest.raises(error) as raised:
            call()
        assert type(raised.value) is error
    assert len(node.requests) == 3


@pytest.mark.parametrize(
    "response",
    [
        httpx.Response(404, text="404 page not found"),
        httpx.Response(404, json={"message": "no Route matched with those values"}),
        problem(404, "of-a-gateway", type="about:blank"),
        httpx.Response(429, text="<html>"),
    ],
    ids=str,
)
def test_a_proxy_that_passes_nothing_on_is_an_outage(node: FakeNode, client: Any, response: httpx.Response) -> None:
    """Even a write without an idempotency key is retried, because it was not applied."""
    node.respond_with(response)
    calls: list[ClientCall] = [
        lambda: client.get("k"),
        lambda: client.head("k"),
        lambda: client.get_many(["k"]),
        lambda: client.put("k", 1),
        lambda: client.increment("k", idempotency_key=False),
        lambda: client.delete_prefix("k"),
        client.health,
        client.is_ready,
        lambda: Client("http://node/kv", sleep=lambda _: None).get("k"),
    ]
    for call in calls:
        node.requests.clear()
        with pytest.raises(UnavailableError, match="is the URL right") as raised:
            call()
        assert raised.value.outcome == "not-applied"
        assert len(node.requests) >= 4


@pytest.mark.parametrize("response", FOREIGN_SUCCESSES.values(), ids=FOREIGN_SUCCESSES)
def test_a_success_that_is_not_from_a_node_is_an_outage(node: FakeNode, client: Any, response: httpx.Response) -> None:
    """No call takes it for a result, and only the calls that are safe to repeat are retried."""
    node.respond_with(response)
    reads: list[ClientCall] = [
        lambda: client.get("k"),
        lambda: client.head("k"),
        lambda: client.get_many(["k"]),
        client.page,
        client.health,
        client.is_ready,
        client.metrics,
        lambda: Client("http://node/kv", sleep=lambda _: None).put("k", 1),  # only the check of the URL is sent
    ]
    writes: list[ClientCall] = [lambda: client.put("k", 1), lambda: client.delete_prefix("k"), client.admin.clear_cache]
    for call in reads + writes:
        node.requests.clear()
        with pytest.raises(UnavailableError, match="is the URL right") as raised:
            call()
        assert raised.value.outcome == ("unknown" if call in writes else "not-applied")
        assert len([request for request in node.requests if request.method != "HEAD"]) == 4

    node.requests.clear()
    with pytest.raises(UnavailableError):
        client.increment("k", idempotency_key=False)
    assert len(node.requests) == 1


def test_a_value_with_a_damaged_expiry_is_read_again(node: FakeNode, client: Any) -> None:
    """The value must not look as if it never expired."""
    node.respond_with(httpx.Response(200, headers={"etag": f'"{VERSION}"', "expires-at": "soon"}), value_response())
    assert client.get_json("k") == "v"


def test_a_foreign_404_points_to_error_pages(node: FakeNode, client: Any) -> None:
    """A proxy may have replaced the response for a missing key."""
    node.respond_with(httpx.Response(404, html="<h1>Not found</h1>"))
    with pytest.raises(UnavailableError, match="its own error pages"):
        client.get("k")


@pytest.mark.parametrize("invalid", [{"tries": 0}, {"deadline_s": 0}, {"try_timeout_s": -1.0}, {"initial_delay_s": 0}])
def test_retries_must_be_positive(invalid: dict[str, Any]) -> None:
    """A limit of zero would mean that nothing is ever sent."""
    with pytest.raises(SettingsError):
        Retries(**invalid)


def test_an_attempt_with_a_large_body_gets_more_time(node: FakeNode, connect: Connect) -> None:
    """A retry would make the node check the value twice."""
    node.respond_with(httpx.Response(400))
    with pytest.raises(RequestError):
        connect(retries=Retries(try_timeout_s=5)).put("key", bytes(8 << 20))
    assert node.last_request.extensions["timeout"]["read"] == pytest.approx(9, abs=1)


def test_without_a_number_of_tries_a_call_is_retried_until_its_deadline(
    connect: Any, node: FakeNode, clock: Any
) -> None:
    """By default, it gives up within a second if the connection is refused."""
    node.respond_with(*[httpx.ConnectError("")] * 100)
    for retries, (min_s, max_s) in ((None, (0, 0.7)), (Retries(tries=None, deadline_s=60), (55, 60))):
        clock.slept_s.clear()
        with pytest.raises(UnavailableError):
            connect(retries=retries).get("k")
        assert min_s < clock() <= max_s


DOWN = problem(503, "unavailable", {"retry-after": "1"}, outcome="not-applied")
FAILOVER = problem(503, "unavailable", {"retry-after": "1"}, outcome="not-applied", failover=True)


@pytest.mark.parametrize("retries", [None, Retries(deadline_s=20), Retries(tries=None)])
def test_a_call_outlasts_a_failover(node, connect, clock, retries):
    """Other failures come in between, such as those of the lost node. The pauses stay short."""
    node.respond_with(*[FAILOVER, FAILOVER, DOWN] * 5, write_response())
    assert connect(retries=retries).put("k", 1, if_absent=True).version == VERSION
    assert max(clock.slept_s) <= 1.2


def test_the_operations_of_a_batch_outlast_a_failover(node, client):
    refused = data_response([failed_result("k", 503, "unavailable", outcome="not-applied", failover=True)])
    node.respond_with(*[refused] * 10, data_response([failed_result("k", 404, "key-not-found")]))
    assert client.batch([Get("k")], from_store=True) == [None]


def test_a_failover_that_does_not_end_fails_at_the_deadline(node, client, clock):
    node.respond_with(FAILOVER)
    with pytest.raises(UnavailableError) as raised:
        client.increment("k")
    assert raised.value.is_failover
    assert 28 < clock() < 30


@pytest.mark.parametrize("failure", [DOWN, httpx.ConnectError("refused")])
@pytest.mark.parametrize("before", [[], [FAILOVER]])
def test_another_outage_still_ends_a_call_after_four_attempts(node, client, before, failure):
    node.respond_with(*before, failure)
    with pytest.raises(UnavailableError) as raised:
        client.increment("k")
    assert not raised.value.is_failover
    assert len(node.requests) == 4


def test_a_failover_extends_no_limit_that_the_caller_has_chosen(node, connect, clock):
    node.respond_with(FAILOVER)
    with pytest.raises(UnavailableError):
        connect(retries=Retries(tries=4)).increment("k")
    assert len(node.requests) == 4

    started_at = clock()
    with pytest.raises(UnavailableError):
        connect().with_time_budget(5).increment("k")
    assert clock() - started_at < 5

    node.requests.clear()
    with pytest.raises(UnavailableError):
        connect().with_time_budget(5, has_fallback=True).increment("k")
    assert len(node.requests) == 1
