"""History and undo with both Python clients and with kvctl, on a real node."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.cli import _options
from kvcore.client import AsyncClient, Client
from kvcore.client._transport.with_sockets import SocketTransport
from kvcore.errors import ConditionFailedError, ForbiddenError, HistoryFullError, NotInHistoryError, UnavailableError
from kvcore.http.problems import problem_response
from tests.support.kvctl import kvctl

SETTINGS = {"history.prefixes": '["config/"]', "history.max_bytes": "2000000"}


@pytest.fixture(scope="module")
def history_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """Provide a node on SQLite whose keys in config/ have a history."""
    with running_node(SETTINGS | {"store.sqlite.path": str(tmp_path_factory.mktemp("history") / "kv.db")}) as node:
        yield node


@pytest.fixture
def client(history_node: NodeProcess) -> Iterator[Client]:
    """Provide a client of that node."""
    with Client(history_node.url) as client:
        yield client


@pytest.fixture(autouse=True)
def _connect_kvctl(history_node: NodeProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let kvctl use that node, as if it had a terminal."""
    monkeypatch.setenv("KVCORE_URL", history_node.url)
    monkeypatch.setattr(_options, "has_terminal", lambda: True)


def read(client: Client, prefix: str) -> dict[str, Any]:
    """Return the JSON values of the keys with a prefix."""
    return {item.key.removeprefix(prefix): item.value.json() for item in client.keys(prefix, values=True) if item.value}


def fail_once(monkeypatch: pytest.MonkeyPatch, target: str, error: BaseException, *, skip: int = 0) -> None:
    """Raise an error instead of a response to a write, after `skip` such responses."""
    send, outcomes = SocketTransport.send, iter([*[None] * skip, error])

    def send_and_fail(self: SocketTransport, call: Any, *arguments: Any) -> Any:
        response = send(self, call, *arguments)
        if call.is_write and call.target.startswith(target) and (failure := next(outcomes, None)):
            raise failure
        return response

    monkeypatch.setattr(SocketTransport, "send", send_and_fail)


async def test_the_async_client_undoes_and_reverts(history_node: NodeProcess, key: str) -> None:
    """It has the methods of the other client."""
    key = f"config/{key}"
    async with AsyncClient(history_node.url) as client:
        first = await client.put(key, b"\xff", media_type="image/png")
        await client.put(key, 2)
        deleted = await client.delete_prefix(key)
        assert deleted.deletion_id
        assert await client.deletions(limit=1) == [await client.deletion(deleted.deletion_id)]
        assert (await client.undo(deleted.deletion_id)).restored == 1
        versions = (await client.history(key)).versions
        assert [item.deleted for item in versions] == [False, True, False, False]
        assert await client.get_version(key, versions[1].version) is None
        with pytest.raises(ConditionFailedError):
            await client.revert(key, first.version, if_absent=True)
        written = await client.revert(key, first.version, if_match=versions[0].version)
        value = await client.get(key)
        assert value
        assert value.data == b"\xff"
        assert value.media_type == "image/png"
        assert value.version == written.version
        assert await client.admin.erase_history(key=key) > 0
        with pytest.raises(NotInHistoryError):
            await client.get_version(key, first.version)


def test_a_deletion_is_confirmed_and_undone(client: Client) -> None:
    """The question has the count, keys and a warning. The undo skips a later write, and can be repeated."""
    values = {"/a": 1, "/b\x1b[2J": 2, "/c": 3, "ping/list": 4}
    client.put_many({f"shop{name}": value for name, value in values.items()})
    refused = kvctl("delete", "--prefix", "shop", stdin=b"n\n")
    assert refused.exit_code == 1, refused.output
    assert read(client, "shop") == values
    assert all(text in refused.stderr for text in ("4 keys", "'shop/a'", "warning", "'shopping/'"))
    assert "\x1b" not in refused.stderr
    assert "warning" not in kvctl("delete", "--prefix", "shop/", stdin=b"n\n").stderr
    assert "warning" not in kvctl("delete", "--prefix", "shopping", stdin=b"n\n").stderr

    deleted = kvctl("delete", "--prefix", "shop", "--yes", "--json")
    deletion_id = json.loads(deleted.stdout)["deletion_id"]
    assert f"kvctl undo {deletion_id}" in deleted.stderr
    assert "'shopping/'" in deleted.stderr
    assert kvctl("undo").stdout.splitlines()[1].split()[::2] == [deletion_id, "-", "'shop'"]
    client.put("shop/c", "new")
    declined = kvctl("undo", "--last", stdin=b"n\n")
    assert declined.exit_code == 1, declined.output
    assert deletion_id in declined.stderr
    assert "anybody" not in declined.stderr
    assert kvctl("undo", "--last", "--dry-run").stdout.endswith("would restore 3, would skip 1\n")
    assert read(client, "shop") == {"/c": "new"}
    assert kvctl("undo", "--last", stdin=b"y\n").stdout.count("skipped shop/c") == 1
    assert read(client, "shop") == values | {"/c": "new"}
    again = json.loads(kvctl("undo", deletion_id, "--yes", "--json").stdout)
    assert again["restored"] == 0
    assert again["already_restored"] == 3
    assert again["skipped_keys"][0]["key"] == "shop/c"
    assert [kvctl("undo", *words).exit_code for words in (["0" * 24], ["--yes"], [deletion_id, "--last"])] == [3, 2, 2]


def test_an_interrupted_deletion_says_how_to_undo_it(client: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The undo is interrupted too, and then completed."""
    values = {f"{number:04}": number for number in range(1100)}
    client.put_many({key + name: value for name, value in values.items()})
    fail_once(monkeypatch, "/keys", KeyboardInterrupt(), skip=1)
    result = kvctl("delete", "--prefix", key, "--yes")
    assert result.exit_code == 130
    command = [*result.stderr.partition("deletion: kvctl ")[2].splitlines()[0].split(), "--yes"]
    fail_once(monkeypatch, "/undo", KeyboardInterrupt())
    assert kvctl(*command).exit_code == 130
    assert kvctl(*command).exit_code == 0
    assert read(client, key) == values
    fail_once(monkeypatch, "/keys", KeyboardInterrupt())
    assert "`kvctl undo" in kvctl("delete", "--prefix", f"{key}000", "--yes").stderr


@pytest.mark.parametrize("options", [(), ("--no-undo",)])
@pytest.mark.parametrize(
    ("cause", "exit_code"), [(KeyboardInterrupt(), 130), (ForbiddenError("revoked"), 1), (HistoryFullError("full"), 1)]
)
def test_a_deletion_that_stops_early_says_how_far_it_has_come(
    client: Client,
    key: str,
    monkeypatch: pytest.MonkeyPatch,
    cause: BaseException,
    exit_code: int,
    options: tuple[str, ...],
) -> None:
    """The count is that of the first page, because the second request does not reach the node."""
    client.put_many({f"{key}/{number:04}": number for number in range(1100)})
    send = SocketTransport.send

    def stop_at_second_page(self: SocketTransport, call: Any, *arguments: Any) -> Any:
        if call.is_write and "cursor=" in call.target:
            raise cause
        return send(self, call, *arguments)

    monkeypatch.setattr(SocketTransport, "send", stop_at_second_page)
    result = kvctl("delete", "--prefix", f"{key}/", "--yes", *options)

    assert result.exit_code == exit_code
    assert "at least 1,000 keys were deleted" in result.stderr
    assert len(list(client.keys(f"{key}/"))) == 100


def test_a_lost_response_starts_no_second_deletion(client: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The id of the retry restores what the first attempt has deleted."""
    client.put(key, 1)
    fail_once(monkeypatch, "/keys", UnavailableError("the connection was lost", retry_after_s=0))
    result = json.loads(kvctl("delete", "--prefix", key, "--yes", "--json").stdout)
    assert result["deleted"] == 1
    assert client.undo(result["deletion_id"]).restored == 1


def test_a_deletion_that_does_not_fit_names_the_way_out(client: Client, key: str) -> None:
    """Without undo it succeeds, and has no id."""
    client.put_many({f"{key}/{number}": bytes(60_000) for number in range(40)})
    with pytest.raises(HistoryFullError, match=r"history\.max_bytes.*undo=False") as caught:
        client.delete_prefix(f"{key}/")
    result = kvctl("delete", "--prefix", f"{key}/", "--yes")
    assert caught.value.reason in result.stderr
    assert "undo=False" not in result.stderr
    assert result.exit_code == 1, result.output
    assert "--no-undo" in result.stderr
    assert "undo=false" not in result.stderr
    result = kvctl("delete", "--prefix", f"{key}/", "--yes", "--no-undo", "--json")
    assert json.loads(result.stdout) == {"deleted": 40, "deletion_id": None}
    assert result.stderr == ""


def test_a_refusal_after_the_deletion_has_begun_has_an_unknown_outcome(
    client: Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client and kvctl pass on what the node says."""
    response = problem_response(HistoryFullError("no space").with_outcome("unknown"))
    send = SocketTransport.send

    def refuse_deletions(self: SocketTransport, call: Any, *arguments: Any) -> Any:
        received = send(self, call, *arguments)
        headers = {"content-type": "application/problem+json"}
        return replace(received, status=409, headers=headers, body=response.body) if call.is_write else received

    monkeypatch.setattr(SocketTransport, "send", refuse_deletions)
    with pytest.raises(HistoryFullError) as caught:
        client.delete_prefix(key)
    assert caught.value.outcome == "unknown"
    result = kvctl("delete", "--prefix", key, "--yes")
    assert all(text in result.stderr for text in ("may have been applied", "kvctl undo", "--no-undo"))


def test_versions_are_listed_read_reverted_and_erased(client: Client, key: str) -> None:
    """What is not kept has the exit code 3."""
    result = kvctl("history", key)
    assert result.exit_code == 3, result.output
    assert "history.prefixes" in result.stderr
    key = f"config/{key}"
    first, deleted = client.put(key, "one").version, client.delete(key).version
    assert [line.split()[0] for line in kvctl("history", key).stdout.splitlines()] == ["VERSION", deleted, first]
    assert kvctl("get", key, "--version", first).stdout == "one\n"
    assert kvctl("get", key, "--version", deleted).exit_code == 3
    assert kvctl("get", key, "--version", first, "--head").exit_code == 2
    assert kvctl("revert", key, first, "--if-match", first).exit_code == 4
    version = json.loads(kvctl("revert", key, first, "--json").stdout)["version"]
    assert kvctl("get", key).stdout == "one\n"
    assert version > deleted
    assert kvctl("erase-history", key, stdin=b"n\n").exit_code == 1
    declined = kvctl("erase-history", "--prefix", key, stdin=b"n\n")
    assert declined.exit_code == 1, declined.output
    assert f"1 key matches:\n  {key!r}" in declined.stderr
    assert json.loads(kvctl("erase-history", "--prefix", key, "--yes", "--json").stdout)["erased"] > 0
    assert [item["version"] for item in json.loads(kvctl("history", key, "--json").stdout)] == [version]
    assert kvctl("revert", key, first).exit_code == 3


@pytest.mark.slow
def test_a_revert_to_the_oldest_version_survives_a_lost_response(
    client: Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first attempt pushes that version out of the history."""
    key = f"config/{key}"
    versions = [client.put(key, number).version for number in range(10)]
    fail_once(monkeypatch, "/history/revert", UnavailableError("the connection was lost"))
    assert kvctl("revert", key, versions[0]).exit_code == 0
    assert read(client, key) == {"": 0}


def test_du_adds_up_folders(client: Client) -> None:
    """Folders end with / or :, and the largest comes first."""
    client.put_many({"du/a/1": bytes(1), "du/a/b/2": bytes(2), "du/b:1": bytes(2000), "du/c": bytes(4)})
    assert kvctl("du", "du/").stdout.splitlines() == [
        "BYTES  KEYS  FOLDER",
        "2,000     1  du/b:",
        "    3     2  du/a/",
        "    4     1  (in no folder)",
        "2,007     4  (total)",
    ]
    folders = [{"prefix": "du/", "keys": 4, "size": 2007}]
    assert json.loads(kvctl("du", "du", "--json").stdout) == {"keys": 4, "size": 2007, "folders": folders}
