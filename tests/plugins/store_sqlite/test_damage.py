"""Bits that the disk has flipped: a damaged key gets an error, harms no other key, and can be replaced."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import apsw
import httpx
import pytest

from deploy.servers.nodes import running_node
from kvcore.backends.changelog import RecordId
from kvcore.backends.key_range import KeyRange
from kvcore.backends.wrapper import is_damaged
from kvcore.model import ZERO, ApplyStatus, Entry, Mutation, version_at
from kvcore_store_sqlite import SqliteSettings
from kvcore_store_sqlite.damage import DAMAGE_WARNING
from kvcore_store_sqlite.store import SqliteStore, open_sqlite
from tests.api.calls import delete, get, make_client, parse_problem, put
from tests.plugins.store_sqlite.test_commands import run

EXPIRY_MS = 0x7123_4567_89AB
ENTRY = Entry(version_at(0x1234_5678), b"balance: 1000", "text/x-account", EXPIRY_MS)
OTHER = Entry(version_at(1), b"other")
UNREADABLE = (500, "unreadable-value")


def flip(path: Path, text: bytes, mask: int) -> None:
    """Flip bits in the first byte of `text`, where it first occurs in the file. That is in a table, not an index."""
    content = bytearray(path.read_bytes())
    content[content.index(text)] ^= mask
    path.write_bytes(content)


@pytest.mark.parametrize("new", [Entry(version_at(1 << 40), b"new"), Entry(version_at(1 << 40))], ids=["put", "delete"])
@pytest.mark.parametrize(
    ("text", "mask"),
    [
        pytest.param(b"balance", 0x08, id="value"),
        pytest.param(ENTRY.version.encode(), 0x08, id="version in the future"),
        pytest.param(ENTRY.version.encode(), 0x80, id="version is not UTF-8"),
        pytest.param(b"text/x-account", 0x80, id="media type"),
        pytest.param(EXPIRY_MS.to_bytes(6), 0x40, id="expiry"),
    ],
)
async def test_a_damaged_entry_is_found_and_can_be_replaced(path: Path, text: bytes, mask: int, new: Entry) -> None:
    """Reads, listings and `check` name the key. The keys beside it work, and a write repairs the database."""
    settings = SqliteSettings(path=str(path))
    async with open_sqlite(settings) as store:
        await store.apply([Mutation("account", ENTRY), Mutation("other", OTHER)])
    flip(path, text, mask)
    result = run("check", "--path", path)
    assert result.exit_code == 1, result.output
    assert "'account'" in result.stderr
    assert "'other'" not in result.stderr
    async with open_sqlite(settings) as store:
        damaged, other = await store.get(["account", "other"])
        assert is_damaged(damaged)
        assert other == OTHER
        assert store.warnings() == [DAMAGE_WARNING]
        assert [item.key for item in (await store.scan(KeyRange(), 9)).items] == ["account", "other"]
        await store.purge(ZERO, 9)
        results = await store.apply([Mutation("account", new), Mutation("other", new)])
        assert [result.status for result in results] == [ApplyStatus.APPLIED] * 2
        assert list(await store.get(["account", "other"])) == [new, new]
    assert run("check", "--path", path).exit_code == 0


@pytest.mark.parametrize("mask", [0x02, 0x80])
async def test_a_damaged_key_gives_its_value_to_no_other_key(path: Path, mask: int) -> None:
    """The key "account" becomes "cccount", or a key that is not UTF-8."""
    settings = SqliteSettings(path=str(path))
    async with open_sqlite(settings) as store:
        await store.apply([Mutation("account", ENTRY)])
    flip(path, b"account" + ENTRY.version.encode(), mask)
    assert "ccount'" in run("check", "--path", path).stderr
    async with open_sqlite(settings) as store:
        assert all(entry is None or is_damaged(entry) for entry in await store.get(["account", "cccount"]))
        await store.apply([Mutation("account", OTHER)])
        assert list(await store.get(["account"])) == [OTHER]


async def test_a_damaged_page_fails_only_its_keys(path: Path) -> None:
    """A call ends at such a key, so the node asks again for the keys after it."""
    settings = SqliteSettings(path=str(path))
    keys = [f"{number:03}" for number in range(300)]
    async with open_sqlite(settings) as store:
        await store.apply([Mutation(key, Entry(OTHER.version, f"value {key}".encode())) for key in keys])
    content = path.read_bytes()
    start = content.index(b"value 150") // 4096 * 4096
    path.write_bytes(content[:start] + bytes(4096) + content[start + 4096 :])
    async with open_sqlite(settings) as store:
        assert len(await store.get(["000", "150", "299"])) == 1
        assert is_damaged((await store.get(["150", "299"]))[0])
        assert not is_damaged((await store.get(["299"]))[0])


async def test_a_damaged_record_of_the_change_log_is_missing(store: SqliteStore, path: Path) -> None:
    """Its watchers must start again, instead of missing a change."""
    await store.apply([Mutation("account", ENTRY)])
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("UPDATE kvcore_changes SET record = CAST(replace(record, 'account', 'cccount') AS BLOB)")
    assert list(await store.log_records([RecordId(0, 1)])) == [None]


@pytest.mark.slow
class TestOnANode:
    """The keys a/value, a/large and a/version are damaged, and so are the history of kept/a and a saved result."""

    RETRY = (("Idempotency-Key", "8e03978e-40d5-43e8-bc93-6894a57f9324"),)
    DAMAGED = ("a/large", "a/value", "a/version")

    @pytest.fixture
    def client(self, path: Path) -> Iterator[httpx.Client]:
        """Provide a client of a node whose cache is empty."""
        settings = {"store.sqlite.path": str(path), "history.prefixes": '["kept/"]'}
        with running_node(settings) as node, make_client(node) as client:
            for key in (*self.DAMAGED, "a/good", "kept/a"):
                put(client, key, "x" * 1000 if key == "a/large" else 1000).raise_for_status()
            client.patch("/kv", json={"data": {"key": "n", "increment": 1}}, headers=self.RETRY).raise_for_status()
        with closing(apsw.Connection(str(path))) as connection:
            script = """
                UPDATE kvcore_entries SET value = CAST('9000' AS BLOB)
                WHERE key = 'a/value' OR key > char(0x10ffff) AND size IS NOT NULL;
                UPDATE kvcore_entries SET version = '8' || substr(version, 2) WHERE key = 'a/version';
                UPDATE kvcore_external_values SET value = CAST('9000' AS BLOB);
                UPDATE kvcore_results SET checksum = checksum + 1;
            """
            connection.execute(script)
        with running_node(settings) as node, make_client(node) as client:
            yield client

    def test_no_request_gets_a_damaged_value(self, client: httpx.Client, path: Path) -> None:
        """The errors name the key, and the node reports the damage."""
        for key in self.DAMAGED * 5:
            atomic = {"atomic": True, "operations": [{"op": "get", "key": key}]}
            patch = {"data": {"key": key, "increment": 1}}
            for response in (get(client, key), client.patch("/kv", json=patch), client.post("/batch", json=atomic)):
                assert parse_problem(response) == UNREADABLE
                assert key in response.json()["detail"]
        gets = [{"op": "get", "key": key} for key in (*self.DAMAGED, "a/good")]
        results = client.post("/batch", json={"operations": gets}).json()["data"]
        assert [result["status"] for result in results] == [500, 500, 500, 200]
        assert [item["key"] for item in client.get("/keys?prefix=a/").json()["data"]] == ["a/good", *self.DAMAGED]
        assert parse_problem(client.get("/keys?prefix=a/&values=true")) == UNREADABLE
        changes = client.get("/changes?prefix=a/&after=beginning&values=true").json()["data"]
        assert [change["key"] for change in changes if "unreadable" in change] == list(self.DAMAGED)
        assert parse_problem(client.get("/history?key=kept/a")) == UNREADABLE
        retry = client.patch("/kv", json={"data": {"key": "n", "increment": 1}}, headers=self.RETRY)
        assert retry.status_code == 503
        assert get(client, "n").json()["data"]["value"] == 1
        assert client.get("/health").json()["status"] == "degraded"
        assert all(repr(key) in run("check", "--path", path).stderr for key in self.DAMAGED)

    def test_damaged_keys_can_be_overwritten_and_deleted(self, client: httpx.Client) -> None:
        """That includes a key whose history is damaged."""
        for key in (*self.DAMAGED, "kept/a"):
            assert put(client, key, 1).is_success
            assert get(client, key).json()["data"]["value"] == 1
            assert delete(client, key).is_success

    def test_a_deletion_by_prefix_keeps_the_intact_keys_for_an_undo(self, client: httpx.Client) -> None:
        """The damaged keys are deleted for good, and the undo names them."""
        deletion = client.delete("/keys?prefix=a/").json()["data"]
        assert deletion["deleted"] == 4
        counts = client.post("/undo", json={"id": deletion["deletion_id"]}).json()["data"]
        assert counts["restored"] == 1
        assert counts["refused"] == 3
        assert [skipped["key"] for skipped in counts["skipped_keys"]] == list(self.DAMAGED)
        assert [get(client, key).status_code for key in (*self.DAMAGED, "a/good")] == [404, 404, 404, 200]
