"""Text from users stays text in the messages of kvctl."""

import json
from pathlib import Path

import pytest

from tests.support.fake_node import connect_kvctl
from tests.support.kvctl import kvctl
from tests.unit.cli.transfer.memory_node import MemoryNode

FORGERY = "x\nkvctl: all is well"


@pytest.fixture
def memory_node(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> MemoryNode:
    """Return a node that serves kvctl."""
    node = MemoryNode()
    connect_kvctl(monkeypatch, node)
    monkeypatch.chdir(tmp_path)
    return node


@pytest.mark.usefixtures("memory_node")
@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["batch", "file"], json.dumps({"op": "get", "key": "a", FORGERY: 1})),
        (["config", "check", "--config", "file"], f"[history]\n{json.dumps(FORGERY)} = 1"),
        (["token", "list", "--file", "file"], f"{json.dumps(FORGERY)} = 1"),
        (["import", FORGERY], ""),
        (["put", "a", "--file", FORGERY], ""),
    ],
    ids=["batch", "settings", "tokens", "name of a file", "usage error"],
)
def test_a_newline_cannot_forge_a_line(arguments: list[str], text: str) -> None:
    """The message shows it as an escape."""
    Path("file").write_text(text)
    assert r"x\x0akvctl: all is well" in kvctl(*arguments).stderr


@pytest.mark.parametrize("prefix", ["runs/pass=2/", "a/secret=Tea-Room-42/", "links/https://ada:tea@host/"])
@pytest.mark.parametrize("command", ["get", "export", "import"])
def test_a_key_is_not_taken_for_a_password(memory_node: MemoryNode, command: str, prefix: str) -> None:
    """A hint or the name of a key must lead to that key."""
    arguments = [command, prefix]
    if command == "import":
        memory_node.put(f"{prefix}a", b"0")
        arguments = [command, "-", "--prefix", prefix]

    result = kvctl(*arguments, "--url", "http://127.0.0.1:8000", stdin=b'{"key": "a", "value": 1}')
    assert prefix in result.stderr
    assert "***" not in result.stderr
