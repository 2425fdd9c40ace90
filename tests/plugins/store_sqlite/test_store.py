"""The SQLite store: the conformance suite, and transactions, failures of the disk and cancellation."""

import asyncio
import os
import resource
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import product
from pathlib import Path
from typing import ClassVar

import apsw
import msgspec
import pytest

from deploy.servers.nodes import running_node
from kvcore.backends.changelog import RecordId
from kvcore.backends.factory import BackendFactory
from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import Store
from kvcore.errors import ReadOnlyError, UnavailableError
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Entry, Mutation, Version
from kvcore.testing import StoreConformance, eventually
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import commit_entries, purge_all
from kvcore_store_sqlite import SqliteSettings, kvcore_stores, listing, purge
from kvcore_store_sqlite.database import DatabaseFile
from kvcore_store_sqlite.disk_thread import DiskThread
from kvcore_store_sqlite.store import SqliteStore, open_sqlite
from tests.api.calls import make_client
from tests.support.folder_cost import assert_folder_cost_is_constant

NOW_MS = 1_000_000  # the clock of the fixture `store`


@pytest.mark.sampled
class TestSqliteStore(StoreConformance):
    """The conformance suite."""

    factory: ClassVar[BackendFactory[Store]] = next(iter(kvcore_stores()))

    @pytest.fixture
    def settings(self, path: Path) -> msgspec.Struct:
        """Return the settings of a new database."""
        return SqliteSettings(path=str(path))


def put(key: str, number: int = 1, value: bytes = b"value") -> Mutation:
    """Return an unconditional write."""
    return Mutation(key, Entry(version(number), value))


async def test_a_key_exists_until_the_millisecond_of_its_expiry(store: SqliteStore) -> None:
    """Listings and fences agree that a key does not exist at its expiry time."""
    await store.apply([Mutation(f"{ms}", Entry(version(5), b"", expires_at_ms=ms)) for ms in (NOW_MS, NOW_MS + 1)])
    assert [item.key for item in (await store.scan(KeyRange(), 9)).items] == [f"{NOW_MS + 1}"]
    await store.add_prefix_fence("", version(7))
    results = await store.apply([put(f"{ms}", 6) for ms in (NOW_MS, NOW_MS + 1)])
    assert [result.status for result in results] == [ApplyStatus.SUPERSEDED, ApplyStatus.APPLIED]


async def test_one_call_scans_a_limited_number_of_keys(store: SqliteStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """A listing of many expired keys takes several calls, so that the event loop is never blocked for long."""
    monkeypatch.setattr(listing, "_MAX_KEYS", 3)
    await store.apply([Mutation(f"{number}", Entry(version(1), b"", expires_at_ms=1)) for number in range(7)])
    await store.apply([put(key) for key in ("7", "8", "9")])
    pages = [await store.scan(KeyRange().after(after), 2) for after in (None, "2", "5", "8")]
    assert [page.after for page in pages] == ["2", "5", "8", None]
    assert [[item.key for item in page.items] for page in pages] == [[], [], ["7", "8"], ["9"]]


async def test_a_read_ends_when_the_values_are_large_together(store: SqliteStore) -> None:
    """A call returns about `MAX_READ_BYTES`, for the first of its keys. One value may be larger than that."""
    entries = {f"{number}": Entry(version(1), bytes(size << 20)) for number, size in enumerate((1, 5, 2, 2, 2, 1))}
    await store.apply([Mutation(key, entry) for key, entry in entries.items()])
    for keys, count in (("012345", 2), ("102345", 1), ("x2345x", 4), ("05", 2)):
        assert list(await store.get(list(keys))) == [entries.get(key) for key in keys[:count]]


async def test_a_listing_of_long_keys_takes_several_calls(store: SqliteStore) -> None:
    """A call stops after about 1 MiB of keys, and the next one goes on from there."""
    keys = [f"{number:02}{'x' * 60_000}" for number in range(40)]
    await store.apply([put(key) for key in keys])
    pages = [page := await store.scan(KeyRange(), 1000)]
    while page.after is not None:
        pages.append(page := await store.scan(KeyRange().after(page.after), 1000))
    assert [item.key for page in pages for item in page.items] == keys
    assert max(len(page.items) for page in pages) < 20


async def test_a_purge_of_large_values_takes_several_calls(
    store: SqliteStore, database: DatabaseFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call stops after a number of bytes, says that there may be more, and leaves nothing of what it has removed."""
    monkeypatch.setattr(purge, "_MAX_PURGE_BYTES", 250_000)
    monkeypatch.setattr(purge, "_PURGE_S", 60)
    await store.apply([Mutation(f"{n}", Entry(version(1), bytes(100_000), expires_at_ms=1)) for n in range(5)])
    results = [await store.purge(ZERO, 100) for _ in range(3)]
    assert [(page.removed, page.more) for page in results] == [(3, True), (2, False), (0, False)]
    assert count_external_values(database) == 0


def count_external_values(database: DatabaseFile) -> int:
    """Return how many values are kept apart."""
    count: int = database.writer.execute("SELECT count(*) FROM kvcore_external_values").get
    return count


async def test_a_large_value_is_freed_when_it_is_replaced(store: SqliteStore, database: DatabaseFile) -> None:
    """A value that was replaced or deleted takes no room, and one that was refused is not kept."""
    for key in ("key", "long" * 200):
        for number, value in enumerate((b"x" * 1000, b"y" * 1000, b"small", b"z" * 1000, None), start=2):
            entry = Entry(version(number), value)
            await store.apply([Mutation(key, entry), put("other", 1, b"other")])
            await store.apply([put(key, 1, b"older" * 1000)])
            assert list(await store.get([key, "other"])) == [entry, put("other", 1, b"other").entry]
            assert count_external_values(database) == (value is not None and len(value) == 1000)


@pytest.mark.slow
async def test_large_neighbours_do_not_slow_a_key_down(store: SqliteStore, database: DatabaseFile) -> None:
    """Reading and writing a small entry touches a few pages, whatever lies beside it."""
    keys = [f"{number:03}" for number in range(300)]
    await store.apply([put(key, 1, bytes(100_000) if int(key) % 3 else b"small") for key in keys])
    await store.apply([put(key + "x" * 50_000) for key in keys])
    small = keys[::3]

    def pages(connection: apsw.Connection) -> int:
        return sum(
            connection.status(kind)[0] for kind in (apsw.SQLITE_DBSTATUS_CACHE_HIT, apsw.SQLITE_DBSTATUS_CACHE_MISS)
        )

    read, written = pages(database.reader), pages(database.writer)
    await store.get(small)
    assert pages(database.reader) - read < 10 * len(small)
    await store.apply([put(key, 2) for key in small])
    assert pages(database.writer) - written < 20 * len(small)


class CommitBlocker:
    """Counts commits, and holds them back until it is opened."""

    def __init__(self, database: DatabaseFile, *, is_open: bool = False) -> None:
        self.commits = 0
        self._opened = threading.Event()
        if is_open:
            self.open()
        database.writer.set_commit_hook(self._commit)

    def open(self) -> None:
        """Let commits through."""
        self._opened.set()

    def _commit(self) -> bool:
        self.commits += 1
        return not self._opened.wait(60)

    async def wait_for_commit(self) -> None:
        """Wait until a commit is held back."""

        async def commit_count() -> int:
            return self.commits

        await eventually(commit_count, timeout_s=60, what="the commit")


async def test_commits_only_what_is_new(store: SqliteStore, database: DatabaseFile) -> None:
    """A batch takes one commit; repeating it takes none."""
    blocker = CommitBlocker(database, is_open=True)
    first = await store.apply([put("a"), put("b")])
    assert await store.apply([put("a"), put("b")]) == first
    assert blocker.commits == 1


@pytest.mark.parametrize("value", [None, bytes(1000)], ids=["tombstone", "value"])
async def test_a_probe_writes_nothing(store: SqliteStore, database: DatabaseFile, value: bytes | None) -> None:
    """It is superseded, also if its key has no entry, and also beside a real write."""
    probe = Mutation("probe", Entry(ZERO, value))
    blocker = CommitBlocker(database, is_open=True)
    assert list(await store.apply([probe])) == [ApplyResult(ApplyStatus.SUPERSEDED, ZERO)]
    assert blocker.commits == 0
    await store.apply([probe, put("key")])
    assert list(await store.get(["probe"])) == [None]
    assert list(await store.log_records([RecordId(0, 1)])) == [{"key": version(1)}]
    assert count_external_values(database) == 0


async def test_a_restart_is_enough_after_a_vacuum(path: Path) -> None:
    """A file that has shrunk could also be a restored backup, so the store refuses writes, and names the remedy."""
    settings = SqliteSettings(path=str(path))
    async with open_sqlite(settings) as store:
        await store.apply([put("large", value=bytes(1 << 20))])
        await store.apply([put("large", 2)])
        with closing(apsw.Connection(str(path))) as other:
            other.pragma("wal_checkpoint")
            await store.apply([put("small")])
            other.execute("VACUUM; PRAGMA wal_checkpoint").fetchall()

        with pytest.raises(ReadOnlyError, match="After a VACUUM, restart this node"):
            await store.apply([put("refused")])

    async with open_sqlite(settings) as store:
        await store.apply([put("later")])
        assert await store.get(["large", "small"]) == [put("large", 2).entry, put("small").entry]


async def test_an_idle_purge_commits_nothing(store: SqliteStore, database: DatabaseFile) -> None:
    """A node purges every second, which must not keep the disk busy."""
    blocker = CommitBlocker(database, is_open=True)
    await store.purge(version(9), 100)
    assert blocker.commits == 0


@pytest.mark.parametrize("size_bytes", [250, 50_000])
async def test_the_space_of_expired_values_is_used_again(
    store: SqliteStore, database: DatabaseFile, size_bytes: int
) -> None:
    """Pages are free after the next purge, long before the tombstones are removed."""
    entry = Entry(version(1), bytes(size_bytes), expires_at_ms=NOW_MS)
    await store.apply([Mutation(f"{number:05}", entry) for number in range(1_000_000 // size_bytes)])
    await purge_all(store, ZERO)
    assert database.writer.pragma("freelist_count") * database.writer.pragma("page_size") > 400_000


async def test_a_ping_commits_unless_a_commit_has_just_succeeded(store: SqliteStore, database: DatabaseFile) -> None:
    """A ping proves that the store can write."""
    blocker = CommitBlocker(database, is_open=True)
    await store.ping()
    assert blocker.commits == 1
    store._writer.committed_at = float("inf")
    await store.ping()
    assert blocker.commits == 1


async def test_reads_continue_during_a_commit(store: SqliteStore, database: DatabaseFile) -> None:
    """During a commit, reads return the previous entry; afterwards the new one."""
    await store.apply([put("key", 1)])
    blocker = CommitBlocker(database)
    apply = asyncio.create_task(store.apply([put("key", 2)]))
    await blocker.wait_for_commit()
    assert list(await store.get(["key"])) == [put("key", 1).entry]
    blocker.open()
    await apply
    assert list(await store.get(["key"])) == [put("key", 2).entry]


async def test_a_cancelled_write_is_complete_or_absent(store: SqliteStore, database: DatabaseFile) -> None:
    """A commit that has begun goes on when its caller is cancelled; a write that still waits is not done."""
    blocker = CommitBlocker(database)
    running = asyncio.create_task(store.apply([put("begun")]))
    await blocker.wait_for_commit()
    waiting, next_write = (asyncio.create_task(store.apply([put(key)])) for key in ("waiting", "following"))
    await asyncio.sleep(0)
    running.cancel()
    waiting.cancel()
    await asyncio.wait([running, waiting])
    assert running.cancelled()
    assert waiting.cancelled()
    assert not next_write.done()
    blocker.open()
    await next_write
    assert list(await store.get(["begun", "waiting", "following"])) == [put("").entry, None, put("").entry]


async def test_closing_waits_for_the_commit(path: Path, store: SqliteStore, database: DatabaseFile) -> None:
    """A commit in progress is kept when the store closes, also if it is closed twice; later writes are refused."""
    blocker = CommitBlocker(database)
    apply = asyncio.create_task(store.apply([put("key")]))
    await blocker.wait_for_commit()
    close_tasks = [asyncio.create_task(store.aclose()) for _ in range(2)]
    late = asyncio.create_task(store.apply([put("late")]))
    await asyncio.sleep(0)
    blocker.open()
    await asyncio.gather(apply, *close_tasks)
    with pytest.raises(UnavailableError) as caught:
        await late
    assert caught.value.outcome == "not-applied"
    async with open_sqlite(SqliteSettings(path=str(path))) as reopened:
        assert list(await reopened.get(["key", "late"])) == [put("key").entry, None]


async def test_a_closed_store_refuses_every_call(store: SqliteStore) -> None:
    """After closing, every method raises an error that says that nothing was done."""
    await store.aclose()
    calls: list[Callable[[], object]] = [
        lambda: store.get(["key"]),
        lambda: store.scan(KeyRange(), 1),
        lambda: store.apply([put("key")]),
        lambda: store.purge(version(1), 1),
        store.ping,
    ]
    for call in calls:
        with pytest.raises(UnavailableError) as caught:
            await call()  # type: ignore[misc]  # each returns a coroutine, of various results
        assert caught.value.outcome == "not-applied"


async def test_the_disk_thread_does_one_thing_at_a_time() -> None:
    """Callers take turns, and get the error of work that takes long."""
    thread = DiskThread()
    running: list[int] = []

    def fail() -> None:
        time.sleep(0.02)  # the work takes a while, as a slow disk does
        raise ZeroDivisionError

    async def worker(number: int) -> None:
        await thread.wait_idle()
        assert running == []
        running.append(number)
        with pytest.raises(ZeroDivisionError):
            await thread.run(fail)
        running.clear()

    await asyncio.gather(*map(worker, range(5)))
    thread.shutdown()


@contextmanager
def full_disk(max_bytes: int = 0) -> Iterator[None]:
    """Refuse every write of this process beyond the first bytes of a file."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (max_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


async def test_the_outcome_of_a_failed_commit_is_unknown(store: SqliteStore) -> None:
    """If the disk refuses a commit or a purge, nothing changes, and the store works again afterwards."""
    await store.apply([put("key", 1), Mutation("deleted", Entry(version(1)))])
    later = Version("f" * 24)
    with full_disk():
        with pytest.raises(UnavailableError) as caught:
            await store.apply([put("key", 2, bytes(10_000)), put("new")])
        assert caught.value.outcome == "unknown"
        assert list(await store.get(["key", "new"])) == [put("key", 1).entry, None]
        for call in (store.ping(), store.purge(later, 100)):
            with pytest.raises(UnavailableError):
                await call
    await store.ping()
    assert list(await store.apply([put("new", 3)])) == [ApplyResult(ApplyStatus.APPLIED, version(3))]
    assert (await store.purge(later, 100)).removed == 1


async def test_writes_continue_after_the_log_did_not_fit_into_the_file(
    store: SqliteStore, database: DatabaseFile
) -> None:
    """SQLite has moved only a part of the log into the database file when the disk is full."""
    await store.apply([put("key", 1, bytes(1_000_000))])
    with full_disk(500_000), pytest.raises(apsw.IOError):
        database.writer.wal_checkpoint()
    await store.apply([put("key", 2)])


async def test_a_write_that_does_not_fit_is_not_applied(store: SqliteStore, database: DatabaseFile) -> None:
    """If the database is full, no part of a batch is applied, and smaller ones still are."""
    await store.apply([put("a")])
    database.writer.pragma("max_page_count", database.writer.pragma("page_count") + 5)
    with pytest.raises(UnavailableError) as caught:
        await store.apply([put("a", 2), put("b", 2, bytes(100_000))])
    assert caught.value.outcome == "not-applied"
    assert list(await store.get(["a", "b"])) == [put("a").entry, None]
    await store.apply([put("b")])
    assert list(await store.get(["b"])) == [put("b").entry]


async def test_writes_wait_for_the_lock_of_another_program(store: SqliteStore, path: Path) -> None:
    """Every kind of write waits without blocking the event loop or reads, and succeeds when the lock is free."""
    store.set_deadline(30)
    with closing(apsw.Connection(str(path))) as other:
        other.execute("BEGIN IMMEDIATE")
        calls = store.apply([put("key")]), store.purge(ZERO, 9), store.add_prefix_fence("a", version(1)), store.ping()
        writes = asyncio.gather(*calls, commit_entries(store, {"other": put("other").entry}))
        assert not (await asyncio.wait([writes], timeout=0.05))[0]
        assert list(await store.get(["key"])) == [None]
        other.execute("ROLLBACK")
        await writes
    assert list(await store.get(["key", "other"])) == [put("key").entry] * 2


async def test_a_write_gives_up_on_a_lock_before_its_deadline(store: SqliteStore, path: Path) -> None:
    """The error is `ReadOnlyError`, which does not open the circuit breaker of reads."""
    store.set_deadline(0.05)
    with closing(apsw.Connection(str(path))) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(ReadOnlyError, match="another program") as caught:
            await store.apply([put("key")])
        assert caught.value.outcome == "not-applied"


@pytest.mark.slow
def test_a_node_serves_reads_while_another_program_holds_the_lock(path: Path) -> None:
    """Writes wait for most of the configured deadline, and their failures do not open the circuit breaker."""
    with (
        running_node({"store.sqlite.path": str(path), "store.deadline_s": "0.3"}) as node,
        make_client(node) as client,
        closing(apsw.Connection(str(path))) as other,
    ):
        other.set_busy_timeout(5000)
        other.execute("BEGIN IMMEDIATE")
        for number in range(8):
            assert client.put("/kv/key", content=b"1").status_code == 503
            assert client.get(f"/kv/{number}").status_code == 404
        assert "another program" in client.get("/health").text


def replace(path: Path) -> None:
    """Put a copy in the place of a file."""
    shutil.copy(path, f"{path}.copy")
    Path(f"{path}.copy").replace(path)


def truncate(path: Path) -> None:
    """Cut off a file in the middle of its content."""
    os.truncate(path, 5000)


# SQLite maps the -shm file into memory. If that file is truncated, the process crashes, and loses nothing.
@pytest.mark.parametrize(
    ("suffix", "damage"), [*product(["", "-wal", "-shm"], [Path.unlink, replace]), ("", truncate), ("-wal", truncate)]
)
async def test_refuses_writes_that_a_restart_would_lose(
    path: Path, store: SqliteStore, suffix: str, damage: Callable[[Path], None]
) -> None:
    """If a file of the database was removed, replaced or truncated, writes and pings fail, and reads go on."""
    await store.apply([put("key")])
    if (suffix, damage) == ("", truncate):
        # This cuts off a part of the schema. A running node has it in memory, from its first read of the current WAL.
        await store.get(["other"])
    store._writer.committed_at = float("-inf")  # as a second later
    damage(Path(f"{path}{suffix}"))
    for call in (store.apply([put("late")]), store.purge(version(9), 1), store.ping()):
        with pytest.raises(UnavailableError) as caught:
            await call
        assert caught.value.outcome in ("not-applied", "unknown")
    if (suffix, damage) != ("-wal", truncate):
        assert list(await store.get(["key", "late"])) == [put("key").entry, None]


async def test_writes_continue_when_the_file_is_back(path: Path, store: SqliteStore) -> None:
    """A database that was moved can be moved back while the node runs."""
    path.rename(path.with_name("moved"))
    with pytest.raises(UnavailableError):
        await store.apply([put("key")])
    path.with_name("moved").rename(path)
    await store.apply([put("key")])


async def test_a_refused_write_saves_all_data_if_the_log_was_removed(path: Path, store: SqliteStore) -> None:
    """The database file alone has it then, so that SIGKILL loses nothing."""
    await store.apply([put("key")])
    Path(f"{path}-wal").unlink()
    with pytest.raises(UnavailableError):
        await store.ping()
    copy = shutil.copy(path, f"{path}.killed")
    async with open_sqlite(SqliteSettings(path=copy)) as reopened:
        assert list(await reopened.get(["key"])) == [put("key").entry]


async def test_stopping_saves_all_data_if_the_log_was_removed(path: Path, store: SqliteStore) -> None:
    """The log is moved into the database file, as the error promises."""
    await store.apply([put("key")])
    Path(f"{path}-wal").unlink()
    await store.aclose()
    async with open_sqlite(SqliteSettings(path=str(path))) as reopened:
        assert list(await reopened.get(["key"])) == [put("key").entry]


@pytest.mark.slow
async def test_the_cost_of_folders_does_not_depend_on_their_keys(store: SqliteStore, database: DatabaseFile) -> None:
    """Listing 100 folders over a million keys needs at most three times the work of a thousand."""

    async def load(per_folder: int) -> None:
        database.writer.execute(
            """
            WITH RECURSIVE numbers (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers LIMIT 100 * ?1)
            INSERT OR IGNORE INTO kvcore_entries (key, version, media_type, size, checksum, value_checksum, value)
            SELECT printf('%02d/%04d', n / ?1, n % ?1), ?2, '', 0, 0, 0, x'' FROM numbers
            """,
            (per_folder, version(1)),
        )

    async def count_steps(listing) -> int:
        steps = []
        database.reader.set_progress_handler(lambda: bool(steps.append(1)), 1)  # True would interrupt the statement
        await listing(store)
        database.reader.set_progress_handler(None)
        return len(steps)

    await assert_folder_cost_is_constant(load, count_steps)


@pytest.mark.parametrize("limit", ["_IDLE_S", "_MAX_WAL_AGE_S"])
async def test_old_writes_reach_the_database_file(
    path: Path, store: SqliteStore, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    """So losing the -wal file of a quiet node costs only its latest writes."""
    monkeypatch.setattr(f"kvcore_store_sqlite.database.{limit}", 0)
    await store.apply([put("key")])
    await store.purge(version(0), 1)
    async with open_sqlite(SqliteSettings(path=shutil.copy(path, f"{path}.alone"))) as copy:
        assert list(await copy.get(["key"])) == [put("key").entry]


async def test_a_large_call_decides_each_key_by_itself(store: SqliteStore, database: DatabaseFile) -> None:
    """Rows share statements, whatever their table and their value, and only the newer rows are written and logged."""
    old, new = [], []
    for index, (length, value, number, _) in enumerate(
        product((1, 500), (None, b"", bytes(300)), (4, 5, 6), range(17))
    ):
        key = f"{index:03}" + "k" * length
        old.append(put(key, 5, key.encode() * 100))
        new.append(Mutation(key, Entry(version(number), value and value + key.encode(), "", NOW_MS + 1)))
    await store.apply(old)

    results = await store.apply(new)

    winners = [max(pair, key=lambda write: write.version) for pair in zip(old, new, strict=True)]
    assert [result.version for result in results] == [write.version for write in winners]
    assert [(await store.get([write.key]))[0] for write in winners] == [write.entry for write in winners]
    assert count_external_values(database) == sum(bool(write.entry.value) for write in winners)

    listed = [(item.key, item.media_type) for item in (await store.scan(KeyRange(), 1000)).items]
    assert listed == [(write.key, write.entry.media_type) for write in winners if write.entry.value is not None]
    (record,) = await store.log_records([RecordId(0, 2)])
    assert record == {write.key: version(6) for write in new if write.version == version(6)}
