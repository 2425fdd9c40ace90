"""`kvctl cp` and `kvctl mv` against real nodes."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from kvcore.client import Client, Increment
from tests.api.calls import Endpoint
from tests.support.kvctl import kvctl
from tests.support.tokens import hash_token, new_token

TOKEN = new_token()
GRANT = {"name": "team", "sha256": hash_token(TOKEN).hex(), "scopes": ["read", "write"], "prefixes": ["a/", "b/"]}


@pytest.fixture
def kv(node: Endpoint, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """Provide a client of the node that kvctl uses."""
    monkeypatch.setenv("KVCORE_URL", node.url)
    with Client(node.url) as client:
        yield client


def write(client: Client, prefix: str, values: dict[str, Any]) -> None:
    """Store values under a prefix."""
    client.put_many({prefix + name: value for name, value in values.items()}, ack="stored")


def read(client: Client, prefix: str) -> dict[str, Any]:
    """Return the stored values under a prefix."""
    return {item.key.removeprefix(prefix): item.value.json() for item in client.keys(prefix, values=True) if item.value}


def before_transactions(monkeypatch: pytest.MonkeyPatch, *actions: Callable[[], object]) -> None:
    """Run one action before each of the next transactions."""
    transaction, remaining = Client.transaction, iter(actions)

    def act_first(client: Client, operations: Any) -> object:
        next(remaining, lambda: None)()
        return transaction(client, operations)

    monkeypatch.setattr(Client, "transaction", act_first)


@pytest.mark.parametrize(
    ("data", "media_type"), [(b" 1.0\n", "application/json"), (b"\xff" * 2**20, "image/png")], ids=["json", "large"]
)
def test_bytes_media_type_and_expiry_are_kept(kv: Client, key: str, data: bytes, media_type: str) -> None:
    """The source may still be queued, but the result is in the store when the command ends."""
    a, b, c = (f"{key}/{name}" for name in "abc")
    kv.put(a, data, media_type=media_type, ttl_s=3600)
    original = replace(kv.get_many([a])[a], version="")
    assert kvctl("cp", a, b).stdout == "copied 1\n"
    assert kvctl("mv", a, c).stdout == "moved 1\n"
    stored = kv.get_many([a, b, c], from_store=True)
    assert {name: replace(value, version="") for name, value in stored.items()} == {b: original, c: original}


def test_a_mistake_changes_nothing(kv: Client, key: str) -> None:
    """This covers an existing target, a missing source, a move onto itself, overlaps and a forgotten slash."""
    values = {"a/1": 1, "a/a/1": 2, "b": 3}
    write(kv, f"{key}/", values)
    exit_codes = {
        "cp ~/b ~/a/1": 4,
        "mv ~/b ~/a/1": 4,
        "mv ~/none ~/b --overwrite": 3,
        "cp --prefix ~/none/ ~/a/": 3,
        "mv --prefix ~/none/ ~/c/": 3,
        "mv ~/b ~/b --overwrite": 2,
        "mv ~/b ~/a/": 2,
        "mv --prefix ~/a/ ~/a/ --overwrite": 2,
        "cp --prefix ~/a/ ~/a/old/": 2,
        "mv --prefix ~/a/ ~/": 2,
        "mv --prefix ~/a/ ~/c": 2,
    }
    assert {line: kvctl(*line.replace("~", key).split()).exit_code for line in exit_codes} == exit_codes
    assert read(kv, f"{key}/") == values


def test_a_prefix_overwrites_only_when_told_to(kv: Client, key: str) -> None:
    """The other keys move anyway, here into the folder above."""
    write(kv, key, {"/a/1": 1, "/a/2": 2, "/2": "old"})
    command = ("mv", "--prefix", f"{key}/a/", f"{key}/")
    result = kvctl(*command)
    assert (result.exit_code, result.stdout) == (4, "moved 1, skipped 1\n")
    assert read(kv, key) == {"/1": 1, "/a/2": 2, "/2": "old"}
    assert kvctl(*command, "--overwrite").exit_code == 0
    assert read(kv, key) == {"/1": 1, "/2": 2}


def test_writes_during_a_move_are_not_lost(kv: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A changed key moves with its new value, a deleted key stays deleted, and a new key is reported."""
    write(kv, key, {"/a/1": 1, "/a/2": 2, "/a/3": 3})
    before_transactions(
        monkeypatch,
        lambda: kv.put(f"{key}/a/1", "new"),
        lambda: kv.delete(f"{key}/a/2"),
        lambda: write(kv, key, {"/a/0": 0}),
    )
    result = kvctl("mv", "--prefix", f"{key}/a/", f"{key}/b/")
    assert result.exit_code == 1, result.output
    assert "during the move" in result.stderr
    assert read(kv, key) == {"/a/0": 0, "/b/1": "new", "/b/3": 3}


def test_a_copy_of_a_prefix_shows_one_moment(kv: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Money moves from the first account to the last, once during the listing and once between the writes."""
    write(kv, f"{key}/a/", {f"{number:03}": 100 for number in range(300)})
    transaction, page = Client.transaction, Client.page

    def pay() -> None:
        transaction(kv, [Increment(f"{key}/a/000", -1), Increment(f"{key}/a/299", 1)])

    def list_and_pay(client: Client, *arguments: Any, **options: Any) -> object:
        result = page(client, *arguments, **options)
        pay()
        return result

    before_transactions(monkeypatch, pay)
    with monkeypatch.context() as patch:
        patch.setattr("kvcore.cli.transfer.export_reader._PAGE_KEYS", 200)
        patch.setattr(Client, "page", list_and_pay)
        assert kvctl("cp", "--prefix", f"{key}/a/", f"{key}/b/").stdout == "copied 300\n"
    assert sum(read(kv, f"{key}/b/").values()) == 30_000


def test_a_copy_of_a_prefix_is_exact(kv: Client, key: str) -> None:
    """The values pass through the lines of an export, and keep their bytes, media types and expiries."""
    values = {"1": b" 1.0\n", "2": '"\u2028"'.encode(), "3": b'{"a":  1.10e4}', "4": b"null"}
    for name, data in values.items():
        kv.put(f"{key}/a/{name}", data, media_type="application/json", ttl_s=3600)
    kv.put(f"{key}/a/5", b"", media_type="image/png")

    def get_all(prefix: str) -> list[object]:
        stored = kv.get_many([f"{key}/{prefix}/{name}" for name in "12345"], from_store=True)
        return [replace(value, version="") for value in stored.values()]

    assert kvctl("cp", "--prefix", f"{key}/a/", f"{key}/b/").stdout == "copied 5\n"
    assert get_all("b") == get_all("a")


def test_a_key_that_keeps_changing_stays(kv: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The move gives up."""
    monkeypatch.setattr("kvcore.cli.transfer.copier._MAX_READS", 2)
    kv.put(f"{key}/a", 0)
    before_transactions(monkeypatch, *[lambda: kv.increment(f"{key}/a")] * 10)
    assert kvctl("mv", f"{key}/a", f"{key}/b").exit_code == 4
    assert list(read(kv, key)) == ["/a"]


def test_an_interrupted_move_can_be_repeated(kv: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """In between, each value has exactly one name."""

    def press_ctrl_c() -> None:
        raise KeyboardInterrupt

    values = {str(number): number for number in range(300)}
    write(kv, f"{key}/a/", values)
    before_transactions(monkeypatch, lambda: None, press_ctrl_c)
    command = ("mv", "--prefix", f"{key}/a/", f"{key}/b/")
    assert "run the same command again" in kvctl(*command).stderr
    assert sorted(read(kv, key).values()) == list(range(300))
    assert kvctl(*command).stdout == "moved 172\n"  # the first transaction has moved 128
    assert kvctl(*command).exit_code == 0
    assert read(kv, f"{key}/a/") == {}
    assert read(kv, f"{key}/b/") == values


@pytest.mark.parametrize(
    "kvcore_config", [{"auth": {"tokens": [GRANT]}, "limits": {"batch_operations": 4, "max_key_bytes": 2000}}]
)
def test_a_refused_key_stays_where_it_is(kvcore_url: str) -> None:
    """The token may not cover the target, or a new name may be too long. A low limit for transactions stops nothing."""
    variables: dict[str, Any] = {"KVCORE_URL": kvcore_url, "KVCORE_TOKEN": TOKEN}
    values, too_long = dict.fromkeys("12345", 1), {"x" * 1998: 1}
    with Client(kvcore_url, token=TOKEN) as client:
        write(client, "a/", values | too_long)
        assert "--token-file" in kvctl("mv", "--prefix", "a/", "c/", **variables).stderr
        result = kvctl("mv", "--prefix", "a/", "b/new/", **variables)
        assert (result.exit_code, result.stdout) == (1, "moved 5, failed 1\n")
        assert read(client, "a/") == too_long
        assert read(client, "b/new/") == values
