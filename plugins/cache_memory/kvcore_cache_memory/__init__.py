"""A cache in the memory of the node."""

from kvcore.plugin import BackendFactory, Cache, hookimpl
from kvcore_cache_memory.cache import MemoryCache, MemoryCacheSettings, open_cache

__all__ = ("FACTORY", "MemoryCache", "MemoryCacheSettings")

FACTORY: BackendFactory[Cache] = BackendFactory(
    name="memory", backend=MemoryCache, settings=MemoryCacheSettings, open=open_cache
)


@hookimpl
def kvcore_caches() -> list[BackendFactory[Cache]]:
    """Return the cache "memory"."""
    return [FACTORY]
