"""The Redis cache of kvcore, for Sentinel or a single server."""

from __future__ import annotations

from collections.abc import Iterable

from kvcore.backends import Ability, Cache, Deferred, Factory
from kvcore.hookspecs import hookimpl
from kvcore_cache_redis.settings import RedisSettings

__all__ = ("ABILITIES", "RedisSettings", "kvcore_caches")

ABILITIES = frozenset({Ability.SHARED, Ability.POOL, Ability.READ_COUNTS})


@hookimpl
def kvcore_caches() -> Iterable[Factory[Cache]]:
    """Register the cache "redis"."""
    return [
        Factory(
            name="redis",
            backend=ABILITIES,
            settings=RedisSettings,
            open=Deferred("kvcore_cache_redis.cache:open_redis"),
            diagnose=Deferred("kvcore_cache_redis.diagnosis:diagnose"),
            schemes=("redis", "rediss", "valkey", "valkeys", "unix"),
        )
    ]
