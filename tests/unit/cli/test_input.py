"""Values from files and from stdin."""

from pathlib import Path

import pytest

from tests.support.fake_node import connect_kvctl
from tests.support.kvctl import kvctl
from tests.unit.cli.transfer.memory_node import MemoryNode
from tests.unit.cli.transfer.test_large_entries import MIB, measure


@pytest.fixture
def memory_node(monkeypatch: pytest.MonkeyPatch) -> MemoryNode:
    """Return a node that serves kvctl, and takes values of 1 MiB."""
    node = MemoryNode()
    connect_kvctl(monkeypatch, node)
    return node


def test_an_oversized_file_is_refused_before_it_is_read(memory_node: MemoryNode, tmp_path: Path) -> None:
    """The node only tells its limit."""
    with (tmp_path / "video").open("wb") as file:
        file.truncate(200 * MIB)
    result, peak_bytes = measure("put", "video", "--file", tmp_path / "video")

    assert f"at most {MIB} bytes" in result.stderr
    assert memory_node.requests == ["/health"]
    assert peak_bytes < 16 * MIB


@pytest.mark.usefixtures("memory_node")
@pytest.mark.parametrize("command", ["put a -", "put a - --json-value", "merge a -"])
@pytest.mark.parametrize(
    ("data", "cause"), [(b" " * (MIB + 1), "too large"), ("{}".encode("utf-16"), "as UTF-8")], ids=["large", "UTF-16"]
)
def test_unusable_stdin_is_refused_with_its_cause(command: str, data: bytes, cause: str) -> None:
    """That holds for each command that reads a value there."""
    assert cause in kvctl(*command.split(), stdin=data).stderr


@pytest.mark.parametrize(("options", "body"), [([], b'"{}"'), (["--json-value"], b"{}")])
def test_a_byte_order_mark_is_no_part_of_text(memory_node: MemoryNode, options: list[str], body: bytes) -> None:
    """Notepad adds one."""
    bodies: list[bytes] = []
    memory_node.on_request = lambda request: bodies.append(request.content)
    kvctl("put", "a", "-", *options, stdin="{}".encode("utf-8-sig"))
    assert bodies == [body]
