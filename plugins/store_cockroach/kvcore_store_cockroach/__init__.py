"""The store of kvcore on CockroachDB or PostgreSQL."""

from collections.abc import Iterable

from kvcore.plugin import BackendFactory, Capability, LazyImport, Store, hookimpl
from kvcore_store_cockroach.settings import CockroachSettings, PostgresSettings

__all__ = ("CAPABILITIES", "CockroachSettings", "PostgresSettings", "kvcore_stores")

CAPABILITIES = frozenset(
    {
        Capability.DURABLE,
        Capability.SHARED,
        Capability.LISTING,
        Capability.FENCES,
        Capability.CHANGES,
        Capability.REPORTS,
        Capability.STATUS,
        Capability.IDENTITY,
    }
)


@hookimpl
def kvcore_stores() -> Iterable[BackendFactory[Store]]:
    """Register the stores "cockroach" and "postgres", which differ only in their defaults."""
    return [
        BackendFactory(
            name=settings.backend,
            schemes=settings.schemes,
            backend=CAPABILITIES,
            settings=settings,
            open=LazyImport("kvcore_store_cockroach.store:open_store", extra="postgres"),
            diagnose=LazyImport("kvcore_store_cockroach.doctor:diagnose"),
            inspect=LazyImport("kvcore_store_cockroach.store:inspect_store", extra="postgres"),
            migrate=LazyImport("kvcore_store_cockroach.schema:migrate"),
            accept=LazyImport("kvcore_store_cockroach.servers:accept", extra="postgres"),
            read_replaced=LazyImport("kvcore_store_cockroach.restore:read_replaced", extra="postgres"),
            describe=LazyImport("kvcore_store_cockroach.target:describe", extra="postgres"),
        )
        for settings in (CockroachSettings, PostgresSettings)
    ]
