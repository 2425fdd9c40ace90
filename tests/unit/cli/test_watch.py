"""`kvctl watch` against a node with scripted responses. An expired cursor ends each watch."""

import json
import time
from pathlib import Path

import httpx
import pytest

from tests.support.fake_node import VERSION, FakeNode, changes_response, connect_kvctl, problem
from tests.support.kvctl import kvctl

CURSOR_EXPIRED = problem(410, "cursor-expired")


@pytest.fixture(autouse=True)
def _setup(monkeypatch: pytest.MonkeyPatch, node: FakeNode, tmp_path: Path) -> None:
    connect_kvctl(monkeypatch, node)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(time, "sleep", lambda _: None)


def test_a_change_is_one_harmless_line(node: FakeNode) -> None:
    """Values lose their line breaks but no digits, and control characters are escaped."""
    value = '"value": [\r\n 1.10,\t"\x9b\u2028"\n], "size"'.encode()
    page = changes_response("1", "a\n\x1b[2J\u202e").content.replace(b'"size"', value)
    node.respond_with(changes_response("0"), httpx.Response(200, content=page), CURSOR_EXPIRED)
    [line] = kvctl("watch", "--values").stdout.splitlines()
    assert line.isprintable()
    assert json.loads(line, parse_float=str) == json.loads(page, parse_float=str)["data"][0]
    assert node.last_request.url.params["values"] == "true"


def test_the_cursor_file_overrides_after(node: FakeNode) -> None:
    """It has the cursor of the last page, even an empty one, and stays when the cursor expires."""
    for start in ("beginning", "2"):
        node.respond_with(changes_response("0"), changes_response("1", "a"), changes_response("2"), CURSOR_EXPIRED)
        result = kvctl("watch", "--after", "beginning", "--cursor-file", "saved")
        assert node.requests[-3].url.params["after"] == start
        assert result.exit_code == 1, result.output
        assert "--after beginning" in result.stderr


def test_a_key_cannot_inject_a_command(node: FakeNode) -> None:
    """The command gets the change only in variables and on stdin."""
    key = "$(touch x)`touch x`'\"; touch x\né"
    node.respond_with(changes_response("0"), changes_response("1", key), CURSOR_EXPIRED)
    kvctl("watch", "--exec", 'cat > document; printf %s "$KV_KEY $KV_VERSION $KV_DELETED" > variables')
    assert json.loads(Path("document").read_bytes())["key"] == key
    assert Path("variables").read_bytes().decode() == f"{key} {VERSION} true"
    assert not Path("x").exists()


@pytest.mark.parametrize(("failing", "cursor"), [("a", "0"), ("b", "1.0")])
def test_a_failing_command_keeps_its_change(node: FakeNode, failing: str, cursor: str) -> None:
    """The file and the message have the cursor before it."""
    node.respond_with(changes_response("0"), changes_response("1", "a", "b", "c"), CURSOR_EXPIRED)
    result = kvctl("watch", "--cursor-file", "saved", "--exec", f'test "$KV_KEY" != {failing}')
    assert result.exit_code == 1, result.output
    assert result.stderr.split()[-1] == cursor
    assert Path("saved").read_text() == f"{cursor}\n"


def test_an_outage_is_reported_once(node: FakeNode) -> None:
    """Its beginning and its end go to stderr."""
    node.respond_with(
        changes_response("0"),
        *[httpx.ConnectError("")] * 9,
        changes_response("1", "a"),
        changes_response("2"),
        CURSOR_EXPIRED,
    )
    result = kvctl("watch")
    assert json.loads(result.stdout)["key"] == "a"
    assert result.stderr.count("reconnecting") == 1
    assert result.stderr.count("reconnected") == 1


def test_a_wrong_address_is_an_error(node: FakeNode) -> None:
    """At the start, kvctl does not wait for a node."""
    node.respond_with(*[httpx.ConnectError("")] * 9, CURSOR_EXPIRED)
    result = kvctl("watch", "--after", "beginning")
    assert result.exit_code == 1, result.output
    assert "--url" in result.stderr


@pytest.mark.parametrize("file", ["/", "missing/saved"])
def test_an_unusable_cursor_file_is_an_error(node: FakeNode, file: str) -> None:
    """The message names the file."""
    node.respond_with(changes_response("0"), changes_response("1", "a"), CURSOR_EXPIRED)
    result = kvctl("watch", "--cursor-file", file)
    assert result.exit_code == 1, result.output
    assert result.stdout == ""
    assert f"{file}:" in result.stderr


def test_a_watch_from_now_keeps_its_prefix_and_its_first_cursor(node: FakeNode) -> None:
    """A second "now" would skip changes. The command learns that a change is not a delete."""
    page = changes_response("1", "p/a").json()
    page["data"][0]["deleted"] = False
    node.respond_with(changes_response("0"), httpx.Response(200, json=page), CURSOR_EXPIRED)
    kvctl("watch", "p/", "--exec", "echo $KV_DELETED > deleted")

    polls = [(request.url.params["prefix"], request.url.params["after"]) for request in node.requests]
    assert polls == [("p/", "now"), ("p/", "0"), ("p/", "1")]
    assert Path("deleted").read_text() == "false\n"
