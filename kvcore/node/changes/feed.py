"""The change feed of a node: one poller serves all watchers.

In each round, the poller reads the high watermarks of the log. Watchers at the same position share one page, which has
the changes that any of them wants. Only the watchers with a matching key wake up. `pages` says what a page promises.

The feed caches nothing. Every entry that a watcher gets was read after the watcher asked. So a watcher never sees
versions go back, even if its previous request went to another node.

The log has only stored writes. So that watchers do not lag with the workers, the feed stores the accepted writes under
their prefixes once a second. It also stores those of each expired key before it reports the expiry, because a
renewal may still be queued.
"""

import asyncio
import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from itertools import chain, islice
from operator import itemgetter
from typing import Final, NamedTuple, Protocol

import msgspec

from kvcore.backends.changelog import HighWatermarks
from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import Store
from kvcore.config.settings import Settings
from kvcore.errors import DamagedStoreError, KvcoreError, outcome_not_applied, unwrap
from kvcore.model import Entry
from kvcore.node.changes.log import ChangeLogReader, Position
from kvcore.node.changes.pages import ChangeEvent, KeyBacklog, PageReader, PageRequest, SharedPage, drop_covered
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.tier import Tier
from kvcore.wire.changes import MAX_CHANGES

_POLL_INTERVAL_S: Final = 0.025
"""How often the poller looks for the writes of other processes. It does not poll without watchers."""
_ROUND_DELAY_S: Final = 0.01
_BACKLOG_INTERVAL_S: Final = 1.0
_MAX_READS_PER_ROUND: Final = 3
"""The pages that one round reads. Without this limit, lagging watchers could take all connections to the store."""


class _Backlog(KeyBacklog, Protocol):
    """What the feed needs of `kvcore.node.writes.backlog.Backlog`, which itself depends on the feed."""

    async def store_ranges(self, ranges: Sequence[KeyRange]) -> None: ...


class Page(msgspec.Struct, frozen=True):
    """Changes, and the position after them. Unless there are `more`, the watcher's copy is the store at one moment.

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


class _Group(NamedTuple):
    """The watchers that share a page, because they have the same position and the same limit."""

    request: PageRequest
    watchers: Sequence[_Watcher]

    def fail(self, error: Exception) -> None:
        for watcher in self.watchers:
            watcher.resolve(error)


class Feed:
    """The changes of a store with the capability CHANGES. `poll` and `follow_backlog` must run in the background."""

    def __init__(self, settings: Settings, store: Tier[Store], metrics: Metrics, now_ms: Callable[[], int]) -> None:
        store = store.without_breaker()
        self._log = ChangeLogReader(store)
        self._pages = PageReader(settings, store, self._log, now_ms)
        self.page_bytes = self._pages.page_bytes
        self._metrics = metrics.changes

        self._watchers: dict[_Watcher, None] = {}  # an ordered set: the watcher served longest ago is first
        self._wakeup = asyncio.Event()
        self._watermarks = HighWatermarks(epoch=0, numbers=())
        self._log_end = Position((), 0)  # the position at `_watermarks`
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
            prefixes = drop_covered({watcher.prefix for watcher in self._watchers})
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
        log_end = await self._find_log_end(watermarks, watchers)

        idle: list[_Watcher] = []
        lagging: dict[tuple[Position, int], list[_Watcher]] = {}  # by position and limit
        for watcher in watchers:
            if watcher.position is None or watcher.position == log_end:
                idle.append(watcher)
            else:
                lagging.setdefault((watcher.position, watcher.limit), []).append(watcher)

        # Idle watchers have no changes to get, but their time to wait may be over.
        self._deliver(idle, [], self._log_end, more=False)
        # `_live_position` follows the watchers that keep up. If none is left there, it jumps to the end of the log.
        if (self._live_position, MAX_CHANGES) not in lagging:
            self._live_position = log_end
        if len(lagging) > _MAX_READS_PER_ROUND:
            self._wakeup.set()

        near: list[_Group] = []
        reads = []
        for group in _choose_groups(lagging):
            if group.request.after.is_near(watermarks):
                near.append(group)
            else:
                reads.append(self._serve_far(group, watermarks, backlog))
        if near:
            reads.append(self._serve_near(near, backlog))
        await asyncio.gather(*reads)

    async def _find_log_end(self, watermarks: HighWatermarks, watchers: Sequence[_Watcher]) -> Position | None:
        """Return the position at the high watermarks. Return None if that takes a read, and no watcher can be there."""
        if watermarks != self._watermarks:
            positions = {watcher.position for watcher in watchers}
            if not any(position is None or position.is_end_of(watermarks) for position in positions):
                return None

            self._log_end = await self._log.position(watermarks)
            self._watermarks = watermarks
        return self._log_end

    async def _serve_far(self, group: _Group, watermarks: HighWatermarks, backlog: _Backlog) -> None:
        """Read one page for watchers that cannot catch up in this round."""
        try:
            page = await self._pages.read(group.request, watermarks)
        except KvcoreError as error:
            group.fail(error)
        else:
            await self._hand_out(group, page, backlog)

    async def _serve_near(self, groups: Sequence[_Group], backlog: _Backlog) -> None:
        """Read one page for each group that may catch up in this round."""
        pages: Sequence[SharedPage | KvcoreError]
        try:
            pages = await self._pages.read_in_snapshot([group.request for group in groups])
        except KvcoreError as error:
            if isinstance(error, DamagedStoreError) and len(groups) > 1:  # the other groups may need no damaged key
                for group in groups:
                    await self._serve_near([group], backlog)
                return
            pages = [error] * len(groups)

        for group, page in zip(groups, pages, strict=True):
            await self._hand_out(group, page, backlog)

    async def _hand_out(self, group: _Group, page: SharedPage | KvcoreError, backlog: _Backlog) -> None:
        """Give a page or an error to the watchers of a group."""
        try:
            page = await self._pages.hide_renewed(unwrap(page), backlog)
        except KvcoreError as error:
            group.fail(error)
            return

        if not page.more:  # the next round need not look up this position
            self._watermarks = page.watermarks
            self._log_end = page.position

        are_keeping_up = group.request.after == self._live_position and group.request.limit == MAX_CHANGES
        if are_keeping_up and page.oldest_at_us is not None:  # only their delay says how fast the feed is
            self._metrics.delay.observe(max(0.0, time.time() - page.oldest_at_us / 1e6))
        if are_keeping_up or (self._live_position is None and not page.more):
            self._live_position = page.position

        self._deliver(group.watchers, page.changes, page.position, more=page.more)

        # Let the other watchers go first in the next round, and start that round soon if the log has more.
        for watcher in group.watchers:
            if watcher in self._watchers:
                self._watchers[watcher] = self._watchers.pop(watcher)  # move it to the end
        if page.more:
            self._wakeup.set()

    def _deliver(
        self, watchers: Sequence[_Watcher], changes: Sequence[ChangeEvent], position: Position, *, more: bool
    ) -> None:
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
            page = Page(by_prefix.get(prefix, ()), position, more)
            for watcher in sharers:
                watcher.resolve(page)


def _choose_groups(lagging: dict[tuple[Position, int], list[_Watcher]]) -> list[_Group]:
    """Return the groups that this round serves, the one that is furthest behind first.

    Prefer the watchers that are nearest to the end of the log. But use one read for the watcher that has waited
    longest, so that no watcher starves.
    """

    def get_progress(position_and_limit: tuple[Position, int]) -> tuple[int, int]:
        position, limit = position_and_limit
        return sum(position.numbers), limit

    longest_waiting = islice(lagging, 1)
    nearest = sorted(lagging, key=get_progress, reverse=True)
    chosen = islice(dict.fromkeys(chain(longest_waiting, nearest)), _MAX_READS_PER_ROUND)

    groups = []
    for position, limit in sorted(chosen, key=get_progress):
        watchers = lagging[position, limit]
        groups.append(_Group(PageRequest(position, limit, {watcher.prefix for watcher in watchers}), watchers))
    return groups


def _group_by_prefix(changes: Sequence[ChangeEvent], prefixes: set[str]) -> dict[str, list[ChangeEvent]]:
    """Return the changes for each prefix that has any, in their order, without trying each prefix on each key."""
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
