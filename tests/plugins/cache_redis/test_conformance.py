"""The conformance suite, on the master that the Sentinels name and on a single server."""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

import msgspec
import pytest

from deploy.servers import ServerProcess
from kvcore.backends.cache import Cache
from kvcore.backends.factory import BackendFactory
from kvcore.system.secret import Secret
from kvcore.testing import CacheConformance
from kvcore.testing.backend import RelayTarget
from kvcore_cache_redis import RedisSettings, kvcore_caches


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
    def settings(self, server: ServerProcess, make_settings: Callable[..., RedisSettings]) -> msgspec.Struct:
        """Return the settings for the suite."""
        return make_settings(server, namespace="conformance", database=1)

    @pytest.fixture
    def unreachable_settings(self) -> msgspec.Struct:
        """Return settings with a closed port."""
        return RedisSettings(url=Secret("redis://127.0.0.1:1"))

    @pytest.fixture
    def relay_target(self, server: ServerProcess, settings: RedisSettings) -> RelayTarget:
        """Let the suite cut and freeze connections."""
        return server.address, lambda address: msgspec.structs.replace(settings, url=Secret(f"redis://{address}"))
