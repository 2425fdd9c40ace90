"""The change feed of a node: one poller serves all watchers.

In each round, the poller reads the high watermarks of the log. Watchers at the same position share one read: the poller
reads the changed keys from the log, and then the current entries of the keys that any of these watchers wants. Only the
watchers with a matching key wake up.

The feed caches nothing. Every entry that a watcher gets was read after the watcher asked. So a watcher never sees
versions go back, even if its previous request went to another node.

The log has only stored writes. So that watchers do not lag with the workers, the feed stores the accepted writes under
their prefixes once a second. It also stores those of each changed key before it reads the key. Otherwise a key whose
renewal is still queued would be reported as deleted when it expires in the store.
"""

import asyncio
import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from itertools import islice, takewhile
from operator import itemgetter
from typing import Final, Protocol

import msgspec

from kvcore.backends.changelog import HighWatermarks
from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import Store
from kvcore.backends.transactions import read_versions
from kvcore.config.settings import Settings
from kvcore.errors import KvcoreError, outcome_not_applied
from kvcore.model import RESERVED_PREFIX, Entry, Version
from kvcore.node.changes.log import ChangeLogReader, LogEntry, Position
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import PAGE_DEADLINE_S
from kvcore.system.page_size import PageSize
from kvcore.wire.changes import MAX_CHANGES

_POLL_INTERVAL_S: Final = 0.025
"""How often the poller looks for the writes of other processes. It does not poll without watchers."""
_ROUND_DELAY_S: Final = 0.01
_BACKLOG_INTERVAL_S: Final = 1.0
_MAX_READS_PER_ROUND: Final = 3
"""The pages that one round reads. Without this limit, lagging watchers could take all connections to the store."""
_READ_TARGET_S: Final = 1.0
"""How long reading the values of a page should take. The other watchers wait meanwhile."""
_MAX_PAGE_BYTES: Final = 2 << 20
"""A page of changes is smaller than a page of keys, because many watchers may get a page at the same moment."""


class _Backlog(Protocol):
    """What the feed needs of `kvcore.node.writes.backlog.Backlog`, which itself depends on the feed."""

    async def store_keys(self, keys: Iterable[str]) -> None: ...
    async def store_ranges(self, ranges: Sequence[KeyRange]) -> None: ...


class ChangeEvent(msgspec.Struct, frozen=True):
    """A changed key, its current entry, and the position after it.

    `encoded` keeps the event in each format that was sent, so that it is encoded only once for all its watchers.
    """

    key: str
    entry: Entry
    position: Position
    encoded: dict[Hashable, tuple[str, bytes]] = {}


class Page(msgspec.Struct, frozen=True):
    """Changes, the position after them, and whether the log has `more`.

    Only watchers with the same position and the same prefix get the same page. `encoded` keeps its changes in each
    format that was sent, so that the work for each further watcher does not depend on the number of changes.
    """

    changes: Sequence[ChangeEvent]
    position: Position
    more: bool
    encoded: dict[Hashable, Sequence[tuple[str, bytes]]] = {}


class _Watcher(msgspec.Struct, eq=False):
    """A waiting call of `Feed.read`. Its position also advances past changes that do not match its prefix."""

    position: Position | None
    prefix: str
    limit: int
    deadline_at: float
    result: asyncio.Future[Page | Exception] | None

    def resolve(self, result: Page | Exception) -> None:
        if self.result is not None and not self.result.done():
            self.result.set_result(result)
        self.result = None  # the poller keeps the watcher for the whole round, but must not keep its page in memory


class Feed:
    """The changes of a store with the capability CHANGES. `poll` and `follow_backlog` must run in the background."""

    def __init__(self, settings: Settings, store: Tier[Store], metrics: Metrics, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms

        store = store.without_breaker()
        self._log = ChangeLogReader(store)
        self._get = store.guarded("get", store.backend.get, results_for="first", deadline_s=PAGE_DEADLINE_S)
        self._transact = store.guarded("transact", store.backend.transact, deadline_s=PAGE_DEADLINE_S)
        self.page_bytes = min(settings.limits.page_bytes, _MAX_PAGE_BYTES)
        # The log does not have the sizes of values, so only the number of keys can make a slow read smaller.
        self._read_size = PageSize(
            start=MAX_CHANGES,
            minimum=1,
            maximum=MAX_CHANGES,
            target_s=_READ_TARGET_S,
            max_latency_s=max(settings.store.deadline_s, PAGE_DEADLINE_S / 2),
            clock=asyncio.get_running_loop().time,
        )
        self._metrics = metrics.changes

        self._watchers: dict[_Watcher, None] = {}  # an ordered set: the watcher served longest ago is first
        self._wakeup = asyncio.Event()
        self._watermarks = HighWatermarks(epoch=0, numbers=())
        self._log_end = Position((), 0)
        self._live_position: Position | None = None  # the position of the watchers that keep up
        self.is_draining = False

    async def read(self, after: Position | None, prefix: str, *, limit: int = MAX_CHANGES, wait_s: float = 0) -> Page:
        """Return up to `limit` changes of keys with a prefix, and wait up to `wait_s` for one.

        If `after` is None, start now.

        Raises:
            CursorExpiredError: the log does not continue from this position.
            UnavailableError: the store does not respond.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Page | Exception] = loop.create_future()
        watcher = _Watcher(after, prefix, limit, loop.time() + wait_s, future)
        self._watchers[watcher] = None
        # Only a watcher that is up to date, and willing to wait, can be left to the poller's next regular round.
        if not wait_s or after is None or after != self._live_position:
            self._wakeup.set()

        try:
            result = await future
        finally:
            del self._watchers[watcher]

        if isinstance(result, Exception):
            raise result.with_traceback(None)  # many watchers raise the same error
        return result

    async def move_to_present_epoch(self, position: Position) -> Position:
        """Return the position with the same record numbers in the present log, but not beyond the end of that log.

        The numbers may belong to other records by now, so this position does not rule out a gap.

        Raises:
            UnavailableError: the store does not respond.
        """
        watermarks = await self._log.watermarks()
        numbers = tuple(map(min, position.numbers, watermarks.numbers))
        moved = await self._log.position(HighWatermarks(epoch=watermarks.epoch, numbers=numbers))
        return moved._replace(partial=position.partial) if moved.numbers == position.numbers else moved

    def wake(self) -> None:
        """Look for changes now, because this node has written."""
        if self._watchers:
            self._wakeup.set()

    def drain(self) -> None:
        """Stop waiting for changes, because the node shuts down."""
        self.is_draining = True
        self.wake()

    async def entries(self, keys: Sequence[str]) -> list[Entry | None]:
        """Return the current entries of the keys, or of the first keys if all are too large or too slow for a page.

        An expired entry is returned as a tombstone. Expiry is judged by the time before the store is asked, because the
        key may be renewed while a slow reply is on its way.

        Raises:
            UnavailableError: the store does not respond.
        """
        if not keys:
            return []

        keys = keys[: self._read_size.limit]
        now_ms = self._now_ms()
        with outcome_not_applied(), self._read_size.measure(len(keys)) as page:
            stored = await self._get(keys)
            page.size = len(stored)
        entries = [entry if entry is None or entry.is_live(now_ms) else Entry(entry.version) for entry in stored]

        # Cut the list before the entry that overfills the page, but always keep the first entry.
        size_bytes = 0
        for count, (key, entry) in enumerate(zip(keys, entries, strict=False)):
            size_bytes += len(key) + (len(entry.value or b"") if entry else 0)
            if count and size_bytes > self.page_bytes:
                return entries[:count]
        return entries

    async def follow_backlog(self, backlog: _Backlog) -> None:
        """Store the accepted writes that watchers wait for, until cancelled. The watchers get any error."""
        while True:
            await asyncio.sleep(_BACKLOG_INTERVAL_S)  # the cache does not announce accepted writes
            prefixes = _drop_covered({watcher.prefix for watcher in self._watchers})
            try:
                await backlog.store_ranges([KeyRange().with_prefix(prefix) for prefix in prefixes])
            except KvcoreError as error:
                for watcher in self._watchers:
                    watcher.resolve(error)

    async def poll(self, backlog: _Backlog) -> None:
        """Serve watchers, until cancelled."""
        while True:
            with suppress(TimeoutError):
                # `_live_position` stays set until a round finds no watchers. Only then sleep without a timeout.
                is_watched = self._watchers or self._live_position
                async with asyncio.timeout(_POLL_INTERVAL_S if is_watched else None):
                    await self._wakeup.wait()
            self._wakeup.clear()

            # List the watchers before reading the high watermarks. A watcher that arrives later may come from another
            # node with a position beyond these watermarks, and its cursor would look invalid.
            watchers = list(self._watchers)
            try:
                with outcome_not_applied():
                    await self._poll_once(watchers, backlog)
            except Exception as error:  # noqa: BLE001 - each watcher raises it
                for watcher in watchers:
                    watcher.resolve(error)

            # Let the watchers send their pages and ask again, so that they can share the next read.
            await asyncio.sleep(_ROUND_DELAY_S)

    async def _poll_once(self, watchers: Sequence[_Watcher], backlog: _Backlog) -> None:
        """Run one round: find the end of the log, and read pages for some of the watchers behind it."""
        if not watchers:
            self._live_position = None
            return

        watermarks = await self._log.watermarks()
        if watermarks != self._watermarks:
            self._log_end = await self._log.position(watermarks)
            self._watermarks = watermarks

        idle: list[_Watcher] = []
        lagging: dict[tuple[Position, int], list[_Watcher]] = {}  # by position and limit
        for watcher in watchers:
            if watcher.position is None or watcher.position == self._log_end:
                idle.append(watcher)
            else:
                lagging.setdefault((watcher.position, watcher.limit), []).append(watcher)

        # Idle watchers have no changes to get, but their time to wait may be over.
        self._deliver(idle, [], self._log_end)
        # `_live_position` follows the watchers that keep up. If none is left there, it jumps to the end of the log.
        if (self._live_position, MAX_CHANGES) not in lagging:
            self._live_position = self._log_end

        # Prefer the watchers that are nearest to the end of the log. But use one read for the watcher that has waited
        # longest, so that no watcher starves.
        # A group is a position and a limit. The higher the sum of its record numbers, the nearer it is to the end.
        nearest = sorted(lagging, key=lambda group: (sum(group[0].numbers), group[1]), reverse=True)
        longest_waiting = islice(lagging, 1)
        groups = list(dict.fromkeys([*longest_waiting, *nearest]))
        if len(groups) > _MAX_READS_PER_ROUND:
            self._wakeup.set()
        await asyncio.gather(*(self._serve(lagging[group], *group, backlog) for group in groups[:_MAX_READS_PER_ROUND]))

    async def _serve(self, watchers: Sequence[_Watcher], after: Position, limit: int, backlog: _Backlog) -> None:
        """Read one page for the watchers at a position."""
        prefixes = {watcher.prefix for watcher in watchers}
        try:
            with outcome_not_applied():
                matches, last_read = _filter_by_prefix(await self._log.read(after, self._watermarks), prefixes, limit)
            keys = list(dict.fromkeys(log_entry.key for log_entry in matches))
            await backlog.store_keys(keys)
            entries = dict(zip(keys, await self.entries(keys), strict=False))
            purged = await self._read_purged([key for key, entry in entries.items() if entry is None])
        except KvcoreError as error:
            for watcher in watchers:
                watcher.resolve(error)
            return

        if len(entries) < len(keys):  # the page is full
            matches = list(takewhile(lambda log_entry: log_entry.key in entries, matches))
            last_read = matches[-1]

        position = self._log_end if last_read is None else last_read.position
        are_keeping_up = after == self._live_position and limit == MAX_CHANGES
        if are_keeping_up and last_read is not None:  # only their delay says how fast the feed is
            self._live_position = position
            oldest = matches[0] if matches else last_read
            self._metrics.delay.observe(max(0.0, time.time() - oldest.at_us / 1e6))

        # Report each key once, at its last place in this page. A key whose row was purged is reported as deleted.
        newest = {log_entry.key: log_entry for log_entry in matches}
        entries |= {key: Entry(max(purge_horizon, newest[key].version)) for key, purge_horizon in purged.items()}
        changes = []
        for log_entry in matches:
            # A purged key that was created again between the two reads has no entry here. A later record reports it.
            entry = entries[log_entry.key] if log_entry is newest[log_entry.key] else None
            if entry:
                changes.append(ChangeEvent(log_entry.key, entry, log_entry.position))

        self._deliver(watchers, changes, position)

        # Let the other watchers go first in the next round, and start that round soon if the log has more.
        for watcher in watchers:
            if watcher in self._watchers:
                self._watchers[watcher] = self._watchers.pop(watcher)  # move it to the end
        if position != self._log_end:
            self._wakeup.set()

    async def _read_purged(self, keys: Sequence[str]) -> dict[str, Version]:
        """Return the purge horizon for each key that still has no row.

        The horizon serves as the version of the key's deletion. The version in the log can be too low: a watcher may
        have seen the tombstone with version 8 before the purge, and then reach the record of version 5.
        """
        if not keys:
            return {}

        with outcome_not_applied():
            snapshot = await read_versions(self._transact, keys)
        return {key: snapshot.purge_horizon for key in keys if key not in snapshot.entries}

    def _deliver(self, watchers: Sequence[_Watcher], changes: Sequence[ChangeEvent], position: Position) -> None:
        """Move watchers to a position. Wake the watchers that match a change, or whose time is over."""
        by_prefix = _group_by_prefix(changes, {watcher.prefix for watcher in watchers}) if changes else {}
        now_s = asyncio.get_running_loop().time()

        due: dict[str, list[_Watcher]] = {}
        for watcher in watchers:
            watcher.position = position
            if watcher.prefix in by_prefix or watcher.deadline_at <= now_s or self.is_draining:
                due.setdefault(watcher.prefix, []).append(watcher)

        # The watchers of a page run one after the other. So the part of a page that does not fit into the memory budget
        # is freed before the next page is encoded.
        for prefix, sharers in due.items():
            page = Page(by_prefix.get(prefix, ()), position, more=position != self._log_end)
            for watcher in sharers:
                watcher.resolve(page)


def _drop_covered(prefixes: Iterable[str]) -> list[str]:
    """Sort prefixes, and drop those that a shorter prefix covers: with `a/`, the prefix `a/b/` adds nothing."""
    shortest: list[str] = []
    for prefix in sorted(prefixes):
        if not (shortest and prefix.startswith(shortest[-1])):
            shortest.append(prefix)
    return shortest


# The next two functions search sorted lists. Trying each prefix on each key would let one client with many different
# prefixes take seconds in every round.


def _filter_by_prefix(
    log: Iterable[LogEntry], prefixes: set[str], limit: int
) -> tuple[list[LogEntry], LogEntry | None]:
    """Return up to `limit` keys that have one of the prefixes, and the last key that was read."""
    # No prefix here begins with another, so a key can only match the last prefix that sorts before it.
    shortest = _drop_covered(prefixes)

    matches: list[LogEntry] = []
    log_entry = None
    for log_entry in log:
        # Watchers never see the rows of the history.
        if log_entry.key >= RESERVED_PREFIX:
            continue
        index = bisect_right(shortest, log_entry.key)
        if index > 0 and log_entry.key.startswith(shortest[index - 1]):
            matches.append(log_entry)
            if len(matches) == limit:
                break
    return matches, log_entry


def _group_by_prefix(changes: Sequence[ChangeEvent], prefixes: set[str]) -> dict[str, list[ChangeEvent]]:
    """Return the changes for each prefix that has any, in their order."""
    # Sort by key, so that the keys with a prefix form one slice. `order` leads back to the positions in `changes`.
    order = sorted(range(len(changes)), key=lambda index: changes[index].key)
    keys = [changes[index].key for index in order]

    groups: dict[str, list[ChangeEvent]] = {}
    for prefix in prefixes:
        start = bisect_left(keys, prefix)
        if start < len(keys) and keys[start].startswith(prefix):
            cut_to_prefix_length = itemgetter(slice(len(prefix)))
            stop = bisect_right(keys, prefix, start, key=cut_to_prefix_length)
            groups[prefix] = [changes[index] for index in sorted(order[start:stop])]
    return groups
