"""The Redis cache of kvcore, for Sentinel or a single server."""

from collections.abc import Iterable

from kvcore.plugin import BackendFactory, Cache, Capability, LazyImport, hookimpl
from kvcore_cache_redis.settings import RedisSettings

__all__ = ("CAPABILITIES", "RedisSettings", "kvcore_caches")

CAPABILITIES = frozenset(
    {
        Capability.SHARED,
        Capability.STATUS,
        Capability.REPORTS,
        Capability.IDENTITY,
        Capability.PINNING,
        Capability.INHERITANCE,
    }
)


@hookimpl
def kvcore_caches() -> Iterable[BackendFactory[Cache]]:
    """Register the cache "redis"."""
    return [
        BackendFactory(
            name="redis",
            backend=CAPABILITIES,
            settings=RedisSettings,
            open=LazyImport("kvcore_cache_redis.cache:open_redis", extra="production"),
            diagnose=LazyImport("kvcore_cache_redis.doctor:diagnose"),
            inspect=LazyImport("kvcore_cache_redis.doctor:inspect"),
            schemes=("redis", "rediss", "valkey", "valkeys", "unix"),
        )
    ]
