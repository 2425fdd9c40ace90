"""Copies the intact rows of a damaged database into a new database, for `repair` and `restore --allow-damaged`.

This is the only code that skips damaged pages. The schema of the old file may be damaged too, so records are recognised
by their columns. A migration that changes a table must adapt the patterns here and in `census`.

An entry is saved if both of its checksums are right. The index for listings has a second copy of each key's name, and
so tells which keys are lost. The change log is not copied, because the losses are not in it: watchers must start again.
"""

import re
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import apsw

from kvcore.plugin import RESERVED_PREFIX, Mutation, SettingsError, UnreadableEntry, version_at
from kvcore_store_sqlite import rows
from kvcore_store_sqlite.checksums import verify_metadata, verify_value
from kvcore_store_sqlite.damage import describe_key
from kvcore_store_sqlite.freelist import read_freelist, search_freelist
from kvcore_store_sqlite.open_files import is_backup
from kvcore_store_sqlite.pages import Pages, Record
from kvcore_store_sqlite.schema import format_series_id, migrate_schema
from kvcore_store_sqlite.sql import migrations, statement

_MIGRATIONS_ROOT: Final = 2
"""The root page of `kvcore_migrations`, which is the first table, unless the file has pointer maps."""
_TIMESTAMP: Final = re.compile(rb"[0-9a-f]{24}")
_RELEASE: Final = re.compile(rb"\d+\.\d+\.\d+")
_UNDO_VALUES: Final = re.compile(re.escape(RESERVED_PREFIX.encode()) + rb"p[0-9a-f]{48}v")
"""The name of a row with up to 1,000 deleted values: see `kvcore.node.commits.history_rows`."""


class Salvage:
    """Saves what is intact in the database `source`, whose descriptor is `file`. `on_progress` gets a number of keys.

    Attributes:
        keys: How many keys with a value were saved.
        lost_keys: The names of the other keys. A name may be damaged itself.
        may_have_lost_more: The file is truncated or several pages are unreadable, so a key may have lost both its row
            and its name in the index.
        min_lost_count: How many keys are certainly lost. A garbled name in `lost_keys` may belong to a saved key, or
            repeat another name, so the list can be longer.
    """

    _pages: Pages
    _new: apsw.Connection

    def __init__(self, source: Path, file: int, on_progress: Callable[[int], object]) -> None:
        self.keys = 0
        self.lost_keys: list[str] = []
        self.may_have_lost_more = False
        self.min_lost_count = 0
        self._source = source
        self._file = file
        self._on_progress = on_progress
        self._damaged_names: set[bytes] = set()
        self._damaged_undo_rows: list[Mutation] = []

    def write(self, target: Path) -> None:
        """Create the new database. Raise `SettingsError` if no key can be saved, or intact keys could be lost."""
        wal = Path(f"{self._source}-wal")
        # A backup is never in WAL mode, so a -wal file beside it belongs to another database.
        has_wal = wal.exists() and not is_backup(self._file)
        target.touch(mode=0o600)

        with ExitStack() as stack:
            self._pages = Pages(self._file, stack.enter_context(wal.open("rb")) if has_wal else None)
            self._new = stack.enter_context(closing(apsw.Connection(str(target))))
            migrate_schema(self._new, 0)
            self._refuse_other_pages()
            self._refuse_newer_schema()
            start_pages, free = self._choose_pages()

            with self._new:
                self._new.execute(statement("salvage_prepare"))
                self._new.execute(statement("new_backup_series"))
                # Entries come second, because they need the positions of the external values.
                for save in (self._save_other, self._save_entry):
                    for record in self._pages.read_trees(start_pages, free):
                        save(record)

                self._count_losses()
                for row in self._damaged_undo_rows:  # last, so that they are listed among the losses
                    rows.write(self._new, [row])

    def _refuse_other_pages(self) -> None:
        """Raise `SettingsError` if the pages have another size, or reserved bytes. `Pages` would misread them."""
        changes = self._pages.layout._replace(has_pointer_maps=False).describe_changes()
        if changes:
            raise SettingsError(
                f"{self._source} has {changes}, which this command cannot read, so nothing was changed. Convert it"
                " with `kvctl sqlite backup copy.db`, with this file as --path, and then run `kvctl sqlite restore"
                " copy.db --allow-damaged`. If the copy is refused too, restore a good backup"
            )

    def _refuse_newer_schema(self) -> None:
        """Raise `SettingsError` if the database has more migrations than this version knows.

        A node may use such a database after a downgrade. But the patterns here would not match a row with a new column,
        so its key would be lost. The rows are counted because a flipped bit can change a migration's number.
        """
        numbers = set()
        for record in self._pages.read_trees([_MIGRATIONS_ROOT + self._pages.layout.has_pointer_maps]):
            match record.columns:
                case [None, bytes(oldest_version), *_] if _RELEASE.match(oldest_version):
                    numbers.add(record.row_id)

        if len(numbers) > len(migrations()):
            raise SettingsError(
                f"a newer version of kvcore has migrated {self._source}, so nothing was changed. Run this command with"
                " that version, because this version could lose intact keys"
            )

    def _choose_pages(self) -> tuple[set[int], set[int]]:
        """Return the pages from which to read downwards, and the free pages, which must not be read.

        The pages that damage has cut off from their roots are only read if they can be told from free pages.
        """
        pages = self._pages
        if self._are_trees_complete():
            return pages.roots, set()

        free = read_freelist(pages) if pages.has_header else search_freelist(pages)
        if free is None:
            return pages.roots, set()
        return pages.roots | pages.find_tree_pages(free), free

    def _are_trees_complete(self) -> bool:
        """Return True if the entries below the roots match the index for listings and the external values.

        If page 40 is both in a tree and in the list of free pages, either of them may be damaged, and trusting the
        wrong side brings back deleted keys. The list has no second copy, but the trees can be compared with each other.
        """
        difference = 0  # a sum of hashes, because the names may be too large for memory
        # An entry adds its name and the id of its external value. The index and that value subtract them again.
        for record in self._pages.read_trees(self._pages.roots):
            match record.row_id, record.columns:
                case None, [bytes(name), _, _, _, int(), external_id, _, _, _, _]:  # an entry with a value
                    difference += hash(name) + (0 if external_id is None else hash(repr(external_id)))
                case None, [bytes(name)]:  # a name in the index for listings
                    difference -= hash(name)
                case int(external_id), [None, bytes(value)] if _is_external(value):
                    difference -= hash(repr(external_id))
        return difference == 0 and not self._pages.unreadable

    def _save_other(self, record: Record) -> None:
        """Save a record that is not an entry. Its columns tell which table it is from."""
        execute = self._new.execute
        match record.row_id, record.columns:
            case None, [bytes(name)]:  # a name in the index for listings
                execute("INSERT OR IGNORE INTO listed VALUES (CAST(? AS TEXT))", (name,))
            case int(external_id), [None, bytes(value)] if _is_external(value):
                execute("INSERT INTO external_positions VALUES (?, ?)", (external_id, record.position))
            # The saved result of an idempotency key.
            case int(), [bytes(digest), int(expires_at), int(checksum), bytes(result)] if checksum == crc32(result):
                with suppress(apsw.ConstraintError):
                    execute(statement("insert_results"), (digest, expires_at, checksum, result))
            # A prefix fence.
            case int(), [bytes(version), bytes(prefix)] if _is_past_timestamp(version):
                execute(statement("fence"), (version.decode(), prefix.decode(errors="replace")))
            # The only row of `kvcore_store`. It has no checksum, so its times are taken only if they are in the past.
            case 1, [int(), bytes(horizon), int(seed), int(series), int(restored_at), bytes(repaired)]:
                repaired_ids = f"{repaired.decode(errors='replace')} {format_series_id(seed, series)}"
                execute("UPDATE kvcore_store SET seed = ?, repaired_series = ?", (seed, repaired_ids))
                execute("UPDATE kvcore_store SET restored_at = ?1 WHERE ?1 <= unixepoch()", (restored_at,))
                if _is_past_timestamp(horizon):
                    execute("UPDATE kvcore_store SET horizon = ?", (horizon.decode(),))

    def _save_entry(self, record: Record) -> None:
        """Save a record if it is an intact entry. If it is a damaged entry with a value, note its name."""
        columns: list[Any] = record.columns
        if (
            record.row_id is not None
            or len(columns) != 10
            or not all(isinstance(column, bytes) for column in columns[:3])
        ):
            return  # this record is not an entry
        key, version, media_type, expires_at_ms, size_bytes, external_id, _, checksum, value_checksum, inline = columns

        # A flipped bit can give two external values the same id. The checksum then chooses the right value.
        candidates = [inline]
        if external_id is not None:
            positions = self._new.execute("SELECT position FROM external_positions WHERE id = ?", (external_id,))
            external_rows = [self._pages.read_record(position) for (position,) in positions]
            candidates += [row.columns[-1] for row in external_rows if row]

        for value in candidates:
            # A value is never a number, and only a tombstone, which has no size, may lack its value.
            if isinstance(value, int) or (value is None and size_bytes is not None):
                continue

            entry = verify_metadata(key, version, media_type, expires_at_ms, checksum, value)
            if not isinstance(verify_value(entry, value_checksum), UnreadableEntry):
                # If damage has hidden a row, a later write has added a second row. The newer version wins.
                rows.write(self._new, [Mutation(key.decode(), entry)])
                self.keys += 1
                self._on_progress(self.keys)
                return

            # An undo verifies each value of such a row, and so can use the rest. An encrypted or compressed row, which
            # has another media type, cannot be decoded in part.
            is_undo_row = _UNDO_VALUES.fullmatch(key) and entry.media_type == "application/octet-stream"
            if is_undo_row and len(value or b"") == size_bytes:
                self._damaged_undo_rows.append(Mutation(key.decode(), entry))

        if size_bytes is not None:
            self._damaged_names.add(key)

    def _count_losses(self) -> None:
        """Set the public attributes. Raise `SettingsError` if no key was saved.

        A key is lost if it is in `listed`, the names from the old index for listings, but not in `saved`.
        """
        execute = self._new.execute
        if not self.keys:
            raise SettingsError(
                f"no key in {self._source} can be saved safely, so nothing was changed. The file is too damaged, or was"
                " not written by this version of kvcore. Restore a good backup with `kvctl sqlite restore`"
            )

        self.keys = execute("SELECT count(*) FROM saved WHERE size IS NOT NULL").get
        # A name is both in its row and in the index, so it takes two unreadable pages to lose it without a trace.
        is_truncated = self._pages.count < self._pages.expected_count
        self.may_have_lost_more = len(self._pages.unreadable) > 1 or is_truncated

        # If the index has as many names as there are intact keys, a name without a row is only a damaged name.
        listed_count = execute("SELECT count(*) FROM listed").get
        if listed_count <= self.keys and not (self._damaged_names or self.may_have_lost_more):
            return

        # The name in a damaged row may be garbled, and would then count as a second key. So prefer the index.
        if self._pages.unreadable or listed_count < self.keys + len(self._damaged_names):
            for name in self._damaged_names:
                execute("INSERT OR IGNORE INTO listed VALUES (CAST(? AS TEXT))", (name,))

        lost = execute("SELECT CAST(key AS BLOB) FROM (SELECT key FROM listed EXCEPT SELECT key FROM saved) ORDER BY 1")
        self.lost_keys = [describe_key(name) for (name,) in lost]

        # The index and the rows each have a key only once, even if its name is garbled.
        self.min_lost_count = min(len(self.lost_keys), max(listed_count - self.keys, len(self._damaged_names)))


def _is_external(value: bytes) -> bool:
    """Tell an external value from a row of `kvcore_migrations`, which has the same columns."""
    return len(value) > rows.SMALL_VALUE_BYTES


def _is_past_timestamp(version: bytes) -> bool:
    return bool(_TIMESTAMP.fullmatch(version)) and version.decode() < version_at(time.time_ns() // 1_000_000)
