"""After an erasure, the files of the database have no deleted or replaced value."""

import random
import re
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from deploy.servers.nodes import running_node
from kvcore.client import Client
from kvcore.errors import DamagedStoreError, UnavailableError
from kvcore.model import Entry, Mutation
from kvcore.testing.samples import version
from kvcore_store_sqlite import scrub
from kvcore_store_sqlite.store import SqliteStore

SIZES = [8, 100, 250, 300, 1500, 4100, 4300, 9000, 70_000]
"""Values in a row, in a page of their own, and with overflow pages that are full or not."""


def find_marks(path: Path) -> set[int]:
    """Return the numbers of the values of which some bytes are in the files."""
    content = b"".join(file.read_bytes() for file in path.parent.glob(f"{path.name}*"))
    return set(map(int, re.findall(rb"<(\d{6})>", content)))


def marked(number: int, size: int) -> bytes:
    """Return a value that repeats its number."""
    return b"<%06d>" % number * (size // 8)


async def scrub_all(store: SqliteStore) -> None:
    """Take all steps."""
    position: int | None = 0
    while position is not None:
        position = await store.scrub(position)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 12))])
async def test_only_the_current_values_remain(
    store: SqliteStore, path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Random keys are written and deleted, also between the steps. No current value is harmed."""
    monkeypatch.setattr(scrub, "STEP_PAGES", 100)
    rng = random.Random(seed)
    keys = [f"{number:03}".ljust(rng.choice([5, 5, 5, 500, 1100]), "k") for number in range(300)]
    entries: dict[str, Entry] = {}
    numbers: dict[str, int] = {}
    written = 0

    async def write(count: int) -> None:
        nonlocal written
        chosen = rng.sample(keys, count)
        for key in chosen:
            numbers[key] = written = written + 1
            entries[key] = Entry(version(written), marked(written, rng.choice(SIZES)) if rng.random() < 0.6 else None)
        await store.apply([Mutation(key, entries[key]) for key in chosen])

    for _ in range(2):
        for _ in range(30):
            await write(40)
        gone = set(range(written + 1)) - {numbers[key] for key in entries if entries[key].value}
        assert gone & find_marks(path)

        position: int | None = 0
        while position is not None:
            position = await store.scrub(position)
            await write(3)

        assert gone & find_marks(path) == set()
        assert store._connection.pragma("integrity_check") == "ok"
        for key, entry in entries.items():
            assert await store.get([key]) == [entry]


async def test_a_reader_that_holds_old_values_makes_it_fail(store: SqliteStore, path: Path) -> None:
    """The reader still gets its snapshot, and a repeat works."""
    store.set_deadline(0)
    await store.apply([Mutation("key", Entry(version(1), marked(1, 9000)))])
    with closing(apsw.Connection(str(path))) as reader, reader:
        reader.pragma("schema_version")
        await store.apply([Mutation("key", Entry(version(2)))])
        with pytest.raises(UnavailableError, match="a backup or a query"):
            await store.scrub(0)
        assert reader.execute("SELECT value FROM kvcore_external_values").get == marked(1, 9000)

    await scrub_all(store)
    assert not find_marks(path)


async def test_a_damaged_list_of_free_pages_is_not_followed(store: SqliteStore, path: Path) -> None:
    """Here it begins at a page that is in use."""
    await store.apply([Mutation("key", Entry(version(1), marked(1, 9000)))])
    await scrub_all(store)
    with path.open("r+b") as file:
        file.seek(32)
        file.write((3).to_bytes(4) + (1).to_bytes(4))
    before = path.read_bytes()

    with pytest.raises(DamagedStoreError):
        await store.scrub(0)
    assert path.read_bytes() == before


def test_an_erasure_clears_the_files_of_a_running_node(path: Path) -> None:
    """That covers versions, the values of a deletion, saved results, and keys without a history."""
    settings = {"store.sqlite.path": str(path), "history.prefixes": '["users/1/h"]'}
    with running_node(settings) as node, Client(node.url) as client:
        for number, key in enumerate(["users/1/history", "users/1/history", "users/1/plain", "users/1/plain"]):
            client.put(key, marked(number, 5000))
        client.put("users/2/plain", marked(9, 50_000))
        client.merge("users/1/merged", {"phone": marked(5, 8).decode()})
        client.delete_prefix("users/1/")

        client.admin.erase_history(prefix="users/1/")
        assert find_marks(path) == {9}
