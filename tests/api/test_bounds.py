"""Increments with a minimum or a maximum, over HTTP."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import uuid4

import httpx
import pytest

from tests.api.calls import get, parse_problem, put
from tests.api.test_transactions import patch, transact

FAILED = (412, "condition-failed")
LARGEST = 2**63 - 1


def read_count(client: httpx.Client, key: str) -> Any:
    """Return the value of a key."""
    return get(client, key).json()["data"]["value"]


def sale(key: str, count: int = 1, minimum: int = 0) -> dict[str, Any]:
    """Return the operation that takes items from a stock."""
    return {"op": "patch", "key": key, "increment": -count, "minimum": minimum}


def test_concurrent_sales_never_oversell(client: httpx.Client, key: str) -> None:
    """Each sale needs one request, and gets a count of its own."""
    put(client, key, 10)
    with ThreadPoolExecutor(8) as threads:
        responses = list(threads.map(lambda _: patch(client, key, increment=-1, minimum=0), range(40)))

    assert sorted(response.status_code for response in responses) == [200] * 10 + [412] * 30
    assert {response.json()["data"]["value"] for response in responses if response.is_success} == set(range(10))
    assert read_count(client, key) == 0


@pytest.mark.parametrize(
    ("count", "members", "reason"),
    [
        (1, {"increment": -2, "minimum": 0}, "the result -1 would be below the minimum 0"),
        (5, {"increment": 1, "minimum": 0, "maximum": 5}, "the result 6 would be above the maximum 5"),
        (-5, {"increment": 1, "minimum": 0}, "the result -4 would be below the minimum 0"),
        (1, {"increment": 0, "maximum": 0}, "the result 1 would be above the maximum 0"),
        (LARGEST, {"increment": 1, "maximum": LARGEST}, f"the result {2**63} would be above the maximum {LARGEST}"),
    ],
)
def test_a_result_outside_the_bounds_changes_nothing(
    client: httpx.Client, key: str, count: int, members: dict[str, int], reason: str
) -> None:
    """The response is that of any failed condition, and has the count."""
    etag = put(client, key, count).headers["etag"]
    response = patch(client, key, **members)
    assert parse_problem(response) == FAILED
    assert response.json()["detail"] == f"the condition does not hold: the count is {count}, and {reason}"
    assert response.headers["etag"] == etag
    assert get(client, key).headers["etag"] == etag


def test_a_missing_key_counts_as_zero(client: httpx.Client, key: str) -> None:
    """A refused increment does not create it, and a result may equal both bounds."""
    assert "the count is 0," in patch(client, key, increment=-1, minimum=0, ttl=60).json()["detail"]
    assert get(client, key).status_code == 404
    assert patch(client, key, increment=3, minimum=3, maximum=3).json()["data"]["value"] == 3


def test_bounds_hide_no_other_error(client: httpx.Client, key: str) -> None:
    """A value of another type, an overflow on the open side and another version are reported as without bounds."""
    put(client, key, "text")
    assert parse_problem(patch(client, key, increment=1, minimum=5)) == (409, "wrong-type")
    put(client, key, LARGEST)
    assert parse_problem(patch(client, key, increment=1, minimum=0)) == (409, "counter-overflow")
    assert "has version" in patch(client, key, {"If-None-Match": "*"}, increment=-1, minimum=0).json()["detail"]


def test_an_order_takes_all_items_or_none(client: httpx.Client, key: str) -> None:
    """The response lists each item that is short. A sale sees the earlier sales of its order."""
    pot, cup, lid = f"{key}/pot", f"{key}/cup", f"{key}/lid"
    put(client, pot, 5)
    version = put(client, cup, 1).json()["data"]["version"]

    response = transact(client, sale(pot, 2), sale(cup, 2), sale(lid))
    assert parse_problem(response) == FAILED
    assert response.json()["detail"].startswith("operation 1: the condition does not hold: the count is 1,")
    assert response.json()["operations"] == [
        {"index": 1, "key": cup, "version": version},
        {"index": 2, "key": lid, "version": None},
    ]
    assert parse_problem(transact(client, sale(pot, 3), sale(pot, 3))) == FAILED
    assert read_count(client, pot) == 5

    assert [result["value"] for result in transact(client, sale(pot, 5), sale(cup)).json()["data"]] == [0, 0]


def test_increments_of_one_key_in_a_batch_keep_their_own_bounds(client: httpx.Client, key: str) -> None:
    """Those that fail do not affect the others."""
    put(client, key, 10)
    operations = [sale(key, 1, minimum=10), sale(key, 3), sale(key, 11), sale(key, 4)]
    results = client.post("/batch", json={"operations": operations}).json()["data"]
    assert [result["status"] for result in results] == [412, 200, 412, 200]
    assert read_count(client, key) == 3


def test_an_idempotency_key_covers_the_bounds(client: httpx.Client, key: str) -> None:
    """A retry gets the first refusal with its count, even after a delivery. Other bounds make another request."""
    alone, in_order = {"Idempotency-Key": uuid4().hex}, {"Idempotency-Key": uuid4().hex}
    put(client, key, 1)
    refused_sale = patch(client, key, alone, increment=-2, minimum=0).json()
    refused_order = transact(client, sale(key, 2), headers=in_order).json()
    put(client, key, 10)

    assert patch(client, key, alone, increment=-2, minimum=0).json() == refused_sale
    assert transact(client, sale(key, 2), headers=in_order).json() == refused_order
    for bounds in ({}, {"minimum": 1}, {"maximum": 0}, {"minimum": 0, "maximum": 20}):
        assert patch(client, key, alone, increment=-2, **bounds).status_code == 422
    assert read_count(client, key) == 10


@pytest.mark.parametrize(
    ("members", "cause"),
    [
        ({"minimum": 0}, "minimum needs increment"),
        ({"maximum": 0, "ttl": 5}, "maximum needs increment"),
        ({"minimum": 0, "merge": {}}, "minimum needs increment"),
        ({"increment": 1, "minimum": 2, "maximum": 1}, "the minimum 2 is above the maximum 1"),
        *(
            ({"increment": 1, "maximum": bound}, "a bound must be a signed 64-bit integer")
            for bound in ("1", 1.5, 1.0, True, None, 2**63, -(2**63) - 1)
        ),
    ],
)
def test_invalid_bounds_are_refused(client: httpx.Client, key: str, members: dict[str, Any], cause: str) -> None:
    """A patch, a batch and a transaction name the cause."""
    operation = {"op": "patch", "key": key, **members}
    batch = client.post("/batch", json={"operations": [operation]})
    for response in (patch(client, key, **members), batch, transact(client, operation)):
        assert parse_problem(response) == (400, "invalid-request")
        assert cause in response.json()["detail"]
