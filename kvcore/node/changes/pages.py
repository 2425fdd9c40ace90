"""Builds the pages of the change feed from the log, which has only keys and versions, and the current entries.

**Changes come in the order of their commits.** The store has only the newest entry of a key, so a page reports a key
only at the record that wrote this entry. For example, a writer stores head=6, item/7 and head=7. If the page had the
current head at the first record, the watcher would get head=7 before item/7. Leaving the key out there loses nothing,
because its newer record follows.

**When `more` is false, a watcher's copy is the store at one moment.** The page has then reached the end of the log, and
has left out no key. So the watcher has got every changed key at its last record up to that end, and the other keys have
not changed since it took its first cursor. Earlier pages promise nothing, and a transaction may span them.

Under steady writes, some key has always changed again by the time that its entry is read, and `more` would never be
false. So a page that can reach the end of the log is read in a snapshot of the store, where no entry is newer than that
end. This is also how a watcher gets a key that changes all the time.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from collections.abc import Set as AbstractSet
from functools import partial
from itertools import takewhile
from typing import Final, NamedTuple, Protocol, cast

import msgspec

from kvcore.backends.changelog import ChangeLog, HighWatermarks, StoreView, read_in_snapshot
from kvcore.backends.store import Store
from kvcore.backends.transactions import read_versions
from kvcore.backends.wrapper import is_damaged
from kvcore.config.settings import Settings
from kvcore.errors import CursorExpiredError, outcome_not_applied
from kvcore.model import RESERVED_PREFIX, Entry, Version
from kvcore.node.changes.log import ChangeLogReader, LogEntry, Position
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import PAGE_DEADLINE_S
from kvcore.system.page_size import PageSize
from kvcore.wire.changes import MAX_CHANGES

_READ_TARGET_S: Final = 1.0
"""How long reading the values of a page should take. The other watchers wait meanwhile."""
_MAX_PAGE_BYTES: Final = 2 << 20
"""A page of changes is smaller than a page of keys, because many watchers may get a page at the same moment."""
_MAX_LAST_PAGE_FACTOR: Final = 4
"""A page may be this many times as large if that lets a watcher catch up with large values that keep changing."""
_MAX_SKIPPED_PAGES: Final = 4
"""SQLite reads on the event loop, so all requests wait while a round skips pages."""
_SKIP_S: Final = 0.25
"""A round stops skipping outdated pages after this time, because the other watchers wait meanwhile."""
_DEADLINES_PER_SNAPSHOT: Final = 3
"""A snapshot gets the time of three calls, because it reads headers, records and entries."""

_Get = Callable[[Sequence[str]], Awaitable[Sequence[Entry | None]]]


class KeyBacklog(Protocol):
    """What the pages need of `kvcore.node.writes.backlog.Backlog`, which itself depends on the feed."""

    may_exist: bool

    async def store_keys(self, keys: Iterable[str]) -> None:
        """Store the accepted writes of these keys."""


class ChangeEvent(msgspec.Struct, frozen=True):
    """A changed key, its entry, and the position after it.

    `encoded` keeps the event in each format that was sent, so that it is encoded only once for all its watchers.
    """

    key: str
    entry: Entry
    position: Position
    encoded: dict[Hashable, tuple[str, bytes]] = {}


class PageRequest(NamedTuple):
    """Asks for up to `limit` changes after a position, of keys that have one of the prefixes."""

    after: Position
    limit: int
    prefixes: set[str]


class SharedPage(NamedTuple):
    """The changes for all prefixes of a request.

    Attributes:
        changes: Each key at most once, in the order of the commits.
        position: Where the next page begins.
        watermarks: The end of the log, as it was known to the read.
        deferred_keys: The keys that are left out because a later record reports them.
        oldest_at_us: The time of the first record that matched, or else of the last that was read.
        expired_keys: The keys that are reported as deleted because they have expired.
    """

    changes: Sequence[ChangeEvent]
    position: Position
    watermarks: HighWatermarks
    deferred_keys: AbstractSet[str] = frozenset()
    oldest_at_us: int | None = None
    expired_keys: Sequence[str] = ()

    @property
    def more(self) -> bool:
        """Whether a watcher must read on before its copy is the store at one moment."""
        return bool(self.deferred_keys) or not self.position.is_end_of(self.watermarks)


class PageReader:
    """Reads pages from a store with the capability CHANGES.

    All methods raise UnavailableError if the store does not respond.
    """

    def __init__(self, settings: Settings, store: Tier[Store], log: ChangeLogReader, now_ms: Callable[[], int]) -> None:
        self._log = log
        self._now_ms = now_ms
        self.page_bytes = min(settings.limits.page_bytes, _MAX_PAGE_BYTES)

        self._get = store.guarded("get", store.backend.get, results_for="first", deadline_s=PAGE_DEADLINE_S)
        self._transact = store.guarded("transact", store.backend.transact, deadline_s=PAGE_DEADLINE_S)
        self._in_snapshot = store.guarded(
            "log_snapshot",
            partial(read_in_snapshot, cast("ChangeLog", store.backend)),
            deadline_s=_DEADLINES_PER_SNAPSHOT * max(settings.store.deadline_s, PAGE_DEADLINE_S),
        )

        # The log does not have the sizes of values, so only the number of keys can make a slow read smaller.
        self._read_size = PageSize(
            start=MAX_CHANGES,
            minimum=1,
            maximum=MAX_CHANGES,
            target_s=_READ_TARGET_S,
            max_latency_s=max(settings.store.deadline_s, PAGE_DEADLINE_S / 2),
            clock=asyncio.get_running_loop().time,
        )

    async def entries(self, keys: Sequence[str]) -> list[Entry | None]:
        """Return the current entries of the keys, or of the first keys if all are too large or too slow for a page.

        An expired entry is returned as a tombstone. Expiry is judged by the time before the store is asked, because the
        key may be renewed while a slow reply is on its way.
        """
        now_ms = self._now_ms()
        with outcome_not_applied():
            stored = await self._read_entries(partial(self._measure, self._get), keys)
        return [entry and _as_seen_at(entry, now_ms) for entry in stored]

    async def read(self, request: PageRequest, watermarks: HighWatermarks) -> SharedPage | CursorExpiredError:
        """Return a page without a snapshot, for watchers that are far behind the high watermarks."""
        get = partial(self._measure, self._get)
        with outcome_not_applied():
            return await self._read_page(request, self._log, get, watermarks, self._now_ms())

    async def read_in_snapshot(self, requests: Sequence[PageRequest]) -> list[SharedPage | CursorExpiredError]:
        """Return a page for each request, all from one snapshot.

        So the watchers that catch up arrive at the same position, and share their next page. Pass the request that is
        furthest behind first: the others then find most of what they need in memory.
        """
        now_ms = self._now_ms()

        async def read_pages(view: StoreView) -> list[SharedPage | CursorExpiredError]:
            watermarks = await view.log_watermarks()
            log = self._log.reading_from(_remember(view.log_headers), _remember(view.log_records))
            get = _remember(partial(self._measure, view.get))
            return [await self._read_page(request, log, get, watermarks, now_ms) for request in requests]

        with outcome_not_applied():
            pages: list[SharedPage | CursorExpiredError] = await self._in_snapshot(read_pages)
        return pages

    async def hide_renewed(self, page: SharedPage, backlog: KeyBacklog) -> SharedPage:
        """Leave out the expired keys whose renewal was still queued, and store these renewals."""
        if not (page.expired_keys and backlog.may_exist):
            return page

        await backlog.store_keys(page.expired_keys)
        with outcome_not_applied():
            current = (await read_versions(self._transact, page.expired_keys)).entries

        renewed_keys = {
            change.key
            for change in page.changes
            if change.key in current and _is_newer(current[change.key], change.entry.version)
        }
        changes = [change for change in page.changes if change.key not in renewed_keys]
        return page._replace(changes=changes, deferred_keys=page.deferred_keys | renewed_keys)

    async def _read_page(
        self, request: PageRequest, log: ChangeLogReader, get: _Get, watermarks: HighWatermarks, now_ms: int
    ) -> SharedPage | CursorExpiredError:
        """Return the next page. Skip some pages in which all keys have changed again.

        If large transactions keep rewriting the same keys, a watcher that took a round for each of them would fall
        behind, and never get any change.
        """
        now_s = asyncio.get_running_loop().time
        skip_until = now_s() + _SKIP_S
        try:
            page = await self._read_once(request, log, get, watermarks, now_ms)
            for _ in range(_MAX_SKIPPED_PAGES):
                is_outdated = page.deferred_keys and not page.changes
                if not is_outdated or page.position.is_end_of(watermarks) or now_s() > skip_until:
                    break

                skipped_keys = page.deferred_keys
                page = await self._read_once(request._replace(after=page.position), log, get, watermarks, now_ms)
                reported_keys = {change.key for change in page.changes}
                page = page._replace(deferred_keys=page.deferred_keys | (skipped_keys - reported_keys))
        except CursorExpiredError as error:
            return error
        return page

    async def _read_once(
        self, request: PageRequest, log: ChangeLogReader, get: _Get, watermarks: HighWatermarks, now_ms: int
    ) -> SharedPage:
        matches, last_read = _filter_by_prefix(await log.read(request.after, watermarks), request.prefixes)
        if last_read is None:
            return SharedPage([], await log.position(watermarks), watermarks)

        position = last_read.position
        newest = _keep_newest(matches)

        # Suppose that the keys `a` and `b` change between any two pages, and a page has room for only one of their
        # values. Each page would report `a` and end before `b`, so `b` would never arrive. In that case the oldest
        # unread key, `b`, has a later record too, and the page may be larger.
        is_chasing = bool(matches) and matches[0] is not newest[0] and position.is_end_of(watermarks)
        keys = [log_entry.key for log_entry in newest[: request.limit]]
        entries = await self._read_entries(get, keys, size_factor=_MAX_LAST_PAGE_FACTOR if is_chasing else 1)
        if len(entries) < len(newest):  # the page is full
            position = newest[len(entries) - 1].position

        changes = []
        deferred_keys = set()
        expired_keys = []
        for (key, version, _, key_position), stored in zip(newest, entries, strict=False):
            if stored is None:
                # The row was purged. The version in the log can be too low for the deletion: a watcher may have seen
                # the tombstone with version 8 before the purge, and then reach the record of version 5.
                changes.append(ChangeEvent(key, Entry(max(watermarks.purge_horizon, version)), key_position))
            elif _is_newer(stored, version):
                deferred_keys.add(key)
            else:
                entry = _as_seen_at(stored, now_ms)
                changes.append(ChangeEvent(key, entry, key_position))
                if entry.value is None and stored.expires_at_ms is not None:
                    expired_keys.append(key)

        oldest = matches[0] if matches else last_read
        return SharedPage(changes, position, watermarks, deferred_keys, oldest.at_us, expired_keys)

    async def _read_entries(self, get: _Get, keys: Sequence[str], size_factor: int = 1) -> list[Entry | None]:
        """Return the stored entries of the first keys: as many as fit into `size_factor` pages, but at least one."""
        keys = keys[: self._read_size.limit]
        entries: list[Entry | None] = []
        free_bytes = size_factor * self.page_bytes

        # The store too may return only the first entries. Ask for the others only to fill a larger page.
        for _ in range(size_factor):
            unread_keys = keys[len(entries) :]
            if not unread_keys or free_bytes <= 0:
                break

            for key, entry in zip(unread_keys, await get(unread_keys), strict=False):
                size_bytes = len(key) + (len(entry.value or b"") if entry else 0)
                free_bytes -= min(size_bytes, self.page_bytes)  # a value of any size fits into an empty page
                if free_bytes < 0:
                    break
                entries.append(entry)
        return entries

    async def _measure(self, get: _Get, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Call `get`, and let its time decide how many keys the next page reads."""
        with self._read_size.measure(len(keys)) as page:
            entries = await get(keys)
            page.size = len(entries)

        if not entries:  # a page without progress would be read again and again
            raise RuntimeError(f"0 results for {len(keys)} items")
        return entries


def _as_seen_at(entry: Entry, now_ms: int) -> Entry:
    """Return the entry if it is live, and otherwise a plain tombstone."""
    return entry if entry.is_live(now_ms) else Entry(entry.version)


def _is_newer(entry: Entry, version: Version) -> bool:
    """Return True if a later record than that of `version` has written the entry. A damaged version proves nothing."""
    return entry.version > version and not is_damaged(entry)


def _remember[K, V](
    fetch: Callable[[Sequence[K]], Awaitable[Sequence[V]]],
) -> Callable[[Sequence[K]], Awaitable[Sequence[V]]]:
    """Return a bulk call that fetches each item only once. Like `fetch`, it may answer for only the first items."""
    known: dict[K, V] = {}

    async def call(items: Sequence[K]) -> Sequence[V]:
        missing = [item for item in items if item not in known]
        if missing:
            known.update(zip(missing, await fetch(missing), strict=False))
        return [known[item] for item in takewhile(known.__contains__, items)]

    return call


def _keep_newest(log_entries: Sequence[LogEntry]) -> list[LogEntry]:
    """Keep each key only where it has its highest version.

    That is normally its last place. But the clocks of a distributed database can put two records in the wrong order.
    """
    newest: dict[str, LogEntry] = {}
    for log_entry in log_entries:
        if log_entry.version >= newest.get(log_entry.key, log_entry).version:
            newest.pop(log_entry.key, None)  # so that the key moves to the end
            newest[log_entry.key] = log_entry
    return list(newest.values())


def drop_covered(prefixes: Iterable[str]) -> list[str]:
    """Sort prefixes, and drop those that a shorter prefix covers: with `a/`, the prefix `a/b/` adds nothing."""
    shortest: list[str] = []
    for prefix in sorted(prefixes):
        if not (shortest and prefix.startswith(shortest[-1])):
            shortest.append(prefix)
    return shortest


def _filter_by_prefix(log: Iterable[LogEntry], prefixes: set[str]) -> tuple[list[LogEntry], LogEntry | None]:
    """Return the keys that have one of the prefixes, until no page could hold more, and the last key that was read.

    This searches a sorted list. Trying each prefix on each key would let one client with many different prefixes take
    seconds in every round.
    """
    # No prefix here begins with another, so a key can only match the last prefix that sorts before it.
    shortest = drop_covered(prefixes)

    matches = []
    keys = set()
    last_read = None
    for log_entry in log:
        key = log_entry.key
        index = bisect_right(shortest, key)
        is_history = key >= RESERVED_PREFIX  # watchers never see those rows
        if index > 0 and key.startswith(shortest[index - 1]) and not is_history:
            keys.add(key)
            if len(keys) > MAX_CHANGES:
                break
            matches.append(log_entry)
        last_read = log_entry
    return matches, last_read
