"""The change feed of a node: one poller serves all watchers.

In each round, the poller asks the store where its log ends. Watchers at the same position share one read: first the keys from
the log, then the current entries of those keys that one of them wants. Only watchers with a match wake up.

Nothing is kept for later. Every entry that a watcher gets was read after it asked, so versions cannot go back, even if the
watcher comes from another node.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice, takewhile
from typing import Final

import msgspec

from kvcore.backends import LogEnds, Store
from kvcore.config.settings import Settings
from kvcore.errors import KvcoreError, Reading, UnavailableError
from kvcore.model import Entry
from kvcore.node.changelog import DEADLINE_S, Log, Logged, Position
from kvcore.node.metrics import Metrics
from kvcore.node.tiers import Tier, complete
from kvcore.wire.changes import MAX_CHANGES

__all__ = ("Changed", "Feed", "Page")

logger = logging.getLogger(__name__)

_POLL_S: Final = 0.025
"""How often the poller looks for the writes of other processes. Without watchers, it does not."""
_PAUSE_S: Final = 0.01
_READS: Final = 3
"""Reads in one round. Further watchers that are behind take turns, so they cannot take all connections to the store."""
_PAGE_BYTES: Final = 2 << 20
"""Less than for a listing, because each watcher needs a copy of the page at the same moment."""
_TRIM_S: Final = 60.0


class Changed(msgspec.Struct, frozen=True):
    """A changed key, its current entry, and the position after it. Its watchers share their encodings in `encoded`."""

    key: str
    entry: Entry
    position: Position
    encoded: dict[bool, tuple[str, bytes]] = {}


class Page(msgspec.Struct, frozen=True):
    """Changes, the position after them, and whether the log has `more`."""

    changes: Sequence[Changed]
    position: Position
    more: bool


class _Watcher(msgspec.Struct, eq=False):
    """A call of `Feed.read` that waits. Its position moves on while only other keys change."""

    position: Position | None
    prefix: str
    limit: int
    until_s: float
    result: asyncio.Future[Page | Exception]

    def answer(self, result: Page | Exception) -> None:
        if not self.result.done():
            self.result.set_result(result)


class Feed:
    """The changes of a store with the ability CHANGES. `poll` and `trim` must run in the background."""

    def __init__(self, settings: Settings, store: Tier[Store], metrics: Metrics) -> None:
        store = store.with_own_breaker("the change log")  # polls that work must not hide writes that fail
        self._log = Log(store)
        self._get = store.patient("get", DEADLINE_S, complete(store.backend.get, may_end_early=True))
        self.page_bytes = min(settings.limits.page_bytes, _PAGE_BYTES)
        # Without its tombstone, a key in the log could show an older version than before.
        self._retention_s = min(settings.store.change_retention_s, settings.store.tombstone_retention_s / 2)
        self._metrics = metrics.changes
        self._waiting: dict[_Watcher, None] = {}  # in the order of their turns
        self._woken = asyncio.Event()
        self._ends = LogEnds(epoch=0, numbers=())
        self._head = Position((), 0)
        self._followed: Position | None = None  # the position of the watchers that keep up
        self.is_draining = False
        self.listings = asyncio.Semaphore(_READS)
        """Watchers that start from the beginning take turns too."""

    async def read(self, after: Position | None, prefix: str, *, limit: int = MAX_CHANGES, wait_s: float = 0) -> Page:
        """Return up to `limit` changes of keys with a prefix, and wait up to `wait_s` for one. If `after` is None, start now.

        Raises:
            CursorExpiredError: the log does not continue from this position.
            UnavailableError: the store does not answer.
        """
        loop = asyncio.get_running_loop()
        watcher = _Watcher(after, prefix, limit, loop.time() + wait_s, loop.create_future())
        self._waiting[watcher] = None
        if not wait_s or after is None or after != self._followed:
            self._woken.set()
        try:
            result = await watcher.result
        finally:
            del self._waiting[watcher]
        if isinstance(result, Exception):
            raise result.with_traceback(None)  # many watchers share it
        return result

    def wake(self) -> None:
        """Look for changes now, because this node has written."""
        if self._waiting:
            self._woken.set()

    def drain(self) -> None:
        """Stop waiting for changes, because the node shuts down."""
        self.is_draining = True
        self.wake()

    async def entries(self, keys: Sequence[str]) -> list[Entry | None]:
        """Return the current entries of the keys, or of the first ones if they are too large for a page.

        Raises:
            UnavailableError: the store does not answer.
        """
        with Reading():
            entries = list(await self._get(keys)) if keys else []
        size_bytes = 0
        for count, (key, entry) in enumerate(zip(keys, entries, strict=False)):
            size_bytes += len(key) + (len(entry.value or b"") if entry else 0)
            if count and size_bytes > self.page_bytes:
                return entries[:count]
        return entries

    async def trim(self) -> None:
        """Remove old records from the log, until cancelled."""
        while True:
            try:
                self._metrics.records.set(await self._log.trim(int((time.time() - self._retention_s) * 1e6)))
            except UnavailableError as error:
                logger.warning("could not trim the change log: %s", error)
            await asyncio.sleep(min(_TRIM_S, self._retention_s / 2))  # a short retention needs frequent trims

    async def poll(self) -> None:
        """Serve watchers, until cancelled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S if self._waiting or self._followed else None):
                    await self._woken.wait()
            self._woken.clear()
            # Take the watchers before the ends: a later one may bring a position beyond them.
            watchers = list(self._waiting)
            try:
                with Reading():
                    await self._round(watchers)
            except Exception as error:  # noqa: BLE001 - each watcher raises it
                for watcher in watchers:
                    watcher.answer(error)
            del watchers  # they hold their pages
            await asyncio.sleep(_PAUSE_S)  # watchers send their pages and come back, and writes add up

    async def _round(self, watchers: Sequence[_Watcher]) -> None:
        if not watchers:
            self._followed = None
            return
        ends = await self._log.ends()
        if ends != self._ends:
            self._ends, self._head = ends, await self._log.position(ends)
        idle: list[_Watcher] = []
        behind: dict[tuple[Position, int], list[_Watcher]] = {}
        for watcher in watchers:
            if watcher.position is None or watcher.position == self._head:
                idle.append(watcher)
            else:
                behind.setdefault((watcher.position, watcher.limit), []).append(watcher)
        self._hand_out(idle, [], self._head)
        if (self._followed, MAX_CHANGES) not in behind:
            self._followed = self._head
        # Those nearest to the end go first. One read is for the first in line, so that all get their turn.
        nearest = sorted(behind, key=lambda group: (sum(group[0].numbers), group[1]), reverse=True)
        turns = list(dict.fromkeys([*islice(behind, 1), *nearest]))
        if len(turns) > _READS:
            self._woken.set()
        await asyncio.gather(*(self._serve(behind[group], *group) for group in turns[:_READS]))

    async def _serve(self, watchers: Sequence[_Watcher], after: Position, limit: int) -> None:
        """Read one page for the watchers at a position."""
        prefixes = {watcher.prefix for watcher in watchers}
        try:
            with Reading():
                wanted, last = _matching(await self._log.read(after, self._ends), prefixes, limit)
            keys = list(dict.fromkeys(logged.key for logged in wanted))
            entries = dict(zip(keys, await self.entries(keys), strict=False))
        except KvcoreError as error:
            for watcher in watchers:
                watcher.answer(error)
            return
        if len(entries) < len(keys):  # the page is full
            wanted = list(takewhile(lambda logged: logged.key in entries, wanted))
            last = wanted[-1]
        position = self._head if last is None else last.position
        if (after, limit) == (self._followed, MAX_CHANGES) and last is not None:
            self._followed = position
            self._metrics.delay.observe(max(0.0, time.time() - (wanted or [last])[0].at_us / 1e6))
        newest = {logged.key: logged for logged in wanted}
        changes = [
            # A key without an entry was deleted and purged.
            Changed(logged.key, entries[logged.key] or Entry(logged.version), logged.position)
            for logged in wanted
            if logged is newest[logged.key]
        ]
        self._hand_out(watchers, changes, position)
        for watcher in watchers:
            if watcher in self._waiting:
                self._waiting[watcher] = self._waiting.pop(watcher)  # to the end of the line
        if position != self._head:
            self._woken.set()

    def _hand_out(self, watchers: Sequence[_Watcher], changes: Sequence[Changed], position: Position) -> None:
        """Move watchers to a position. Answer those that have a match among the changes, or cannot wait any longer."""
        by_prefix = _by_prefix(changes, {watcher.prefix for watcher in watchers}) if changes else {}
        now_s = asyncio.get_running_loop().time()
        for watcher in watchers:
            watcher.position = position
            own = by_prefix.get(watcher.prefix, ())
            if own or watcher.until_s <= now_s or self.is_draining:
                watcher.answer(Page(own, position, more=position != self._head))


def _matching(log: Iterable[Logged], prefixes: set[str], limit: int) -> tuple[list[Logged], Logged | None]:
    """Return up to `limit` keys that have one of the prefixes, and the last key that was read."""
    lengths = set(map(len, prefixes))
    wanted: list[Logged] = []
    logged = None
    for logged in log:
        if any(logged.key[:length] in prefixes for length in lengths):
            wanted.append(logged)
            if len(wanted) == limit:
                break
    return wanted, logged


def _by_prefix(changes: Sequence[Changed], prefixes: set[str]) -> dict[str, list[Changed]]:
    """Return the changes for each prefix that has any."""
    lengths = set(map(len, prefixes))
    found: dict[str, list[Changed]] = {}
    for change in changes:
        for prefix in prefixes.intersection(change.key[:length] for length in lengths):
            found.setdefault(prefix, []).append(change)
    return found
