"""The disk space of a store and of a real node. Tests of a full disk need the right to mount a tmpfs."""

import itertools
import random
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import apsw
import httpx
import pytest
from msgspec.structs import replace

from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.errors import DiskFullError
from kvcore.model import ZERO, Entry, Mutation, version_at
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import commit_entries
from kvcore_store_sqlite import SqliteSettings
from kvcore_store_sqlite.store import SqliteStore, open_sqlite
from tests.api.calls import make_client
from tests.plugins.store_sqlite.test_scrub import find_marks, marked, scrub_all
from tests.support.tokens import bearer, new_token, write_token_file

pytestmark = [pytest.mark.slow, pytest.mark.linux]

VALUE = bytes(50_000)


@pytest.fixture
def path(tmp_path: Path) -> Iterator[Path]:
    """Yield the path of a database on a disk of 12 MiB."""
    mount, unmount = ["mount", "-t", "tmpfs", "-o", "size=12m", "tmpfs"], ["umount", "--lazy"]
    if subprocess.run([*mount, tmp_path], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot mount a tmpfs (as root, in another clone: ./test.sh all)")
    yield tmp_path / "kv.db"
    subprocess.run([*unmount, tmp_path], check=True)


def take_free_space(path: Path) -> None:
    """Fill the disk with a foreign file."""
    with path.with_name("foreign").open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(VALUE)


async def fill_store(store: SqliteStore, prefix: str, value: bytes, number: int = 1) -> list[str]:
    """Write with the version `number` until the store refuses, and return the written keys."""
    keys: list[str] = []
    with suppress(DiskFullError):
        while True:
            batch = [f"{prefix}/{len(keys) + n:06}" for n in range(min(500, 200_000 // len(value)))]
            await store.apply([Mutation(key, Entry(version(number), value)) for key in batch])
            keys += batch
    return keys


@pytest.mark.parametrize("size_bytes", [250, 2000, 200_000])
async def test_deletes_make_room_again_and_again(path: Path, size_bytes: int) -> None:
    """Batches of scattered deletes work with no free byte on the disk, even if they are larger than the reserve."""
    counts = []
    for round_number in range(3):
        async with open_sqlite(SqliteSettings(path=str(path))) as store:
            keys = await fill_store(store, f"{round_number}", bytes(size_bytes))
            counts.append(len(keys))
            take_free_space(path)
            with pytest.raises(DiskFullError):
                await store.ping()
            random.Random(1).shuffle(keys)
            for start in range(0, len(keys), 1000):
                await store.apply([Mutation(key, Entry(version(2))) for key in keys[start : start + 1000]])
            await store.ping()
        take_free_space(path)
    assert all(later > earlier / 3 for earlier, later in itertools.pairwise(counts)), counts


async def test_purging_tombstones_makes_room_after_tiny_values(store: SqliteStore, path: Path) -> None:
    """These deletes need more space than they free, until their tombstones are removed."""
    path.with_name("foreign").write_bytes(bytes(9 << 20))
    keys = await fill_store(store, "old", b"1")
    take_free_space(path)
    for start in range(0, 5000, 1000):
        await store.apply([Mutation(key, Entry(version(2))) for key in keys[start : start + 1000]])
    while (await store.purge(version_at(1), 1000)).more:
        pass
    assert len(await fill_store(store, "new", b"1", 3)) > 2500  # above the horizon


async def test_only_a_transaction_of_deletes_works_on_a_full_disk(store: SqliteStore, path: Path) -> None:
    """One with a put that does not fit changes nothing, and works after the deletes."""
    keys = await fill_store(store, "old", VALUE)
    take_free_space(path)
    mixed, results = {keys[0]: Entry(version(2)), "new": Entry(version(2), VALUE * 10)}, {bytes(32): b"result"}
    with pytest.raises(DiskFullError):
        await commit_entries(store, mixed, results)
    with pytest.raises(DiskFullError):
        await store.ping()
    # These tombstones free nothing, so they need the reserve.
    await commit_entries(store, {f"{n:0300}": Entry(version(2)) for n in range(600)}, {b"d" * 32: b"result"})
    await commit_entries(store, dict.fromkeys(keys[1:100], Entry(version(2))))
    assert await commit_entries(store, mixed, results) == Snapshot({keys[0]: Entry(version(1), VALUE)})
    await store.ping()


async def test_the_record_of_a_deletion_fits_on_a_full_disk(store: SqliteStore, path: Path) -> None:
    """It is a put, but its transaction says that it frees space."""
    await fill_store(store, "old", VALUE)
    take_free_space(path)
    commit = Commit([Mutation("record", Entry(version(2), VALUE * 10))])
    transaction = Transaction(keys=["record"], value_keys=frozenset(), max_bytes=0)
    with pytest.raises(DiskFullError):
        await store.transact(transaction, lambda _: commit)

    await store.transact(replace(transaction, frees_space=True), lambda _: commit)
    assert await store.get(["record"]) == [commit.writes[0].entry]


async def test_erased_values_are_cleared_on_a_full_disk(store: SqliteStore, path: Path) -> None:
    """Erasing is one way to make room."""
    keys = await fill_store(store, "old", marked(1, len(VALUE)))
    take_free_space(path)
    await store.apply([Mutation(key, Entry(version(2))) for key in keys])

    await scrub_all(store)
    assert not find_marks(path)


async def test_saved_results_leave_room_for_deletes(store: SqliteStore, path: Path) -> None:
    """Failed conditions save their results on a full disk, but cannot use up the space that deletes need."""
    keys = await fill_store(store, "old", VALUE)
    take_free_space(path)
    saved = 0
    with suppress(DiskFullError):
        while True:
            await commit_entries(store, {}, {saved.to_bytes(32): bytes(20_000)})
            saved += 1
    assert saved > 30
    await commit_entries(store, {f"{n:0300}": Entry(version(2)) for n in range(300)})
    await commit_entries(store, dict.fromkeys(keys[:100], Entry(version(2))), {b"d" * 32: b"result"})
    await store.ping()


async def test_expiry_makes_room(store: SqliteStore, path: Path) -> None:
    """The disk fills while all values are still in the write-ahead log."""
    await store.apply([Mutation(f"{n}", Entry(version(1), bytes(3000), expires_at_ms=1)) for n in range(1000)])
    take_free_space(path)
    await fill_store(store, "old", VALUE)
    take_free_space(path)
    while (await store.purge(ZERO, 1000)).more:
        pass
    assert len(await fill_store(store, "new", VALUE)) > 60


async def test_the_change_log_does_not_fill_the_disk(store: SqliteStore) -> None:
    """A few keys that change often leave nothing to delete, so old records go."""
    for number in range(1, 400):
        await store.apply([Mutation(f"{key:0400}", Entry(version(number), b"")) for key in range(100)])
    assert (await store.log_watermarks()).numbers == (399,)


def fill_node(client: httpx.Client, prefix: str, value: bytes = VALUE) -> list[str]:
    """Write until the node refuses, and return the written keys."""
    keys: list[str] = []
    while (response := client.put(f"/kv/{prefix}{len(keys)}", content=value)).is_success:
        keys.append(f"{prefix}{len(keys)}")
    assert response.status_code == 503, response.text
    assert response.json()["outcome"] == "not-applied"
    return keys


def delete_until_refused(client: httpx.Client, prefix: str) -> int:
    """Delete pages with an undo until the disk has no space for one, and return the number of deleted keys."""
    deleted = 0
    query = {"prefix": prefix}
    while (response := client.delete("/keys", params=query)).is_success:
        deleted += response.json()["data"]["deleted"]
        query["cursor"] = response.json().get("cursor")
        assert query["cursor"], "the full disk has kept all keys"

    assert response.json()["type"] == "/problems/history-full"
    assert response.json()["outcome"] == ("unknown" if deleted else "not-applied")
    return deleted


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_a_node_starts_reads_and_deletes_on_a_full_disk(path: Path, end: str) -> None:
    """It shows the full disk, stays ready, and takes puts again after each kind of delete."""
    settings = {"store.sqlite.path": str(path)}
    with running_node(settings) as node, make_client(node) as client:
        for number in range(60):
            client.put(f"/kv/old/{number}", content=VALUE).raise_for_status()
        take_free_space(path)
        getattr(node, end)()
    take_free_space(path)
    with running_node(settings) as node, make_client(node) as client:
        for delete_kind in ("single", "conditional", "batch", "prefix"):
            fill_node(client, delete_kind)
            take_free_space(path)
            health = client.get("/health").json()
            assert health["status"] == "degraded"
            assert "the disk is full" in health["components"]["store"]["detail"]
            assert client.get("/health/ready").status_code == 200
            assert client.get("/kv/old/59").content == VALUE
            if delete_kind == "single":
                assert all(client.delete(f"/kv/old/{number}").is_success for number in range(10))
            elif delete_kind == "conditional":
                for number in range(10, 20):
                    url = f"/kv/old/{number}"
                    for etag, status in ((f'"{version(1)}"', 412), (client.get(url).headers["etag"], 200)):
                        headers = {"If-Match": etag, "Idempotency-Key": f"{number}-{status}"}
                        assert client.delete(url, headers=headers).status_code == status
            elif delete_kind == "batch":
                large = {"op": "put", "key": "large", "value": "x" * 900_000}
                deletes = [{"op": "delete", "key": f"old/{number}"} for number in range(20, 30)]
                results = client.post("/batch", json={"operations": [large, *deletes]}).json()["data"]
                assert [result["status"] for result in results] == [503] + [200] * 10
            else:
                # The copies for an undo reuse the pages of the values, so they would fit with a few pages more.
                fill_node(client, "small", bytes(1000))
                kept = delete_until_refused(client, "old/")
                assert client.delete("/keys?prefix=old/&undo=false").json()["data"]["deleted"] == 30 - kept
            client.put(f"/kv/after/{delete_kind}", content=VALUE).raise_for_status()
            assert client.get("/health").json()["status"] == "healthy"


def test_expired_values_do_not_make_the_database_grow(tmp_path: Path) -> None:
    """A node frees them by itself, and uses their space again."""
    path = tmp_path / "kv.db"
    with (
        running_node({"store.sqlite.path": str(path)}) as node,
        make_client(node) as client,
        closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as reader,
    ):
        for round_number in range(4):
            for number in range(20):
                client.put(f"/kv/{round_number}/{number}?ttl=1", content=VALUE).raise_for_status()
            wait_until(
                lambda: not reader.execute("SELECT count(size) FROM kvcore_entries").get, timeout_s=30, what="the purge"
            )
        assert reader.pragma("page_count") * reader.pragma("page_size") < 30 * len(VALUE)


def test_the_token_that_has_filled_the_disk_can_be_revoked(path: Path) -> None:
    """The revocation may use the space that is kept for deletes, even if deletes have used a part of that space."""
    operator = new_token()
    settings = {"store.sqlite.path": str(path), "auth.file": str(write_token_file(path.parent, operator=operator))}
    with running_node(settings) as node, make_client(node) as client:
        client.headers.update(bearer(operator))
        for name, prefix in (("importer", ""), ("many-others", "x" * 100_000)):
            token = {"name": name, "scopes": ["write"], "prefixes": [prefix]}
            client.post("/admin/tokens", json=token).raise_for_status()
        fill_node(client, "large", VALUE)
        take_free_space(path)
        fill_node(client, "small", bytes(1000))
        tombstones = [{"op": "delete", "key": f"{number:0300}"} for number in range(600)]
        results = client.post("/batch", json={"operations": tombstones}).json()["data"]
        assert all(result["status"] == 200 for result in results)

        client.delete("/admin/tokens?name=importer").raise_for_status()
