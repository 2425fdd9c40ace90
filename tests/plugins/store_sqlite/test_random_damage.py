"""Repairs the same random damage in two databases that differ only in the content of their values."""

import io
import struct
import tarfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random
from zlib import crc32

import apsw
import pytest

from kvcore.errors import SettingsError
from kvcore.model import Entry, Mutation, version_at
from kvcore_store_sqlite import rows
from kvcore_store_sqlite.pages import INITIAL_PAGES
from kvcore_store_sqlite.salvage import Salvage
from kvcore_store_sqlite.schema import migrate_schema
from tests.plugins.store_sqlite.damage import PAGE_BYTES, SHOP, VERSION

pytestmark = pytest.mark.slow

ENTRIES_ROOT = 3
DAMAGES = 30
"""For each of five kinds of values, with and without free pages, in a large and a small database."""


def make_archive(random: Random) -> bytes:
    """Return a tar file, which ends with zeros."""
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        member = tarfile.TarInfo("file")
        member.size = random.randrange(15_000)
        archive.addfile(member, io.BytesIO(random.randbytes(member.size)))
    return file.getvalue()


def make_image(random: Random) -> bytes:
    """Return an uncompressed image with stripes of black, of dark colours and of noise."""
    stripes = [bytes(2048), bytes([0, 0, 0, 40]) * 512, bytes([2, 5, 10, 13]) * 512, random.randbytes(2048)]
    height = random.randrange(1, 12)
    return b"P5 2048 %d 255\n" % height + b"".join(random.choices(stripes, k=height))


def make_zeros(random: Random) -> bytes:
    """Return up to four pages of zeros."""
    return bytes(random.randrange(4 * PAGE_BYTES))


def make_integers(random: Random) -> bytes:
    """Return an array of 32-bit integers that could be page numbers."""
    lowest = random.randrange(40)
    return b"".join(struct.pack(">I", lowest + number % 80) for number in range(random.randrange(4000)))


def make_database(random: Random) -> bytes:
    """Return a kvcore database, with keys that the outer database lacks, and newer values of keys that it has."""
    keys = [*SHOP, *(f"key/{number:04}" for number in range(100))]
    entries = {key: Entry(version_at(1 << 41), b"i" * random.choice((5, 300))) for key in random.sample(keys, 60)}
    with closing(apsw.Connection(":memory:")) as connection:
        migrate_schema(connection, 0)
        put(connection, entries)
        return connection.serialize("main")


def make_plain(file: bytes) -> bytes:
    """Return letters whose row has the same size as the row of the file, so that both databases have the same pages."""
    texts = (bytes([letter]) * len(file) for letter in range(ord("A"), ord("z")))
    return next(text for text in texts if crc32(text) >> 31 == crc32(file) >> 31)  # SQLite needs 4 or 6 bytes


def put(connection: apsw.Connection, entries: dict[str, Entry]) -> None:
    """Write entries in one transaction."""
    with connection:
        rows.put(connection, [Mutation(key, entry) for key, entry in entries.items()])


def build(path: Path, files: list[bytes], key_count: int, has_free_pages: bool) -> tuple[bytes, dict[str, Entry]]:
    """Return the content and the entries of a database in which some keys have the `files` as values."""
    numbers = Random(0).sample(range(key_count), key_count)
    entries = {f"key/{number:04}": Entry(VERSION, b"%100d" % number) for number in numbers}
    entries |= {f"key/{number * 50:04}": Entry(VERSION, file) for number, file in enumerate(files)}

    with closing(apsw.Connection(str(path))) as connection:
        migrate_schema(connection, 0)
        put(connection, entries)
        if has_free_pages:  # they keep old rows, both of deleted keys and of overwritten keys
            first_kept = f"key/{key_count // 4:04}"
            connection.execute("DELETE FROM kvcore_entries WHERE key < ?", (first_kept,))
            newer = version_at((1 << 40) + 1)
            entries = {key: Entry(newer, entry.value) for key, entry in entries.items() if key >= first_kept}
            put(connection, entries)
    return path.read_bytes(), entries


def damage(content: bytes, seed: str) -> bytes:  # noqa: C901 - one case for each kind of damage
    """Return a file after a random damage. A third of the damages destroy its first pages."""
    random = Random(seed)
    damaged = bytearray(content)
    page_start = random.randrange(0, len(content), PAGE_BYTES)

    def overwrite(start: int, size: int) -> None:
        damaged[start : start + size] = random.choice((bytes(size), random.randbytes(size)))

    match random.choice(("start", "start", "start and page", "pages", "root", "bytes", "bits", "headers", "end")):
        case "start":
            overwrite(0, random.randint(1, 20) * PAGE_BYTES)
        case "start and page":
            overwrite(0, random.randint(1, 8) * PAGE_BYTES)
            overwrite(page_start, PAGE_BYTES)
        case "pages":
            overwrite(page_start, random.randint(1, 8) * PAGE_BYTES)
        case "root":
            overwrite(random.randint(1, 10) * PAGE_BYTES, PAGE_BYTES)
        case "bytes":
            overwrite(page_start + random.randrange(200), random.randint(1, 1000))
        case "bits":
            for offset in random.sample(range(len(content)), 10):
                damaged[offset] ^= 1 << random.randrange(8)
        case "headers":
            for start in random.sample(range(0, len(content), PAGE_BYTES), 10):
                damaged[start + random.randrange(20)] ^= 1 << random.randrange(8)
        case "end":
            del damaged[random.randrange(len(content)) :]
    return bytes(damaged)


def count_saved(folder: Path, content: bytes, entries: dict[str, Entry]) -> int:
    """Repair a file, check the saved keys and the report, and return how many keys were saved."""
    source = folder / "damaged.db"
    source.write_bytes(content)
    target = folder / "repaired.db"
    target.unlink(missing_ok=True)

    with source.open("rb") as file:
        salvage = Salvage(source, file.fileno(), lambda _: None)
        try:
            salvage.write(target)
        except SettingsError:
            return 0

    with closing(apsw.Connection(str(target))) as connection:
        keys = [key for (key,) in connection.execute("SELECT key FROM kvcore_entries")]
        wrong_keys = [key for key, entry in rows.iterate(connection, keys) if entry != entries.get(key)]

    assert wrong_keys == []
    assert len(keys) + salvage.min_lost_count <= len(entries)
    if not salvage.may_have_lost_more:
        assert len(keys) + len(salvage.lost_keys) >= len(entries)
    return len(keys)


def may_be_refused(content: bytes, damaged: bytes) -> bool:
    """Return True if the damage has hit both the root of the entries and the first trunk, or if little is left."""

    def is_hit(number: int) -> bool:
        page = slice((number - 1) * PAGE_BYTES, number * PAGE_BYTES)
        return damaged[page] != content[page]

    first_trunk = int.from_bytes(content[32:36])
    has_only_roots = len(damaged) < INITIAL_PAGES.stop * PAGE_BYTES
    return has_only_roots or (is_hit(ENTRIES_ROOT) and first_trunk > 0 and is_hit(first_trunk))


@pytest.mark.parametrize("key_count", [150, 1000])
@pytest.mark.parametrize("has_free_pages", [False, True])
@pytest.mark.parametrize("make_file", [make_archive, make_image, make_zeros, make_integers, make_database])
def test_a_repair_saves_as_many_keys_as_with_plain_values(
    tmp_path: Path, make_file: Callable[[Random], bytes], has_free_pages: bool, key_count: int
) -> None:
    """No key is wrong or invented, and each repair saves the same number of keys within 1 %."""
    files = [make_file(Random(number)) for number in range(key_count // 50)]
    content, entries = build(tmp_path / "files.db", files, key_count, has_free_pages)
    plain_content, plain_entries = build(tmp_path / "plain.db", list(map(make_plain, files)), key_count, has_free_pages)
    total = 0

    for number in range(DAMAGES):
        seed = f"{make_file.__name__} {has_free_pages} {number}"
        expected = count_saved(tmp_path, damage(plain_content, seed), plain_entries)
        damaged = damage(content, seed)
        saved = count_saved(tmp_path, damaged, entries)
        assert saved or may_be_refused(content, damaged), seed
        assert saved == pytest.approx(expected, rel=0.01), seed
        total += saved

    assert total > 0.75 * DAMAGES * len(entries)
