"""The change feed of a node: one poller serves all watchers.

In each round, the poller reads the high watermarks of the log. Watchers at the same position share one page, which has
the changes that any of them wants. Only the watchers with a matching key wake up. `pages` says what a page promises.

A round reads only short pages, so that the watchers that keep up never wait for long. Longer pages are read beside the
rounds, two at a time.

The feed caches nothing. Every entry that a watcher gets was read after the watcher asked. So a watcher never sees
versions go back, even if its previous request went to another node.

The log has only stored writes. So that watchers do not lag with the workers, the feed stores the accepted writes under
their prefixes once a second. It also stores those of each expired key before it reports the expiry, because a
renewal may still be queued.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from operator import attrgetter
from random import Random
from typing import Final, Protocol

from kvcore.backends.changelog import HighWatermarks
from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import Store
from kvcore.config.settings import Settings
from kvcore.errors import DamagedStoreError, KvcoreError, outcome_not_applied, unwrap
from kvcore.model import Entry
from kvcore.node.changes.draft import SharedPage, drop_covered
from kvcore.node.changes.listings import SharedListings
from kvcore.node.changes.log import ChangeLogReader, Position
from kvcore.node.changes.pages import KeyBacklog, PageReader
from kvcore.node.changes.watchers import Group, Page, StoredBacklog, Watcher, deliver
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.tier import Tier
from kvcore.wire.changes import MAX_CHANGES

_POLL_INTERVAL_S: Final = 0.025
"""How often the poller looks for the writes of other processes. It does not poll without watchers."""
_ROUND_DELAY_S: Final = 0.01
_BACKLOG_INTERVAL_S: Final = 1.0
_MAX_READS_PER_ROUND: Final = 3
"""The short pages that one round reads. The watchers that keep up wait for all of them."""
_MAX_DELAY_S: Final = 2.0
"""A watcher that has not had its turn this long after its wait gets an empty page, before its client gives up."""

_Reader = Callable[[Sequence[Group]], Group]
"""A reader of long pages, which is known by how it chooses its next group."""


class _Backlog(KeyBacklog, Protocol):
    """What the feed needs of `kvcore.node.writes.backlog.Backlog`, which itself depends on the feed."""

    may_lag: bool

    async def store_ranges(self, ranges: Sequence[KeyRange]) -> None: ...


class Feed:
    """The changes of a store with the capability CHANGES. `poll` and `follow_backlog` must run in the background."""

    def __init__(self, settings: Settings, store: Tier[Store], metrics: Metrics, now_ms: Callable[[], int]) -> None:
        store = store.without_breaker()
        self._log = ChangeLogReader(store)
        self._pages = PageReader(settings, store, self._log, now_ms)
        self.page_bytes = self._pages.page_bytes
        self.now_ms = now_ms
        self.listings = SharedListings()
        self._metrics = metrics.changes

        self._watchers: dict[Watcher, None] = {}  # an ordered set: the watcher served longest ago is first
        self._wakeup = asyncio.Event()
        self._watermarks = HighWatermarks(epoch=0, numbers=())
        self._log_end = Position((), 0)  # the position at `_watermarks`
        self._live_position: Position | None = None  # the position of the watchers that keep up
        self._stored_backlog = StoredBacklog(0, ())
        self._chance = Random(0)  # noqa: S311 - not a secret
        self._busy_readers: set[_Reader] = set()
        self.is_draining = False

    async def read(
        self,
        after: Position | None,
        prefix: str,
        *,
        limit: int = MAX_CHANGES,
        values: bool = True,
        wait_s: float = 0,
        renewed_until_ms: int | None = None,
    ) -> Page:
        """Return up to `limit` changes of keys with a prefix, and wait up to `wait_s` for one.

        If `after` is None, start now. With a `limit` of 0, only check the position. For `renewed_until_ms`, see
        `Watcher`.

        Raises:
            CursorExpiredError: the log does not continue from this position.
            UnavailableError: the store does not respond.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Page | Exception] = loop.create_future()
        watcher = Watcher(after, prefix, limit, values, loop.time() + wait_s, future, renewed_until_ms)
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
        numbers = tuple(map(min, position.numbers, watermarks.numbers, strict=False))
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

        Raises:
            UnavailableError: the store does not respond.
        """
        return await self._pages.entries(keys)

    async def follow_backlog(self, backlog: _Backlog) -> None:
        """Store the accepted writes that watchers wait for, until cancelled. The watchers get any error."""
        while True:
            await asyncio.sleep(_BACKLOG_INTERVAL_S)  # the cache does not announce accepted writes
            prefixes = {watcher.prefix for watcher in self._watchers}
            stored = StoredBacklog(self.now_ms(), prefixes)
            try:
                await backlog.store_ranges([KeyRange().with_prefix(prefix) for prefix in drop_covered(prefixes)])
                self._stored_backlog = stored
            except KvcoreError as error:
                for watcher in self._watchers:
                    watcher.resolve(error)

    async def poll(self, backlog: _Backlog) -> None:
        """Serve watchers, until cancelled."""
        async with asyncio.TaskGroup() as long_reads:
            while True:
                with suppress(TimeoutError):
                    # `_live_position` stays set until a round finds no watchers. Only then sleep without a timeout.
                    is_watched = self._watchers or self._live_position
                    async with asyncio.timeout(_POLL_INTERVAL_S if is_watched else None):
                        await self._wakeup.wait()
                self._wakeup.clear()

                # List the watchers before reading the high watermarks. A watcher that arrives later may come from
                # another node with a position beyond these watermarks, and its cursor would look invalid.
                watchers = [watcher for watcher in self._watchers if not watcher.is_being_served]
                try:
                    with outcome_not_applied():
                        await self._poll_once(watchers, backlog, long_reads)
                except Exception as error:  # noqa: BLE001 - each watcher raises it
                    for watcher in watchers:
                        watcher.resolve(error)

                # Let the watchers send their pages and ask again, so that they can share the next read.
                await asyncio.sleep(_ROUND_DELAY_S)

    async def _poll_once(self, watchers: Sequence[Watcher], backlog: _Backlog, long_reads: asyncio.TaskGroup) -> None:
        """Run one round: find the end of the log, and read pages for some of the watchers behind it."""
        if not watchers:
            self._live_position = None
            return

        now_ms = self.now_ms()
        stored = self._stored_backlog if backlog.may_lag else None
        watermarks = await self._log.watermarks()
        log_end = await self._find_log_end(watermarks, watchers)

        idle: list[Watcher] = []
        lagging: dict[tuple[Position, int, int], list[Watcher]] = {}
        for watcher in watchers:
            if watcher.position is None or watcher.position == log_end:
                idle.append(watcher)
            else:
                lagging.setdefault((watcher.position, watcher.limit, watcher.lane), []).append(watcher)
        groups = [
            Group(position, limit, sharers, is_keeping_up=(position, limit) == (self._live_position, MAX_CHANGES))
            for (position, limit, _), sharers in lagging.items()
        ]

        # Idle watchers have no changes to get, but their time to wait may be over.
        deliver(idle, SharedPage([], self._log_end, self._watermarks, now_ms), stored, wake_all=self.is_draining)
        # `_live_position` follows the watchers that keep up. If none is left there, it jumps to the end of the log.
        if not any(group.is_keeping_up for group in groups):
            self._live_position = log_end

        near: list[Group] = []
        far: list[Group] = []
        for group in groups:
            is_far = not group.position.is_near(watermarks) or any(each.needs_long_page for each in group.watchers)
            (far if is_far and group.limit else near).append(group)

        for reader, group in self._assign_readers(far):
            long_reads.create_task(self._serve_far(reader, group, watermarks, backlog, stored))
        if len(near) > _MAX_READS_PER_ROUND:
            self._wakeup.set()
        if near:
            await self._serve_near(_choose_groups(near), backlog, stored)

    def _assign_readers(self, groups: list[Group]) -> Iterator[tuple[_Reader, Group]]:
        """Yield a group for each reader of long pages that is free."""
        for reader in (self._choose_nearest, self._choose_by_chance):
            if groups and reader not in self._busy_readers:
                group = reader(groups)
                groups.remove(group)
                self._busy_readers.add(reader)
                for watcher in group.watchers:
                    watcher.is_being_served = True
                yield reader, group

        late_at = asyncio.get_running_loop().time() - _MAX_DELAY_S
        for group in groups:
            for watcher in group.watchers:
                if watcher.deadline_at <= late_at or self.is_draining:
                    watcher.resolve(Page((), group.position, more=True, missed_keys=watcher.missed_keys))

    def _choose_nearest(self, groups: Sequence[Group]) -> Group:
        """Prefer the group that is nearest to the end of the log, because it soon needs no long pages any more."""
        return max(groups, key=attrgetter("rank"))

    def _choose_by_chance(self, groups: Sequence[Group]) -> Group:
        """Give every group its turn. An order would not, because a watcher loses its place with each empty page."""
        return self._chance.choice(groups)

    async def _find_log_end(self, watermarks: HighWatermarks, watchers: Sequence[Watcher]) -> Position | None:
        """Return the position at the high watermarks. Return None if that takes a read, and no watcher can be there."""
        if watermarks != self._watermarks:
            positions = {watcher.position for watcher in watchers}
            if not any(position is None or position.is_end_of(watermarks) for position in positions):
                return None

            self._log_end = await self._log.position(watermarks)
            self._watermarks = watermarks
        return self._log_end

    async def _serve_far(
        self, reader: _Reader, group: Group, watermarks: HighWatermarks, backlog: _Backlog, stored: StoredBacklog | None
    ) -> None:
        """Read a long page."""
        try:
            page = await self._pages.read_long(group.build_request(stored), watermarks)
            await self._hand_out(group, page, backlog, stored)
        except Exception as error:  # noqa: BLE001 - each watcher raises it
            group.fail(error)
        finally:
            for watcher in group.watchers:
                watcher.is_being_served = False
            self._busy_readers.remove(reader)
            self._wakeup.set()

    async def _serve_near(self, groups: Sequence[Group], backlog: _Backlog, stored: StoredBacklog | None) -> None:
        """Read a short page for each group."""
        pages: Sequence[SharedPage | KvcoreError | None]
        try:
            pages = await self._pages.read_short([group.build_request(stored) for group in groups])
        except KvcoreError as error:
            if isinstance(error, DamagedStoreError) and len(groups) > 1:  # the other groups may need no damaged key
                for group in groups:
                    await self._serve_near([group], backlog, stored)
                return
            pages = [error] * len(groups)

        for group, page in zip(groups, pages, strict=True):
            if page is not None:
                await self._hand_out(group, page, backlog, stored)
                continue

            for watcher in group.watchers:
                watcher.needs_long_page = True
            self._wakeup.set()

    async def _hand_out(
        self, group: Group, page: SharedPage | KvcoreError, backlog: _Backlog, stored: StoredBacklog | None
    ) -> None:
        """Give a page or an error to the watchers of a group."""
        try:
            page = unwrap(page)
            if group.split(page):
                self._wakeup.set()
                return
            page = await self._pages.hide_renewed(page, backlog)
        except KvcoreError as error:
            group.fail(error)
            return

        if not page.more:  # the next round need not look up this position
            self._watermarks = page.watermarks
            self._log_end = page.position

        if group.is_keeping_up and page.oldest_at_us is not None:  # only their delay says how fast the feed is
            self._metrics.delay.observe(max(0.0, time.time() - page.oldest_at_us / 1e6))
        if group.is_keeping_up or (self._live_position is None and not page.more):
            self._live_position = page.position

        deliver(group.watchers, page, stored, wake_all=self.is_draining)

        # Let the other watchers go first in the next round, and start that round soon if the log has more.
        for watcher in group.watchers:
            watcher.lane = 0
            watcher.needs_long_page = False
            if watcher in self._watchers:
                self._watchers[watcher] = self._watchers.pop(watcher)  # move it to the end
        if page.more:
            self._wakeup.set()


def _choose_groups(groups: Sequence[Group]) -> list[Group]:
    """Return the groups that this round serves, the one that is furthest behind first.

    Prefer the watchers that are nearest to the end of the log. But use one read for the group that has waited longest,
    which is the first, so that every group has its turn.
    """
    nearest = sorted(groups[1:], key=attrgetter("rank"), reverse=True)
    return sorted([groups[0], *nearest[: _MAX_READS_PER_ROUND - 1]], key=attrgetter("rank"))
