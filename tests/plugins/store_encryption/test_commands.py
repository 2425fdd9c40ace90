"""When `kvctl encryption rewrite` says that an old key can go, on a node with scripted responses."""

import json
from datetime import UTC, datetime, timedelta

import httpx
import msgspec
import pytest

from kvcore.model import RESERVED_PREFIX, TOKENS_ROW
from kvcore_store_encryption.settings import WRAPPER_NAME
from tests.support.cluster_views import make_process, make_view
from tests.support.fake_node import FakeNode, connect_kvctl, data_response
from tests.support.kvctl import kvctl


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> FakeNode:
    """Return a node that serves kvctl."""
    node = FakeNode()
    connect_kvctl(monkeypatch, node)
    return node


def view(**keys_by_status: str) -> httpx.Response:
    """Return a cluster view that has a process with each status, and its key ids."""
    processes = [
        make_process(status, "a:1", status=status, store_wrappers={WRAPPER_NAME: keys})
        for status, keys in keys_by_status.items()
    ]
    return data_response(msgspec.to_builtins(make_view(*processes)))


def page(old: int = 0, **members: object) -> httpx.Response:
    """Return a page of ten values."""
    return httpx.Response(
        200, json={"checked": 10, "old": old, "rewritten": old, "failures": {}, "after": None} | members
    )


AGREED = view(healthy="new old", stopped="old")


def test_a_rewrite_repeats_until_no_value_is_old(node: FakeNode) -> None:
    """The old keys must then stay for a day, for the results of idempotency keys."""
    node.respond_with(AGREED, page(3, after="k"), page(), page(1, rewritten=0), page(after="k"), page(), AGREED)
    started_at = datetime.now(UTC)
    result = json.loads(kvctl("encryption", "rewrite", "--json").stdout)

    assert result["key_id"] == "new"
    assert result["values"] == 20
    assert result["rewritten"] == 3
    assert [json.loads(request.content)["after"] for request in node.requests[1:-1]] == [None, "k", None, None, "k"]
    assert (
        timedelta(hours=24) < datetime.fromisoformat(result["remove_other_keys_at"]) - started_at < timedelta(hours=25)
    )


@pytest.mark.parametrize(
    ("responses", "message"),
    [
        ([view(healthy="")], "encryption is off"),
        ([view(healthy="new old", unhealthy="old new")], "same first key"),
        ([view(healthy="new", degraded="")], "same first key"),
        ([AGREED, page(1)], "still writes"),
        ([AGREED, page(), view(healthy="old new")], "still writes"),
        ([AGREED, page(failures={"k": "damaged"}, after="k"), page(), AGREED], "'k': damaged"),
    ],
)
def test_a_rewrite_fails_while_an_old_key_may_be_needed(
    node: FakeNode, responses: list[httpx.Response], message: str
) -> None:
    """Removing that key would lose values."""
    node.respond_with(*responses)
    result = kvctl("encryption", "rewrite")
    assert result.exit_code == 1, result.output
    assert result.stdout == ""
    assert message in result.stderr


def test_a_rewrite_names_the_rows_of_kvcore_by_their_purpose(node: FakeNode) -> None:
    """The many rows of the history take one line."""
    failures = dict.fromkeys([f"{RESERVED_PREFIX}ka", f"{RESERVED_PREFIX}kb", TOKENS_ROW], "lost")
    node.respond_with(AGREED, page(failures=failures), AGREED)
    assert kvctl("encryption", "rewrite").stderr.splitlines()[:2] == [
        "kvctl: the history: lost",
        "kvctl: the stored tokens: lost",
    ]
