"""The commands of kvctl for operators and for transfers, with responses that a healthy node does not give."""

import json
import os
from collections.abc import Callable
from pathlib import Path

import httpx
import msgspec
import pytest

from tests.support.cluster_views import RATES, make_process, make_view
from tests.support.fake_node import FakeNode, connect_kvctl, data_response, failed_result, problem, stored_result
from tests.support.kvctl import kvctl
from tests.unit.cli.transfer.memory_node import MemoryNode

QUEUE = {"channels": {"writes": {"waiting": 9, "unacked": None, "consumers": 0}}, "dead_letters": None}
HEALTH = {"status": "healthy", "components": {}, "version": "1.0", "node": "a1", "profile": "memory"}
LETTER = {"id": "1", "key": "k", "op": "delete", "version": "v", "reason": "no", "size": 0}
HOSTILE = "v\x1b]0;title\x07\x9b31m\u202e\r\nforged line\tx"


def test_a_queue_without_workers_has_no_lag(node: FakeNode) -> None:
    """The exit code says that something is wrong; unknown statistics are null in JSON."""
    node.respond_with(data_response(QUEUE), problem(503, "unavailable", outcome="not-applied"))
    result = kvctl("queue", "stats", "--json")
    assert result.exit_code == 1, result.output
    assert json.loads(result.stdout) == QUEUE | {"lag_s": None}
    node.respond_with(data_response(QUEUE), data_response({"lag_s": 0.5}))
    result = kvctl("queue", "stats")
    assert result.exit_code == 0, result.output
    assert result.stdout.splitlines()[1].split() == ["writes", "9", "unknown", "0"]


@pytest.mark.parametrize(("status", "exit_code"), [("healthy", 0), ("degraded", 0), ("unhealthy", 1)])
def test_the_health_decides_the_exit_code(node: FakeNode, status: str, exit_code: int) -> None:
    """It is printed in any case."""
    node.respond_with(httpx.Response(503 if exit_code else 200, json=HEALTH | {"status": status}))
    result = kvctl("health", "--json")
    assert result.exit_code == exit_code, result.output
    assert json.loads(result.stdout)["status"] == status

    node.respond_with(data_response(msgspec.to_builtins(make_view(make_process("a1", "a:1"))) | {"status": status}))
    result = kvctl("status")
    assert result.exit_code == exit_code, result.output
    assert result.stdout.splitlines()[0] == f"the cluster is {status}"


@pytest.mark.parametrize(("ping_ms", "text"), [(2.5, "2.5 ms"), (999, "999 ms"), (1000, "1 s"), (61_000, "61 s")])
def test_a_duration_is_printed_with_its_unit(node: FakeNode, ping_ms: float, text: str) -> None:
    """A node reports a ping in milliseconds, and the lag in seconds."""
    tier = {"status": "healthy", "backend": "memory", "ping_ms": ping_ms, "detail": ""}
    node.respond_with(httpx.Response(200, json=HEALTH | {"components": {"store": tier}}))
    assert kvctl("health").stdout.endswith(f" {text}\n")

    node.respond_with(data_response(QUEUE), data_response({"lag_s": ping_ms / 1000}))
    assert kvctl("queue", "stats").stdout.endswith(f"lag: {text}\n")


def stored(*ids: str) -> httpx.Response:
    return data_response(
        {"replayed": len(ids), "results": [{"id": id_, "key": id_, "result": "stored"} for id_ in ids]}
    )


def test_all_dead_letters_are_settled_once(node: FakeNode) -> None:
    """They are listed again after each part; a letter that comes back is not taken twice."""

    def letters(*keys: str) -> httpx.Response:
        return data_response([LETTER | {"id": key, "key": key} for key in keys])

    node.respond_with(
        data_response(QUEUE | {"dead_letters": 3}),
        letters("a", "b"),
        stored("a", "b"),
        letters("b", "c"),
        stored("c"),
        letters("b", "c"),
    )
    assert kvctl("dead-letters", "replay", "--all").stdout.splitlines()[3:] == ["replayed 3"]
    assert len(node.requests) == 6


def test_all_dead_letters_are_settled_without_the_counts_of_the_queue(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those counts are missing while the queue of the writes has no leader."""
    monkeypatch.setattr("kvcore.client._calls.retry.backoff_s", lambda *_: 1e9)  # no retries
    node.respond_with(
        problem(503, "unavailable", outcome="not-applied"),
        data_response([LETTER]),
        stored("1"),
        data_response([]),
    )
    assert kvctl("dead-letters", "replay", "--all").stdout.splitlines()[1:] == ["replayed 1"]


def test_a_page_of_duplicates_hides_no_dead_letters(node: FakeNode) -> None:
    """After a worker's crash, the queue can have letters twice. They count once."""
    responses = [data_response(QUEUE | {"dead_letters": 3})]
    for key in "aab":
        responses.append(data_response([LETTER | {"id": key, "key": key}]))
        responses.append(stored(key))

    node.respond_with(*responses, data_response([]))
    assert kvctl("dead-letters", "replay", "--all").stdout.splitlines()[2:] == ["replayed 2"]
    assert len(node.requests) == 8


def test_a_replay_names_every_letter_and_counts_only_the_stored_ones(node: FakeNode) -> None:
    """No letter here could be stored with --force, so the command does not advise it."""
    results = [
        {"id": "1", "key": "a", "result": "stored"},
        {"id": "2", "key": "b", "result": "stored", "is_delete": True},
        {"id": "3", "key": "c", "result": "superseded"},
        {"id": "4", "key": "d", "result": "expired"},
        {"id": "5", "key": "e", "result": "skipped", "reason": "deleted"},
    ]
    node.respond_with(data_response({"replayed": 2, "results": results, "skipped": results[4:]}))
    result = kvctl("dead-letters", "replay", *"123456")

    assert result.stdout.splitlines() == [
        "stored 1 a: the key has this value now",
        "stored 2 b: the key is deleted now",
        "superseded 3 c: the key keeps its newer write, which may lack this change",
        "expired 4 d: its TTL has ended, so it has not changed the key",
        "skipped 5 e: the key was deleted since",
        "missing 6: it may have been replayed or discarded before",
        "replayed 2, superseded 1, expired 1, skipped 1",
    ]
    assert "--force" not in result.stderr
    assert result.exit_code == 3


@pytest.mark.parametrize("result", ["expired", "superseded"])
def test_a_letter_that_stays_is_no_success(node: FakeNode, result: str) -> None:
    node.respond_with(data_response({"replayed": 0, "results": [{"id": "1", "key": "a", "result": result}]}))
    assert kvctl("dead-letters", "replay", "1").exit_code == 4


def test_a_missing_dead_letter_has_the_exit_code_of_a_missing_key(node: FakeNode) -> None:
    """An id that is given twice counts once."""
    node.respond_with(data_response({"discarded": 1}))
    assert kvctl("dead-letters", "discard", "--yes", "1", "1").exit_code == 0
    assert kvctl("dead-letters", "discard", "--yes", "1", "2").exit_code == 3


HOSTILE_LETTER = LETTER | dict.fromkeys(("id", "key", "version", "reason", "media_type"), HOSTILE)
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


@pytest.mark.parametrize(("rate", "text"), RATES)
def test_a_rate_has_few_digits(node: FakeNode, rate: float, text: str) -> None:
    """One decimal below 10, and none above."""
    view = msgspec.to_builtins(make_view(make_process("a1", "a:1")))
    view["metrics"]["requests_per_s"] = {"reads": rate}
    node.respond_with(data_response(view))
    assert ["requests", text] in map(str.split, kvctl("status").stdout.splitlines())


@pytest.mark.parametrize(
    ("waiting", "detail", "row"),
    [(5, "", "queue lag no worker"), (5, "reports are missing", "queue lag -"), (None, "", "waiting messages unknown")],
)
def test_the_figures_of_the_queue_say_what_is_known(node, waiting, detail, row):
    """Workers may run although their reports cannot be read, and messages may wait although nobody can count them."""
    view = msgspec.to_builtins(make_view(make_process("a1", "a:1"))) | {"queue_waiting": waiting}
    view["tiers"]["queue"] = {"backend": "rabbitmq", "status": "up", "detail": "", "servers": []}
    view["metrics"] |= {"workers": 0, "queue_lag_s": None, "detail": detail}
    node.respond_with(data_response(view))
    assert row.split() in map(str.split, kvctl("status").stdout.splitlines())


def test_status_watches_through_an_outage(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each view is printed. Only an error that waiting cannot cure ends the command."""
    monkeypatch.setattr("time.sleep", lambda _: None)
    view = data_response(msgspec.to_builtins(make_view(make_process("a1", "a:1"))))
    node.respond_with(view, *[httpx.ConnectError("refused")] * 30, view, problem(403, "forbidden"))
    result = kvctl("status", "--watch", "--json")
    assert result.exit_code == 1, result.output
    assert len(result.stdout.splitlines()) == 2
    assert "reconnecting" in result.stderr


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
    assert imported["failed_file"] is None
    assert imported["summary"]["written"] == 1


def test_the_options_of_a_transfer_take_effect(memory_node: MemoryNode, tmp_path: Path) -> None:
    """An export selects by prefix. An import adds a prefix, keeps versions, and gives Consul's values a type."""
    for key in ("a/1", "b/1"):
        memory_node.put(key, b"1", version="1" * 24)
    path = tmp_path / "out.jsonl"
    kvctl("export", "--prefix", "a/", "--output", path)
    assert kvctl("export", "--prefix", "a/", "--output", "-").stdout == path.read_text()

    kvctl("import", path, "--prefix", "kept/", "--keep-versions")
    kvctl("import", path, "--prefix", "new/")
    has_version = {key: value.version == "1" * 24 for key, value in memory_node.entries.items()}
    assert has_version == {"a/1": True, "b/1": True, "kept/a/1": True, "new/a/1": False}

    kvctl("import", "-", "--media-type", "text/plain", "--format", "consul", stdin=b'[{"key": "c", "value": "YQ=="}]')
    assert memory_node.entries["c"].media_type == "text/plain"


def test_an_unfinished_export_is_imported_with_a_failure(memory_node: MemoryNode, tmp_path: Path) -> None:
    """A script must not take it for a complete restore."""
    path = tmp_path / "out.jsonl.part"
    path.write_text('{"key": "a", "value": 1}')
    assert kvctl("import", path).exit_code == 1
    assert list(memory_node.entries) == ["a"]


@pytest.mark.parametrize(("command", "make_link"), [("export", os.symlink), ("get a", os.symlink), ("get a", os.link)])
def test_output_goes_through_a_link(
    memory_node: MemoryNode, tmp_path: Path, command: str, make_link: Callable[[Path, Path], None]
) -> None:
    """The file behind the link gets the new content, and keeps its mode."""
    memory_node.put("a", b'"tea"')
    target, link = tmp_path / "target", tmp_path / "link"
    target.write_text("old" * 100)
    target.chmod(0o640)
    make_link(target, link)

    assert kvctl(*command.split(), "--output", link).exit_code == 0
    assert "tea" in target.read_text()
    assert "old" not in target.read_text()
    assert target.stat().st_mode & 0o777 == 0o640
    assert set(tmp_path.iterdir()) == {target, link}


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
    assert result.exit_code == 1, result.output
    assert f"{path}.failed.jsonl" in result.stderr
    assert json.loads(Path(f"{path}.failed.jsonl").read_bytes())["reason"] in result.stderr
    assert list(memory_node.entries) == ["a"]
    assert json.loads(Path(f"{path}.failed.jsonl").read_bytes())["line"] == "no"


def test_a_dry_run_applies_the_limits_of_the_node(memory_node: MemoryNode, tmp_path: Path) -> None:
    """What passes it does not fail in the import."""
    path = tmp_path / "in.jsonl"
    for size, exit_code in ((100, 0), (101, 1)):
        path.write_text(json.dumps({"key": "k" * size, "value": 1}))
        assert kvctl("import", path, "--dry-run").exit_code == exit_code


@pytest.mark.parametrize("status", [200, 404])
def test_an_import_works_if_a_proxy_hides_the_limits(
    node: FakeNode, memory_node: MemoryNode, tmp_path: Path, status: int
) -> None:
    """The node is ready, so this response is no outage."""
    node.respond_with(lambda request: httpx.Response(status) if request.url.path == "/health" else memory_node(request))
    (tmp_path / "in.jsonl").write_bytes(b'{"key":"a","value":1}\n')
    assert kvctl("import", tmp_path / "in.jsonl").exit_code == 0
    assert list(memory_node.entries) == ["a"]


@pytest.mark.parametrize(("status", "exit_code"), [(200, 0), (403, 0), (404, 0), (503, 1)])
def test_a_dry_run_warns_if_a_proxy_hides_the_grant(
    node: FakeNode, memory_node: MemoryNode, monkeypatch: pytest.MonkeyPatch, status: int, exit_code: int
) -> None:
    """The import itself does not need that path. An outage is a failure, because the token may be wrong."""
    monkeypatch.setattr("kvcore.client._calls.retry.backoff_s", lambda *_: 0.0)
    node.respond_with(lambda request: httpx.Response(status) if request.url.path == "/whoami" else memory_node(request))
    connect_kvctl(monkeypatch, node)

    result = kvctl("import", "-", "--dry-run", "--failed", "-", stdin=b'{"key":"a","value":1}\n')

    assert result.exit_code == exit_code, result.output
    assert ("cannot check the token" in result.stderr) == (exit_code == 0)


@pytest.mark.parametrize("response", [httpx.Response(404, text="not found"), httpx.Response(200, text="<html>")])
def test_an_import_stops_if_the_server_is_not_a_node(node: FakeNode, tmp_path: Path, response: httpx.Response) -> None:
    """The lines are not to blame, so none is recorded as failed."""
    node.respond_with(response)
    (tmp_path / "in.jsonl").write_bytes(b'{"key":"a","value":1}\n')
    result = kvctl("import", tmp_path / "in.jsonl")
    assert result.exit_code == 1, result.output
    assert "is it a node?" in result.stderr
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
    assert list(memory_node.entries) == ["a"]
    assert [path.name for path in tmp_path.iterdir()] == ["stdin.failed.jsonl"]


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
    monkeypatch.setattr("kvcore.client._calls.retry.backoff_s", lambda *_: 1e9)  # no retries
    monkeypatch.chdir(tmp_path)
    node.respond_with(
        data_response(QUEUE),
        data_response([LETTER]),
        data_response({"replayed": 1}),
        problem(503, "overloaded", outcome="not-applied"),
    )
    assert "may have been applied" in kvctl("dead-letters", "replay", "--all").stderr
    health = httpx.Response(200, json=HEALTH | {"limits": {"max_key_bytes": 9, "max_value_bytes": 9}})
    ready = httpx.Response(200, json={"status": "ready"})
    node.respond_with(
        ready, health, data_response([failed_result("a", 503, "overloaded", outcome="not-applied"), stored_result("b")])
    )
    lines = b'{"key": "a", "value": 1}\n{"key": "b", "value": 1}\n'
    assert "may have been applied" in kvctl("import", "-", stdin=lines).stderr
