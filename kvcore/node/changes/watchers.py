"""The waiting watchers of a node, the groups in which they share a page, and the part of it that each one gets."""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Container, Hashable, Sequence
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple

import msgspec

from kvcore.node.changes.draft import ChangeEvent, PageRequest, SharedPage
from kvcore.node.changes.log import Position

_SEARCH_S: Final = 0.5
"""How long a watcher's call may go on beyond its wait, while the log has more, but nothing for that watcher."""
MAX_MISSED_KEYS: Final = 32
"""The size of the sample in a cursor: see `starvation`."""
_FEW_PREFIXES: Final = 4
"""The watchers of up to so many prefixes never share a full page. See `Group.split`."""


class Page(msgspec.Struct, frozen=True):
    """Changes, and the position after them. Unless there are `more`, the watcher's copy is the store at one moment.

    Only watchers with the same position and the same prefix get the same page.

    Attributes:
        time_ms: Unless there are `more`, the copy has the renewal of every key that would expire by this time, and none
            of the changes is later. It can be 0.
        log_end: The `Position.progress` at the end of the log.
        missed_keys: A sample of the keys that are left out because they have changed again.
        encoded: The changes in each format that was sent, so that the work for each further watcher does not depend on
            the number of changes.
    """

    changes: Sequence[ChangeEvent]
    position: Position
    more: bool
    time_ms: int = 0
    log_end: int = 0
    missed_keys: tuple[str, ...] = ()
    encoded: dict[Hashable, Sequence[tuple[str, bytes]]] = {}


class Watcher(msgspec.Struct, eq=False):
    """A waiting call of `Feed.read`. Its position also advances past changes that do not match its prefix.

    Attributes:
        renewed_until_ms: A key with its prefix that expires by this time has no renewal in the queue. It is None if the
            caller does not use `Page.time_ms`.
        missed_keys: A sample of the keys that it has missed during this call.
        lane: Watchers share a page only within a lane. See `Group.split`.
        needs_long_page: A short page was not enough.
        is_being_served: Its long page is being read.
    """

    position: Position | None
    prefix: str
    limit: int
    values: bool
    deadline_at: float
    result: asyncio.Future[Page | Exception] | None
    renewed_until_ms: int | None = None
    missed_keys: tuple[str, ...] = ()
    lane: int = 0
    needs_long_page: bool = False
    is_being_served: bool = False

    def resolve(self, result: Page | Exception) -> None:
        """End the call, unless it has ended."""
        if self.result is not None and not self.result.done():
            self.result.set_result(result)
        self.result = None  # the poller keeps the watcher for the whole round, but must not keep its page in memory


class StoredBacklog(NamedTuple):
    """The store has all writes under these prefixes that were accepted before `time_ms`."""

    time_ms: int
    prefixes: Container[str]

    def get_time_ms(self, prefix: str) -> int:
        """Return the time up to which the accepted writes under a prefix are stored, or 0."""
        return self.time_ms if prefix in self.prefixes else 0


class Group(NamedTuple):
    """The watchers that share a page, because they have the same position, limit and lane."""

    position: Position
    limit: int
    watchers: list[Watcher]
    is_keeping_up: bool

    @property
    def rank(self) -> tuple[int, int]:
        """Higher for a group that is nearer to the end of the log."""
        return self.position.progress, self.limit

    def build_request(self, stored: StoredBacklog | None) -> PageRequest:
        """Return what the watchers want together. For `stored`, see `deliver`."""
        prefixes = {watcher.prefix for watcher in self.watchers}
        values = any(watcher.values for watcher in self.watchers)
        if stored is None:
            return PageRequest(self.position, self.limit, prefixes, values)

        times_ms = (
            max(watcher.renewed_until_ms, stored.get_time_ms(watcher.prefix))
            for watcher in self.watchers
            if watcher.renewed_until_ms is not None
        )
        return PageRequest(self.position, self.limit, prefixes, values, min(times_ms, default=None))

    def fail(self, error: Exception) -> None:
        """Let each watcher raise an error."""
        for watcher in self.watchers:
            watcher.resolve(error)

    def split(self, page: SharedPage) -> bool:
        """If the watchers use up each other's page, divide them into two lanes, and return True.

        Each lane reads the log again. So watchers of many prefixes go on sharing while they miss no keys.
        """
        kinds = sorted({(watcher.prefix, watcher.values) for watcher in self.watchers}) if page.is_full else []
        if len(kinds) < 2 or not self.limit or (len(kinds) > _FEW_PREFIXES and not page.missed_keys):
            return False

        middle = kinds[len(kinds) // 2]
        for watcher in self.watchers:
            watcher.lane = 2 * watcher.lane + (1 if (watcher.prefix, watcher.values) < middle else 2)
        return True


def deliver(watchers: Sequence[Watcher], shared: SharedPage, stored: StoredBacklog | None, *, wake_all: bool) -> None:
    """Move watchers to the end of a page. Wake the watchers that match a change, or whose time is over.

    `stored` is from before the page was read. It is None if no writes can be queued.
    """
    more = shared.more
    prefixes = {watcher.prefix for watcher in watchers} if shared.changes or more else set()
    changes = _group_by_prefix(shared.changes, attrgetter("key"), prefixes)
    missed_keys = _group_by_prefix(shared.missed_keys, str, prefixes)
    doubtful = prefixes if shared.expiring is None else _group_by_prefix(list(shared.expiring), str, prefixes)
    due_at = asyncio.get_running_loop().time() - (_SEARCH_S if more else 0)

    due: dict[tuple[str, tuple[str, ...]], list[Watcher]] = {}
    for watcher in watchers:
        watcher.position = shared.position
        if watcher.renewed_until_ms and watcher.prefix not in doubtful:  # so that the next page checks only later keys
            watcher.renewed_until_ms = max(watcher.renewed_until_ms, shared.newest_ms)
        if watcher.prefix in missed_keys:
            watcher.missed_keys = tuple(missed_keys[watcher.prefix][:MAX_MISSED_KEYS])
        if watcher.prefix in changes or watcher.deadline_at <= due_at or not watcher.limit or wake_all:
            due.setdefault((watcher.prefix, watcher.missed_keys), []).append(watcher)

    # The watchers of a page run one after the other. So the part of a page that does not fit into the memory budget is
    # freed before the next page is encoded.
    log_end = sum(shared.watermarks.numbers)
    for (prefix, sample), sharers in due.items():
        own_changes = changes.get(prefix, ())
        arrived = {change.key for change in own_changes} if sample else ()
        missing = tuple(key for key in sample if key not in arrived)
        time_ms = shared.time_ms if stored is None else stored.get_time_ms(prefix)
        is_in_doubt = prefix in doubtful
        if not is_in_doubt:
            time_ms = max(time_ms, shared.newest_ms)

        has_later_writes = is_in_doubt and bool(own_changes)
        page = Page(own_changes, shared.position, more or has_later_writes, time_ms, log_end, missing)
        for watcher in sharers:
            watcher.resolve(page)


def _group_by_prefix[T](items: Sequence[T], get_key: Callable[[T], str], prefixes: set[str]) -> dict[str, list[T]]:
    """Return the items for each prefix that has any, in their order, without trying each prefix on each key."""
    if not items:
        return {}

    # Sort by key, so that the keys with a prefix form one slice. `order` leads back to the positions in `items`.
    unsorted_keys = list(map(get_key, items))
    order = sorted(range(len(items)), key=unsorted_keys.__getitem__)
    keys = [unsorted_keys[index] for index in order]

    groups: dict[str, list[T]] = {}
    for prefix in prefixes:
        start = bisect_left(keys, prefix)
        if start < len(keys) and keys[start].startswith(prefix):
            cut_to_prefix_length = itemgetter(slice(len(prefix)))
            stop = bisect_right(keys, prefix, start, key=cut_to_prefix_length)
            groups[prefix] = [items[index] for index in sorted(order[start:stop])]
    return groups
