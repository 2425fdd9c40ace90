"""The conformance suite, on CockroachDB or PostgreSQL."""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

import msgspec
import pytest

from kvcore.backends import BackendFactory, Store
from kvcore.testing import StoreConformance
from kvcore_store_cockroach import CockroachSettings, kvcore_stores


@pytest.mark.sampled
class TestPgwireStore(StoreConformance):
    """The suite."""

    factory: ClassVar[BackendFactory[Store]] = next(iter(kvcore_stores()))

    @pytest.fixture
    def settings(self, shared_db: CockroachSettings) -> msgspec.Struct:
        """Return the settings of a migrated database."""
        return shared_db

    @pytest.fixture
    def replace_store(self, empty_db: CockroachSettings) -> Callable[[], msgspec.Struct]:
        """Replace the database with a new one."""
        return lambda: empty_db

    @pytest.fixture
    def unreachable_settings(self) -> msgspec.Struct:
        """Return settings with a closed port."""
        return CockroachSettings(hosts=("127.0.0.1:1",))
