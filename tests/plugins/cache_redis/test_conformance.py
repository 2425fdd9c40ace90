"""The conformance suite, on the master that the Sentinels name and on a single server."""

from collections.abc import Callable
from typing import ClassVar

import msgspec
import pytest

from deploy.servers import ServerProcess
from deploy.servers.redis import redis_command
from kvcore.backends.cache import Cache
from kvcore.backends.factory import BackendFactory
from kvcore.system.secret import Secret
from kvcore.testing import CacheConformance
from kvcore.testing.backend import RelayTarget
from kvcore.testing.waiting import eventually
from kvcore_cache_redis import RedisSettings, kvcore_caches
from tests.plugins.cache_redis.test_failover import uses_server


@pytest.mark.sampled
class TestSentinels(CacheConformance):
    """The suite, through Sentinel."""

    factory: ClassVar[BackendFactory[Cache]] = next(iter(kvcore_caches()))

    @pytest.fixture
    def settings(self, sentinel_settings: Callable[..., RedisSettings]) -> msgspec.Struct:
        """Return the settings for the suite."""
        return sentinel_settings(database=1, connect_timeout_s=10.0)


@pytest.mark.slow
class TestOneServer(CacheConformance):
    """The suite, on a single server."""

    factory: ClassVar[BackendFactory[Cache]] = next(iter(kvcore_caches()))

    @pytest.fixture
    def server(self, server, request):
        """Return the shared server, unless the test changes it."""
        return request.getfixturevalue("private_server") if "fail_over" in request.fixturenames else server

    @pytest.fixture
    def settings(self, server: ServerProcess, make_settings: Callable[..., RedisSettings]) -> msgspec.Struct:
        """Return the settings for the suite."""
        return make_settings(server, namespace="conformance", database=1)

    @pytest.fixture
    def fail_over(self, server):
        """Make the server a replica, and promote it again."""

        async def fail_over(cache):
            previous = cache._monitor._master

            async def has_new_master():
                return cache._monitor._master not in (None, previous) and await uses_server(cache, server)

            redis_command(server.port, "REPLICAOF", "127.0.0.1", "1")
            redis_command(server.port, "REPLICAOF", "NO", "ONE")
            await eventually(has_new_master, what="the new generation")

        return fail_over

    @pytest.fixture
    def unreachable_settings(self) -> msgspec.Struct:
        """Return settings with a closed port."""
        return RedisSettings(url=Secret("redis://127.0.0.1:1"))

    @pytest.fixture
    def relay_target(self, server: ServerProcess, settings: RedisSettings) -> RelayTarget:
        """Let the suite cut and freeze connections."""
        return server.address, lambda address: msgspec.structs.replace(settings, url=Secret(f"redis://{address}"))
