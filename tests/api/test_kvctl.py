"""kvctl against real nodes. What it prints is tested in tests/unit."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.client import Client, Delete
from tests.support.kvctl import kvctl
from tests.support.poison_node import PoisonNode


@pytest.fixture
def dead_letter_node(queue_node: PoisonNode) -> Iterator[PoisonNode]:
    """Provide a node with three dead letters, and discard what is left of them."""
    for key, value in [("a\n1", {"n": 1}), ("b", b"\x00\xff"), ("c", "text")]:
        queue_node.dead_letter(key, value, "the value breaks a rule")
    yield queue_node
    with Client(queue_node.url) as client:
        client.admin.discard(letter.id for letter in client.admin.dead_letters(1000))


def kvctl_json(*arguments: str) -> Any:
    """Run kvctl with --json and return what it printed."""
    result = kvctl(*arguments, "--json")
    assert result.exit_code == 0, result.stderr
    return json.loads(result.stdout)


def test_keys_are_written_read_and_deleted(embedded: NodeProcess, key: str) -> None:
    """Bytes come out as they went in, many keys are written and deleted, and a failed condition has exit code 4."""
    url = ("--url", embedded.url)
    data = bytes(range(256)) * 10
    assert kvctl("put", key, "--file", "-", "--media-type", "image/png", *url, stdin=data).exit_code == 0
    assert kvctl("get", key, *url).stdout_bytes == data
    assert kvctl("put", key, "2", "--if-none-match", *url).exit_code == 4
    lines = [json.dumps({"op": "put", "key": f"{key}/{number:04}", "value": number}) for number in range(1100)]
    assert kvctl("batch", "-", *url, stdin="\n".join(lines).encode()).exit_code == 0
    output_lines = kvctl("list", f"{key}/", "--json", "--values", *url).stdout.splitlines()
    assert [json.loads(line)["value"] for line in output_lines] == list(range(1100))
    assert "1100" in kvctl("delete", "--prefix", f"{key}/", "--yes", *url).stdout
    assert kvctl("list", f"{key}/", *url).stdout == ""


def test_merge_does_not_drop_a_value(embedded: NodeProcess, key: str) -> None:
    """`put` stores text, which RFC 7396 would replace. A --ttl without effect is reported too."""
    url = ("--url", embedded.url)
    for value in (['{"a": 1}'], ["[1]", "--json-value"]):
        kvctl("put", key, *value, *url)
        result = kvctl("merge", key, '{"b": 2}', *url)
        assert result.exit_code == 1, result.output
        assert "--json-value" in result.stderr
        assert kvctl("get", key, *url).stdout == f"{value[0]}\n"
    kvctl("delete", key, *url)
    assert kvctl("merge", key, "{}", "--if-match", "*", *url).exit_code == 4
    assert kvctl("merge", key, '{"a": 1}', *url).stderr == ""
    result = kvctl("merge", key, ' {"b": 2}', "--ttl", "60", *url)
    assert json.loads(result.stdout) == {"a": 1, "b": 2}
    assert "kvctl expire" in result.stderr


def test_delete_says_which_keys_did_not_exist(embedded: NodeProcess, key: str) -> None:
    """It succeeds, and hints at --prefix for a folder."""
    url = ("--url", embedded.url)
    kvctl("put", f"{key}/a", "1", *url)
    result = kvctl("delete", f"{key}/", *url)
    assert result.exit_code == 0, result.output
    assert result.stdout.split()[0] == "absent"
    assert "did not exist" in result.stderr
    assert f"--prefix {key}/" in result.stderr
    assert "--prefix" in kvctl("get", f"{key}/", *url).stderr
    results = kvctl_json("delete", f"{key}/b", f"{key}/a", f"{key}/c", *url)["keys"]
    assert [item.get("existed") for item in results] == [False, None, False]


def test_several_keys_are_read_and_deleted(embedded: NodeProcess, key: str) -> None:
    """Each key has one line, or all share one document. A missing key has exit code 3, and a failed one 1."""
    url = ("--url", embedded.url.removeprefix("http://"))
    a, b, c, missing = (f"{key}/{name}" for name in "abcd")
    kvctl("set", *url, a, "two\nlines", "--ttl", "600")
    kvctl("set", *url, b, '{"n":\n1.10}', "--json-value")
    kvctl("set", *url, c, "--file", "-", stdin=b"\xff\x00")
    lines = f'{a}\t"two\\nlines"\n{b}\t{{"n":1.10}}\n{c}\t(2 bytes of application/octet-stream)\n'
    result = kvctl("get", *url, a, missing, b, c, a)
    assert result.exit_code == 3, result.output
    assert result.stdout == lines
    assert missing in result.stderr
    assert kvctl("get", *url, "--prefix", f"{key}/").stdout == lines
    document = json.loads(kvctl("get", *url, a, b, c, missing, "--json").stdout)
    singles = [kvctl_json("get", *url, name) for name in (a, b, c)]
    assert document == {"keys": singles, "missing": [missing], "failed": []}
    assert kvctl_json("get", *url, "--prefix", f"{key}/")["keys"] == singles
    assert "--json-value" in kvctl("increment", *url, a).stderr

    assert kvctl("del", *url, f"{key}/*").exit_code == 0
    assert kvctl("ls", *url, f"{key}/", "--count").stdout == "3\n"
    assert [item["key"] for item in kvctl_json("del", *url, a, missing)["keys"]] == [a, missing]
    result = kvctl("del", *url, "", b)
    assert result.exit_code == 1, result.output
    assert result.stdout.split()[:2] == [b, "deleted"]
    assert kvctl("get", *url, "", missing).exit_code == 1
    assert kvctl_json("ls", *url, f"{key}/", "--count") == {"count": 1}


def test_the_cache_is_cleared_only_after_confirmation(queue_node: PoisonNode) -> None:
    """Without a terminal, `--yes` is needed."""
    url = ("--url", queue_node.url)
    with Client(queue_node.url) as client:
        client.put("cached", 1, ack="stored")
        client.get("cached")
        assert kvctl_json("cache", "stats", *url)["keys_count"] > 0
        assert kvctl("cache", "clear", *url).exit_code == 2
        assert client.cache_stats().keys_count > 0
        kvctl_json("cache", "clear", "--yes", *url)
        assert client.cache_stats().keys_count == 0
        assert client.get("cached") is not None


@pytest.mark.slow
def test_old_deletes_are_purged(tmp_path: Path) -> None:
    """The command and the node, which also purges by itself, remove all of them, and nothing that exists."""
    settings = {"store.sqlite.path": str(tmp_path / "kv.db"), "store.retention_s": "0.1"}
    with running_node(settings) as node, Client(node.url) as client:
        client.batch(Delete(f"old/{number}") for number in range(1200))
        client.put("young", 1)
        assert kvctl_json("purge", "--url", node.url)["removed"] <= 1200
        wait_until(lambda: "\nkvcore_purged_total 1200" in client.metrics(), timeout_s=10, what="all are purged")
        assert client.get("young") is not None


def test_dead_letters_are_shown_replayed_and_discarded(dead_letter_node: PoisonNode) -> None:
    """A replayed write is stored, a discarded one is not; exit code 3 says that one was not found."""
    url = ("--url", dead_letter_node.url)
    first, second, third = kvctl_json("dead-letters", "list", *url)
    assert first["key"] == "a\n1"
    assert first["reason"] == "the value breaks a rule"
    assert kvctl_json("dead-letters", "show", first["id"], *url)["value"] == {"n": 1}
    assert kvctl_json("dead-letters", "show", second["id"], *url)["value_base64"] == "AP8="
    assert kvctl("dead-letters", "show", "nothing", *url).exit_code == 3
    assert kvctl("dead-letters", "replay", first["id"], third["id"], "nothing", *url).exit_code == 3
    assert kvctl("dead-letters", "discard", second["id"], *url).exit_code == 2  # without --yes
    assert kvctl_json("dead-letters", "discard", second["id"], "--yes", *url) == {"discarded": 1}
    assert kvctl_json("dead-letters", "list", *url) == []
    with Client(dead_letter_node.url) as client:
        value = client.get("c", from_store=True)
        assert value is not None
        assert value.json() == "text"
        assert client.get("b", from_store=True) is None


def test_all_dead_letters_are_replayed_once(dead_letter_node: PoisonNode) -> None:
    """Writes that are rejected again are named and stay, and the command still ends."""
    url = ("--url", dead_letter_node.url)
    dead_letter_node.reason.write_text("still not")
    try:
        result = kvctl("dead-letters", "replay", "--all", *url)
    finally:
        dead_letter_node.reason.unlink()

    assert result.exit_code == 1
    assert result.stdout.endswith(" c: the store refuses this entry: still not\nreplayed 0, refused 3\n")

    with Client(dead_letter_node.url) as client:
        client.put("c", "newer", ack="stored")
    result = kvctl("dead-letters", "replay", "--all", *url)
    assert result.exit_code == 4
    assert " c: the key keeps its newer write" in result.stdout
    assert result.stdout.endswith("\nreplayed 2, superseded 1\n")
    assert kvctl("dead-letters", "discard", "--all", "--yes", *url).stdout == "discarded 1\n"


def test_doctor_finds_what_is_wrong(dead_letter_node: PoisonNode, embedded: NodeProcess) -> None:
    """It finds dead letters, nodes that do not belong together and one that is down, each with a remedy."""

    def findings(*urls: str) -> dict[str, str]:
        options = (word for url in urls for word in ("--url", url))
        parts = json.loads(kvctl("doctor", "--json", *options).stdout)
        problems = [finding for part in parts for finding in part["findings"] if finding["level"] != "ok"]
        assert all(finding["remedy"] for finding in problems)
        return {finding["subject"]: finding["evidence"] for finding in problems}

    assert findings(embedded.url) == {}
    assert "3" in findings(dead_letter_node.url)["dead letters"]
    problems = findings(dead_letter_node.url, embedded.url, "http://127.0.0.1:1")
    assert {"address", "setting queue.backend", "setting store.backend", "backends"} <= set(problems)


def test_folders_and_ranges_are_listed(embedded: NodeProcess, key: str) -> None:
    """Keys and folders are printed in one order, and a listing continues after a folder."""
    with Client(embedded.url) as client:
        for name in ("a", "b/1", "b/2", "c", "d/1", "e"):
            client.put(key + name, 1, ack="stored")
    command = ("list", key, "--delimiter", "/", "--url", embedded.url)
    assert kvctl(*command).stdout.splitlines() == [key + name for name in ("a", "b/", "c", "d/", "e")]
    options = ("--reverse", "--start", f"{key}b", "--end", f"{key}e")
    first = kvctl_json(*command, *options, "--limit", "1")
    assert first["prefix"] == f"{key}d/"
    assert kvctl(*command, *options, f"--cursor={first['cursor']}").stdout.splitlines() == [f"{key}c", f"{key}b/"]


def test_keys_are_patched(embedded: NodeProcess, key: str) -> None:
    """Each command prints the new state, and large numbers stay exact."""
    url = ("--url", embedded.url)
    assert kvctl("expire", key, "1h", *url).exit_code == 3
    assert kvctl_json("increment", key, "--ttl", "1h", *url)["expires_at"]
    for _ in range(2):
        assert kvctl("increment", key, "-5", "--idempotency-key", "once", *url).stdout == "-4\n"
    reused = kvctl("increment", key, "5", "--idempotency-key", "once", *url)
    assert reused.exit_code == 1, reused.output
    assert "belongs to another request" in reused.stderr
    assert kvctl("expire", key, "never", *url).stdout == "never expires\n"
    kvctl("put", key, '{"b": 1}', "--json-value", *url)
    assert kvctl_json("merge", key, json.dumps({"a": 10**30 + 1, "b": None}), *url)["value"] == {"a": 10**30 + 1}
    assert kvctl("merge", key, "{", *url).exit_code == 2
    assert kvctl("increment", key, *url).exit_code == 1


def test_an_atomic_batch_is_all_or_nothing(embedded: NodeProcess, key: str) -> None:
    """A failed condition is printed with its line."""
    operations: list[dict[str, object]] = [
        {"op": "patch", "increment": 2},
        {"op": "check", "value": 2},
        {"op": "patch", "ttl": 60},
    ]
    lines = "\n\n".join(json.dumps(operation | {"key": key}) for operation in operations).encode()
    first, second = (kvctl("batch", "-", "--atomic", "--url", embedded.url, stdin=lines) for _ in range(2))
    assert [json.loads(line).get("value") for line in first.stdout.splitlines()] == [2, None, 2]
    assert second.exit_code == 4, second.output
    assert second.stdout == ""
    assert "line 3" in second.stderr
    assert kvctl("get", key, "--url", embedded.url).stdout == "2\n"


def test_a_long_listing_has_size_age_and_expiry(embedded: NodeProcess, key: str) -> None:
    """A folder has none of them."""
    with Client(embedded.url) as client:
        client.put(f"{key}/a", b"x" * 1234, ttl_s=3 * 86_400)
        client.put_many({f"{key}/b": 1, f"{key}/c/d": 1})
    output = kvctl("ls", "-l", f"{key}/", "--delimiter", "/", "--url", embedded.url).stdout
    expected = rf"BYTES AGE EXPIRES KEY 1,234 \d+s 3d {key}/a 1 \d+s never {key}/b - - - {key}/c/"
    assert re.fullmatch(expected, " ".join(output.split()))


def test_a_listing_by_pattern_continues_after_its_limit(embedded: NodeProcess, key: str) -> None:
    """--limit and --count apply to the matches, and the cursor skips none."""
    with Client(embedded.url) as client:
        client.put_many({f"{key}/{number:02}": 1 for number in range(30)})
    command = ("ls", "--match", f"{key}*[7]", "--url", embedded.url)
    first = kvctl_json(*command, "--limit", "1")
    rest = kvctl(*command, "--cursor", first["cursor"]).stdout.split()
    assert [first["key"], *rest] == [f"{key}/07", f"{key}/17", f"{key}/27"]
    assert kvctl_json(*command, "--count") == {"count": 3}


def test_the_extension_of_a_file_sets_the_media_type(embedded: NodeProcess, key: str, tmp_path: Path) -> None:
    """--media-type overrides the extension, for example for a file that is not valid JSON."""
    url = ("--url", embedded.url)
    types = {"a.JSON": "application/json", "a.png": "image/png", "a.json.gz": "application/(octet-stream|gzip)"}
    for name, media_type in types.items():
        (tmp_path / name).write_text("{}\n")
        kvctl("put", key, "--file", tmp_path / name, *url)
        assert re.fullmatch(media_type, kvctl_json("get", key, *url)["media_type"])

    (tmp_path / "a.JSON").write_text("{")
    assert "--media-type" in kvctl("put", key, "--file", tmp_path / "a.JSON", *url).stderr
    assert kvctl("put", key, "--file", tmp_path / "a.JSON", "--media-type", "text/plain", *url).exit_code == 0


def test_text_that_is_also_json_gets_a_hint(embedded: NodeProcess, key: str) -> None:
    """Other text gets none."""
    hints = {"1 --text-value": False, "1.5": True, "{}": True, "tea": False, "007": False, "1 --json-value": False}
    for line, has_hint in hints.items():
        result = kvctl("put", key, *line.split(), "--url", embedded.url)
        assert result.exit_code == 0, result.output
        assert ("--json-value" in result.stderr) == has_hint
