"""A cache in a dictionary, built on `kvcore.backends.slots`. No operation awaits anything, so each is atomic."""

import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Annotated, ClassVar, Final

import msgspec
from msgspec import Meta
from sortedcontainers import SortedDict

from kvcore.plugin import (
    ZERO,
    Cache,
    CachePage,
    CacheStats,
    Capability,
    Entry,
    InstallRequest,
    KeyRange,
    Pinning,
    RefreshRequest,
    Reservation,
    ReserveRequest,
    Slot,
    Version,
    slots,
)

# The memory of a slot in a full cache, without its strings and value. A test compares this with real allocations.
# A small slot needs 32 bytes less, because CPython shares the integers up to 1,024, such as its size.
_SLOT_BYTES: Final = 250
_PAGE_ENTRIES: Final = 1000
_PAGE_BYTES: Final = 1 << 20


class MemoryCacheSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The size of the cache. At either limit, the least recently used slots are evicted."""

    max_keys: Annotated[
        int, Meta(ge=1, description="Maximum number of keys, besides writes that are still queued.")
    ] = 1_000_000
    max_bytes: Annotated[
        int,
        Meta(
            ge=1 << 16,
            description="Maximum memory in bytes. A larger entry is not cached.",
        ),
    ] = 100 << 20


class _StoredSlot(msgspec.Struct, gc=False):
    """A slot, when it expires, and its size."""

    slot: Entry | slots.Lease
    expires_at: float
    size_bytes: int


class MemoryCache(Cache, Pinning):
    """Slots in the order of their use, and pinned entries in the order of their keys.

    Each write frees up to two expired slots.
    """

    capabilities: ClassVar[frozenset[Capability]] = frozenset({Capability.PINNING})
    in_process: ClassVar[bool] = True

    def __init__(self, settings: MemoryCacheSettings, *, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._max_keys = settings.max_keys
        self._max_bytes = settings.max_bytes
        self._clock_s = clock_s
        # The least recently used slot comes first. A plain `dict` gets slow when items are removed from its front.
        self._items: OrderedDict[str, _StoredSlot] = OrderedDict()
        self._bytes = 0
        self._pinned: SortedDict[str, Entry] = SortedDict()  # no key is in both dictionaries
        self._pinned_bytes = 0
        self._gap = "new"  # a queue can outlast this process
        self._hits = 0
        self._misses = 0
        self._evictions = 0
        self._checkpoint = ""
        self._cache_floor = ZERO

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        now_s = self._clock_s()
        entries: list[Entry | None] = []
        misses = 0
        for key in keys:
            entry = None
            item = self._items.get(key)
            if item is not None and item.expires_at > now_s:
                entry = slots.read(item.slot)
                self._items.move_to_end(key)
            elif key in self._pinned:
                entry = self._pinned[key]
            if entry is None:
                misses += 1
            entries.append(entry)

        self._misses += misses
        self._hits += len(keys) - misses
        return entries

    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        now_s = self._clock_s()
        reservations = []
        for request in requests:
            before = self._slot(request.key, now_s)
            after, reservation = slots.reserve(before, request.lease_id, reader=request.reader)
            if after is not before:
                self._put(request.key, after, now_s, request.ttl_ms)
            reservations.append(reservation)

        self._evict(now_s, len(requests))
        return reservations

    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        """Fill slots. Return for each request whether its slot now has this version or a newer one."""
        now_s = self._clock_s()
        visible = []
        for request in installs:
            before = self._slot(request.key, now_s)
            # `accepted` marks a write that is still queued. Only such writes are refused below the cache floor.
            is_below_floor = request.accepted and request.entry.version < self._cache_floor
            after = before if is_below_floor else slots.install(before, request.entry, request.lease_id)
            if after is not before and request.accepted:
                after = self._pin(request.key, request.entry)
            elif after is not before:
                self._put(request.key, after, now_s, request.ttl_ms)
            visible.append(slots.has_at_least(after, request.entry.version))

        self._evict(now_s, len(installs))

        # An entry that was too large, or has just been evicted, is not visible.
        return [
            is_visible and (request.key in self._items or request.key in self._pinned)
            for request, is_visible in zip(installs, visible, strict=True)
        ]

    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        """Update slots. Return for each request whether its slot had an older entry than the store."""
        now_s = self._clock_s()
        stale = []
        for request in refreshes:
            before = self._slot(request.key, now_s)
            stale.append(slots.is_stale(before, request.version))
            after = slots.refresh(before, request.version, request.entry, request.lease_id)
            if request.key in self._pinned and self._pinned[request.key].version == request.version:
                after = request.entry  # this ends the pin

            # A refresh with the entry that the slot already has must renew its TTL. In this cache the two can be the
            # same object, so `after is not before` alone would miss that case.
            if after is not before or (after is not None and after is request.entry):
                self._put(request.key, after, now_s, request.ttl_ms)

        self._evict(now_s, len(refreshes))
        return stale

    async def raise_cache_floor(self, version: Version) -> None:
        self._cache_floor = max(self._cache_floor, version)

    async def pinned(self, ranges: Sequence[KeyRange]) -> Sequence[CachePage]:
        pages: list[CachePage] = []
        count = size_bytes = 0
        for key_range in ranges:
            entries: dict[str, Entry] = {}
            bounds = (key_range.start, key_range.end)
            for key in self._pinned.irange(*bounds, inclusive=(True, False), reverse=key_range.reverse):
                entry = entries[key] = self._pinned[key]
                count += 1
                size_bytes += _size_bytes(key, entry)
                if count == _PAGE_ENTRIES or size_bytes > _PAGE_BYTES:
                    return [*pages, CachePage(entries, more=True, gap=self._gap)]
            pages.append(CachePage(entries, gap=self._gap))
        return pages

    async def close_gap(self, gap: str) -> None:
        if gap == self._gap:
            self._gap = ""

    async def checkpoint(self) -> str:
        return self._checkpoint

    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        if self._checkpoint != previous:
            return False
        self._checkpoint = checkpoint
        return True

    async def clear(self) -> None:
        self._items.clear()
        self._bytes = 0

    async def stats(self) -> CacheStats:
        return CacheStats(
            keys_count=len(self._items) + len(self._pinned),
            max_keys=self._max_keys,
            memory_used_bytes=self._bytes + self._pinned_bytes,
            max_memory_bytes=self._max_bytes,
            hits=self._hits,
            misses=self._misses,
            evictions=self._evictions,
        )

    async def ping(self) -> str:
        return "this process"

    def _slot(self, key: str, now_s: float) -> Slot:
        item = self._items.get(key)
        if item is None:
            return self._pinned.get(key)
        if item.expires_at > now_s:
            return item.slot
        self._remove(key)
        return None

    def _put(self, key: str, slot: Slot, now_s: float, ttl_ms: int) -> None:
        """Replace the slot of a key. If the new slot is None or larger than the cache, only remove the old slot."""
        if key in self._pinned:
            self._pinned_bytes -= _size_bytes(key, self._pinned.pop(key))

        old_item = self._items.get(key)
        if slot is None or (size_bytes := _size_bytes(key, slot)) > self._max_bytes:
            if old_item is not None:
                self._remove(key)
            return

        self._items[key] = _StoredSlot(slot, now_s + ttl_ms / 1000, size_bytes)
        self._bytes += size_bytes
        if old_item is not None:
            self._bytes -= old_item.size_bytes
            self._items.move_to_end(key)

    def _pin(self, key: str, entry: Entry) -> Entry | None:
        """Pin an entry if the pinned entries leave room for it. Return the pinned entry that the key has then."""
        if key in self._items:
            self._remove(key)

        older = self._pinned.get(key)
        pinned_bytes = self._pinned_bytes + _size_bytes(key, entry) - (_size_bytes(key, older) if older else 0)
        if pinned_bytes > self._max_bytes:
            return older

        self._pinned[key] = entry
        self._pinned_bytes = pinned_bytes
        return entry

    def _remove(self, key: str) -> None:
        self._bytes -= self._items.pop(key).size_bytes

    def _evict(self, now_s: float, writes: int) -> None:
        """Evict slots until the cache is within its limits. Also free up to two expired slots for each write."""
        cleanup_budget = 2 * writes
        while self._items:
            key, oldest = next(iter(self._items.items()))
            is_over_limit = len(self._items) > self._max_keys or self._bytes + self._pinned_bytes > self._max_bytes
            is_expired = oldest.expires_at <= now_s
            if not is_over_limit and not (is_expired and cleanup_budget > 0):
                return

            self._remove(key)
            if is_expired:
                cleanup_budget -= 1
            else:
                self._evictions += 1


def _size_bytes(key: str, slot: Entry | slots.Lease) -> int:
    # For strings and bytes, `__sizeof__` gives the same result as `sys.getsizeof` in a quarter of the time.
    if type(slot) is slots.Lease:
        return _SLOT_BYTES + key.__sizeof__() + slot.id.__sizeof__()
    size = _SLOT_BYTES + key.__sizeof__() + slot.version.__sizeof__() + slot.media_type.__sizeof__()
    return size if slot.value is None else size + slot.value.__sizeof__()


@asynccontextmanager
async def open_cache(settings: MemoryCacheSettings) -> AsyncIterator[Cache]:
    """Yield an empty cache."""
    yield MemoryCache(settings)
