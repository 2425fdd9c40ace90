"""Keeps an undo from bringing back keys that a later deletion by prefix has covered.

Suppose that `users/` is deleted, and then `users/4711/`. The second deletion finds no key, so it writes no tombstone
that would stop an undo of the first. An undo therefore reads the records of all later deletions, and skips the keys
under their prefixes, unless those deletions were undone too.

A deletion for good keeps no values. It leaves a record only if it may overlap a deletion that can still be undone.
Prefix fences cannot replace these records, because a busy store purges its fences after some minutes.

A day can have too many deletions for one request to read. So the node remembers how far the search of an undo has come,
and the undo continues with the next request. If that request reaches another node, that node searches on its own.
"""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from kvcore.backends.key_range import KeyRange
from kvcore.backends.wrapper import is_damaged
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
_SEARCH_S: Final = 1.0
"""After reading records for this long, a request leaves the rest to the next request."""
_MAX_SEARCHES: Final = 16
_KINDS: Final = (DELETIONS, FINAL_DELETIONS)


@dataclass
class _Search:
    """What the earlier requests of an undo have found out, so that each request reads only new records.

    Attributes:
        prefix: The prefix of the deletion that is being undone.
        read_until: For each kind of record, the id up to which all were read.
        recent: The names of the later records that were read too. A record with a lower id may still appear.
        deciding: For each prefix that overlaps `prefix`, the last name of a record that covers it. The records of
            deletions for good sort last.
    """

    prefix: str
    read_until: dict[str, str]
    recent: set[str] = field(default_factory=set)
    deciding: dict[str, str] = field(default_factory=dict)

    def add(self, kind: str, names: Sequence[str], records: Mapping[str, DeletionRecord], settled: str) -> None:
        """Note the `records` of the next `names` of a kind. No further record will get an id below `settled`."""
        for name, record in records.items():
            if _overlap(record.prefix, self.prefix) and _still_covers(record):
                self.deciding[record.prefix] = max(name, self.deciding.get(record.prefix, ""))

        self.recent.update(name for name in names if name > kind + settled)
        self.read_until[kind] = max(self.read_until[kind], min(names[-1].removeprefix(kind), settled))


class Overlaps:
    """Records deletions for good, and finds the later deletions of keys. The methods may raise `UnavailableError`."""

    def __init__(self, store: HistoryStore, clock: HybridClock) -> None:
        self._store = store
        self._clock = clock
        self._searches: dict[str, _Search] = {}

    async def record_final(self, prefix: str, author: str) -> bool:
        """Record a deletion for good, for as long as an earlier deletion may keep keys under its prefix.

        Return False if nothing was recorded.
        """
        newest = await self._store.scanner.page(KeyRange(reverse=True).with_prefix(DELETIONS), _RECORDS)
        rows = newest.items

        kept_until_ms = [row.expires_at_ms or 0 for row in rows]
        if newest.after is None:
            with suppress(UnreadableValueError):  # then any of them may overlap
                records = await self._read([row.key for row in rows])
                unrelated = {name for name, record in records.items() if not _overlap(record.prefix, prefix)}
                kept_until_ms = [row.expires_at_ms or 0 for row in rows if row.key not in unrelated]
        else:  # there are too many to read, so assume that one overlaps
            kept_until_ms.append(self._clock.now_ms() + int(1000 * self._store.settings.undo_s))
        if not kept_until_ms:
            return False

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
            return False
        return True

    async def find_covered(self, deletion_id: str, prefix: str, keys: Iterable[str]) -> dict[str, str | None] | None:
        """Return those keys of a deletion that a later deletion has covered, or None if that takes another call.

        Each key has the id of the newest such deletion, or None if one of them cannot be undone.
        """
        search = self._searches.pop(deletion_id, None) or _Search(prefix, dict.fromkeys(_KINDS, deletion_id))
        self._searches[deletion_id] = search
        if len(self._searches) > _MAX_SEARCHES:
            del self._searches[next(iter(self._searches))]  # the search that was used least recently

        is_complete = await self._continue_search(search)
        if not is_complete:
            return None

        keys = sorted(keys)
        names = sorted(name for later_prefix, name in search.deciding.items() if _keys_under(later_prefix, keys))
        records = await self._read(names)
        if len(records) < len(names) or not all(map(_still_covers, records.values())):
            # A deletion was undone or erased since the search has read it, so another one may decide in its place.
            self._searches.pop(deletion_id, None)
            return await self.find_covered(deletion_id, prefix, keys)

        covered: dict[str, str | None] = {}
        for name, record in records.items():
            later_id = name.removeprefix(DELETIONS) if name.startswith(DELETIONS) else None
            covered |= dict.fromkeys(_keys_under(record.prefix, keys), later_id)
        return covered

    async def _continue_search(self, search: _Search) -> bool:
        """Read the records that a search does not know yet. Return False if the time is up before the last one."""
        loop = asyncio.get_running_loop()
        settled = version_at(self._clock.now_ms() - _SETTLED_MS)
        # Only reading counts. Each call lists the recent records again, which must not leave it without progress.
        reading_s = 0.0

        for kind in _KINDS:
            later = KeyRange().with_prefix(kind).after(kind + search.read_until[kind])
            async for page in self._store.scanner.pages(later):
                unread = [row.key for row in page.items if row.key not in search.recent]
                for names in _split(unread):
                    if reading_s >= _SEARCH_S:
                        return False

                    started_at = loop.time()
                    records = await self._read(names)
                    reading_s += loop.time() - started_at
                    search.add(kind, names, records, settled)

            search.read_until[kind] = max(search.read_until[kind], settled)
        return True

    async def _read(self, names: Sequence[str]) -> dict[str, DeletionRecord]:
        """Return the records that exist, by their names. Leave out damaged ones, which must not block every undo.

        Raises:
            UnreadableValueError: this node lacks a setting that a record needs, such as an encryption key.
        """
        records = {}
        for part in _split(names):
            await asyncio.sleep(0)  # an embedded store never yields to other requests
            stored = await self._store.read(part)
            for name in part:
                if not is_damaged(stored.snapshot.entries.get(name)) and (record := stored.read(name, DeletionRecord)):
                    records[name] = record
        return records


def _split(names: Sequence[str]) -> Iterator[Sequence[str]]:
    return (names[start : start + _RECORDS] for start in range(0, len(names), _RECORDS))


def _still_covers(record: DeletionRecord) -> bool:
    return not (record.is_undone or record.undone_keys)


def _overlap(first: str, second: str) -> bool:
    return first.startswith(second) or second.startswith(first)


def _keys_under(prefix: str, sorted_keys: Sequence[str]) -> Sequence[str]:
    start = bisect_left(sorted_keys, prefix)
    end = bisect_left(sorted_keys, True, lo=start, key=lambda key: not key.startswith(prefix))
    return sorted_keys[start:end]
