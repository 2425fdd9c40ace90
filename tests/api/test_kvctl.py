"""kvctl against real nodes. What it prints is tested in tests/unit."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.cli._app import app
from kvcore.client import Client, Delete
from tests.picky_node import PickyNode


@pytest.fixture
def letters(queued: PickyNode) -> Iterator[PickyNode]:
    """Give a node with three dead letters, and discard what is left of them."""
    for key, value in [("a\n1", {"n": 1}), ("b", b"\x00\xff"), ("c", "text")]:
        queued.bury(key, value, "the value breaks a rule")
    yield queued
    with Client(queued.url) as client:
        client.admin.discard(one.id for one in client.admin.dead_letters(1000))


def kvctl(*arguments: str, stdin: bytes = b"") -> Result:
    """Run kvctl in this process, without a terminal."""
    return CliRunner().invoke(app, arguments, stdin, env=dict.fromkeys(("KVCORE_URL", "KVCORE_TOKEN")))


def as_json(*arguments: str) -> Any:
    """Run kvctl with --json and return what it printed."""
    done = kvctl(*arguments, "--json")
    assert done.exit_code == 0, done.stderr
    return json.loads(done.stdout)


def test_keys_are_written_read_and_deleted(embedded: NodeProcess, key: str) -> None:
    """Bytes come out as they went in, many keys are written and deleted, and a failed condition has exit code 4."""
    url = ("--url", embedded.url)
    data = bytes(range(256)) * 10
    assert kvctl("put", key, "--file", "-", "--media-type", "image/png", *url, stdin=data).exit_code == 0
    assert kvctl("get", key, *url).stdout_bytes == data
    assert kvctl("put", key, "2", "--if-none-match", *url).exit_code == 4
    lines = [json.dumps({"op": "put", "key": f"{key}/{number:04}", "value": number}) for number in range(1100)]
    assert kvctl("batch", "-", *url, stdin="\n".join(lines).encode()).exit_code == 0
    listed = kvctl("list", f"{key}/", "--json", "--values", *url).stdout.splitlines()
    assert [json.loads(line)["value"] for line in listed] == list(range(1100))
    assert "1100" in kvctl("delete", "--prefix", f"{key}/", "--yes", *url).stdout
    assert kvctl("list", f"{key}/", *url).stdout == ""


def test_the_cache_is_cleared_only_with_consent(queued: PickyNode) -> None:
    """Without a terminal, `--yes` is needed."""
    url = ("--url", queued.url)
    with Client(queued.url) as client:
        client.put("cached", 1, ack="stored")
        client.get("cached")
        assert as_json("cache", "stats", *url)["keys_count"] > 0
        assert kvctl("cache", "clear", *url).exit_code == 2
        assert client.cache_stats().keys_count > 0
        as_json("cache", "clear", "--yes", *url)
        assert client.cache_stats().keys_count == 0
        assert client.get("cached") is not None


@pytest.mark.slow
def test_old_deletes_are_purged(tmp_path: Path) -> None:
    """All of them are removed, in several portions, and nothing that exists."""
    settings = {"store.sqlite.path": str(tmp_path / "kv.db"), "store.purge_interval_s": "3600"}
    settings |= {"store.tombstone_retention_s": "0.001", "cache.pending_ttl_s": "0.001"}
    with running_node(settings) as node, Client(node.url) as client:
        client.batch(Delete(f"old/{number}") for number in range(1200))
        client.put("young", 1)
        assert as_json("purge", "--url", node.url) == {"removed": 1200}
        assert client.get("young") is not None


def test_dead_letters_are_shown_replayed_and_discarded(letters: PickyNode) -> None:
    """A replayed write is stored, a discarded one is not; exit code 3 says that one was not found."""
    url = ("--url", letters.url)
    first, second, third = as_json("dead-letters", "list", *url)
    assert (first["key"], first["reason"]) == ("a\n1", "the value breaks a rule")
    assert as_json("dead-letters", "show", first["id"], *url)["value"] == {"n": 1}
    assert as_json("dead-letters", "show", second["id"], *url)["value_base64"] == "AP8="
    assert kvctl("dead-letters", "show", "nothing", *url).exit_code == 3
    assert kvctl("dead-letters", "replay", first["id"], third["id"], "nothing", *url).exit_code == 3
    assert kvctl("dead-letters", "discard", second["id"], *url).exit_code == 2  # without --yes
    assert as_json("dead-letters", "discard", second["id"], "--yes", *url) == {"discarded": 1}
    assert as_json("dead-letters", "list", *url) == []
    with Client(letters.url) as client:
        value = client.get("c", from_store=True)
        assert value is not None
        assert value.json() == "text"
        assert client.get("b", from_store=True) is None


def test_all_dead_letters_are_replayed_once(letters: PickyNode) -> None:
    """Writes that are rejected again come back as dead letters, and the command still ends."""
    letters.reason.write_text("still not")
    try:
        assert as_json("dead-letters", "replay", "--all", "--url", letters.url) == {"replayed": 3}
    finally:
        letters.reason.unlink()


def test_doctor_finds_what_is_wrong(letters: PickyNode, embedded: NodeProcess) -> None:
    """It reports dead letters, nodes that do not belong together and one that is away, each with a remedy."""

    def findings(*urls: str) -> dict[str, str]:
        options = (word for url in urls for word in ("--url", url))
        parts = json.loads(kvctl("doctor", "--json", *options).stdout)
        found = [finding for part in parts for finding in part["findings"] if finding["level"] != "ok"]
        assert all(finding["remedy"] for finding in found)
        return {finding["about"]: finding["evidence"] for finding in found}

    assert findings(embedded.url) == {}
    assert "3" in findings(letters.url)["dead letters"]
    found = findings(letters.url, embedded.url, "http://127.0.0.1:1")
    assert {"address", "setting queue.backend", "setting store.backend", "backends"} <= set(found)


def test_top_measures_each_node(queued: PickyNode, embedded: NodeProcess) -> None:
    """Each node has its figures, and the exit code says whether all of them answered."""
    urls = ("--interval", "0.2", "--url", queued.url, "--url", embedded.url)
    first, second = as_json("top", *urls)
    assert (first["status"], second["status"]) == ("healthy", "healthy")
    assert (first["queue_depth"], second["queue_depth"]) == (0, None)
    done = kvctl("top", *urls, "--url", "http://127.0.0.1:1")
    assert (done.exit_code, "unreachable" in done.stdout) == (1, True)
