"""Sessions: a client reads its own writes, and never an older version than it has seen."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import httpx
import pytest

from kvcore.client import Delete, Get, Put
from kvcore.errors import ConditionFailedError
from tests.support.fake_node import (
    FakeNode,
    data_response,
    failed_result,
    problem,
    stored_result,
    value_response,
    write_response,
)


def version(number: int) -> str:
    """Return a version; a higher number is a newer one."""
    return f"{number:024x}"


V4, V5, V6 = version(4), version(5), version(6)
GET_RESULT = {"status": 200, "key": "k", "value": 1, "media_type": "application/json"}


def last_min_version(node: FakeNode) -> str | None:
    """Return the `min_version` of the last read."""
    return dict(node.last_request.url.params).get("min_version")


@pytest.mark.parametrize(
    ("response", "action"),
    [
        (write_response(V5), lambda session: session.put("k", 1)),
        (write_response(V5), lambda session: session.delete("k")),
        (value_response(version=V5), lambda session: session.get("k")),
        (httpx.Response(304), lambda session: session.get("k", if_none_match=V5)),
        (
            httpx.Response(200, headers={"etag": f'"{V5}"', "content-length": "1"}),
            lambda session: session.head("k"),
        ),
        (
            problem(412, "condition-failed", {"etag": f'"{V5}"'}),
            lambda session: session.put("k", 1, if_match=V4),
        ),
        (data_response([stored_result("k", V5)]), lambda session: session.batch([Delete("k")])),
        (data_response([GET_RESULT | {"version": V5}]), lambda session: session.batch([Get("k")])),
        (
            data_response([failed_result("k", 412, "condition-failed", version=V5)]),
            lambda session: session.batch([Put("k", 1, if_match=V4)]),
        ),
    ],
    ids=["put", "delete", "get", "not modified", "head", "conflict", "batch write", "batch read", "batch conflict"],
)
def test_a_session_asks_for_the_newest_version_that_it_knows(
    node: FakeNode, client: Any, response: httpx.Response, action: Callable[[Any], Any]
) -> None:
    """Every response that names a version counts; other keys, sessions and the client itself are not affected."""
    session = client.session()
    node.respond_with(response, value_response(version=V5))
    with suppress(ConditionFailedError):
        action(session)
    session.get("k")
    assert last_min_version(node) == V5
    session.head("k")
    assert last_min_version(node) == V5
    for reader, key in ((session, "other"), (client, "k"), (client.session(), "k")):
        reader.get(key)
        assert last_min_version(node) is None


def test_an_older_version_does_not_replace_a_newer_one(node: FakeNode, client: Any) -> None:
    """This applies to late responses and to the `min_version` of the caller."""
    session = client.session()
    node.respond_with(write_response(V6), write_response(V5), value_response(version=version(9)))
    session.put("k", 1)
    session.put("k", 1)
    session.get("k", min_version=V4)
    assert last_min_version(node) == V6
    session.get("k", min_version=version(10))
    assert last_min_version(node) == version(10)


def test_a_session_remembers_the_keys_that_were_used_last(node: FakeNode, client: Any) -> None:
    """Its memory is limited."""
    session = client.session(max_keys=2)
    node.respond_with(write_response(V5))
    for key in ("a", "b", "a", "c"):
        session.put(key, 1)
    node.respond_with(value_response(version=V5))
    for key, expected in (("b", None), ("c", V5)):
        session.get(key)
        assert last_min_version(node) == expected


@pytest.mark.parametrize(
    "old", [GET_RESULT | {"version": V4}, failed_result("k", 404, "key-not-found")], ids=["old", "missing"]
)
def test_a_batch_that_reads_too_old_a_version_reads_again(node: FakeNode, client: Any, old: dict[str, Any]) -> None:
    """A batch cannot ask for a version, so the key is then read alone."""
    session = client.session()
    node.respond_with(write_response(V5), data_response([old]), value_response(version=V5))
    session.put("k", 1)
    assert session.batch([Get("k")])[0].version == V5
    assert node.last_request.url.path == "/raw"
    assert last_min_version(node) == V5
