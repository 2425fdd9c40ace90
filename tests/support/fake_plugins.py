"""A plugin with fake backends, which logs what is opened and closed."""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import BackendFactory
from kvcore.hookspecs import hookimpl
from kvcore.registry import PluginRegistry, load_plugins
from tests.support.fakes import ChangeLogStore, FakeCache, FakeQueue


class FakeSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """One setting of each type that settings have."""

    path: str = "here"
    size: int = 1
    ratio: float = 0.5
    on: bool = False
    hosts: tuple[str, ...] = ()


class RequiredUrlSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A setting that must be given."""

    url: str


class FakeStore(ChangeLogStore):
    """The store of the plugin. It has a change log, because the plugin's cache is shared."""


class VolatileQueue(FakeQueue):
    """A queue that is neither durable nor shared."""

    capabilities = frozenset()


class VolatileStore(FakeStore):
    """A store that is neither durable nor shared."""

    capabilities = frozenset({Capability.FENCES})


class PrivateCache(FakeCache):
    """A cache that is not shared."""

    capabilities = frozenset()


class FakePlugin:
    """Has the backend "fake" for each tier, and variants without capabilities."""

    def __init__(self, *, failing: str = "") -> None:
        self.log: list[str] = []
        self.failing = failing
        self.opened: dict[str, Any] = {}

    def factory(
        self, name: str, backend_class: type[Any], settings: type[msgspec.Struct] = FakeSettings
    ) -> BackendFactory[Any]:
        """Return a factory that logs what is opened and closed."""

        @asynccontextmanager
        async def open_backend(backend_settings: Any) -> AsyncIterator[Any]:
            if self.failing == backend_class.__name__:
                raise RuntimeError(f"{backend_class.__name__} cannot be opened")
            self.log.append(f"open {backend_class.__name__}")
            self.opened[backend_class.__name__] = backend = backend_class()
            try:
                yield backend
            finally:
                self.log.append(f"close {backend_class.__name__}")

        return BackendFactory(name=name, backend=backend_class, settings=settings, open=open_backend)

    @hookimpl
    def kvcore_caches(self) -> Iterable[BackendFactory[Any]]:
        return [self.factory("fake", FakeCache), self.factory("private", PrivateCache)]

    @hookimpl
    def kvcore_queues(self) -> Iterable[BackendFactory[Any]]:
        return [self.factory("fake", FakeQueue), self.factory("volatile", VolatileQueue)]

    @hookimpl
    def kvcore_stores(self) -> Iterable[BackendFactory[Any]]:
        volatile = self.factory("volatile", VolatileStore)
        return [self.factory("fake", FakeStore), volatile, self.factory("remote", FakeStore, RequiredUrlSettings)]


def fake_plugins(plugin: object | None = None) -> PluginRegistry:
    """Load only a fake plugin."""
    return load_plugins((), extra=[("fake", plugin or FakePlugin())])
