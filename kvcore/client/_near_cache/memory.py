"""The state of a near cache: entries, last seen states, fills in progress, and its place in the change feed.

Here, an entry is a value or a miss. It gives hits only if it was read from the store while the feed had a cursor,
because the feed then reports every later write. Three rules keep an outdated entry from being a hit:

* A change drops the entry of its key, and cancels its fill. Otherwise a slow fill would bring the old value back after
  the only change that could have dropped it.
* An entry is a hit only while its feed is *fresh*: a poll that was sent in the last `FRESH_S` has returned all
  changes. The time at which the response arrived would prove nothing, because a proxy can delay a response.
* If the feed has a gap, its entries give no more hits, and all its fills are cancelled.

With `stale_if_error_s`, any entry may be served as stale while kvcore is unavailable. Entries that give no hits are
then worth keeping: those from before a gap, and those from the node's cache. And a key whose entry a change has dropped
is read again at once, so that it has a last known value.
"""

import sys
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from typing import Final

import msgspec

from kvcore.wire.changes import NOW, Change, ChangePage
from kvcore.wire.keys import ListedKey
from kvcore.wire.kv import Value

FRESH_S: Final = 4.0
"""One second below the promised 5 s. On a quiet feed, the last answered poll was sent up to 2 s ago."""
MAX_AGE_S: Final = 300.0
"""An entry is read again after this time. This repairs faults that no feed reports, such as a stale primary."""
_OVERHEAD_BYTES: Final = 400
"""The memory that Python needs for an entry or a `LastSeen`, without its key and value."""
_MAX_LAST_SEEN_BYTES: Final = 16 << 20
_NEVER: Final = float("-inf")

MISSING: Final = None
"""The value of a key that does not exist, as `get` returns it. A plain None says that the near cache has no entry."""


class LastSeen(msgspec.Struct, frozen=True):
    """The newest state of a key that the client has seen. No later read may return an older one.

    `is_missing`: the key did not exist at `version`, or at some time after it. A 404 names no version.
    `is_stored`: the store has shown this state. Otherwise it may be an accepted write.
    `awaited_s`: how long reads have waited in vain for that write.
    """

    version: str = ""
    is_missing: bool = False
    is_stored: bool = True
    awaited_s: float = 0.0

    def admits(self, value: Value | None, *, from_store: bool) -> bool:
        """Return True if the result of a read is not older than this state."""
        if value is MISSING:
            # A miss has no version. After the client has seen a value, a miss is known to be newer only if it comes
            # from the store, and the store had that value too.
            return self.is_missing or not self.version or (from_store and self.is_stored)
        if not self.is_missing:
            return value.version >= self.version

        # The store may reject a delete, and the node's cache may lack stored deletes. So only the tier that has
        # shown the key as missing can show that it exists again. That needs a newer version, except in the store,
        # where an import can bring the same version back.
        if from_store != self.is_stored:
            return False
        return value.version >= self.version if from_store else value.version > self.version


NEVER_SEEN: Final = LastSeen()


class Confirmation(msgspec.Struct):
    """When entries were last known to be current, on the client's clock and on the wall clock.

    The entries that a feed follows share one object, so that a poll confirms them all at once.
    """

    at: float = _NEVER
    at_unix_s: float = _NEVER


class NearFollower:
    """Stands for the thread or task that polls a feed. `first_poll` is done when its first poll has ended."""

    def __init__(self, started_at: float) -> None:
        self.started_at = started_at
        self.first_poll: Future[None] = Future()
        self.first_poll.set_running_or_notify_cancel()  # so that no waiter can cancel it


class PrefixFeed:
    """The change feed of one prefix."""

    def __init__(self, prefix: str, clock: Callable[[], float]) -> None:
        self.prefix = prefix
        self.cursor = NOW
        self.follower: NearFollower | None = None
        self.polled_at = self.read_at = clock()
        self.confirmation = Confirmation()
        self.outdated_keys: set[str] = set()  # the keys to read again, with `stale_if_error_s`
        self.is_in_outage = False
        self.served_stale_at = _NEVER
        self._clock = clock
        self._fresh_until = self._fresh_until_unix_s = _NEVER  # computed in advance, because each hit checks them

    def is_fresh(self) -> bool:
        """Return True if entries may be served. The monotonic clock alone would stop while the machine sleeps."""
        return self._clock() < self._fresh_until and time.time() < self._fresh_until_unix_s

    def confirm(self, sent_at: float, sent_at_unix_s: float) -> None:
        """Note that all changes up to this time have been handled."""
        self.confirmation.at = sent_at
        self.confirmation.at_unix_s = sent_at_unix_s
        self._fresh_until = sent_at + FRESH_S
        self._fresh_until_unix_s = sent_at_unix_s + FRESH_S


class NearEntry(msgspec.Struct):
    """What the near cache knows about a key: its value, or `MISSING`."""

    value: Value | None
    feed: PrefixFeed
    confirmation: Confirmation
    hits_until_unix_s: float
    size_bytes: int
    was_read: bool = False


class Fill(msgspec.Struct, eq=False):
    """A read from the store. `last_seen` has its keys. Other readers wait for the values in `result`."""

    last_seen: dict[str, LastSeen] = {}
    result: Future[Mapping[str, Value | None]] = msgspec.field(default_factory=Future)


def get_expiry_unix_s(value: Value | None) -> float:
    """Return when a value expires, or infinity."""
    return value.expires_at.timestamp() if value and value.expires_at else float("inf")


class NearMemory:
    """The near cache of one process. Any thread may call the methods. `find` takes no lock, so that hits are fast."""

    def __init__(
        self, prefixes: Sequence[str], max_bytes: int, clock: Callable[[], float], *, refills: bool = False
    ) -> None:
        self.feeds = [PrefixFeed(prefix, clock) for prefix in prefixes]
        self.entries: OrderedDict[str, NearEntry] = OrderedDict()
        self.hits = self.misses = self.stale_hits = self.size_bytes = 0
        self.unversioned_changes = 0
        self.lock = threading.RLock()  # reentrant, because a signal handler or a finalizer may use the client too
        self._max_bytes = max_bytes
        self._refills = refills
        self._clock = clock
        self._fills: dict[str, Fill] = {}
        self._last_seen: OrderedDict[str, LastSeen] = OrderedDict()
        self._last_seen_bytes = 0

    def get_feed(self, key: str) -> PrefixFeed:
        """Return the feed of a key that has one of the prefixes."""
        return next(feed for feed in self.feeds if key.startswith(feed.prefix))

    def find(self, key: str) -> NearEntry | None:
        """Return the entry of a key if it may be served, and count the hit."""
        entry = self.entries.get(key)
        # Check the entry's own time last. Meanwhile, one poll may have dropped this entry and made the feed fresh.
        # Dropping an entry ends its hits, so the last check notices that.
        if entry is None or not entry.feed.is_fresh() or time.time() >= entry.hits_until_unix_s:
            return None

        entry.was_read = True
        self.hits += 1
        return entry

    def age_by(self, duration_s: float) -> None:
        """Make all entries older, for the imitation of an outage. A page that is on its way no longer counts."""
        with self.lock:
            holders: list[PrefixFeed | NearEntry] = [*self.feeds, *self.entries.values()]
            for confirmation in {id(each.confirmation): each.confirmation for each in holders}.values():
                confirmation.at -= duration_s
                confirmation.at_unix_s -= duration_s
            for feed in self.feeds:
                feed.follower = None
                feed.confirm(feed.confirmation.at, feed.confirmation.at_unix_s)

    # --- stale reads --------------------------------------------------------------------------------------------------

    def find_stale(self, key: str, max_age_s: float) -> NearEntry | None:
        """Return the entry of a key if it was confirmed within `max_age_s`, and its value has not expired."""
        with self.lock:
            entry = self.entries.get(key)
            if entry is None or time.time() >= get_expiry_unix_s(entry.value):
                return None

            entry.was_read = True
            age_s = max(self._clock() - entry.confirmation.at, time.time() - entry.confirmation.at_unix_s)
            return entry if age_s < max_age_s else None

    def keep_stale(self, key: str, value: Value | None, confirmation: Confirmation) -> None:
        """Keep what the node has returned, unless the client has seen a newer state, or the key is a hit by now."""
        with self.lock:
            seen = self.get_last_seen(key)
            is_last_seen = (
                seen.is_missing if value is MISSING else (not seen.is_missing and seen.version == value.version)
            )

            entry = self.entries.get(key)
            is_hit = entry is not None and entry.feed.is_fresh() and time.time() < entry.hits_until_unix_s
            if is_last_seen and not is_hit:
                self._keep(key, value, confirmation, hits_until_unix_s=_NEVER)

    # --- fills --------------------------------------------------------------------------------------------------------

    def begin_fills(self, keys: Iterable[str], own: Fill) -> dict[str, Fill]:
        """Return the fill of each key whose feed is fresh. Keys without a fill are added to the fill `own`."""
        fills = {}
        with self.lock:
            for key in keys:
                if self.get_feed(key).is_fresh():
                    if key not in self._fills:
                        own.last_seen[key] = self.get_last_seen(key)
                    fills[key] = self._fills.setdefault(key, own)
        return fills

    def end_fill(self, fill: Fill, values: Mapping[str, Value | None]) -> None:
        """Keep the values that the store has returned, unless their keys have changed meanwhile."""
        admitted = {}
        try:
            with self.lock:
                # A change of a key removes the key from `_fills`. Its value may then still go to the readers that wait
                # for this fill, but must not stay in memory.
                unchanged_keys = {key for key in fill.last_seen if self._fills.get(key) is fill}
                for key in unchanged_keys:
                    del self._fills[key]

                for key, value in values.items():
                    # Leave out a value that is older than what the client had seen when the fill began.
                    seen = fill.last_seen[key]
                    if not seen.admits(value, from_store=True):
                        continue

                    is_usable = self.record_read(key, value, seen, from_store=True)
                    if is_usable:
                        admitted[key] = value
                        if key in unchanged_keys:
                            hits_until_unix_s = min(get_expiry_unix_s(value), time.time() + MAX_AGE_S)
                            self._keep(key, value, self.get_feed(key).confirmation, hits_until_unix_s)
        finally:
            fill.result.set_result(admitted)

    def _keep(self, key: str, value: Value | None, confirmation: Confirmation, hits_until_unix_s: float) -> None:
        """Add or replace an entry, and evict others until it fits."""
        self._drop(key)
        self.get_feed(key).outdated_keys.discard(key)

        size_bytes = _measure(key) + (len(value.data) if value else 0)
        if size_bytes > self._max_bytes:
            return

        # The clock algorithm: an entry that was read gets a second chance. Unlike LRU, a hit changes no order.
        chances = len(self.entries) - 1  # limited, because hits in other threads keep setting `was_read`
        while self.entries and self.size_bytes + size_bytes > self._max_bytes:
            oldest, entry = next(iter(self.entries.items()))
            if entry.was_read and chances > 0:
                chances -= 1
                entry.was_read = False
                self.entries.move_to_end(oldest)
            else:
                self._drop(oldest)

        self.entries[key] = NearEntry(value, self.get_feed(key), confirmation, hits_until_unix_s, size_bytes)
        self.size_bytes += size_bytes

    def invalidate(self, key: str) -> None:
        """Drop the entry of a key, and cancel its fill."""
        with self.lock:
            if self._refills and (key in self.entries or key in self._fills):
                outdated_keys = self.get_feed(key).outdated_keys
                if len(outdated_keys) < self._max_bytes // _OVERHEAD_BYTES:  # more entries would not fit
                    outdated_keys.add(key)
            self._fills.pop(key, None)
            self._drop(key)

    def invalidate_prefix(self, prefix: str) -> None:
        """Invalidate all keys that begin with a prefix."""
        with self.lock:
            self.unversioned_changes += 1
            for key in [key for key in (*self.entries, *self._fills) if key.startswith(prefix)]:
                self.invalidate(key)

    def _drop(self, key: str) -> None:
        entry = self.entries.get(key)
        if entry is not None:
            self._set_last_seen(key, self.get_last_seen(key))  # the state may have been evicted; keep it
            entry.hits_until_unix_s = _NEVER
            self.size_bytes -= self.entries.pop(key).size_bytes

    # --- last seen states ---------------------------------------------------------------------------------------------

    def get_last_seen(self, key: str) -> LastSeen:
        """Return the last seen state of a key."""
        with self.lock:
            seen = self._last_seen.get(key)
            if seen is not None:
                return seen

            # The state may have been evicted while the entry of the key has stayed.
            entry = self.entries.get(key)
            if entry is None:
                return NEVER_SEEN
            return LastSeen(entry.value.version) if entry.value else LastSeen(is_missing=True)

    def list_last_seen(self, prefix: str) -> dict[str, LastSeen]:
        """Return the last seen states of the keys that begin with a prefix."""
        with self.lock:
            return {key: seen for key, seen in self._last_seen.items() if key.startswith(prefix)}

    def replace_last_seen(self, key: str, old: LastSeen, new: LastSeen) -> None:
        """Replace the last seen state of a key, unless it has changed."""
        with self.lock:
            if self.get_last_seen(key) == old:
                self._set_last_seen(key, new)

    def advance_last_seen(self, key: str, seen: LastSeen) -> None:
        """Note a version that the client has written or read. If the version is new, invalidate the key."""
        with self.lock:
            if seen.version > self.get_last_seen(key).version:
                self.invalidate(key)
                self._set_last_seen(key, seen)

    def record_read(self, key: str, value: Value | None, seen: LastSeen, *, from_store: bool) -> bool:
        """Note a read that began with the last seen state `seen`. Return False if the read must be repeated."""
        with self.lock:
            if value is MISSING:
                return self._record_miss(key, seen, from_store=from_store)

            if value.version == seen.version:
                # The version is the same, so only the flags can change: the key exists, and may now be known as stored.
                if seen.is_missing:
                    self.invalidate(key)
                self.replace_last_seen(key, seen, LastSeen(value.version, is_stored=from_store or seen.is_stored))
            else:
                self.advance_last_seen(key, LastSeen(value.version, is_stored=from_store))
            return True

    def _record_miss(self, key: str, seen: LastSeen, *, from_store: bool) -> bool:
        """Note that a read has found no key. `seen` is from before the read. Return False if it must be repeated."""
        current = self.get_last_seen(key)
        if current.is_missing:
            return True

        # A 404 has no version, so it cannot be ordered with a value that the client has seen meanwhile.
        if seen.is_missing or current.version != seen.version:
            return False

        self.invalidate(key)
        self._set_last_seen(key, LastSeen(seen.version, is_missing=True, is_stored=from_store))
        return True

    def _set_last_seen(self, key: str, seen: LastSeen) -> None:
        previous = self._last_seen.pop(key, None)  # so that the key moves to the end, and is evicted last
        if previous is None:
            self._last_seen_bytes += _measure(key)
        self._last_seen[key] = seen

        while self._last_seen and self._last_seen_bytes > _MAX_LAST_SEEN_BYTES:
            oldest_key, _ = self._last_seen.popitem(last=False)
            self._last_seen_bytes -= _measure(oldest_key)

    # --- the feed -----------------------------------------------------------------------------------------------------

    def apply_page(self, feed: PrefixFeed, page: ChangePage, sent_at: float, sent_at_unix_s: float) -> None:
        """Handle the response to a poll that was sent at this time."""
        with self.lock:
            self.apply_changes(page.changes)
            feed.cursor = page.cursor
            if not page.more:
                feed.confirm(sent_at, sent_at_unix_s)

    def apply_changes(self, changes: Iterable[Change | ListedKey]) -> None:
        """Handle what the store has reported about keys. Changes may come in any order, and more than once."""
        with self.lock:
            for change in changes:
                self._apply_change(change)

    def _apply_change(self, change: Change | ListedKey) -> None:
        """Drop the entry that a change makes outdated, and advance the last seen state of its key."""
        key = change.key
        is_deleted = isinstance(change, Change) and change.deleted
        seen = self.get_last_seen(key)
        entry = self.entries.get(key)
        # Keep no state for a key that this client does not use.
        if entry is None and seen is NEVER_SEEN and key not in self._fills:
            return

        # Keep an entry that already shows this change, because the fill after a write is often faster than the feed.
        # The version alone does not decide that: an expiry is reported as a delete with the version of the value.
        cached_version = entry.value.version if entry and entry.value else None
        new_version = None if is_deleted else change.version
        if entry is None or cached_version != new_version:
            self.invalidate(key)

        # A key that was last seen missing stays missing, because this write may be older than that 404.
        if change.version >= seen.version and (is_deleted or not seen.is_missing):
            self._set_last_seen(key, LastSeen(change.version, is_missing=is_deleted))

    def reset(self, feed: PrefixFeed) -> None:
        """Drop the entries and fills of a feed, and let the next poll start at "now"."""
        with self.lock:
            self.detach(feed)
            self.invalidate_prefix(feed.prefix)
            feed.outdated_keys.clear()

    def detach(self, feed: PrefixFeed) -> None:
        """Do the same as `reset`, but keep the entries for stale reads. Later polls do not confirm them."""
        with self.lock:
            feed.confirmation = Confirmation()
            feed.confirm(_NEVER, _NEVER)
            feed.cursor = NOW

            self._fills = {key: fill for key, fill in self._fills.items() if not key.startswith(feed.prefix)}
            for entry in self.entries.values():
                if entry.feed is feed:
                    entry.hits_until_unix_s = _NEVER


def _measure(key: str) -> int:
    return sys.getsizeof(key) + _OVERHEAD_BYTES
