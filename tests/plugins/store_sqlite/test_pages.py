"""Compares the page reader of the repair with SQLite, on intact databases whose pages have many gaps."""

from collections import Counter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random

import apsw
import pytest

from kvcore.model import Entry, Mutation, version_at
from kvcore_store_sqlite import rows
from kvcore_store_sqlite.pages import Pages
from kvcore_store_sqlite.salvage import Salvage
from kvcore_store_sqlite.schema import migrate_schema

ROUNDS = 12


def make_any_key(random: Random) -> str:
    """Return a key. Most keys are short and of similar sizes, because a new cell then leaves a gap of a few bytes."""
    size = random.choice([1, 5, 5, 12, 12, 20, 20, 30, 50, 100, 400, 1500]) + random.randrange(8)
    return "".join(random.choices("\x01\x02\x0f/09az", k=size))


def make_misleading_key(random: Random) -> str:
    """Return a key whose last three bytes look like the start of a cell, which a gap of three bytes then keeps.

    Among ordinary keys, only one page in thousands has such a gap, in which the start of an old cell has remained.
    """
    size, imitated_size = random.choices([12, 15], k=2)
    header = bytes([2 + imitated_size, 2, 13 + 2 * imitated_size])
    return "".join(random.choices("/09az", k=size - len(header))) + header.decode()


def change_keys(connection: apsw.Connection, random: Random, keys: list[str], number: int) -> None:
    """Rewrite or delete a third of the keys, and purge some tombstones."""
    mutations = []
    for key in random.sample(keys, len(keys) // 3):
        size = random.choice([0, 1, 20, 100, 250, 1000] * 5 + [4050, 9000]) + random.randrange(8)
        value = random.choice([None, random.randbytes(size), bytes([random.randrange(30)]) * size])
        expiry = random.choice([None, random.getrandbits(random.randrange(1, 48))]) if value else None
        mutations.append(Mutation(key, Entry(version_at(number), value, expires_at_ms=expiry)))

    with connection:
        rows.put(connection, mutations)
        for table in rows.TABLES:
            connection.execute(f"DELETE FROM {table} WHERE size IS NULL AND checksum % 2")  # noqa: S608 - a constant


def query_records(connection: apsw.Connection, name: str) -> Counter[tuple[object, ...]]:
    """Return the records of a table of entries, or of an index for listings, with text as bytes."""
    table = name.removesuffix("_live")
    columns, condition = ("*", "true") if name == table else ("key", "is_tombstone = 0")
    query = f"SELECT {columns} FROM {table} WHERE {condition}"  # noqa: S608 - constants
    return Counter(
        tuple(column.encode() if isinstance(column, str) else column for column in row)
        for row in connection.execute(query)
    )


def compare(connection: apsw.Connection, pages: Pages) -> None:
    """Check that every b-tree is readable, and compare the b-trees from which a repair takes keys and values."""
    for name, root in pages.roots_by_name.items():
        records = list(pages.read_trees([root]))
        assert not pages.unreadable

        if name.decode().removesuffix("_live") in rows.TABLES:
            assert Counter(tuple(record.columns) for record in records) == query_records(connection, name.decode())
        elif name == b"kvcore_external_values":
            assert {record.row_id: record.columns[1] for record in records} == dict(
                connection.execute("SELECT id, value FROM kvcore_external_values")
            )


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 5))])
@pytest.mark.parametrize("make_key", [make_any_key, make_misleading_key])
def test_intact_pages_are_read_as_sqlite_reads_them(path: Path, make_key: Callable[[Random], str], seed: int) -> None:
    """The old bytes in a gap become no key, so a repair names no key as lost."""
    random = Random(seed)
    keys = sorted({make_key(random) for _ in range(2000)})

    with closing(apsw.Connection(str(path))) as connection, path.open("rb") as file:
        connection.pragma("synchronous", "off")
        migrate_schema(connection, 0)
        for number in range(1, ROUNDS + 1):
            change_keys(connection, random, keys, number)
            compare(connection, Pages(file.fileno(), None))

        salvage = Salvage(path, file.fileno(), lambda _: None)
        salvage.write(path.with_name("repaired.db"))

    assert salvage.lost_keys == []
    assert not salvage.may_have_lost_more
