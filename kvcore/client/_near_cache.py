"""The requests of the near cache, without I/O: reads that miss it, the polls of the feed, and the client's writes."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Final, Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from kvcore.client._batch_operations import Delete, Get, Operation, Result, Written
from kvcore.client._near_memory import (
    FRESH_S,
    MAX_AGE_S,
    Fill,
    LastSeen,
    NearEntry,
    NearMemory,
    PrefixFeed,
    get_expiry_unix_s,
)
from kvcore.client._per_process import PerProcess
from kvcore.client._retry import Attempt, Retries, Steps, Wait, backoff_s
from kvcore.client._watch import build_changes_call
from kvcore.errors import CursorExpiredError, KvcoreError, UnavailableError, VersionNotReachedError
from kvcore.wire.changes import NOW, ChangePage
from kvcore.wire.keys import KeyPage, ListedKey
from kvcore.wire.kv import Value

__all__ = ("NearCache", "NearCacheStats")

T = TypeVar("T")
Page = TypeVar("Page", bound=ChangePage | KeyPage)

_POLL_WAIT_S: Final = 1
_POLL: Final = Retries(try_timeout_s=3.0, deadline_s=10.0, max_delay_s=2.0)
"""The timeouts are short, so that a follower whose poll hangs soon tries another connection."""
_REFUSED_DELAY_S: Final = 10.0
_FIRST_POLL_WAIT_S: Final = 0.5
"""Reads wait this long for the first poll. Otherwise each thread of a new process would send its own request."""
_MAX_READS_AT_ONCE: Final = 1000
"""After this many reads, one read lets other tasks or greenlets run. A loop of hits would starve them otherwise."""
_MAX_SILENCE_S: Final = 30.0
"""A follower that has not polled for this long is replaced. It may never have started, or its loop may be stopped."""
_MAX_VERSION_DIGITS: Final = 48

_logger: Final = logging.getLogger("kvcore.client")


class NearCacheStats(msgspec.Struct, frozen=True, kw_only=True):
    """The near cache of this process.

    `hits` and `misses` count the keys that were read from memory, and from a node. `keys` and `size_bytes` say what is
    in memory. `is_following` is True if at least one prefix is being read, and the feeds of all such prefixes work.
    """

    hits: int = 0
    misses: int = 0
    keys: int = 0
    size_bytes: int = 0
    is_following: bool = False


class _Reads(Protocol):
    """The methods of `Operations` that the near cache calls."""

    def get(
        self, key: str, *, min_version: str | None = ..., wait_s: float = ..., from_store: bool = ...
    ) -> Steps[Value | None]: ...

    def get_many(self, keys: Iterable[str]) -> Steps[dict[str, Value]]: ...

    def batch(self, operations: Iterable[Operation], *, from_store: bool) -> Steps[list[Result]]: ...


class NearCache:
    """The near cache of a client.

    A *fill* reads missing keys from the store. A *follower* is the thread or task that polls the feed of a prefix.
    `operations` reads past the near cache, and `fills` does the same without retries. `start` starts a follower.
    """

    def __init__(
        self,
        prefixes: Iterable[str],
        max_bytes: int,
        *,
        operations: _Reads,
        fills: _Reads,
        fill_timeout_s: float,
        start: Callable[[Steps[None]], object],
        clock: Callable[[], float],
    ) -> None:
        names = set(prefixes)
        # Leave out a prefix that a shorter prefix covers, so that each key belongs to one feed.
        self.prefixes = tuple(sorted(name for name in names if not name.startswith(tuple(names - {name}))))
        # A forked process lacks the follower, and may have inherited a lock that is held. So it starts empty.
        self._memory = PerProcess(lambda: NearMemory(self.prefixes, max_bytes, clock))

        self._operations = operations
        self._fills = fills
        self._fill_timeout_s = fill_timeout_s
        self._start = start
        self._clock = clock
        self.is_closed = False
        self._reads = 0

    def get_stats(self) -> NearCacheStats:
        """Return the counts of this process."""
        memory = self._memory.get()
        used_feeds = [feed for feed in memory.feeds if feed.follower or feed.is_fresh()]
        return NearCacheStats(
            hits=memory.hits,
            misses=memory.misses,
            keys=len(memory.entries),
            size_bytes=memory.size_bytes,
            is_following=bool(used_feeds) and all(feed.is_fresh() for feed in used_feeds),
        )

    def close(self) -> None:
        """Drop all entries. The followers end after their current poll."""
        self.is_closed = True
        memory = self._memory.get()
        with memory.lock:
            for feed in memory.feeds:
                feed.follower = None
                memory.reset(feed)

    # --- reads --------------------------------------------------------------------------------------------------------

    def find(self, key: object) -> NearEntry | None:
        """Return the entry of a key if it may be served. Return None if `read` is due to let other tasks run."""
        self._reads += 1
        if type(key) is str and self._reads < _MAX_READS_AT_ONCE:
            return self._memory.get().find(key)
        return None

    def read(self, keys: Sequence[str], wait_s: float) -> Steps[dict[str, Value | None]]:
        """Return the values of distinct keys that have one of the prefixes: from memory, the store, or the node."""
        memory = self._memory.get()
        self._reads += 1
        if self._reads >= _MAX_READS_AT_ONCE:
            self._reads = 0
            yield 0.0  # a pause of no length lets other tasks run, which a loop of hits would starve

        # Entries are served only while a follower polls the change feed of their prefix.
        for feed in dict.fromkeys(map(memory.get_feed, keys)):
            yield from self._ensure_follower(memory, feed)

        values = yield from self._find_or_fill(memory, keys)
        # Ask the node for the remaining keys. No result may be older than what this client has last seen of its key.
        last_seen = {key: memory.get_last_seen(key) for key in keys if key not in values}

        if len(last_seen) > 1:  # try one batch first: it has no `min_version`, but its values are usually new enough
            found = yield from self._operations.get_many(last_seen)
            for key, seen in last_seen.items():
                value = found.get(key)
                if seen.admits(value, from_store=False):
                    is_usable = memory.record_read(key, value, seen, from_store=False)
                    if is_usable:
                        values[key] = value

        # Read the rest one by one. `_ask_node` returns nothing if its read must be repeated.
        for key in last_seen:
            while key not in values:
                values |= yield from self._ask_node(memory, key, wait_s)
        return values

    def _find_or_fill(self, memory: NearMemory, keys: Sequence[str]) -> Steps[dict[str, Value | None]]:
        """Return keys from memory, or from a fill, which another caller may have started. Leave out keys that fail.

        A fill never reads the node's cache. That cache may have a stale value, or a queued write that the store will
        reject. The change feed would report neither, so the wrong value would stay.
        """
        # A fill is a read from the store. This call's own fill gets the missing keys that no other caller is reading.
        own_fill = Fill()
        own_fill.result.set_running_or_notify_cancel()  # so that no waiter can cancel it
        stored: dict[str, Value | None] = {}

        try:
            with memory.lock:  # so that no fill ends between the lookup and `begin_fills`
                values = {key: entry.value for key in keys if (entry := memory.find(key))}
                memory.misses += len(keys) - len(values)
                fills_by_key = memory.begin_fills((key for key in keys if key not in values), own_fill)
            with suppress(KvcoreError):  # the caller asks the node, which reports the error or serves its cache
                stored = yield from self._read_store(list(own_fill.last_seen))
        finally:
            memory.end_fill(own_fill, stored)

        # Collect the values from all fills. If another caller's fill hangs, leave the remaining keys out.
        for key, fill in fills_by_key.items():
            if not fill.result.done():
                yield Wait(fill.result, self._fill_timeout_s)
                if not fill.result.done():
                    break

            result = fill.result.result()
            # Another caller's fill may have read the value before this call began, and it may have expired since.
            if key in result and (fill is own_fill or time.time() < get_expiry_unix_s(result[key])):
                values[key] = result[key]
        return values

    def _read_store(self, keys: Sequence[str]) -> Steps[dict[str, Value | None]]:
        if len(keys) == 1:
            value = yield from self._fills.get(keys[0], from_store=True)
            return {keys[0]: value}

        results = yield from self._fills.batch(map(Get, keys), from_store=True)
        return {key: result for key, result in zip(keys, results, strict=True) if isinstance(result, Value | None)}

    def _ask_node(self, memory: NearMemory, key: str, wait_s: float) -> Steps[dict[str, Value | None]]:
        """Read a key from the node, no older than its last seen state. Return {} if the read must be repeated."""
        seen = memory.get_last_seen(key)
        # Waiting helps only for a write that may still be queued.
        wait_s = 0 if seen.is_stored else wait_s

        try:
            value = yield from self._operations.get(key, min_version=seen.version or None, wait_s=wait_s)
            if value is not None and not seen.admits(value, from_store=False):
                value = yield from self._confirm(key, value, seen, wait_s)
        except VersionNotReachedError:
            # The version may never come: the store has rejected the write, or was restored from a backup.
            # So forget that version. If it had been stored, repeat the read without it.
            memory.replace_last_seen(key, seen)
            if not seen.is_stored:
                raise
            return {}

        is_usable = memory.record_read(key, value, seen, from_store=False)
        return {key: value} if is_usable else {}

    def _confirm(self, key: str, value: Value, seen: LastSeen, wait_s: float) -> Steps[Value | None]:
        """Check a value for a key that was last seen missing, because the node's cache may have lost the delete."""
        # Another version may be from before or after the delete. The store tells whether the key exists now.
        if value.version != seen.version:
            with suppress(UnavailableError):  # if the store is down, trust the value: it may be an accepted write
                stored = yield from self._operations.get(key, from_store=True)
                return None if stored is None else value
            return value

        if get_expiry_unix_s(value) < time.time() + FRESH_S:  # the key was missing because a node saw it as expired
            return None

        # This very version was deleted, so ask for the smallest version that sorts after it.
        version_number = int(value.version.ljust(_MAX_VERSION_DIGITS, "0"), 16)
        next_version = f"{version_number + 1:0{_MAX_VERSION_DIGITS}x}"
        return (yield from self._operations.get(key, min_version=next_version, wait_s=wait_s))

    # --- the other operations of the client ---------------------------------------------------------------------------

    def record_result(self, key: str, operation: Operation, result: object, *, from_store: bool) -> None:
        """Let later reads see the result of an operation that has bypassed the near cache."""
        memory = self._memory.get()
        with memory.lock:
            if isinstance(result, Written):
                seen = LastSeen(result.version, is_missing=isinstance(operation, Delete), is_stored=result.stored)
                memory.advance_last_seen(key, seen)
            elif isinstance(result, Value | ListedKey):
                is_stored = from_store or not isinstance(operation, Get)
                memory.advance_last_seen(key, LastSeen(result.version, is_stored=is_stored))
            else:  # a miss, a failed condition, or a write that may have happened
                memory.invalidate(key)

    def track_page(self, steps: Steps[Page]) -> Steps[Page]:
        """Read a page of changes or keys, and let later reads see them.

        An application's watch often gets a change before the follower does. If the application then read the key and
        got the old value, no further change would tell it to read again.
        """
        page = yield from steps
        self._memory.get().apply_changes(page.changes if isinstance(page, ChangePage) else page.items)
        return page

    def overlaps(self, prefix: str) -> bool:
        """Return True if a key with this prefix can be in the near cache."""
        return prefix.startswith(self.prefixes) or any(own.startswith(prefix) for own in self.prefixes)

    def track_prefix(self, prefix: str | None, steps: Steps[T]) -> Steps[T]:
        """Run a deletion by prefix, and invalidate its keys, even if it fails or is cancelled.

        For an undo, `prefix` is None. That invalidates all keys, because the responses to an undo name no prefix.
        """
        memory = self._memory.get()
        last_seen = {} if prefix is None else memory.list_last_seen(prefix)

        try:
            result = yield from steps
        finally:
            memory.invalidate_prefix(prefix or "")

        for key, seen in last_seen.items():  # after the deletion, no earlier write is still waiting for the store
            memory.replace_last_seen(key, seen, replace(seen, is_stored=True))
        return result

    # --- the feed -----------------------------------------------------------------------------------------------------

    def _ensure_follower(self, memory: NearMemory, feed: PrefixFeed) -> Steps[None]:
        """Start a follower if the feed has none that works, and wait briefly for its first poll."""
        with memory.lock:
            now = feed.read_at = self._clock()
            needs_follower = feed.follower is None or now - feed.polled_at > _MAX_SILENCE_S
            if needs_follower and not self.is_closed:
                # The future tells readers when the first poll has ended. It also identifies the new follower.
                first_poll: Future[None] = Future()
                feed.follower = feed.first_poll = first_poll
                first_poll.set_running_or_notify_cancel()  # so that no waiter can cancel it
                feed.started_at = feed.polled_at = now
                with suppress(RuntimeError):  # no thread can start, for example at exit; reads then go to the node
                    self._start(self._follow(memory, feed, first_poll))

        wait_s = feed.started_at + _FIRST_POLL_WAIT_S - now
        if wait_s > 0 and feed.follower and not feed.first_poll.done():
            yield Wait(feed.first_poll, wait_s)

    def _follow(self, memory: NearMemory, feed: PrefixFeed, first_poll: Future[None]) -> Steps[None]:
        """Poll a feed until another follower takes over, or nobody has read its prefix for `MAX_AGE_S`.

        The future `first_poll` also identifies this follower in `feed.follower`.
        """
        try:
            is_own_process = yield from self._poll_while_needed(memory, feed, first_poll)
            if not is_own_process:
                return

            # Unless another follower has taken over, nobody will see further changes. So drop the entries.
            with memory.lock:
                if feed.follower is first_poll:
                    memory.reset(feed)
        finally:
            with memory.lock:
                if feed.follower is first_poll:
                    feed.follower = None

    def _poll_while_needed(self, memory: NearMemory, feed: PrefixFeed, first_poll: Future[None]) -> Steps[bool]:
        """Run the polls of a follower, and pause after failures. Return False if a fork has ended the polls."""
        failures = 0
        wait_s = 0  # how long the node may hold a poll: not at all until the follower has caught up
        has_warned = False

        # `first_poll` identifies this follower. Stop if another has taken over, or nobody reads the prefix any more.
        while feed.follower is first_poll and self._clock() - feed.read_at < MAX_AGE_S:
            if self._memory.get() is not memory:  # this is a greenlet that a forked process has inherited
                return False

            pause_s = 0.0
            try:
                page = yield from self._poll(memory, feed, first_poll, wait_s, reconnect=failures > 0)
                failures = 0
                wait_s = 0 if page.more else _POLL_WAIT_S
                has_warned = False
            except UnavailableError as error:
                failures += 1
                wait_s = 0
                pause_s = backoff_s(_POLL, failures, error.retry_after_s)
                if not has_warned and not feed.is_fresh():
                    self._warn(feed, error)
                    has_warned = True
            except KvcoreError as error:
                wait_s = 0
                # After a gap in the feed, start again from "now" at once. Any other error is a refusal, and gets a
                # pause.
                is_gap = isinstance(error, CursorExpiredError) and feed.cursor != NOW
                memory.reset(feed)  # after a refusal too: the token may no longer read these keys
                if not is_gap:
                    pause_s = _REFUSED_DELAY_S
                    if not has_warned:
                        self._warn(feed, error)
                        has_warned = True

            if not first_poll.done():
                first_poll.set_result(None)
            if pause_s:
                yield pause_s

        return True

    def _poll(
        self, memory: NearMemory, feed: PrefixFeed, follower: object, wait_s: int, *, reconnect: bool
    ) -> Steps[ChangePage]:
        """Request one page of the feed, apply its changes to the near cache, and return the page."""
        sent_at = self._clock()
        sent_at_unix_s = time.time()
        cursor = feed.cursor
        feed.polled_at = sent_at

        call = build_changes_call(feed.prefix, cursor, values=False, wait_s=wait_s)
        # A new connection can lead to another node. A poll never waits behind the other calls of the client.
        headers = {"Cache-Control": "no-cache"} | ({"Connection": "close"} if reconnect else {})
        attempt = Attempt(replace(call, headers=headers, is_long_poll=True), _POLL.try_timeout_s, _POLL.deadline_s)
        response = yield attempt
        page = call.parse(response)

        with memory.lock:
            # Ignore the page if the follower was replaced, or the feed was reset, while the poll was on its way.
            if feed.follower is follower and feed.cursor == cursor:
                memory.apply_page(feed, page, sent_at, sent_at_unix_s)
        return page

    def _warn(self, feed: PrefixFeed, error: KvcoreError) -> None:
        if not self.is_closed:  # a poll that outlasts its client often fails because the node is stopped too
            _logger.warning("The near cache of %r is off until the change feed works again: %s", feed.prefix, error)
