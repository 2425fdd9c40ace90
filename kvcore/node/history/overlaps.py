"""Keeps an undo from bringing back keys that a later deletion by prefix has covered.

Suppose that `users/` is deleted, and then `users/4711/`. The second deletion finds no key, so it writes no tombstone
that would stop an undo of the first. An undo therefore reads the records of all later deletions, and skips the keys
under their prefixes, unless those deletions were undone too.

A deletion for good keeps no values. It leaves a record only if it may overlap a deletion that can still be undone.
Prefix fences cannot replace these records, because a busy store purges its fences after some minutes.
"""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from kvcore.backends.key_range import KeyRange
from kvcore.errors import DiskFullError, UnreadableValueError
from kvcore.model import version_at
from kvcore.node.clock import HybridClock
from kvcore.node.commits.builder import CommitBuilder
from kvcore.node.commits.history_rows import DELETIONS, FINAL_DELETIONS, DeletionRecord
from kvcore.node.history.store import HistoryStore

logger = logging.getLogger(__name__)

_RECORDS: Final = 100
"""How many records are read at once."""
_SETTLED_MS: Final = 300_000
"""A deletion has saved its record this long after it has stamped its id, or never will."""


@dataclass
class _Search:
    """What the earlier pages of an undo have found out, so that each page reads only the newest records.

    Attributes:
        deletion_id: The deletion that is being undone.
        read_until: All records up to this id were read.
        prefixes: The prefixes of the later deletions that overlap it, by the names of their rows.
    """

    deletion_id: str
    read_until: str
    prefixes: dict[str, str] = field(default_factory=dict)


class Overlaps:
    """Records deletions for good, and finds the later deletions of keys. The methods may raise `UnavailableError`."""

    def __init__(self, store: HistoryStore, clock: HybridClock) -> None:
        self._store = store
        self._clock = clock
        self._last_search = _Search("", "")

    async def record_final(self, prefix: str, author: str) -> None:
        """Record a deletion for good, for as long as an earlier deletion may keep keys under its prefix."""
        newest = await self._store.scanner.page(KeyRange(reverse=True).with_prefix(DELETIONS), _RECORDS)
        rows = newest.items

        kept_until_ms = [row.expires_at_ms or 0 for row in rows]
        if newest.after is None:
            records = self._read(row.key for row in rows)
            unrelated = {name async for name, record in records if not _overlap(record.prefix, prefix)}
            kept_until_ms = [row.expires_at_ms or 0 for row in rows if row.key not in unrelated]
        else:  # there are too many to read, so assume that one overlaps
            kept_until_ms.append(self._clock.now_ms() + int(1000 * self._store.settings.undo_s))
        if not kept_until_ms:
            return

        # The id must be above the earlier ids, even if they come from a node whose clock is ahead.
        stamp = self._clock.stamp()
        newest_id = rows[0].key.removeprefix(DELETIONS) if rows else ""
        name = FINAL_DELETIONS + max(stamp, newest_id + stamp)
        record = DeletionRecord(prefix, author, max(kept_until_ms), is_fenced=False)

        def decide(builder: CommitBuilder) -> None:
            builder.added_bytes += builder.put(name, record, record.expires_at_ms)

        try:
            await self._store.commit(decide, lock_rows=[name], frees_space=True)
        except DiskFullError:  # the deletion must go on, because it may be the only way to free space
            logger.warning("the disk is too full to record a deletion: an earlier one's undo may bring back its keys")

    async def find_covered(self, deletion_id: str, prefix: str, keys: Iterable[str]) -> dict[str, str | None]:
        """Return those keys of a deletion that a later deletion has covered.

        Each key has the id of the newest such deletion, or None if one of them cannot be undone.
        """
        keys = sorted(keys)
        later = await self._find_later(deletion_id, prefix)
        names = sorted(name for name, later_prefix in later.items() if _keys_under(later_prefix, keys))

        # Read these records again, because their deletions may have been undone. The final ones sort last.
        covered: dict[str, str | None] = {}
        async for name, record in self._read(names):
            if not (record.is_undone or record.undone_keys):
                later_id = name.removeprefix(DELETIONS) if name.startswith(DELETIONS) else None
                covered |= dict.fromkeys(_keys_under(record.prefix, keys), later_id)
        return covered

    async def _find_later(self, deletion_id: str, prefix: str) -> dict[str, str]:
        """Return the prefixes of the later deletions that overlap a deletion, by the names of their rows."""
        if self._last_search.deletion_id != deletion_id:
            self._last_search = _Search(deletion_id, read_until=deletion_id)
        search = self._last_search
        settled = version_at(self._clock.now_ms() - _SETTLED_MS)

        for kind in (DELETIONS, FINAL_DELETIONS):
            async for page in self._store.scanner.pages(KeyRange().with_prefix(kind).after(kind + search.read_until)):
                async for name, record in self._read(row.key for row in page.items if row.key not in search.prefixes):
                    if _overlap(record.prefix, prefix):
                        search.prefixes[name] = record.prefix

        search.read_until = max(search.read_until, settled)
        return search.prefixes

    async def _read(self, names: Iterable[str]) -> AsyncIterator[tuple[str, DeletionRecord]]:
        """Yield the records that exist and can be read, with their names."""
        names = list(names)
        for start in range(0, len(names), _RECORDS):
            await asyncio.sleep(0)  # an embedded store never yields to other requests
            part = names[start : start + _RECORDS]
            stored = await self._store.read(part)
            for name in part:
                record = None
                with suppress(UnreadableValueError):  # one damaged record must not block every undo
                    record = stored.read(name, DeletionRecord)
                if record:
                    yield name, record


def _overlap(first: str, second: str) -> bool:
    return first.startswith(second) or second.startswith(first)


def _keys_under(prefix: str, sorted_keys: Sequence[str]) -> Sequence[str]:
    start = bisect_left(sorted_keys, prefix)
    end = bisect_left(sorted_keys, True, lo=start, key=lambda key: not key.startswith(prefix))
    return sorted_keys[start:end]
