"""Transactions of the SQLite store: commits, crashes and costs."""

import asyncio
import itertools
import random
import signal
import sys
from pathlib import Path

import pytest

from kvcore.backends.changelog import RecordId
from kvcore.backends.transactions import Snapshot
from kvcore.errors import ResponseTooLargeError, UnavailableError
from kvcore.model import ZERO, Entry, Mutation, version_at
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import commit_entries, read_snapshot
from kvcore_store_sqlite import SqliteSettings
from kvcore_store_sqlite.database import DatabaseFile
from kvcore_store_sqlite.fences import find_fences
from kvcore_store_sqlite.sql import statement
from kvcore_store_sqlite.store import SqliteStore, open_sqlite
from tests.plugins.store_sqlite.test_store import NOW_MS, CommitBlocker, count_external_values, full_disk

ENTRIES = dict.fromkeys("abc", Entry(version(1), bytes(1000)))
RESULTS = {bytes(32): b"result"}


async def test_a_cancelled_commit_finishes_and_does_not_delay_reads(store: SqliteStore, database: DatabaseFile) -> None:
    """Writes and results take one commit, and transactions that write nothing take none."""
    blocker = CommitBlocker(database)
    task = asyncio.create_task(commit_entries(store, ENTRIES, RESULTS))
    await blocker.wait_for_commit()
    task.cancel()
    assert await read_snapshot(store, ENTRIES, list(RESULTS), read_only=True) == Snapshot({})
    await asyncio.wait([task])
    blocker.open()
    assert await read_snapshot(store, ENTRIES, list(RESULTS)) == Snapshot(ENTRIES, RESULTS)
    assert blocker.commits == 1


async def test_a_failed_commit_leaves_nothing(store: SqliteStore) -> None:
    """Its outcome is unknown."""
    with full_disk(), pytest.raises(UnavailableError) as caught:
        await commit_entries(store, ENTRIES, RESULTS)
    assert caught.value.outcome == "unknown"
    assert await commit_entries(store, ENTRIES, RESULTS) == Snapshot({})


async def test_a_read_that_is_too_large_releases_its_snapshot(store: SqliteStore, database: DatabaseFile) -> None:
    """An open cursor in the traceback would hide later writes from all reads."""
    await commit_entries(store, ENTRIES)
    with pytest.raises(ResponseTooLargeError) as _caught:
        await read_snapshot(store, ENTRIES, read_only=True, max_bytes=1)
    await commit_entries(store, {"a": Entry(version(2))})
    assert list(await store.get(["a"])) == [Entry(version(2))]
    assert count_external_values(database) == 2


@pytest.mark.parametrize("prefix", ["", "long" * 200], ids=["short keys", "long keys"])
async def test_a_purge_finds_what_a_transaction_has_written(
    store: SqliteStore, database: DatabaseFile, prefix: str
) -> None:
    """It frees expired values and removes tombstones, whether the transaction created or replaced their rows."""
    expired, deleted = Entry(version(2), bytes(1000), expires_at_ms=1), Entry(version(2))
    await commit_entries(store, {prefix + key: ENTRIES[key] for key in "ab"})
    entries = {prefix + key: entry for key, entry in zip("abcd", [expired, deleted] * 2, strict=True)}
    await commit_entries(store, entries)
    assert (await store.purge(ZERO, 100)).removed == 2
    assert count_external_values(database) == 0
    assert (await store.purge(version_at(NOW_MS), 100)).removed == 4
    assert list(await store.get(list(entries))) == [None] * 4


@pytest.mark.usefixtures("store")
async def test_the_index_finds_the_same_fences_as_a_full_scan(database: DatabaseFile) -> None:
    """Prefixes nest, repeat and may be empty."""
    keys = ["".join(letters) for size in range(4) for letters in itertools.product("a\uffff😀", repeat=size)]
    expected = {}
    with database.writer:
        for number, prefix in enumerate(random.Random(1).sample(keys * 2, 80), start=1):
            database.writer.execute(statement("fence"), (version(number), prefix))
            expected.update({key: version(number) for key in keys if key.startswith(prefix)})
            assert find_fences(database.writer, [(key, ZERO) for key in keys]) == expected


async def test_many_fences_do_not_slow_a_create_down(store: SqliteStore, database: DatabaseFile) -> None:
    """With 2,000 fences, SQLite runs fewer instructions than there are fences."""
    with database.writer:
        database.writer.executemany(
            statement("fence"), [(version(n + 9), f"a/{n}/" if n % 2 else "a/") for n in range(2000)]
        )
    instructions = itertools.count()
    database.writer.set_progress_handler(lambda: next(instructions) < 0, 1)
    assert (await commit_entries(store, {"a/998/a": ENTRIES["a"]})).prefix_fences == {"a/998/a": version(2007)}
    (result,) = await store.apply([Mutation("a/998/b", ENTRIES["a"])])
    assert result.version == version(2007)
    assert 0 < next(instructions) < 2000


WRITER = """
import asyncio, itertools, sys
from kvcore.backends.transactions import Commit, SavedResult, Transaction
from kvcore.model import Entry, Mutation
from kvcore_store_sqlite.store import SqliteSettings, open_sqlite

async def main():
    keys = [f"{n:03}" for n in range(200)]
    async with open_sqlite(SqliteSettings(path=sys.argv[1])) as store:
        for number in itertools.count(1):
            digest = number.to_bytes(32)
            writes = [Mutation(key, Entry(f"{number:024x}", bytes(1000))) for key in keys]
            commit = Commit(writes, {digest: SavedResult(b"x", 600)})
            await store.transact(Transaction(keys=keys, value_keys=frozenset(), max_bytes=0, digests=[digest]), lambda _: commit)
            print(number, flush=True)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", [1, 5, 13])
async def test_sigkill_leaves_whole_transactions(path: Path, delay_ms: int) -> None:
    """Entries, results and the log end at the same transaction, and no confirmed one is lost."""
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", WRITER, path, stdout=asyncio.subprocess.PIPE)
    try:
        assert process.stdout is not None
        output = await process.stdout.readuntil(b"3\n")
        await asyncio.sleep(delay_ms / 1000)  # meet the writer at different steps
    finally:
        process.kill()
    confirmed = len((output + (await process.communicate())[0]).split())
    assert process.returncode == -signal.SIGKILL
    keys, digests = [f"{n:03}" for n in range(200)], [(n + 1).to_bytes(32) for n in range(confirmed + 2)]
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        (last,) = (await store.log_watermarks()).numbers
        assert last in (confirmed, confirmed + 1)
        assert list(await store.log_records([RecordId(0, last)])) == [dict.fromkeys(keys, version(last))]
        assert await read_snapshot(store, keys, digests) == Snapshot(
            dict.fromkeys(keys, Entry(version(last), bytes(1000))), dict.fromkeys(digests[:last], b"x")
        )
