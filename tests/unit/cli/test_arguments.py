"""Aliases, negative numbers, URLs, and command lines that must send nothing."""

from __future__ import annotations

import shlex

import pytest

from kvcore.system.environment import complete_url
from tests.support.fake_node import FakeNode, data_response, problem
from tests.support.kvctl import kvctl


def record(node: FakeNode, line: str) -> list[tuple[object, ...]]:
    """Return the requests of a command line."""
    node.requests.clear()
    node.respond_with(problem(403, "forbidden"))
    kvctl(*shlex.split(line))
    conditions = ("if-match", "if-none-match")
    return [(sent.method, sent.url, sent.content, *map(sent.headers.get, conditions)) for sent in node.requests]


@pytest.mark.parametrize(
    ("line", "meaning"),
    [
        ("set k v", "put k v"),
        ("del a b", "delete a b"),
        ("ls a/", "list a/"),
        ("set k -1.5e3 --ttl 5", "put --ttl 5 -- k -1.5e3"),
        ("increment k -5", "increment -- k -5"),
        ("get k --url node:1", "get k --url http://node:1"),
    ],
)
def test_two_forms_send_the_same_requests(node: FakeNode, line: str, meaning: str) -> None:
    """An alias is the command, and a negative number is not an option."""
    assert record(node, line) == record(node, meaning) != []


@pytest.mark.parametrize(
    "line",
    [
        "set k v EX 60",
        "set k --jsn",
        "set k -5 --jsn",
        "set k -h",
        "del k -p 6379",
        "del k -ahunter2",
        "del --prefix --yes",
        "del a/ --prefix -y",
        "del a b --if-match *",
        "get a b --head",
        "get --prefix a --output file",
        "list --count --limit 1",
    ],
)
def test_wrong_usage_sends_nothing(node: FakeNode, line: str) -> None:
    """The exit code is 2, and no password is repeated."""
    result = kvctl(*line.split())
    assert (result.exit_code, result.stdout, node.requests) == (2, "", [])
    assert "hunter2" not in result.stderr


@pytest.mark.parametrize("command", ["list", "list --count", "get --prefix"])
def test_a_pattern_without_keys_gets_a_hint(node: FakeNode, command: str) -> None:
    """It is sent as it is, because a key can contain a star."""
    node.respond_with(data_response([], cursor=None))
    result = kvctl(*command.split(), "a*")
    assert (result.exit_code, node.last_request.url.params["prefix"]) == (0, "a*")
    assert "prefix 'a'" in result.stderr
    assert kvctl(*command.split(), "a").stderr == ""


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("node:9000/below", "http://node:9000/below"),
        ("localhost", "http://localhost:8000"),
        ("[::1]", "http://[::1]:8000"),
        (":9000", "http://127.0.0.1:9000"),
        ("9000", "http://127.0.0.1:9000"),
        ("node:443", "https://node:443"),
        *((text, text) for text in ("https://node", "redis://node", "", "/path", "a:1,b:2", "me:secret@node")),
    ],
)
def test_a_url_needs_no_scheme(text: str, url: str) -> None:
    """An empty variable in a script does not choose the local node."""
    assert complete_url(text) == url
