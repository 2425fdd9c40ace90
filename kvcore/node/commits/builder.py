"""What a transaction reads and writes: keys, and the *rows* that hold the history. This module does no I/O."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from kvcore.backends.transactions import SavedResult, Snapshot
from kvcore.backends.wrapper import find_unreadable
from kvcore.model import RESERVED_PREFIX, ZERO, Entry, Mutation, Version
from kvcore.node.clock import HybridClock
from kvcore.wire.decoding import msgpack_decoder

_ROW_BYTES: Final = 128
"""About what a store needs for a row, besides its name and value."""
_MEDIA_TYPE: Final = "application/octet-stream"


def printable_name(name: str) -> str:
    """Return the name of a row as messages show it."""
    return name.replace(RESERVED_PREFIX, "history:")


def row_bytes(name: str, value_bytes: int) -> int:
    """Return what a row counts towards `history.max_bytes`."""
    return len(name.encode()) + value_bytes + _ROW_BYTES


class SnapshotReader:
    """Reads rows and keys from a snapshot. `now_ms` is the time that decides which of them have expired."""

    def __init__(self, snapshot: Snapshot, now_ms: int) -> None:
        self.snapshot = snapshot
        self.now_ms = now_ms

    def has(self, name: str) -> bool:
        """Return True if a row or key exists."""
        return name in self.snapshot.entries and self.snapshot.entries[name].is_live(self.now_ms)

    def value(self, name: str) -> bytes | None:
        """Return the value of a row or key, or None if it does not exist. May raise `UnreadableValueError`."""
        if not self.has(name):
            return None

        entry = self.snapshot.entries[name]
        error = find_unreadable(printable_name(name), entry)
        if error:
            raise error
        return entry.value

    def read[T](self, name: str, type_: type[T]) -> T | None:
        """Return the decoded content of a row, or None if it does not exist. May raise `UnreadableValueError`."""
        value = self.value(name)
        return None if value is None else msgpack_decoder(type_).decode(value)


class CommitBuilder(SnapshotReader):
    """Collects what a transaction commits. Reading always shows the snapshot, without the collected changes.

    Attributes:
        clock: Stamps new versions. It is safe to use in the thread that runs the transaction.
        writes: The writes of keys, at most one for each key. The cache is refreshed with them.
        versions: The writes to record as versions of their keys, in order, each with its author.
        rows: The writes of rows, by name. The cache does not see them.
        results: The results to save for retries, by digest.
        outdated: The stored versions of keys that are not written, but whose slots in the cache need a refresh.
        added_bytes: How much the history grows. A row that replaces another one adds only the difference.
        dropped_bytes: The size of the versions that were not recorded, because the history is full.
    """

    def __init__(self, snapshot: Snapshot, clock: HybridClock) -> None:
        super().__init__(snapshot, clock.now_ms())
        self.clock = clock
        self.writes: list[Mutation] = []
        self.versions: list[tuple[Mutation, str]] = []
        self.rows: dict[str, Mutation] = {}
        self.results: dict[bytes, SavedResult] = {}
        self.outdated: Mapping[str, Version] = {}
        self.added_bytes = self.dropped_bytes = 0

    @property
    def written_bytes(self) -> int:
        """The size of the written rows."""
        return sum(
            row_bytes(name, len(row.entry.value)) for name, row in self.rows.items() if row.entry.value is not None
        )

    def stamp(self, above: Version = ZERO) -> Version:
        """Return a new timestamp that is higher than `above`. May raise `ClockSkewError`."""
        self.clock.observe(above)
        return self.clock.stamp(self.now_ms)

    def put(self, name: str, content: Any, expires_at_ms: int) -> int:
        """Write a row, and return its size. `content` is encoded unless it is bytes."""
        value = content if isinstance(content, bytes) else msgspec.msgpack.encode(content)
        self.rows[name] = Mutation(name, Entry(self.stamp(), value, _MEDIA_TYPE, expires_at_ms))
        return row_bytes(name, len(value))

    def remove(self, name: str) -> bool:
        """Delete a row. Return False if it did not exist."""
        entry = self.snapshot.entries.get(name)
        if entry is None or entry.value is None:
            return False
        self.rows[name] = Mutation(name, Entry(self.stamp()))
        return True

    def discard_writes(self) -> None:
        """Forget the writes of keys and rows, for a dry run."""
        self.writes, self.rows, self.versions = [], {}, []
