"""The conformance suite, on CockroachDB or PostgreSQL."""

from __future__ import annotations

from typing import ClassVar

import msgspec
import pytest

from kvcore.backends import BackendFactory, Store
from kvcore.testing import StoreConformance
from kvcore_store_cockroach import CockroachSettings, kvcore_stores


class TestCockroachStore(StoreConformance):
    """The suite."""

    factory: ClassVar[BackendFactory[Store]] = next(iter(kvcore_stores()))

    @pytest.fixture
    def settings(self, shared_db: CockroachSettings) -> msgspec.Struct:
        """Return the settings of a migrated database."""
        return shared_db
