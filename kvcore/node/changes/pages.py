"""Builds the pages of the change feed from the log, which has only keys and versions, and the current entries.

**Changes come in the order of their commits.** The store has only the newest entry of a key, so a page reports a key
only at the record that wrote this entry. For example, a writer stores head=6, item/7 and head=7. If the page had the
current head at the first record, the watcher would get head=7 before item/7. Leaving the key out there loses nothing,
because its newer record follows.

**When `more` is false, a watcher's copy is the store at one moment.** The page has then reached the end of the log, and
has left out no key. So the watcher has got every changed key at its last record up to that end, and the other keys have
not changed since it took its first cursor. Earlier pages promise nothing, and a transaction may span them.

Under steady writes, some key has always changed again by the time that its entry is read, and `more` would never be
false. So a page that can reach the end of the log is finished in a snapshot of the store, where no entry is newer than
that end. This is also how a watcher gets a key that changes all the time, if all changed keys fit into the page.
`starvation` covers the case that they do not.

**The time of that moment is not earlier than any write in it.** A watcher drops the keys that have expired by this
time. Suppose that `a` expires at second 10, and another process then writes `b`. With a time of 9.9, the copy would
have both keys, although the store never had.

But a later time must not make the watcher drop a key whose renewal is still queued. The feed stores the queued writes
before it reads, say at 9.9, so the keys that expire between then and the newest write are in doubt. The snapshot lists
these keys, and the feed then looks for renewals of only them. If it finds one, the page is no moment, and `more` is
true. Keys that just expire never have that effect, however many there are in a row.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import batched, takewhile
from typing import Final, Protocol, cast

from kvcore.backends.changelog import ChangeLog, HighWatermarks, StoreView, read_expiring, read_in_snapshot
from kvcore.backends.store import Store
from kvcore.backends.transactions import read_versions
from kvcore.config.settings import Settings
from kvcore.errors import CursorExpiredError, outcome_not_applied
from kvcore.model import Entry, version_base, version_ms, version_stamp
from kvcore.node.changes.draft import Draft, PageRequest, SharedPage, as_seen_at, is_newer
from kvcore.node.changes.log import ChangeLogReader
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import PAGE_DEADLINE_S
from kvcore.system.page_size import PageSize, count_fitting

_READ_TARGET_S: Final = 1.0
"""How long one read of entries should take. A long page also starts no further read after this time."""
_MAX_PAGE_BYTES: Final = 2 << 20
"""A page of changes is smaller than a page of keys, because many watchers may get a page at the same moment."""
_MAX_KEYS_PER_READ: Final = 2500
"""SQLite reads on the event loop, so all requests wait during a read."""
_MAX_KEYS_PER_TRANSACTION: Final = 1000
_PAUSE_S: Final = 0.001
"""The pause between the reads of a long page. A small request needs several turns of the event loop."""
_DEADLINES_PER_SNAPSHOT: Final = 3
"""A snapshot gets the time of three calls, because it reads headers, records and entries."""

_Get = Callable[[Sequence[str]], Awaitable[Sequence[Entry | None]]]


class KeyBacklog(Protocol):
    """What the pages need of `kvcore.node.writes.backlog.Backlog`, which itself depends on the feed."""

    may_exist: bool

    async def store_keys(self, keys: Iterable[str]) -> None:
        """Store the accepted writes of these keys."""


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
            start=_MAX_KEYS_PER_READ,
            minimum=1,
            maximum=_MAX_KEYS_PER_READ,
            target_s=_READ_TARGET_S,
            max_latency_s=max(settings.store.deadline_s, PAGE_DEADLINE_S / 2),
            clock=asyncio.get_running_loop().time,
        )

    async def entries(self, keys: Sequence[str]) -> list[Entry | None]:
        """Return the current entries of the keys, or of the first keys if all are too large or too slow for a page.

        An expired entry is returned as a tombstone. Expiry is judged by the time before the store is asked, because the
        key may be renewed while a slow reply is on its way.
        """
        if not keys:
            return []

        now_ms = self._now_ms()
        with outcome_not_applied():
            stored = await self._measure(self._get, keys[: self._read_size.limit])
        sizes = (len(key) + (len(entry.value or b"") if entry else 0) for key, entry in zip(keys, stored, strict=False))
        return [entry and as_seen_at(entry, now_ms) for entry in stored[: count_fitting(sizes, self.page_bytes)]]

    async def read_short(self, requests: Sequence[PageRequest]) -> list[SharedPage | CursorExpiredError | None]:
        """Return a page for each request, all from one snapshot, or None if the page takes more than one read.

        So the watchers that catch up arrive at the same position, and share their next page. Pass the request that is
        furthest behind first: the others then find most of what they need in memory.
        """
        now_ms = self._now_ms()

        async def read_page(
            draft: Draft, view: StoreView, log: ChangeLogReader, get: _Get, watermarks: HighWatermarks
        ) -> SharedPage | CursorExpiredError | None:
            try:
                draft.add_records(await log.read(draft.log_position, watermarks, check_only=draft.is_full))
            except CursorExpiredError as error:
                return error

            if draft.needs_entries and not draft.needs_records(watermarks):
                await self._add_entries(draft, get, watermarks)
            if draft.needs_entries or draft.needs_records(watermarks):
                return None
            return await self._finish(draft, view, watermarks, now_ms)

        async def read_pages(view: StoreView) -> list[SharedPage | CursorExpiredError | None]:
            watermarks = await view.log_watermarks()
            log = self._log.reading_from(_remember(view.log_headers), _remember(view.log_records))
            get = _remember(partial(self._measure, view.get))
            return [await read_page(Draft(each, self.page_bytes), view, log, get, watermarks) for each in requests]

        with outcome_not_applied():
            pages: list[SharedPage | CursorExpiredError | None] = await self._in_snapshot(read_pages)
        return pages

    async def read_long(self, request: PageRequest, watermarks: HighWatermarks) -> SharedPage | CursorExpiredError:
        """Return a page that may take many reads, between which other requests run.

        Only what has changed during these reads is left for the snapshot, which must not pause.
        """
        draft = Draft(request, self.page_bytes)

        async def finish(view: StoreView) -> SharedPage | CursorExpiredError:
            log = self._log.reading_from(view.log_headers, view.log_records)
            end = await view.log_watermarks()
            try:
                await self._fill(draft, log, partial(self._measure, view.get), end, may_pause=False)
            except CursorExpiredError as error:
                return error
            return await self._finish(draft, view, end, now_ms)

        with outcome_not_applied():
            now_ms = self._now_ms()
            await self._fill(draft, self._log, partial(self._measure, self._get), watermarks, may_pause=True)
            if draft.is_full or draft.needs_entries or not draft.log_position.is_end_of(watermarks):
                return draft.finish(watermarks, now_ms)

            now_ms = self._now_ms()
            page: SharedPage | CursorExpiredError = await self._in_snapshot(finish)
        return page

    async def _finish(self, draft: Draft, view: StoreView, watermarks: HighWatermarks, time_ms: int) -> SharedPage:
        """Return the page that ends in a snapshot, with the time of its newest write and the keys that are in doubt."""
        page = draft.finish(watermarks, time_ms)
        if page.more or not page.changes:
            return page

        # A version from a clock that is ahead must not end other keys early.
        newest = max(version_stamp(change.entry.version) for change in page.changes)
        page = page._replace(newest_ms=min(version_ms(newest), self._now_ms()))

        after_ms = draft.request.renewed_until_ms
        if after_ms is None or page.newest_ms <= after_ms:
            return page
        found = await read_expiring(view, after_ms, page.newest_ms)
        return page._replace(expiring=found and {key: found[key] for key in filter(draft.matches, found)})

    async def _fill(
        self, draft: Draft, log: ChangeLogReader, get: _Get, watermarks: HighWatermarks, *, may_pause: bool
    ) -> None:
        """Read until the draft is full or has all changes up to the high watermarks, or until the time is over."""
        now_s = asyncio.get_running_loop().time
        stop_at = now_s() + _READ_TARGET_S

        draft.add_records(await log.read(draft.log_position, watermarks))
        # Records come first, because a later record spares the read of an outdated entry.
        while now_s() < stop_at and (draft.needs_records(watermarks) or draft.needs_entries):
            if may_pause:
                await asyncio.sleep(_PAUSE_S)
            if draft.needs_records(watermarks):
                draft.add_records(await log.read(draft.log_position, watermarks))
            else:
                await self._add_entries(draft, get, watermarks)

        if draft.needs_entries:  # without any entry, the page could not move on
            await self._add_entries(draft, get, watermarks)

    async def _add_entries(self, draft: Draft, get: _Get, watermarks: HighWatermarks) -> None:
        keys = draft.list_unread(self._read_size.limit)
        draft.add_entries(keys, await get(keys), watermarks)

    async def hide_renewed(self, page: SharedPage, backlog: KeyBacklog) -> SharedPage:
        """Store the queued renewals of the page's expired and expiring keys.

        Leave out the expired keys that were renewed. In `expiring`, keep only the keys that may have been.
        """
        if not ((page.expired_keys or page.expiring) and backlog.may_exist):
            return page

        suspects = {*page.expired_keys, *(page.expiring or ())}
        await backlog.store_keys(sorted(suspects))
        current: dict[str, Entry] = {}
        with outcome_not_applied():
            for keys in batched(suspects, _MAX_KEYS_PER_TRANSACTION, strict=False):
                current |= (await read_versions(self._transact, keys)).entries

        # Only unconditional writes are queued, and each of them gives its key a new base. So a counter that starts
        # again right after its expiry does not count.
        expiring = page.expiring and {
            key: version
            for key, version in page.expiring.items()
            if key in current and version_base(current[key].version) > version_base(version)
        }
        expired_keys = current.keys() & page.expired_keys
        renewed_keys = {
            change.key
            for change in page.changes
            if change.key in expired_keys and is_newer(current[change.key], change.entry.version)
        }
        changes = [change for change in page.changes if change.key not in renewed_keys]
        return page._replace(changes=changes, missed_keys=[*page.missed_keys, *sorted(renewed_keys)], expiring=expiring)

    async def _measure(self, get: _Get, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Call `get`, and let its time decide how many keys the next page reads."""
        with self._read_size.measure(len(keys)) as page:
            entries = await get(keys)
            page.size = len(entries)

        if not entries:  # a page without progress would be read again and again
            raise RuntimeError(f"0 results for {len(keys)} items")
        return entries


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
