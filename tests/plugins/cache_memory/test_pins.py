"""Pinned entries outlast the limits of the cache."""

from kvcore.backends.cache import InstallRequest, ReserveRequest
from kvcore.backends.key_range import KeyRange
from kvcore.model import Entry
from kvcore.testing.samples import version
from kvcore_cache_memory.cache import MemoryCache, MemoryCacheSettings


async def install(cache, key, entry, *, accepted):
    await cache.reserve([ReserveRequest(key, "lease", False, 60_000)])
    return (await cache.install([InstallRequest(key, entry, "lease", 60_000, accepted)]))[0]


async def test_a_full_cache_refuses_a_write_and_keeps_all_pinned_entries():
    """Other entries make room. The refused write does not remove the older write of its key."""
    cache = MemoryCache(MemoryCacheSettings(max_keys=2, max_bytes=1 << 16))
    entry = Entry(version(1), bytes(10_000))
    assert await install(cache, "stored", entry, accepted=False)
    assert [await install(cache, f"{n}", entry, accepted=True) for n in range(8)] == [True] * 6 + [False] * 2
    assert not await install(cache, "0", Entry(version(2), bytes(20_000)), accepted=True)

    (page,) = await cache.pinned([KeyRange()])
    assert page.entries == dict.fromkeys("012345", entry)
    assert await cache.read(["stored"]) == [None]
    assert (await cache.stats()).memory_used_bytes <= 1 << 16


async def test_a_new_cache_has_a_gap():
    """A durable queue may have writes of an earlier process."""
    (page,) = await MemoryCache(MemoryCacheSettings()).pinned([KeyRange()])
    assert page.gap
