"""A refusal is final: it covers every attempt and every part of a call. Each test runs with both clients."""

from typing import Any

import httpx
import pytest

from kvcore.client import EntryToRestore, Get, Put
from kvcore.errors import ConditionFailedError, UnavailableError
from tests.support.fake_node import (
    VERSION,
    FakeNode,
    ScriptedResponse,
    data_response,
    failed_result,
    problem,
    stored_result,
)

CONNECTION_RESET = httpx.ReadError("reset")
REFUSED = problem(503, "overloaded", outcome="not-applied")
FAILED_A, FAILED_B = (failed_result(key, 503, "unavailable", outcome="not-applied") for key in "ab")


def get_outcome(method: Any, *arguments: Any) -> str:
    """Return the outcome of a call that fails."""
    with pytest.raises(UnavailableError) as raised:
        method(*arguments)
    return raised.value.outcome


@pytest.mark.parametrize("refusal", [problem(401, "unauthenticated"), problem(413, "body-too-large")], ids=repr)
def test_a_refused_retry_says_nothing_about_a_lost_attempt(
    node: FakeNode, client: Any, refusal: ScriptedResponse
) -> None:
    """The token may have expired meanwhile, or the second node may have lower limits."""
    node.respond_with(CONNECTION_RESET, refusal)
    assert get_outcome(client.put, "k", 1) == "unknown"


def test_a_failed_condition_covers_all_attempts_with_its_idempotency_key(node: FakeNode, client: Any) -> None:
    """The store gives all of them the same result."""
    node.respond_with(CONNECTION_RESET, problem(412, "condition-failed"))
    with pytest.raises(ConditionFailedError):
        client.put("k", 1, if_absent=True)


@pytest.mark.parametrize(
    ("responses", "outcome"),
    [
        ([CONNECTION_RESET, data_response([FAILED_A, FAILED_B])], "unknown"),
        ([data_response([FAILED_A, FAILED_B]), CONNECTION_RESET], "unknown"),
        ([data_response([FAILED_A, FAILED_B]), CONNECTION_RESET, data_response([FAILED_A, FAILED_B])], "unknown"),
        ([data_response([FAILED_A, FAILED_B]), CONNECTION_RESET, problem(403, "forbidden")], "unknown"),
        ([data_response([FAILED_A, FAILED_B]), httpx.Response(200, text="damaged")], "unknown"),
        ([REFUSED, data_response([FAILED_A, FAILED_B]), REFUSED], "not-applied"),
        ([data_response([FAILED_A, FAILED_B]), problem(403, "forbidden")], "not-applied"),
    ],
)
def test_a_lost_batch_may_have_applied_its_writes(
    node: FakeNode, client: Any, responses: list[ScriptedResponse], outcome: str
) -> None:
    """It does not matter which attempt was lost, and reads never change anything."""
    node.respond_with(*responses)
    assert [result.outcome for result in client.batch([Put("a", 1), Get("b")])] == [outcome, "not-applied"]


def test_a_call_that_fails_after_its_first_request_was_applied_in_part(node: FakeNode, client: Any) -> None:
    """This holds for deleting by prefix, the purge and dead letters, even if the first response reports no change."""
    ids = [str(number) for number in range(1001)]
    calls: list[tuple[ScriptedResponse, Any, Any]] = [
        (data_response({"deleted": 0}, cursor="next"), client.delete_prefix, "p"),
        (data_response({"removed": 0, "more": True}), client.admin.purge, None),
        (data_response({"replayed": 1}), client.admin.replay, ids),
        (data_response({"discarded": 1}), client.admin.discard, ids),
    ]
    for first, method, argument in calls:
        node.respond_with(first, REFUSED)
        assert get_outcome(method, argument) == "unknown"
        assert get_outcome(method, argument) == "not-applied"


@pytest.mark.parametrize(
    ("other", "outcome"),
    [
        (stored_result("b") | {"detail": "restored"}, "unknown"),
        (failed_result("b", 503, "unavailable", outcome="unknown"), "unknown"),
        (FAILED_B, "not-applied"),
    ],
)
def test_a_failed_restore_covers_all_its_entries(node: FakeNode, client: Any, other: Any, outcome: str) -> None:
    """The first entry that failed does not speak for the others."""
    node.respond_with(data_response([FAILED_A, other]))
    assert (
        get_outcome(client.admin.restore, [EntryToRestore(key, b"1", "text/plain", VERSION) for key in "ab"]) == outcome
    )
