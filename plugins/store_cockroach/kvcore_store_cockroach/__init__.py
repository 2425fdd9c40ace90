"""The store of kvcore on CockroachDB or PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from kvcore.backends import Ability, Deferred, Factory, Store
from kvcore.hookspecs import hookimpl
from kvcore_store_cockroach.settings import CockroachSettings

if TYPE_CHECKING:
    import typer

__all__ = ("ABILITIES", "CockroachSettings", "kvcore_commands", "kvcore_stores")

ABILITIES = frozenset(
    {Ability.DURABLE, Ability.SHARED, Ability.LISTING, Ability.IDEMPOTENCY, Ability.CHANGES, Ability.POOL}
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


@hookimpl
def kvcore_commands() -> Iterable[typer.Typer]:
    """Return the commands of `kvctl cockroach`."""
    from kvcore_store_cockroach.commands import group  # noqa: PLC0415 - a node does not need Typer

    return [group]
