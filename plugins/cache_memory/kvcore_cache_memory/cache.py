"""A cache in a dictionary, with the functions of `kvcore.slots`. No operation awaits anything, so each is atomic."""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Annotated, ClassVar, Final

import msgspec
from msgspec import Meta

from kvcore import slots
from kvcore.backends import Ability, Cache, CachePage, CacheStats, Install, Refresh, Reserve
from kvcore.model import ZERO, Entry, Version
from kvcore.slots import Reservation, Slot

__all__ = ("MemoryCache", "MemoryCacheSettings", "open_cache")

# The memory of a slot in CPython 3.11 to 3.13, without its texts and value. A test compares this with real allocations.
_SLOT_BYTES: Final = 250


class MemoryCacheSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The size of the cache. At either limit, the least recently used slots are evicted."""

    max_keys: Annotated[int, Meta(ge=1, description="Maximum number of keys.")] = 1_000_000
    max_bytes: Annotated[
        int,
        Meta(
            ge=1 << 16,
            description="Maximum memory in bytes. A larger entry is not cached.",
        ),
    ] = 100 << 20


class _Held(msgspec.Struct, gc=False):
    """A slot, when it expires, and its size."""

    slot: Entry | slots.Lease
    ends_s: float
    size_bytes: int


class MemoryCache:
    """The cache: see `kvcore.backends.Cache`. Each write frees up to two expired slots."""

    abilities: ClassVar[frozenset[Ability]] = frozenset()

    def __init__(self, settings: MemoryCacheSettings, *, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._max_keys = settings.max_keys
        self._max_bytes = settings.max_bytes
        self._clock_s = clock_s
        # Least recently used first. Removing from the front of a plain dict gets slow.
        self._held: OrderedDict[str, _Held] = OrderedDict()
        self._bytes = 0
        self._hits = 0
        self._misses = 0
        self._evictions = 0
        self._checkpoint = ""
        self._fence = ZERO

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        now_s = self._clock_s()
        entries: list[Entry | None] = []
        misses = 0
        for key in keys:
            entry = None
            held = self._held.get(key)
            if held is not None and held.ends_s > now_s:
                entry = slots.read(held.slot)
                self._held.move_to_end(key)
            if entry is None:
                misses += 1
            entries.append(entry)
        self._misses += misses
        self._hits += len(keys) - misses
        return entries

    async def reserve(self, asked: Sequence[Reserve]) -> Sequence[Reservation]:
        now_s = self._clock_s()
        reservations = []
        for ask in asked:
            before = self._slot(ask.key, now_s)
            after, reservation = slots.reserve(before, ask.token, reader=ask.reader)
            if after is not before:
                self._put(ask.key, after, now_s, ask.lifetime_ms)
            reservations.append(reservation)
        self._make_room(now_s, len(asked))
        return reservations

    async def install(self, installs: Sequence[Install]) -> Sequence[bool]:
        now_s = self._clock_s()
        shown = []
        for fill in installs:
            before = self._slot(fill.key, now_s)
            is_fenced = fill.accepted and fill.entry.version < self._fence
            after = before if is_fenced else slots.install(before, fill.entry, fill.token)
            if after is not before:
                self._put(fill.key, after, now_s, fill.lifetime_ms)
            shown.append(slots.shows(after, fill.entry.version))
        self._make_room(now_s, len(installs))
        return [is_shown and fill.key in self._held for fill, is_shown in zip(installs, shown, strict=True)]

    async def refresh(self, refreshes: Sequence[Refresh]) -> Sequence[bool]:
        now_s = self._clock_s()
        stale = []
        for fresh in refreshes:
            before = self._slot(fresh.key, now_s)
            stale.append(slots.is_stale(before, fresh.version))
            after = slots.refresh(before, fresh.version, fresh.entry, fresh.token)
            # The slot may already have the same object, and needs a new lifetime.
            if after is not before or (after is not None and after is fresh.entry):
                self._put(fresh.key, after, now_s, fresh.lifetime_ms)
        self._make_room(now_s, len(refreshes))
        return stale

    async def fence(self, version: Version) -> None:
        self._fence = max(self._fence, version)

    async def scan(self, prefix: str, cursor: str | None) -> CachePage:
        # One page, because every read changes the order of the keys.
        now_s = self._clock_s()
        versions = {
            key: held.slot.version
            for key, held in self._held.items()
            if key.startswith(prefix) and held.ends_s > now_s and isinstance(held.slot, Entry)
        }
        return CachePage(versions, None)

    async def checkpoint(self) -> str:
        return self._checkpoint

    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        if self._checkpoint != previous:
            return False
        self._checkpoint = checkpoint
        return True

    async def clear(self) -> None:
        self._held.clear()
        self._bytes = 0

    async def stats(self) -> CacheStats:
        return CacheStats(
            keys_count=len(self._held),
            max_keys=self._max_keys,
            memory_used_bytes=self._bytes,
            max_memory_bytes=self._max_bytes,
            hits=self._hits,
            misses=self._misses,
            evictions=self._evictions,
        )

    async def ping(self) -> str:
        return "this process"

    def _slot(self, key: str, now_s: float) -> Slot:
        held = self._held.get(key)
        if held is None:
            return None
        if held.ends_s > now_s:
            return held.slot
        self._remove(key)
        return None

    def _put(self, key: str, slot: Slot, now_s: float, lifetime_ms: int) -> None:
        self._remove(key)
        if slot is None:
            return
        size_bytes = _size_bytes(key, slot)
        if size_bytes > self._max_bytes:
            return
        self._held[key] = _Held(slot, now_s + lifetime_ms / 1000, size_bytes)
        self._bytes += size_bytes

    def _remove(self, key: str) -> None:
        held = self._held.pop(key, None)
        if held is not None:
            self._bytes -= held.size_bytes

    def _make_room(self, now_s: float, writes: int) -> None:
        """Evict slots until the limits are met, and free some expired ones."""
        spared = 2 * writes
        while self._held:
            key, oldest = next(iter(self._held.items()))
            crowded = len(self._held) > self._max_keys or self._bytes > self._max_bytes
            ended = oldest.ends_s <= now_s
            if not crowded and not (ended and spared > 0):
                return
            self._remove(key)
            if ended:
                spared -= 1
            else:
                self._evictions += 1


def _size_bytes(key: str, slot: Entry | slots.Lease) -> int:
    # For texts and bytes, `sys.getsizeof` returns the same, and takes four times as long.
    if isinstance(slot, slots.Lease):
        return _SLOT_BYTES + key.__sizeof__() + slot.token.__sizeof__()
    size = _SLOT_BYTES + key.__sizeof__() + slot.version.__sizeof__() + slot.media_type.__sizeof__()
    return size if slot.value is None else size + slot.value.__sizeof__()


@asynccontextmanager
async def open_cache(settings: MemoryCacheSettings) -> AsyncIterator[Cache]:
    """Yield an empty cache."""
    yield MemoryCache(settings)
