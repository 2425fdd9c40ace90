"""A refusal is final: it covers every attempt and every part of a call. Each test runs with both clients."""

from __future__ import annotations

from typing import Any

import httpx
import pytest

from kvcore.client import Get, Put, Restore
from kvcore.errors import ConditionFailedError, UnavailableError
from tests.unit.answering import VERSION, FakeNode, Reply, data, done, failed, problem

LOST = httpx.ReadError("reset")
REFUSED = problem(503, "overloaded", outcome="not-applied")
A, B = (failed(key, 503, "unavailable", outcome="not-applied") for key in "ab")


def outcome_of(method: Any, *arguments: Any) -> str:
    """Return the outcome of a call that fails."""
    with pytest.raises(UnavailableError) as raised:
        method(*arguments)
    return raised.value.outcome


@pytest.mark.parametrize("refusal", [problem(401, "unauthenticated"), problem(413, "body-too-large")], ids=repr)
def test_a_refused_retry_says_nothing_about_a_lost_attempt(node: FakeNode, client: Any, refusal: Reply) -> None:
    """The token may have expired meanwhile, or the second node may have lower limits."""
    node.says(LOST, refusal)
    assert outcome_of(client.put, "k", 1) == "unknown"


def test_a_failed_condition_covers_all_attempts_with_its_idempotency_key(node: FakeNode, client: Any) -> None:
    """The store gives all of them the same result."""
    node.says(LOST, problem(412, "condition-failed"))
    with pytest.raises(ConditionFailedError):
        client.put("k", 1, if_absent=True)


@pytest.mark.parametrize(
    ("replies", "outcome"),
    [
        ([LOST, data([A, B])], "unknown"),
        ([data([A, B]), LOST], "unknown"),
        ([data([A, B]), LOST, data([A, B])], "unknown"),
        ([data([A, B]), LOST, problem(403, "forbidden")], "unknown"),
        ([data([A, B]), httpx.Response(200, text="damaged")], "unknown"),
        ([REFUSED, data([A, B]), REFUSED], "not-applied"),
        ([data([A, B]), problem(403, "forbidden")], "not-applied"),
    ],
)
def test_a_lost_batch_may_have_applied_its_writes(
    node: FakeNode, client: Any, replies: list[Reply], outcome: str
) -> None:
    """It does not matter which attempt was lost, and reads never change anything."""
    node.says(*replies)
    assert [result.outcome for result in client.batch([Put("a", 1), Get("b")])] == [outcome, "not-applied"]


def test_a_call_that_fails_after_its_first_request_was_applied_in_part(node: FakeNode, client: Any) -> None:
    """This holds for deleting by prefix, even with an empty first page, for the purge and for dead letters."""
    ids = [str(number) for number in range(1001)]
    calls: list[tuple[Reply, Any, Any]] = [
        (data({"deleted": 0}, cursor="next"), client.delete_prefix, "p"),
        (data({"removed": 1, "more": True}), client.admin.purge, None),
        (data({"replayed": 1}), client.admin.replay, ids),
        (data({"discarded": 1}), client.admin.discard, ids),
    ]
    for first, method, argument in calls:
        node.says(first, REFUSED)
        assert outcome_of(method, argument) == "unknown"
        assert outcome_of(method, argument) == "not-applied"


@pytest.mark.parametrize(
    ("other", "outcome"),
    [
        (done("b") | {"detail": "restored"}, "unknown"),
        (failed("b", 503, "unavailable", outcome="unknown"), "unknown"),
        (B, "not-applied"),
    ],
)
def test_a_failed_restore_covers_all_its_entries(node: FakeNode, client: Any, other: Any, outcome: str) -> None:
    """The first entry that failed does not speak for the others."""
    node.says(data([A, other]))
    assert outcome_of(client.admin.restore, [Restore(key, b"1", "text/plain", VERSION) for key in "ab"]) == outcome
