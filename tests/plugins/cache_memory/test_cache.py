"""The cache in memory: the conformance suite, its bounds, its memory accounting and its clock."""

import tracemalloc
from typing import ClassVar

import pytest

from kvcore.backends.cache import Cache, InstallRequest, ReserveRequest
from kvcore.backends.factory import BackendFactory
from kvcore.model import ZERO, Entry
from kvcore.testing import CacheConformance
from kvcore.testing.samples import version
from kvcore_cache_memory import FACTORY, MemoryCache, MemoryCacheSettings

LONG_MS = 1_000_000


class TestMemoryCache(CacheConformance):
    """The conformance suite."""

    factory: ClassVar[BackendFactory[Cache]] = FACTORY


class Clock:
    """A clock that a test sets."""

    def __init__(self) -> None:
        self.now_s = 1000.0

    def __call__(self) -> float:
        """Return the time that was set."""
        return self.now_s


async def fill(cache: MemoryCache, key: str, value: bytes = b"value", ttl_ms: int = LONG_MS) -> None:
    """Install an entry; like a real one, it has a media type object of its own."""
    await cache.reserve([ReserveRequest(key, "lease", False, LONG_MS)])
    await cache.install([InstallRequest(key, Entry(version(1), value, f"text/{key}"), "lease", ttl_ms)])


async def cached_keys(cache: MemoryCache, *keys: str) -> list[str]:
    """Return the keys that are in the cache."""
    return [key for key, entry in zip(keys, await cache.read(keys), strict=True) if entry is not None]


async def test_evicts_the_least_recently_used_key() -> None:
    """Beyond `max_keys` the least recently used key is evicted; a read counts as use."""
    cache = MemoryCache(MemoryCacheSettings(max_keys=3))
    for key in "abc":
        await fill(cache, key)
    await cache.read(["a"])
    await fill(cache, "d")
    assert await cached_keys(cache, "a", "b", "c", "d") == ["a", "c", "d"]
    assert (await cache.stats()).evictions == 1


async def test_never_exceeds_max_bytes() -> None:
    """Entries are evicted until the rest fits into `max_bytes`."""
    cache = MemoryCache(MemoryCacheSettings(max_bytes=100_000))
    for n in range(200):
        await fill(cache, str(n), bytes(n * 97 % 9000))
        assert (await cache.stats()).memory_used_bytes <= 100_000
    assert (await cache.stats()).evictions > 0
    assert await cached_keys(cache, "199") == ["199"]


async def test_an_entry_larger_than_the_cache_removes_only_its_older_version() -> None:
    """An entry that does not fit evicts no other key, and the stale entry it replaces is removed."""
    cache = MemoryCache(MemoryCacheSettings(max_bytes=100_000))
    await fill(cache, "small")
    await fill(cache, "grown")
    await cache.install([InstallRequest("grown", Entry(version(2), bytes(200_000)), "", LONG_MS)])
    assert await cached_keys(cache, "small", "grown") == ["small"]


async def test_does_not_confirm_an_entry_that_the_same_call_evicts() -> None:
    """The result of an install describes the cache after it has made room."""
    cache = MemoryCache(MemoryCacheSettings(max_bytes=100_000))
    await cache.reserve([ReserveRequest(key, "lease", False, LONG_MS) for key in "ab"])
    large = Entry(version(1), bytes(60_000))
    assert await cache.install([InstallRequest(key, large, "lease", LONG_MS) for key in "ab"]) == [False, True]
    assert await cached_keys(cache, "a", "b") == ["b"]


async def test_removes_expired_entries_before_it_evicts() -> None:
    """Expired entries make room first, and do not count as evictions."""
    clock = Clock()
    cache = MemoryCache(MemoryCacheSettings(max_keys=4), clock_s=clock)
    for key in "abcd":
        await fill(cache, key, ttl_ms=1000)
    clock.now_s += 0.999
    assert await cached_keys(cache, *"abcd") == list("abcd")
    clock.now_s = 1001.0
    assert await cached_keys(cache, *"abcd") == []
    await fill(cache, "e")
    stats = await cache.stats()
    assert stats.keys_count == 1
    assert stats.evictions == 0


async def test_an_empty_cache_reports_no_memory() -> None:
    """Memory use returns to zero when all entries have been replaced, have expired and are removed."""
    clock = Clock()
    cache = MemoryCache(MemoryCacheSettings(), clock_s=clock)
    for n in range(10):
        await fill(cache, str(n), bytes(n), ttl_ms=1000)
        await fill(cache, str(n), bytes(2 * n), ttl_ms=1000)
    clock.now_s += 2
    await cache.install([InstallRequest(str(n), Entry(ZERO), "late", LONG_MS) for n in range(10)])
    stats = await cache.stats()
    assert stats.keys_count == 0
    assert stats.memory_used_bytes == 0


@pytest.mark.parametrize("value_bytes", [0, 1000])
async def test_reports_the_memory_that_python_allocates(value_bytes: int) -> None:
    """Reported memory is within 20% of what Python allocated for a full cache.

    The estimate must fit a full cache, because only then does it limit the memory. Evictions double the hash table, so
    a cache that has evicted nothing needs less.
    """
    cache = MemoryCache(MemoryCacheSettings(max_keys=5_000))
    tracemalloc.start()
    try:
        for n in range(10_000):
            await fill(cache, f"some/usual/key/{n}", bytes(value_bytes))
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (await cache.stats()).memory_used_bytes == pytest.approx(allocated, rel=0.2)
