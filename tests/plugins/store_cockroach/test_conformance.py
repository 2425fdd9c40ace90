"""The conformance suite, on CockroachDB or PostgreSQL."""

from collections.abc import Callable
from typing import ClassVar

import msgspec
import pytest

from kvcore.backends.factory import BackendFactory
from kvcore.backends.store import Store
from kvcore.testing import StoreConformance
from kvcore.testing.backend import RelayTarget
from kvcore_store_cockroach import CockroachSettings, kvcore_stores
from tests.plugins.store_cockroach.calls import empty_the_store


@pytest.mark.sampled
class TestPgwireStore(StoreConformance):
    """The suite."""

    factory: ClassVar[BackendFactory[Store]] = next(iter(kvcore_stores()))

    @pytest.fixture
    async def settings(self, shared_db: CockroachSettings) -> msgspec.Struct:
        """Return the settings of an empty store. Creating a database for each test would take much longer."""
        await empty_the_store(shared_db)
        return shared_db

    @pytest.fixture
    def replace_store(self, empty_db: CockroachSettings) -> Callable[[], msgspec.Struct]:
        """Replace the database with a new one."""
        return lambda: empty_db

    @pytest.fixture
    def unreachable_settings(self) -> msgspec.Struct:
        """Return settings with a closed port."""
        return CockroachSettings(hosts=("127.0.0.1:1",))

    @pytest.fixture
    def relay_target(self, settings: CockroachSettings) -> RelayTarget:
        """Let the suite cut and freeze connections."""
        return settings.hosts[0], lambda address: msgspec.structs.replace(settings, hosts=(address,))
