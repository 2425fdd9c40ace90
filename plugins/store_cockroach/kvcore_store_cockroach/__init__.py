"""The store of kvcore on CockroachDB or PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterable

from kvcore.backends import Ability, Deferred, Factory, Store
from kvcore.hookspecs import hookimpl
from kvcore_store_cockroach.settings import CockroachSettings, PostgresSettings

__all__ = ("ABILITIES", "CockroachSettings", "PostgresSettings", "kvcore_stores")

ABILITIES = frozenset(
    {
        Ability.DURABLE,
        Ability.SHARED,
        Ability.LISTING,
        Ability.FENCES,
        Ability.IDEMPOTENCY,
        Ability.CHANGES,
        Ability.POOL,
        Ability.WARNINGS,
    }
)


@hookimpl
def kvcore_stores() -> Iterable[Factory[Store]]:
    """Register the stores "cockroach" and "postgres", which differ only in their defaults."""
    return [
        Factory(
            name=settings.backend,
            schemes=settings.schemes,
            backend=ABILITIES,
            settings=settings,
            open=Deferred("kvcore_store_cockroach.store:open_cockroach"),
            diagnose=Deferred("kvcore_store_cockroach.diagnosis:diagnose"),
            migrate=Deferred("kvcore_store_cockroach.schema:migrate"),
        )
        for settings in (CockroachSettings, PostgresSettings)
    ]
