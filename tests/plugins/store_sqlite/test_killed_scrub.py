"""A process writes, deletes and erases random values, and is killed at a random step. No other value is harmed."""

import asyncio
import os
import random
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

from kvcore.model import Entry, Mutation
from kvcore.testing.samples import version
from kvcore_store_sqlite import SqliteSettings, scrub
from kvcore_store_sqlite.copies import check_database
from kvcore_store_sqlite.store import open_sqlite
from tests.plugins.store_sqlite.test_scrub import SIZES, find_marks, marked, scrub_all

pytestmark = pytest.mark.slow

KEYS = [f"{number:03}".ljust([5, 5, 5, 500, 1100][number % 5], "k") for number in range(200)]
BATCH_KEYS = 25


def make_batch(seed: int, number: int) -> Iterator[tuple[int, Mutation]]:
    """Yield the writes and deletes of one commit, each with the mark of its value."""
    rng = random.Random(f"{seed} {number}")
    for mark, key in enumerate(rng.sample(KEYS, BATCH_KEYS), start=number * BATCH_KEYS + 1):
        value = marked(mark, rng.choice(SIZES)) if rng.random() < 0.6 else None
        yield mark, Mutation(key, Entry(version(mark), value))


async def work_until_killed(path: str, seed: int, first_batch: int) -> None:
    """Print the number of commits after each commit. Die before a random write or flush of the scrub."""
    rng = random.Random(f"{seed} {first_batch}")
    remaining = rng.randrange(1, rng.choice([10, 300, 1500]))

    def count(call: Callable[..., Any]) -> Callable[..., Any]:
        def call_or_die(*arguments: Any) -> Any:
            nonlocal remaining
            if sys._getframe(1).f_code is scrub.scrub_pages.__code__:
                remaining -= 1
                if not remaining:
                    os.kill(os.getpid(), signal.SIGKILL)
            return call(*arguments)

        return call_or_die

    os.pwrite, os.fsync, scrub.STEP_PAGES = count(os.pwrite), count(os.fsync), 100
    batches, position = first_batch, 0
    async with open_sqlite(SqliteSettings(path=path)) as store:
        while True:
            for _ in range(rng.choice([1, 1, 10])):
                await store.apply([mutation for _, mutation in make_batch(seed, batches)])
                batches += 1
                print(batches, flush=True)
            position = await store.scrub(position) or 0


@pytest.mark.parametrize("seed", range(4))
async def test_a_kill_at_a_random_step_harms_no_value(path: Path, seed: int) -> None:
    """After the last kill, a whole erasure still leaves only the current values."""
    current: dict[str, tuple[int, Entry]] = {}
    batches = 0
    for _ in range(5):
        command = [sys.executable, "-m", __name__, str(path), str(seed), str(batches)]
        process = await asyncio.to_thread(subprocess.run, command, capture_output=True, cwd=Path(__file__).parents[3])
        assert process.returncode == -signal.SIGKILL, process.stderr

        for number in range(batches, batches := int(process.stdout.split()[-1])):
            current |= {mutation.key: (mark, mutation.entry) for mark, mutation in make_batch(seed, number)}

        async with open_sqlite(SqliteSettings(path=str(path))) as store:
            for key, (_, entry) in current.items():
                assert await store.get([key]) == [entry]
        with closing(apsw.Connection(str(path))) as connection:
            assert connection.pragma("integrity_check") == "ok"
            assert check_database(connection).damage == []

    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        await scrub_all(store)
    assert find_marks(path) == {mark for mark, entry in current.values() if entry.value}


if __name__ == "__main__":
    asyncio.run(work_until_killed(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
