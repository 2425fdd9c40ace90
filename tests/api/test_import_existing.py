"""An import replaces another value only on request, and `--resume` continues only with the same store."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import Result

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.cli.transfer import export_reader, exporter, importer
from kvcore.client import Client
from tests.api.calls import Endpoint
from tests.support.kvctl import kvctl
from tests.support.poison_node import PoisonNode


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def keys(embedded: NodeProcess) -> Iterator[Client]:
    """Provide a client of the embedded node."""
    with Client(embedded.url) as client:
        yield client


def run_import(node: Endpoint | PoisonNode, entries: list[dict[str, Any]], *options: str) -> Result:
    """Import entries from stdin."""
    return kvctl("import", "-", *options, "--url", node.url, stdin="\n".join(map(json.dumps, entries)).encode())


def test_an_older_export_brings_back_only_the_missing_key(node: Endpoint, key: str) -> None:
    """The newer value stays and is named, also while its write is in the queue. A dry run predicts that."""
    entries = [{"key": f"{key}/{name}", "value": "open"} for name in ("changed", "deleted", "equal")]
    assert run_import(node, entries).exit_code == 0

    with Client(node.url) as client:
        client.put(f"{key}/changed", "paid")
        client.delete(f"{key}/deleted")
        for options in (["--dry-run"], []):
            result = run_import(node, entries, *options)
            assert result.exit_code == 4, result.output
            assert [entry["key"] in result.stderr for entry in entries] == [True, False, False]
        assert [client.get_json(entry["key"]) for entry in entries] == ["paid", "open", "open"]

        assert run_import(node, entries, "--overwrite").exit_code == 0
        assert client.get_json(f"{key}/changed") == "open"


@pytest.mark.parametrize(
    ("first", "second", "exit_code"),
    [
        ({"value": {"a": 1, "b": 2}}, {"value": {"b": 2, "a": 1}}, 0),
        ({"value": 1, "ttl": 600}, {"value": 1, "ttl": 600}, 0),
        ({"value": 1, "expires_at": "2060-01-01T00:00:00.1239Z"},) * 2 + (0,),
        ({"value_base64": "IDEK", "media_type": "application/json; charset=utf-8"},) * 2 + (0,),
        ({"value": 1}, {"value": True}, 4),
        ({"value": 1}, {"value": "1"}, 4),
        ({"value": 1}, {"value_base64": "MQ=="}, 4),
        ({"value": 1}, {"value": 1, "ttl": 600}, 4),
        ({"value": 1, "ttl": 600}, {"value": 1}, 4),
        ({"value": 1, "ttl": 500}, {"value": 1, "ttl": 600}, 0),
        ({"value": 1, "ttl": 600}, {"value": 1, "ttl": 86_400}, 4),
        ({"value": 1, "ttl": 86_400}, {"value": 1, "ttl": 600}, 4),
    ],
)
def test_an_equal_value_counts_as_done(
    embedded: NodeProcess, keys: Client, key: str, first: dict[str, Any], second: dict[str, Any], exit_code: int
) -> None:
    """The media type and the expiry count, and the layout of JSON does not. The key is not written again."""
    assert run_import(embedded, [{"key": key} | first]).exit_code == 0
    before = keys.get(key)

    assert run_import(embedded, [{"key": key} | second]).exit_code == exit_code
    assert keys.get(key) == before


def test_the_last_entry_of_a_key_wins_again_and_again(embedded: NodeProcess, keys: Client, key: str) -> None:
    """The import may replace what it has written itself."""
    entries = [{"key": key, "value": number} for number in range(3)]
    assert [run_import(embedded, entries).exit_code for _ in range(2)] == [0, 0]
    assert keys.get_json(key) == 2


def test_a_refused_entry_does_not_make_others_overwrite(embedded: NodeProcess, keys: Client, key: str) -> None:
    """The failure decides the exit code."""
    keys.put(f"{key}/old", "mine")
    result = run_import(embedded, [{"key": name, "value": 1} for name in (f"{key}/old", "", f"{key}/new")])

    assert result.exit_code == 1
    assert f"{key}/old" in result.stderr
    assert [keys.get_json(f"{key}/{name}") for name in ("old", "new")] == ["mine", 1]


def test_values_that_are_too_large_together_are_compared(embedded: NodeProcess, keys: Client, key: str) -> None:
    """A node returns only 8 MiB at a time."""
    keys.put_many({f"{key}/{number}": "x" * 1_000_000 for number in range(9)} | {f"{key}/9": 1})
    result = run_import(embedded, [{"key": f"{key}/{number}", "value": 1} for number in range(10)], "--json")

    summary = json.loads(result.stdout)["summary"]
    assert summary["skipped"]["existing"] == 9
    assert summary["unchanged"] == 1


@pytest.mark.parametrize("has_id", [True, False])
@pytest.mark.parametrize("command", ["export", "import"])
def test_resume_needs_the_same_store(
    embedded: NodeProcess, queue_node: PoisonNode, keys: Client, key: str, command: str, has_id: bool
) -> None:
    """Another URL of the store is fine, if the store has an id. A refusal keeps the progress."""
    entries = {f"{key}/{number}": number for number in range(3)}
    keys.put_many(entries)
    Path("in.jsonl").write_text("\n".join(json.dumps({"key": name, "value": entries[name]}) for name in entries))
    arguments = ["export", f"{key}/", "--output", "out.jsonl"] if command == "export" else ["import", "in.jsonl"]

    with pytest.MonkeyPatch.context() as patch:
        _interrupt_after_first_progress(patch)
        assert kvctl(*arguments, "--url", embedded.url).exit_code == 130
    (progress,) = Path().glob("*.progress")
    if not has_id:
        progress.write_text(progress.read_text().replace(f'"{keys.whoami().store_id}"', "null"))

    refused = kvctl(*arguments, "--resume", "--url", queue_node.url)
    assert refused.exit_code == 1
    assert "another store" in refused.stderr

    url = embedded.url.replace("127.0.0.1", "localhost") if has_id else embedded.url
    assert kvctl(*arguments, "--resume", "--url", url).exit_code == 0
    assert not progress.exists()


@pytest.mark.slow
def test_resume_notices_another_store_at_the_same_url(tmp_path: Path) -> None:
    """The node was started again with another database."""
    Path("in.jsonl").write_text('{"key": "a", "value": 1}')
    with running_node({"store.sqlite.path": str(tmp_path / "first.db")}) as node, pytest.MonkeyPatch.context() as patch:
        _interrupt_after_first_progress(patch)
        kvctl("import", "in.jsonl", "--url", node.url)

    progress = Path("in.jsonl.progress")
    with running_node({"store.sqlite.path": str(tmp_path / "second.db")}) as other:
        progress.write_text(progress.read_text().replace(node.url, other.url))
        assert "another store" in kvctl("import", "in.jsonl", "--resume", "--url", other.url).stderr


def _interrupt_after_first_progress(patch: pytest.MonkeyPatch) -> None:
    def save_and_interrupt(path: Path, data: bytes) -> None:
        path.write_bytes(data)
        raise KeyboardInterrupt

    patch.setattr(export_reader, "_PAGE_KEYS", 1)
    for module in (exporter, importer):
        patch.setattr(module, "replace_file", save_and_interrupt)
