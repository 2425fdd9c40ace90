"""The store of kvcore on CockroachDB or PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterable

from kvcore.backends import Ability, Deferred, Factory, Store
from kvcore.hookspecs import hookimpl
from kvcore_store_cockroach.settings import CockroachSettings

__all__ = ("ABILITIES", "CockroachSettings", "kvcore_stores")

ABILITIES = frozenset(
    {
        Ability.DURABLE,
        Ability.SHARED,
        Ability.LISTING,
        Ability.FENCES,
        Ability.IDEMPOTENCY,
        Ability.CHANGES,
        Ability.POOL,
    }
)


@hookimpl
def kvcore_stores() -> Iterable[Factory[Store]]:
    """Register the store "cockroach"."""
    return [
        Factory(
            name="cockroach",
            backend=ABILITIES,
            settings=CockroachSettings,
            open=Deferred("kvcore_store_cockroach.store:open_cockroach"),
            diagnose=Deferred("kvcore_store_cockroach.diagnosis:diagnose"),
            migrate=Deferred("kvcore_store_cockroach.schema:migrate"),
        )
    ]
