"""The requests of the near cache, without I/O: reads that miss it, the polls of the feed, and the client's writes."""

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, Literal, Protocol

from msgspec.structs import replace

from kvcore.client._calls.batch_operations import Delete, Get, Operation, Result, Written
from kvcore.client._calls.outages import Breakers, TimeBudget
from kvcore.client._calls.retry import LET_OTHERS_RUN, Attempt, Retries, Steps, Wait, backoff_s
from kvcore.client._feed.watch import build_changes_call
from kvcore.client._near_cache import NearCacheStats
from kvcore.client._near_cache.memory import (
    FRESH_S,
    MAX_AGE_S,
    MISSING,
    NEVER_SEEN,
    Confirmation,
    Fill,
    LastSeen,
    NearEntry,
    NearFollower,
    NearMemory,
    PrefixFeed,
    get_expiry_unix_s,
)
from kvcore.client._per_process import PerProcess
from kvcore.client._values.arguments import to_float
from kvcore.errors import (
    AccessError,
    ConditionFailedError,
    CursorExpiredError,
    KvcoreError,
    UnavailableError,
    VersionNotReachedError,
)
from kvcore.wire.changes import NOW, Change, ChangePage
from kvcore.wire.keys import KeyPage, ListedKey
from kvcore.wire.kv import Value

_Values = dict[str, Value | None]
_IsTooOld = Callable[[str, Value | None], bool]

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
_RECOVERY_S: Final = 60.0
"""Reads can fail while the feed works. Such an outage has ended when no stale value was served for this long."""
_MAX_REFILLS: Final = 100
"""The keys that a follower reads between two polls. The polls must go on, or the other entries would give no hits."""
_MAX_VERSION_DIGITS: Final = 48

_logger: Final = logging.getLogger("kvcore.client")


class _Reads(Protocol):
    """The methods of `Operations` that the near cache calls."""

    def get(
        self, key: str, *, min_version: str | None = ..., wait_s: float = ..., from_store: bool = ...
    ) -> Steps[Value | None]: ...

    def batch(self, operations: Iterable[Operation], *, from_store: bool) -> Steps[list[Result]]: ...


class NearCache:
    """The near cache of a client.

    A *fill* reads missing keys from the store. A *follower* is the thread or task that polls the feed of a prefix.
    `operations` reads past the near cache, and `fills` does the same without retries. `start` starts a follower.
    `deadline_s` limits all waits of one read together.
    """

    def __init__(
        self,
        prefixes: Iterable[str],
        max_bytes: int,
        *,
        operations: _Reads,
        fills: _Reads,
        fill_timeout_s: float,
        deadline_s: float,
        stale_if_error_s: float,
        breakers: Breakers,
        start: Callable[[Steps[None]], object],
        clock: Callable[[], float],
    ) -> None:
        names = set(prefixes)
        # Leave out a prefix that a shorter prefix covers, so that each key belongs to one feed.
        self.prefixes = tuple(sorted(name for name in names if not name.startswith(tuple(names - {name}))))
        # A forked process lacks the follower, and may have inherited a lock that is held. So it starts empty.
        self._memory = PerProcess(lambda: NearMemory(self.prefixes, max_bytes, clock, refills=stale_if_error_s > 0))

        self._operations = operations
        self._fills = fills
        self._fill_timeout_s = fill_timeout_s
        self._deadline_s = deadline_s
        self._stale_if_error_s = stale_if_error_s
        self._breakers = breakers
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
            stale_hits=memory.stale_hits,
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

    def clear(self) -> None:
        """Drop all entries."""
        self._memory.get().invalidate_prefix("")

    # --- reads --------------------------------------------------------------------------------------------------------

    def find(self, key: object) -> NearEntry | None:
        """Return the entry of a key if it may be served at once, without `read` and its pauses for other tasks."""
        self._reads += 1
        if type(key) is str and self._reads < _MAX_READS_AT_ONCE:
            return self._memory.get().find(key)
        return None

    def read(self, keys: Sequence[str], wait_s: float, is_too_old: _IsTooOld) -> Steps[_Values]:
        """Return the values of distinct keys that have one of the prefixes: from memory, the store, or the node.

        If kvcore is unavailable, return stale values, unless `is_too_old` says that the caller cannot use them.
        """
        memory = self._memory.get()
        self._reads += 1
        if self._reads >= _MAX_READS_AT_ONCE:
            self._reads = 0
            yield LET_OTHERS_RUN

        # Entries are served only while a follower polls the change feed of their prefix.
        feeds = list(dict.fromkeys(map(memory.get_feed, keys)))
        for feed in feeds:
            self._ensure_follower(memory, feed)

        values = {key: entry.value for key in keys if (entry := memory.find(key))}
        if len(values) == len(keys):
            return values

        budget = TimeBudget(self._deadline_s, self._clock)
        yield from budget.run(self._wait_for_first_polls(feeds))

        missed_keys = [key for key in keys if key not in values]
        if self._should_fail_fast(memory, missed_keys):
            budget = TimeBudget(budget.remaining_s, self._clock, self._breakers)
        values |= yield from budget.run(self._read_missed(memory, missed_keys, wait_s, is_too_old))
        return values

    def _should_fail_fast(self, memory: NearMemory, keys: Sequence[str]) -> bool:
        """Return True if a read should get no retries, and obey the circuit breakers.

        A breaker can stay open for 10 s after one slow response. If the feed shows that kvcore works, a key without a
        stale value must not fail for that long.
        """
        if not self._stale_if_error_s:
            return False

        for key in keys:
            feed = memory.get_feed(key)
            is_down = feed.is_in_outage and not feed.is_fresh()
            if not is_down and memory.find_stale(key, self._stale_if_error_s) is None:
                return False
        return True

    def _read_missed(
        self, memory: NearMemory, keys: Sequence[str], wait_s: float, is_too_old: _IsTooOld
    ) -> Steps[_Values]:
        """Return each key from the first source that has it: the store, the node, or a stale entry."""
        values: _Values = {}
        try:
            values = yield from self._find_or_fill(memory, keys)
            yield from self._add_from_node(memory, values, [key for key in keys if key not in values], wait_s)
        except AccessError:
            self._invalidate_prefixes(memory, keys)
            raise
        except UnavailableError as error:
            if not self._stale_if_error_s:
                raise
            values |= self._serve_stale(memory, [key for key in keys if key not in values], is_too_old, error)
        return values

    def _add_from_node(self, memory: NearMemory, values: _Values, keys: Sequence[str], wait_s: float) -> Steps[None]:
        """Read keys from the node into `values`, where they stay even if the read of another key raises an error."""
        confirmation = Confirmation(self._clock(), time.time())
        unversioned_changes = memory.unversioned_changes
        errors: dict[str, KvcoreError] = {}

        try:
            if len(keys) > 1:
                found, errors = yield from self._ask_node_in_batch(memory, keys)
                values |= found

            for key in keys:
                while key not in values and key not in errors:
                    reply = yield from self._ask_node(memory, key, wait_s)
                    if reply != "ask again":
                        values[key] = reply
        finally:
            # Another thread may have deleted the prefix while a response was on its way. That deletion has no version
            # to compare with, so the response must not be kept for stale reads.
            with memory.lock:
                if self._stale_if_error_s and memory.unversioned_changes == unversioned_changes:
                    for key in values.keys() & keys:
                        memory.keep_stale(key, values[key], confirmation)

        if errors:
            raise next(iter(errors.values()))

    def _ask_node_in_batch(
        self, memory: NearMemory, keys: Sequence[str]
    ) -> Steps[tuple[_Values, dict[str, KvcoreError]]]:
        """Return the values that are new enough, and the errors of the keys that are unavailable.

        A batch has no `min_version`, so a value can be older than what this client has last seen of its key.
        """
        last_seen = {key: memory.get_last_seen(key) for key in keys}
        results = yield from self._operations.batch(map(Get, keys), from_store=False)

        values: _Values = {}
        errors: dict[str, KvcoreError] = {}
        for (key, seen), result in zip(last_seen.items(), results, strict=True):
            if isinstance(result, UnavailableError):
                errors[key] = result
            elif isinstance(result, KvcoreError):
                raise result
            elif isinstance(result, Value | None) and seen.admits(result, from_store=False):
                is_usable = memory.record_read(key, result, seen, from_store=False)
                if is_usable:
                    values[key] = result
        return values, errors

    def _serve_stale(
        self, memory: NearMemory, keys: Sequence[str], is_too_old: _IsTooOld, error: UnavailableError
    ) -> _Values:
        """Return the stale values of keys. If a key has none, raise `error`."""
        values: _Values = {}
        for key in keys:
            entry = memory.find_stale(key, self._stale_if_error_s)
            if entry is None or is_too_old(key, entry.value):
                raise error.with_message(
                    f"{error}; the near cache has no stale value that it may serve"
                ) from error.__cause__
            values[key] = MISSING if entry.value is MISSING else replace(entry.value, is_stale=True)

        memory.stale_hits += len(values)
        for feed in set(map(memory.get_feed, keys)):
            feed.served_stale_at = self._clock()
            self._begin_outage(memory, feed, error)
        return values

    def _invalidate_prefixes(self, memory: NearMemory, keys: Iterable[str]) -> None:
        """Drop all entries that share a prefix with keys that the token may no longer read."""
        for feed in set(map(memory.get_feed, keys)):
            memory.invalidate_prefix(feed.prefix)

    def _find_or_fill(self, memory: NearMemory, keys: Sequence[str], *, counts_misses: bool = True) -> Steps[_Values]:
        """Return keys from memory, or from a fill, which another caller may have started. Leave out keys that fail.

        A fill never reads the node's cache. That cache may have a stale value, or a queued write that the store will
        reject. The change feed would report neither, so the wrong value would stay.
        """
        # This call's own fill gets the missing keys that no other caller is reading.
        own_fill = Fill()
        own_fill.result.set_running_or_notify_cancel()  # so that no waiter can cancel it
        stored: dict[str, Value | None] = {}

        try:
            with memory.lock:  # so that no fill ends between the lookup and `begin_fills`
                values = {key: entry.value for key in keys if (entry := memory.find(key))}
                memory.misses += len(keys) - len(values) if counts_misses else 0
                fills_by_key = memory.begin_fills((key for key in keys if key not in values), own_fill)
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

    def _read_store(self, keys: Sequence[str]) -> Steps[_Values]:
        """Return the values of the keys that the store can serve now."""
        try:
            if len(keys) == 1:
                value = yield from self._fills.get(keys[0], from_store=True)
                return {keys[0]: value}
            results = yield from self._fills.batch(map(Get, keys), from_store=True)
        except AccessError:
            raise
        except KvcoreError:  # the caller asks the node, which reports the error or serves its cache
            return {}

        return {key: result for key, result in zip(keys, results, strict=True) if isinstance(result, Value | None)}

    def _ask_node(self, memory: NearMemory, key: str, wait_s: float) -> Steps[Value | Literal["ask again"] | None]:
        """Read a key from the node, no older than its last seen state."""
        seen = memory.get_last_seen(key)
        # Waiting helps only for a write that may still be queued. The node must give up before the deadline, because
        # only its response tells the client to forget a version that never comes.
        full_wait_s = 0 if seen.is_stored else to_float("wait_s", wait_s)
        wait_s = min(full_wait_s, self._deadline_s / 2)

        try:
            value = yield from self._operations.get(key, min_version=seen.version or None, wait_s=wait_s)
            if value is not MISSING and not seen.admits(value, from_store=False):
                value = yield from self._confirm(key, value, seen, wait_s)
        except VersionNotReachedError:
            # Short waits add up. For example, twenty reads of 0.5 s give a queued write the usual 10 s.
            awaited_s = seen.awaited_s + wait_s
            if awaited_s < full_wait_s:
                memory.replace_last_seen(key, seen, replace(seen, awaited_s=awaited_s))
                raise

            # The version may never come: the store has rejected the write, or was restored from a backup.
            # So forget that version. If it had been stored, repeat the read without it.
            memory.replace_last_seen(key, seen, NEVER_SEEN)
            if not seen.is_stored:
                raise
            return "ask again"

        is_usable = memory.record_read(key, value, seen, from_store=False)
        return value if is_usable else "ask again"

    def _confirm(self, key: str, value: Value, seen: LastSeen, wait_s: float) -> Steps[Value | None]:
        """Check a value for a key that was last seen missing, because the node's cache may have lost the delete."""
        # Another version may be from before or after the delete. The store tells whether the key exists now.
        if value.version != seen.version:
            with suppress(UnavailableError):  # if the store is down, trust the value: it may be an accepted write
                stored = yield from self._operations.get(key, from_store=True)
                return MISSING if stored is MISSING else value
            return value

        if get_expiry_unix_s(value) < time.time() + FRESH_S:  # the key was missing because a node saw it as expired
            return MISSING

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
            elif isinstance(result, AccessError) and isinstance(operation, Get):
                self._invalidate_prefixes(memory, [key])
            elif _may_be_outdated(memory.entries.get(key), operation, result):
                memory.unversioned_changes += 1
                memory.invalidate(key)

    def track_page[Page: ChangePage | KeyPage](self, steps: Steps[Page]) -> Steps[Page]:
        """Read a page of changes or keys, and let later reads see them.

        An application's watch often gets a change before the follower does. If the application then read the key and
        got the old value, no further change would tell it to read again.
        """
        page = yield from steps
        self.record_changes(page.changes if isinstance(page, ChangePage) else page.items)
        return page

    def record_changes(self, changes: Iterable[Change | ListedKey]) -> None:
        """Let later reads see changes or listed keys that the application has got."""
        self._memory.get().apply_changes(changes)

    def overlaps(self, prefix: str) -> bool:
        """Return True if a key with this prefix can be in the near cache."""
        return prefix.startswith(self.prefixes) or any(own.startswith(prefix) for own in self.prefixes)

    def track_prefix[T](self, prefix: str, steps: Steps[T], *, is_undo: bool = False) -> Steps[T]:
        """Run a deletion by prefix, and invalidate its keys, unless it was certainly not applied.

        For an undo, pass the prefix "" to invalidate all keys, because the responses to an undo name no prefix.
        """
        memory = self._memory.get()
        last_seen = {} if is_undo else memory.list_last_seen(prefix)

        may_have_applied = True
        try:
            result = yield from steps
        except UnavailableError as error:
            may_have_applied = error.outcome == "unknown"
            raise
        finally:
            if may_have_applied:
                memory.invalidate_prefix(prefix)

        for key, seen in last_seen.items():  # after the deletion, no earlier write is still waiting for the store
            memory.replace_last_seen(key, seen, replace(seen, is_stored=True))
        return result

    # --- the feed -----------------------------------------------------------------------------------------------------

    def _ensure_follower(self, memory: NearMemory, feed: PrefixFeed) -> None:
        """Start a follower if the feed has none that works."""
        with memory.lock:
            now = feed.read_at = self._clock()
            needs_follower = feed.follower is None or now - feed.polled_at > _MAX_SILENCE_S
            if needs_follower and not self.is_closed:
                follower = feed.follower = NearFollower(started_at=now)
                feed.polled_at = now
                with suppress(RuntimeError):  # no thread can start, for example at exit; reads then go to the node
                    self._start(self._follow(memory, feed, follower))

    def _wait_for_first_polls(self, feeds: Sequence[PrefixFeed]) -> Steps[None]:
        for feed in feeds:
            follower = feed.follower
            if follower is None or follower.first_poll.done():
                continue

            wait_s = follower.started_at + min(_FIRST_POLL_WAIT_S, self._deadline_s / 2) - self._clock()
            if wait_s > 0:
                with suppress(UnavailableError):  # the caller has no time left, but may still get a stale value
                    yield Wait(follower.first_poll, wait_s)

    def _follow(self, memory: NearMemory, feed: PrefixFeed, follower: NearFollower) -> Steps[None]:
        """Poll a feed until another follower takes over, or nobody has read its prefix for `MAX_AGE_S`."""
        try:
            yield from self._poll_while_needed(memory, feed, follower)
            if self._is_inherited(memory):
                return

            # Unless another follower has taken over, nobody will see further changes.
            with memory.lock:
                if feed.follower is follower:
                    self._abandon_cursor(memory, feed)
        finally:
            with memory.lock:
                if feed.follower is follower:
                    feed.follower = None

    def _poll_while_needed(self, memory: NearMemory, feed: PrefixFeed, follower: NearFollower) -> Steps[None]:
        """Run the polls of a follower, and pause after failures."""
        failures = 0
        wait_s = 0  # how long the node may hold a poll: not at all until the follower has caught up
        hits = memory.hits

        while feed.follower is follower and self._clock() - feed.read_at < MAX_AGE_S:
            if self._is_inherited(memory):
                return

            # Hits do not set `read_at`, to be fast. But stale reads need the polls as long as the application reads.
            if self._stale_if_error_s and memory.hits != hits:
                hits = memory.hits
                feed.read_at = self._clock()

            pause_s = 0.0
            try:
                page = yield from self._poll(memory, feed, follower, wait_s)
                failures = 0
                has_more_keys = not page.more and (yield from self._refill(memory, feed))
                wait_s = 0 if page.more or has_more_keys else _POLL_WAIT_S
            except UnavailableError as error:
                failures += 1
                wait_s = 0
                pause_s = backoff_s(_POLL, failures, error.retry_after_s)
                if not feed.is_fresh():
                    self._begin_outage(memory, feed, error)
            except KvcoreError as error:
                wait_s = 0
                pause_s = self._handle_refusal(memory, feed, error)

            if not follower.first_poll.done():
                follower.first_poll.set_result(None)
            if pause_s:
                yield pause_s

    def _refill(self, memory: NearMemory, feed: PrefixFeed) -> Steps[bool]:
        """Read some of the keys that have lost their entries. Return True if that has worked, and more keys wait."""
        with memory.lock:
            keys = list(islice(feed.outdated_keys, _MAX_REFILLS))
            feed.outdated_keys.difference_update(keys)
        if not keys:
            return False

        values = yield from self._find_or_fill(memory, keys, counts_misses=False)
        with memory.lock:
            # A key that cannot be read is tried again after the next poll, but must not hold up the others.
            feed.outdated_keys.update(key for key in keys if key not in values and key not in memory.entries)
            return len(values) == len(keys) == _MAX_REFILLS

    def _is_inherited(self, memory: NearMemory) -> bool:
        """Return True in a forked process, which inherits the greenlets of its parent's followers."""
        return self._memory.get() is not memory

    def _handle_refusal(self, memory: NearMemory, feed: PrefixFeed, error: KvcoreError) -> float:
        """Let a feed start again from "now". Return how many seconds to pause first."""
        is_gap = isinstance(error, CursorExpiredError) and feed.cursor != NOW
        if isinstance(error, AccessError):  # the token may no longer read these keys
            memory.reset(feed)
        else:
            self._abandon_cursor(memory, feed)

        if is_gap:
            return 0.0
        self._begin_outage(memory, feed, error)
        return _REFUSED_DELAY_S

    def _abandon_cursor(self, memory: NearMemory, feed: PrefixFeed) -> None:
        if self._stale_if_error_s:
            memory.detach(feed)
        else:
            memory.reset(feed)

    def _poll(self, memory: NearMemory, feed: PrefixFeed, follower: NearFollower, wait_s: int) -> Steps[ChangePage]:
        """Request one page of the feed, apply its changes to the near cache, and return the page."""
        sent_at = self._clock()
        sent_at_unix_s = time.time()
        cursor = feed.cursor
        feed.polled_at = sent_at

        call = build_changes_call(feed.prefix, cursor, values=False, wait_s=wait_s)
        # A poll never waits behind the other calls of the client.
        headers = {"Cache-Control": "no-cache"}
        attempt = Attempt(replace(call, headers=headers, is_long_poll=True), _POLL.try_timeout_s, _POLL.deadline_s)
        response = yield attempt
        page = call.parse(response)

        was_fresh = feed.is_fresh()
        with memory.lock:
            # Ignore the page if the follower was replaced, or the feed was reset, while the poll was on its way.
            if feed.follower is follower and feed.cursor == cursor:
                memory.apply_page(feed, page, sent_at, sent_at_unix_s)

        if not was_fresh or self._clock() - feed.served_stale_at > _RECOVERY_S:
            self._end_outage(memory, feed)
        return page

    def _begin_outage(self, memory: NearMemory, feed: PrefixFeed, error: KvcoreError) -> None:
        with memory.lock:
            # A poll that outlasts its client often fails because the node is stopped too.
            if feed.is_in_outage or self.is_closed:
                return
            feed.is_in_outage = True

        if self._stale_if_error_s and isinstance(error, UnavailableError):
            _logger.warning("The near cache of %r may serve stale values until kvcore is back: %s", feed.prefix, error)
        else:
            _logger.warning("The near cache of %r is off until the change feed works again: %s", feed.prefix, error)

    def _end_outage(self, memory: NearMemory, feed: PrefixFeed) -> None:
        with memory.lock:
            if not (feed.is_in_outage and feed.is_fresh()):
                return
            feed.is_in_outage = False

        self._breakers.close()
        if self._stale_if_error_s:
            _logger.warning("The near cache of %r works again, and no longer serves stale values", feed.prefix)


def _may_be_outdated(entry: NearEntry | None, operation: Operation, result: object) -> bool:
    """Return True if a result without a version, such as an error or a miss, casts doubt on the entry of its key."""
    is_read = isinstance(operation, Get)
    if isinstance(result, UnavailableError):
        return not is_read and result.outcome == "unknown"

    if isinstance(result, ConditionFailedError) and entry is not None and entry.value is not MISSING:
        return result.version != entry.value.version

    confirms_absence = is_read and result is MISSING and entry is not None and entry.value is MISSING
    return not confirms_absence
