"""kvctl needs no more memory than its job, however large its input is."""

import json
import random
import tracemalloc
from pathlib import Path

import pytest
from typer.testing import Result

from kvcore.cli import _batch
from kvcore.cli.transfer import reader
from tests.support.fake_node import connect_kvctl
from tests.support.kvctl import kvctl
from tests.unit.cli.transfer.memory_node import MemoryNode
from tests.unit.cli.transfer.test_files import records

MIB = 1 << 20


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> MemoryNode:
    """Return a node that serves kvctl, and takes values of 1 MiB."""
    node = MemoryNode()
    connect_kvctl(monkeypatch, node)
    monkeypatch.chdir(tmp_path)
    return node


def measure(*arguments: object) -> tuple[Result, int]:
    """Run kvctl, and return the result and the peak of its memory in bytes."""
    tracemalloc.start()
    try:
        return kvctl(*arguments), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("layout", [b"%b\n%b", b"[%b,%b]"], ids=["lines", "array"])
@pytest.mark.parametrize("value", [b'"%b"', b"[%b0]"], ids=["string", "arrays"])
def test_an_oversized_entry_is_passed_over(node: MemoryNode, layout: bytes, value: bytes) -> None:
    """It is named, and the next entry is imported."""
    large = b'{"key":"large","value":%b}' % (value % (b"[" + b" " * 253 + b"],").join([b""] * (24 * MIB // 256)))
    Path("in").write_bytes(layout % (large, b'{"key":"small","value":1}'))
    result, peak_bytes = measure("import", "in")

    assert result.exit_code == 1
    assert '"large"' in result.stderr
    assert "limits.max_value_bytes" in result.stderr
    assert list(node.entries) == ["small"]
    assert peak_bytes < 16 * MIB


def test_long_entries_are_found_wherever_a_chunk_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """A chunk may end inside a string, an escape or a nested value."""
    generator = random.Random(0)

    def build(depth: int) -> object:
        text = "".join(generator.choices('[]{}"\\,é', k=generator.randrange(6)))
        children = [build(depth - 1) for _ in range(generator.randrange(3))] if depth else []
        return generator.choice([text, children, {text: children}])

    entries = [json.dumps({"key": "k", "value": build(4)}) for _ in range(200)]
    for size in range(1, 12):
        monkeypatch.setattr(reader, "_CHUNK_CHARS", size)
        assert [record.text for record in records(f"[{','.join(entries)}]".encode())] == entries


def test_batch_sends_by_size_and_limits_its_reads(node: MemoryNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the values of 1,000 puts nor those of 1,000 reads are in memory together."""
    monkeypatch.setattr(_batch, "_MAX_CHUNK_CHARS", 10_000)
    puts = [{"op": "put", "key": f"k{number}", "value": "x" * 5000} for number in range(6)]
    gets = [{"op": "get", "key": f"k{number}"} for number in range(200)]

    assert kvctl("batch", "-", stdin="\n".join(map(json.dumps, puts + gets)).encode()).exit_code == 0
    assert node.requests.count("/batch") == 3 + 2


def test_a_transaction_that_is_far_too_large_is_not_read(node: MemoryNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is sent."""
    monkeypatch.setattr(_batch, "_MAX_TRANSACTION_LINES", 10)
    result = kvctl("batch", "-", "--atomic", stdin=b'{"op": "get", "key": "a"}\n' * 100)

    assert "the first 11 lines are too much" in result.stderr
    assert node.requests == []
