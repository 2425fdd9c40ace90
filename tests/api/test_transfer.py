"""`kvctl export` and `kvctl import` between real nodes."""

import json
import os
import pty
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.client import Client, Put
from tests.api.calls import Endpoint
from tests.support.kvctl import KVCTL, kvctl
from tests.support.poison_node import PoisonNode

UNUSUAL_VALUES = {
    "ü\n\u2028\x01": (b'{"n":1.0,"big":12345678901234567890123,"s":"\\u00e9"}', "application/json"),
    "lines": (b"[1,\n2]", "application/json"),
    "bytes": (bytes(range(256)) * 300, "image/png; a=b"),
    "empty": (b"", "text/plain"),
    "large": (b"x" * 900_000, "text/plain"),
}


def run_import(node: Endpoint | PoisonNode, *arguments: str, code: int = 0) -> Any:
    """Run an import and return its summary."""
    result = kvctl("import", *arguments, "--json", KVCORE_URL=node.url)
    assert result.exit_code == code, result.stderr
    return json.loads(result.stdout)["summary"]


@pytest.fixture
def populated_prefix(embedded: NodeProcess, key: str) -> str:
    """Provide a prefix under which the embedded node has values of every kind."""
    with Client(embedded.url) as client:
        client.batch([Put(f"{key}/many/{number:04}", number) for number in range(1500)], ack="stored")
        for name, (data, media_type) in UNUSUAL_VALUES.items():
            client.put(f"{key}/odd/{name}", data, media_type=media_type, ttl_s=86_400)
    return f"{key}/"


@pytest.mark.slow
def test_an_export_can_be_imported_elsewhere(
    embedded: NodeProcess, queue_node: PoisonNode, populated_prefix: str, tmp_path: Path
) -> None:
    """With versions kept, the other node exports the same bytes, and a newer value there is not replaced."""
    first, second = tmp_path / "first.jsonl.zst", tmp_path / "second.jsonl.zst"
    assert kvctl("export", "--prefix", populated_prefix, "--output", first, "--url", embedded.url).exit_code == 0
    summary = run_import(queue_node, str(first), "--keep-versions")
    assert summary["written"] == 1500 + len(UNUSUAL_VALUES)
    assert summary["failed"] == 0
    assert kvctl("export", "--prefix", populated_prefix, "--output", second, "--url", queue_node.url).exit_code == 0
    assert second.read_bytes() == first.read_bytes()
    with Client(queue_node.url) as client:
        client.put(f"{populated_prefix}many/0003", "newer", ack="stored")
        summary = run_import(queue_node, str(first), "--keep-versions")
        assert summary["skipped"]["newer"] == 1
        value = client.get(f"{populated_prefix}many/0003")
        assert value is not None
        assert value.json() == "newer"


@pytest.mark.linux  # macOS discards the unread output of a terminal that is closed
def test_the_progress_is_shown_on_a_terminal(queue_node: PoisonNode, tmp_path: Path) -> None:
    """It does not mix with the result on stdout."""
    path = tmp_path / "in.jsonl"
    path.write_text('{"key":"shown","value":1}')
    terminal, stderr = pty.openpty()
    command = [*KVCTL, "import", str(path), "--url", queue_node.url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=stderr) as process:
        output, _ = process.communicate(timeout=250)
    os.close(stderr)
    progress = os.read(terminal, 65_536)
    os.close(terminal)
    assert process.returncode == 0, progress
    assert output[:12] == b"read 1 entri"
    assert b"entries read" in progress


@pytest.mark.slow
def test_an_import_that_is_killed_can_be_resumed(queue_node: PoisonNode, tmp_path: Path) -> None:
    """After `kill -9`, `--resume` ends with the keys, sums and failed lines of one import."""
    path = tmp_path / "many.jsonl"
    lines = [json.dumps({"key": f"resumed/{number:05}", "value": "x" * 200}) for number in range(12_000)]
    lines[100] = lines[9000] = "no line"
    path.write_text("\n".join(lines))
    with Client(queue_node.url) as client:
        for kill_at in (500, 3000, 5500):
            command = [*KVCTL, "import", str(path), "--resume", "--url", queue_node.url]
            with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
                while client.get(f"resumed/{kill_at:05}") is None:
                    assert process.poll() is None
                process.kill()
        summary = run_import(queue_node, str(path), "--resume", code=1)
        assert summary["read"] == 12_000
        assert summary["written"] == 11_998
        assert summary["failed"] == 2
        assert sum(1 for _ in client.keys("resumed/")) == 11_998
    failed = (tmp_path / "many.jsonl.failed.jsonl").read_text().splitlines()
    assert [json.loads(line)["failed_line"] for line in failed] == [101, 9001]


@pytest.mark.parametrize("page", ["use/transfer.md", "reference/cli.md"])
def test_the_example_of_a_restore_undoes_changes(embedded: NodeProcess, key: str, tmp_path: Path, page: str) -> None:
    """A deleted and an overwritten key come back. With --keep-versions they do not, and the summary says what to do."""
    text = (Path(__file__).parents[2] / "docs" / page).read_text("utf-8")
    (options,) = re.findall(r"kvctl import backup\.jsonl\.zst([^#\n]*)", text)
    file = tmp_path / "backup.jsonl.zst"
    values = {f"{key}/deleted": 1, f"{key}/overwritten": 2}

    with Client(embedded.url) as client:
        client.put_many(values)
        assert kvctl("export", f"{key}/", "--output", file, "--url", embedded.url).exit_code == 0
        client.delete(f"{key}/deleted")
        client.put(f"{key}/overwritten", 3)

        assert "without --keep-versions" in kvctl("import", file, "--keep-versions", "--url", embedded.url).stdout
        run_import(embedded, str(file), *options.split())
        assert {name: client.get_json(name) for name in values} == values


@pytest.mark.slow
def test_a_key_above_a_lowered_limit_does_not_stop_an_export(tmp_path: Path) -> None:
    """The export has the other keys, names the long keys with the remedy, and fails."""
    settings = {"store.sqlite.path": str(tmp_path / "kvcore.db")}
    with running_node(settings) as node, Client(node.url) as client:
        client.put_many(dict.fromkeys(["a", "m" * 300, "n", "é" * 32_768, "ü"], 1))

    with running_node(settings | {"limits.max_key_bytes": "256"}) as node:
        result = kvctl("export", "--url", node.url)

    assert [json.loads(line)["key"] for line in result.stdout.splitlines()] == ["a", "n", "ü"]
    assert re.findall(r"left out: '(.).*limits.max_key_bytes", result.stderr) == ["m", "é"]
    assert result.exit_code == 1
