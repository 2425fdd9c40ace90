"""A purge of rows that are not in memory, on a simulated disk that needs 1 ms for a page."""

from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from kvcore.backends.changelog import RecordId
from kvcore.backends.transactions import Commit, SavedResult, Transaction
from kvcore.model import ZERO, Entry, Mutation, version_at
from kvcore_store_sqlite import SqliteSettings, purge
from kvcore_store_sqlite.database import DatabaseFile
from kvcore_store_sqlite.store import SqliteStore, open_sqlite
from tests.plugins.store_sqlite.disk import Disk

MIB = 1 << 20
BEFORE = version_at(10_000)


def scatter(count: int, *, key_bytes: int = 40, value_bytes: int | None = 200, live_keys: int = 10) -> list[Mutation]:
    """Return keys that are due for the purge, each among keys that stay. Without a value, the keys are deleted."""
    random = Random(count)
    value = None if value_bytes is None else bytes(value_bytes)

    mutations = []
    for number in range(1000, 1000 + count):
        due = Entry(version_at(number), value, expires_at_ms=None if value is None else number)
        entries = [due] + [Entry(version_at(1), bytes(200))] * live_keys
        mutations += [Mutation(random.randbytes(key_bytes // 2).hex(), entry) for entry in entries]
    return mutations


def adjacent(count: int, prefix: str = "a/") -> list[Mutation]:
    """Return keys that have expired first, and that share a few pages."""
    return [Mutation(f"{prefix}{number:04}", Entry(version_at(1), b"1", expires_at_ms=1)) for number in range(count)]


async def write(path: Path, mutations: Sequence[Mutation]) -> None:
    """Fill a store, and close it, so that SQLite forgets its pages."""
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        await store.apply(mutations)


async def time_purges(disk: Disk, path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[float, int]:
    """Purge everything. Return the simulated seconds of the longest call, and how much all calls have removed."""
    monkeypatch.setattr(purge, "time", SimpleNamespace(monotonic=lambda: disk.reads / 1000))
    store = SqliteStore(DatabaseFile(path), SqliteSettings(), now_ms=lambda: 1 << 45)

    longest_s, removed, more = 0.0, 0, True
    while more:
        reads = disk.reads
        result = await store.purge(BEFORE, 1000)
        longest_s = max(longest_s, (disk.reads - reads) / 1000)
        removed, more = removed + result.removed, result.more

    await store.aclose()
    return longest_s, removed


@pytest.mark.parametrize(
    ("build", "rows"),
    [
        pytest.param(lambda: scatter(1000), 2000, id="values and then their tombstones"),
        pytest.param(lambda: scatter(1000, value_bytes=None), 1000, id="tombstones"),
        pytest.param(lambda: scatter(30, value_bytes=200_000), 60, id="large values"),
        pytest.param(lambda: scatter(40, key_bytes=20_000, live_keys=3), 80, id="long keys"),
        pytest.param(lambda: adjacent(520) + scatter(1000), 3040, id="quick rows first"),
        pytest.param(lambda: adjacent(62, "a" * 400) + scatter(200, key_bytes=2000), 524, id="quick long rows first"),
    ],
)
async def test_a_purge_ends_after_about_a_tenth_of_a_second(
    disk: Disk, path: Path, monkeypatch: pytest.MonkeyPatch, build: Callable[[], list[Mutation]], rows: int
) -> None:
    """All writes wait for a purge. The following calls remove the rest."""
    await write(path, build())

    longest_s, removed = await time_purges(disk, path, monkeypatch)

    assert longest_s < 0.3
    assert removed == rows


async def test_a_purge_of_saved_results_ends_in_time(disk: Disk, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each result fills a page."""
    results = {number.to_bytes(16): SavedResult(bytes(3000), 1) for number in range(1000)}
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        await store.transact(Transaction(keys=(), value_keys=frozenset(), max_bytes=0), lambda _: Commit([], results))

    longest_s, removed = await time_purges(disk, path, monkeypatch)

    assert longest_s < 0.3
    assert removed == 1000


async def test_the_limit_for_bytes_holds_for_the_whole_call(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Short and long keys share the limit, and all steps share one record of the change log."""
    monkeypatch.setattr(purge, "_PURGE_S", 60)
    await store.apply([*scatter(10, value_bytes=MIB), *scatter(11, key_bytes=1000, value_bytes=MIB)])

    result = await store.purge(ZERO, 1000)

    assert (result.removed, result.more) == (16, True)
    (record,) = await store.log_records([RecordId(0, 2)])
    assert len(record or ()) == 16


async def test_a_purge_without_time_still_makes_progress(store: SqliteStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """On an overloaded machine, even the queries that find nothing can use up the time."""
    monkeypatch.setattr(purge, "_PURGE_S", 0)
    await store.add_prefix_fence("a", version_at(1))

    assert (await store.purge(BEFORE, 1000)).removed == 1
    assert not (await store.purge(BEFORE, 1000)).more
