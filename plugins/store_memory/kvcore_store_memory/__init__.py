"""A store in memory, for tests."""

from kvcore.plugin import BackendFactory, Store, hookimpl
from kvcore_store_memory.store import MemoryStore, MemoryStoreSettings, open_store

__all__ = ("FACTORY", "MemoryStore", "MemoryStoreSettings")

FACTORY: BackendFactory[Store] = BackendFactory(
    name="memory", backend=MemoryStore, settings=MemoryStoreSettings, open=open_store
)


@hookimpl
def kvcore_stores() -> list[BackendFactory[Store]]:
    """Return the store "memory"."""
    return [FACTORY]
