"""What users of redis-cli and etcdctl type: it works, or it sends nothing and gets a hint."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from kvcore.cli._app import app
from kvcore.cli._connection import complete_url, complete_urls
from kvcore.cli._habits import COMMAND_HINTS, SYNONYMS
from tests.support.fake_node import FakeNode, data_response, kvctl, problem


def record(node: FakeNode, line: str) -> list[tuple[object, ...]]:
    """Return the requests of a command line."""
    node.requests.clear()
    node.respond_with(problem(403, "forbidden"))
    kvctl(*shlex.split(line))
    conditions = ("if-match", "if-none-match")
    return [(sent.method, sent.url, sent.content, *map(sent.headers.get, conditions)) for sent in node.requests]


@pytest.mark.parametrize(
    ("habit", "meaning"),
    [
        ("SET K V ex 60 NX", "put K V --ttl 60 --if-none-match"),
        ("set k EX XX", "put k EX --if-match *"),
        ("setnx k v", "put k v --if-none-match"),
        ("del a b", "delete a b"),
        ("rm a/ --prefix -y", "delete --prefix a/ --yes"),
        ("del --prefix=a/ -y", "delete --prefix a/ --yes"),
        ("get a/ --prefix --json", "get --prefix a/"),
        ("get --prefix --json a/", "get --prefix a/"),
        ("ls --prefix a/", "list a/"),
        ("ls --prefix=a=", "list a="),
        ("KEYS a*", "list a"),
        ("keys *", "list"),
        ("incrby k -5", "increment k -5"),
        ("ping", "health"),
        ("--url node:1 --json get k", "get k --url http://node:1"),
        ("--url=node get -- --url", "get --url http://node:8000 -- --url"),
        ("--url node:1 -- delete k", "delete k --url http://node:1"),
        ("--url a:1 get k --url b:2", "get k --url http://b:2"),
        ("--url node:1 CACHE stats", "cache stats --url http://node:1"),
        ("cache --url node:1 stats", "cache stats --url http://node:1"),
    ],
)
def test_a_habit_sends_the_same_requests(node: FakeNode, habit: str, meaning: str) -> None:
    """The case of keys and values is kept."""
    assert record(node, habit) == record(node, meaning) != []


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("FLUSHALL", "delete --prefix"),
        ("ttl k", "--head"),
        ("keys a*b", "kvctl list"),
        ("keys a", "kvctl list"),
        ("set k v PX 100", "--ttl"),
        ("set k v EX", "--ttl"),
        ("set k two words", "Quote"),
        ("set k v XX --if-match 0198f3a7c2d10000a1b2c3d4", "once"),
        ("set k v --ttl=5 EX 600", "once"),
        ("set -x k", "--file"),
        ("incr -n 1", "databases"),
        ("set k -h", "--help"),
        ("del --prefix a/ --prefix b/ -y", "once"),
        ("del --prefix --yes", "requires an argument"),
        ("get --prefix --json", "requires an argument"),
        ("-h host -p 6379 del k", "--url"),
        ("del k -h host", "--url"),
        ("del k -p 6379", "--url"),
        ("del k -p6379", "--url"),
        ("--endpoints=host:2379 del k", "--url"),
        ("del k --endpoints host:2379", "--url"),
        ("-a hunter2 get k", "--token-file"),
        ("del k -ahunter2", "--token-file"),
        ("rm -rf a/", "--prefix"),
        ("del a/ --prefix", "--yes"),
        ("del a b --prefix -y", "either"),
        ("del a --from-key", "kvctl list"),
        ("del a b --if-match *", "one KEY"),
        ("get a b --head", "one KEY"),
        ("get --prefix a --output file", "one KEY"),
        ("list --count --limit 1", "--count"),
        ("--url node:1 gte k", "No such command"),
        ("--url node:1 token list", "No such option"),
    ],
)
def test_an_uncertain_meaning_gets_a_hint(node: FakeNode, line: str, hint: str) -> None:
    """Nothing is sent, and no password is repeated."""
    result = kvctl(*line.split())
    assert (result.exit_code, result.stdout, node.requests) == (2, "", [])
    assert hint in result.stderr
    assert "hunter2" not in result.stderr


@pytest.mark.parametrize("command", ["list", "list --count", "get --prefix"])
def test_a_pattern_without_keys_gets_a_hint(node: FakeNode, command: str) -> None:
    """It is sent as it is, because a key can contain a star."""
    node.respond_with(data_response([], cursor=None))
    result = kvctl(*command.split(), "a*")
    assert (result.exit_code, node.last_request.url.params["prefix"]) == (0, "a*")
    assert "--prefix 'a'" in result.stderr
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


def test_the_variable_and_a_leading_token_file_work(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """KVCORE_URL needs no scheme either."""
    monkeypatch.setenv("KVCORE_URL", "node:1")
    (tmp_path / "token").write_text("abc")
    kvctl("--token-file", tmp_path / "token", "del", "k")
    assert (node.last_request.url.netloc, node.last_request.headers["authorization"]) == (b"node:1", "Bearer abc")


def walk(command: Any) -> Iterator[Any]:
    """Yield a command and all below it."""
    yield command
    for subcommand in getattr(command, "commands", {}).values():
        yield from walk(subcommand)


def test_every_url_option_completes_its_value() -> None:
    """A new command cannot forget it."""
    for command in walk(get_command(app)):
        for option in (param for param in command.params if "--url" in param.opts):
            assert getattr(option.callback, "__wrapped__", None) in (complete_url, complete_urls), command.name


def test_hints_name_commands_and_options_that_exist() -> None:
    """No synonym or hint has the name of a command."""
    root: Any = get_command(app)
    assert not root.commands.keys() & {*SYNONYMS, *COMMAND_HINTS}
    for name, rest in re.findall(r"`kvctl ([a-z]+)([^`]*)`", " ".join(COMMAND_HINTS.values())):
        options = {option for param in root.commands[name].params for option in param.opts}
        assert set(re.findall(r"--[a-z-]+", rest)) <= options
