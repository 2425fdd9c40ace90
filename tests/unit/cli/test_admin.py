"""The commands of kvctl for operators and for transfers, with responses that a healthy node does not give."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import httpx
import msgspec
import pytest

from kvcore.cli._top import compute_stats
from kvcore.client import Health, Limits, ProcessMetrics
from tests.support.cluster_views import RATES, make_process, make_view
from tests.support.fake_node import FakeNode, connect_kvctl, data_response, failed_result, kvctl, problem, stored_result
from tests.unit.cli.transfer.memory_node import MemoryNode

QUEUE = {"channels": {"writes": {"waiting": 9, "unacked": None, "consumers": 0}}, "dead_letters": None}
HEALTH = {"status": "healthy", "components": {}, "version": "1.0", "node": "a1", "profile": "memory"}
LETTER = {"id": "1", "key": "k", "op": "delete", "version": "v", "reason": "no", "size": 0}
HOSTILE = "v\x1b]0;title\x07\x9b31m\u202e\r\nforged line\tx"


def test_a_queue_without_workers_has_no_lag(node: FakeNode) -> None:
    """The exit code says that something is wrong; unknown statistics are null in JSON."""
    node.respond_with(data_response(QUEUE), problem(503, "unavailable", outcome="not-applied"))
    result = kvctl("queue", "stats", "--json")
    assert (result.exit_code, json.loads(result.stdout)) == (1, QUEUE | {"lag_s": None})
    node.respond_with(data_response(QUEUE), data_response({"lag_s": 0.5}))
    result = kvctl("queue", "stats")
    assert (result.exit_code, result.stdout.splitlines()[1].split()) == (0, ["writes", "9", "unknown", "0"])


@pytest.mark.parametrize(("status", "exit_code"), [("healthy", 0), ("degraded", 0), ("unhealthy", 1)])
def test_the_health_decides_the_exit_code(node: FakeNode, status: str, exit_code: int) -> None:
    """It is printed in any case."""
    node.respond_with(httpx.Response(503 if exit_code else 200, json=HEALTH | {"status": status}))
    result = kvctl("health", "--json")
    assert (result.exit_code, json.loads(result.stdout)["status"]) == (exit_code, status)


def test_all_dead_letters_are_settled_once(node: FakeNode) -> None:
    """They are listed again after each part; a letter that comes back is not taken twice."""

    def letters(*keys: str) -> httpx.Response:
        return data_response([LETTER | {"id": key, "key": key} for key in keys])

    node.respond_with(
        letters("a", "b"),
        data_response({"replayed": 2}),
        letters("b", "c"),
        data_response({"replayed": 1}),
        letters("b", "c"),
    )
    assert kvctl("dead-letters", "replay", "--all").stdout == "replayed 3\n"
    assert len(node.requests) == 5


def test_a_missing_dead_letter_has_the_exit_code_of_a_missing_key(node: FakeNode) -> None:
    """An id that is given twice counts once."""
    node.respond_with(data_response({"discarded": 1}))
    assert kvctl("dead-letters", "discard", "--yes", "1", "1").exit_code == 0
    assert kvctl("dead-letters", "discard", "--yes", "1", "2").exit_code == 3


HOSTILE_LETTER = LETTER | dict.fromkeys(("id", "key", "version", "reason", "media_type", "condition"), HOSTILE)
HOSTILE_TIER = {"status": HOSTILE, "backend": HOSTILE, "ping_ms": 1, "detail": HOSTILE}
HOSTILE_HEALTH = {"components": {HOSTILE: HOSTILE_TIER}} | dict.fromkeys(("version", "node", "profile"), HOSTILE)


@pytest.mark.parametrize(
    ("command", "lines", "responses"),
    [
        ("get k", 1, [problem(400, "invalid-request", detail=HOSTILE.replace("\n", ""))]),
        ("dead-letters list", 2, [data_response([HOSTILE_LETTER])]),
        ("dead-letters show 1", 5, [data_response(HOSTILE_LETTER)]),
        ("queue stats", 4, [data_response(QUEUE | {"channels": {HOSTILE: {}}}), data_response({"lag_s": 1})]),
        ("health", 2, [httpx.Response(200, json=HEALTH | HOSTILE_HEALTH)]),
        ("top --interval 0.1", 2, [httpx.Response(200, json=HEALTH | {"status": HOSTILE})]),
    ],
)
def test_a_response_cannot_control_the_terminal(
    node: FakeNode, command: str, lines: int, responses: list[httpx.Response]
) -> None:
    """Control characters are written out, and line ends cannot forge a line."""
    node.respond_with(*responses)
    result = kvctl(*command.split())
    output = result.stdout or result.stderr
    assert "v\\x1b]0;title\\x07\\x9b31m\\u202e" in output
    assert len(output.splitlines()) == lines
    assert output.replace("\n", "").replace("\t", "").isprintable()


def test_purge_continues_until_nothing_is_left(node: FakeNode) -> None:
    """It prints the sum of all batches."""
    node.respond_with(data_response({"removed": 1000, "more": True}), data_response({"removed": 200, "more": False}))
    assert json.loads(kvctl("purge", "--json").stdout) == {"removed": 1200}


@pytest.mark.parametrize(
    ("tiers", "columns"), [(["store"], set()), (["cache", "store"], {"HITS"}), (["queue", "store"], {"LAG", "DEAD"})]
)
def test_top_shows_only_the_tiers_that_exist(node: FakeNode, tiers: list[str], columns: set[str]) -> None:
    """A node without a queue has no lag and no dead letters, and one without a cache has no hits."""
    components = {tier: {"status": "up", "backend": "memory", "ping_ms": 1} for tier in tiers}
    node.respond_with(httpx.Response(200, json=HEALTH | {"components": components}))
    assert set(kvctl("top", "--interval", "0.1").stdout.split()) & {"HITS", "LAG", "DEAD"} == columns


@pytest.mark.parametrize(("rate", "text"), RATES)
def test_a_rate_has_few_digits(node: FakeNode, rate: float, text: str) -> None:
    """One decimal below 10, and none above."""
    view = msgspec.to_builtins(make_view(make_process("a1", "a:1")))
    view["metrics"]["requests_per_s"] = {"reads": rate}
    node.respond_with(data_response(view))
    assert ["requests", text] in map(str.split, kvctl("status").stdout.splitlines())


def test_top_computes_the_statistics_of_an_interval() -> None:
    """Only what was counted meanwhile makes the rates. A worker shows the writes that it has stored."""
    before = ProcessMetrics(duration_s=60, requests={"reads": 92}, latency={"0.1": 92}, writes=100)
    now = ProcessMetrics(
        duration_s=64,
        requests={"reads": 100},
        latency={"0.1": 100},
        lag={"0.5": 12},
        cache_reads={"hit": 5, "negative": 1, "miss": 2, "bypass": 50},
        writes=120,
        cpu_s=2,
        queue_messages=5,
        open_breakers=["store"],
        connections=7,
        memory_bytes=1000,
    )
    worker = msgspec.convert(HEALTH, Health)
    health = msgspec.structs.replace(worker, limits=Limits(max_key_bytes=1, max_value_bytes=1))
    stats = compute_stats("http://a", health, now.since(before))
    assert (stats.requests_per_s, stats.writes_per_s, stats.hit_ratio) == (2.0, 5.0, 0.75)
    assert stats.p50_s == pytest.approx(0.05)
    assert (stats.queue_depth, stats.dead_letters, stats.breakers_open) == (5, None, ["store"])
    assert (stats.connections, stats.memory_bytes, stats.cpu) == (7, 1000, 0.5)
    assert compute_stats("http://a", worker, now.since(before)).writes_per_s == 3.0


VIEW = make_view(
    make_process("a1", "10.0.0.1:8000", metrics=ProcessMetrics(duration_s=10, requests={"reads": 70})),
    make_process("b1", "10.0.0.2:8000", metrics=ProcessMetrics(duration_s=10, requests={"reads": 30})),
    make_process("c1", "10.0.0.3:8000", status="gone", metrics=None),
)


@pytest.mark.parametrize(
    ("view", "options", "expected"),
    [
        (data_response(msgspec.to_builtins(VIEW)), (), {"http://a": 7.0, "http://10.0.0.2:8000": 3.0}),
        (data_response(msgspec.to_builtins(VIEW)), ("--interval", "0.1"), {"http://a": 2.0}),
        (problem(403, "forbidden"), (), {"http://a": 2.0}),
    ],
    ids=["view", "interval", "no scope"],
)
def test_top_asks_a_process_only_without_the_cluster_view(
    node: FakeNode,
    monkeypatch: pytest.MonkeyPatch,
    view: httpx.Response,
    options: tuple[str, ...],
    expected: dict[str, float],
) -> None:
    """The view adds the other running processes. A process that restarts meanwhile counts from zero."""
    monkeypatch.setattr("kvcore.cli._top._DEFAULT_INTERVAL_S", 0.1)
    readings = iter([{"duration_s": 60, "requests": {"reads": 500}}, {"duration_s": 4, "requests": {"reads": 8}}])

    def respond(request: httpx.Request) -> httpx.Response:
        if request.url.path == "/admin/cluster":
            return view
        return httpx.Response(200, json=HEALTH if request.url.path == "/health" else next(readings))

    node.respond_with(respond)
    result = kvctl("top", "--json", "--url", "http://a", *options)
    assert (result.exit_code, {row["url"]: row["requests_per_s"] for row in json.loads(result.stdout)}) == (0, expected)


@pytest.mark.parametrize(
    ("response", "status", "exit_code"),
    [
        (httpx.Response(200, json=HEALTH | {"status": "degraded"}), "degraded", 0),
        (problem(403, "forbidden"), "refused", 1),
        (httpx.ConnectError("refused"), "unreachable", 1),
    ],
)
def test_top_prints_the_status_of_each_node(node: FakeNode, response: Any, status: str, exit_code: int) -> None:
    """A node that does not respond is a failure."""
    node.respond_with(response)
    result = kvctl("top", "--once", "--interval", "0.1", "--json", "--url", "http://a")
    assert (result.exit_code, [row["status"] for row in json.loads(result.stdout)]) == (exit_code, [status])


@pytest.fixture
def memory_node(monkeypatch: pytest.MonkeyPatch) -> MemoryNode:
    """Return a node that keeps keys and serves kvctl."""
    node = MemoryNode()
    connect_kvctl(monkeypatch, node)
    return node


def test_keys_are_exported_and_imported(memory_node: MemoryNode, tmp_path: Path) -> None:
    """The result is JSON if that is wanted; stdout has the keys and nothing else."""
    memory_node.put("a", b"1")
    assert [json.loads(line)["key"] for line in kvctl("export").stdout.splitlines()] == ["a"]
    path = tmp_path / "out.jsonl"
    assert json.loads(kvctl("export", "--output", path, "--json").stdout)["summary"]["keys"] == 1
    imported = json.loads(kvctl("import", path, "--json").stdout)
    assert (imported["failed_file"], imported["summary"]["written"]) == (None, 1)


def test_a_node_that_cannot_write_can_be_exported(memory_node: MemoryNode) -> None:
    """It may have lost its database file, and an export saves what it still has."""
    memory_node.put("a", b"1")
    memory_node.writable = False
    assert '"a"' in kvctl("export").stdout


def test_an_import_names_the_file_with_the_failed_lines(memory_node: MemoryNode, tmp_path: Path) -> None:
    """A dry run has its own file, which does not prevent the import that follows."""
    path = tmp_path / "in.jsonl"
    path.write_bytes(b'{"key":"a","value":1}\nno\n')
    for _ in range(2):
        assert json.loads(kvctl("import", path, "--dry-run", "--json").stdout)["summary"]["failed"] == 1
    assert memory_node.entries == {}
    result = kvctl("import", path)
    assert (result.exit_code, f"{path}.failed.jsonl" in result.stderr, list(memory_node.entries)) == (1, True, ["a"])
    assert json.loads(Path(f"{path}.failed.jsonl").read_bytes())["line"] == "no"


def test_a_dry_run_applies_the_limits_of_the_node(memory_node: MemoryNode, tmp_path: Path) -> None:
    """What passes it does not fail in the import."""
    path = tmp_path / "in.jsonl"
    for size, exit_code in ((100, 0), (101, 1)):
        path.write_text(json.dumps({"key": "k" * size, "value": 1}))
        assert kvctl("import", path, "--dry-run").exit_code == exit_code


@pytest.mark.parametrize("response", [httpx.Response(404, text="not found"), httpx.Response(200, text="<html>")])
def test_an_import_stops_if_the_server_is_not_a_node(node: FakeNode, tmp_path: Path, response: httpx.Response) -> None:
    """The lines are not to blame, so none is recorded as failed."""
    node.respond_with(response)
    (tmp_path / "in.jsonl").write_bytes(b'{"key":"a","value":1}\n')
    result = kvctl("import", tmp_path / "in.jsonl")
    assert (result.exit_code, "is it a node?" in result.stderr) == (1, True)
    assert [path.name for path in tmp_path.iterdir()] == ["in.jsonl"]


def test_a_pipe_can_be_imported(memory_node: MemoryNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The shell gives one for <(command).

    Files cannot be written beside it, so the failed lines go to the current folder.
    """
    monkeypatch.chdir(tmp_path)
    reader, writer = os.pipe()
    os.write(writer, b'{"key":"a","value":1}\nno\n')
    os.close(writer)
    assert kvctl("import", f"/dev/fd/{reader}").exit_code == 1
    os.close(reader)
    assert (list(memory_node.entries), [path.name for path in tmp_path.iterdir()]) == (["a"], ["stdin.failed.jsonl"])


def test_the_value_of_a_dead_letter_can_be_saved(node: FakeNode, tmp_path: Path) -> None:
    """A delete has no value to save."""
    file = tmp_path / "value"
    node.respond_with(data_response(LETTER | {"op": "put", "value_base64": "/w=="}), data_response(LETTER))
    assert [kvctl("dead-letters", "show", "1", "-o", str(file)).exit_code for _ in range(2)] == [0, 2]
    assert file.read_bytes() == b"\xff"


def test_a_command_that_fails_halfway_may_have_been_applied(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The message covers the whole command, not only its last request."""
    monkeypatch.setattr("kvcore.client._retry.backoff_s", lambda *_: 1e9)  # no retries
    monkeypatch.chdir(tmp_path)
    node.respond_with(
        data_response([LETTER]), data_response({"replayed": 1}), problem(503, "overloaded", outcome="not-applied")
    )
    assert "may have been applied" in kvctl("dead-letters", "replay", "--all").stderr
    health = httpx.Response(200, json=HEALTH | {"limits": {"max_key_bytes": 9, "max_value_bytes": 9}})
    ready = httpx.Response(200, json={"status": "ready"})
    node.respond_with(
        ready, health, data_response([failed_result("a", 503, "overloaded", outcome="not-applied"), stored_result("b")])
    )
    lines = b'{"key": "a", "value": 1}\n{"key": "b", "value": 1}\n'
    assert "may have been applied" in kvctl("import", "-", stdin=lines).stderr
