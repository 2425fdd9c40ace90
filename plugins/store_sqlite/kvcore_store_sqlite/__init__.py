"""A durable store in one SQLite file."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from kvcore.plugin import BackendFactory, Capability, LazyImport, Store, hookimpl
from kvcore_store_sqlite.settings import SqliteSettings

if TYPE_CHECKING:
    import typer

__all__ = ("CAPABILITIES", "SqliteSettings", "kvcore_commands", "kvcore_stores")

CAPABILITIES = frozenset(
    {
        Capability.DURABLE,
        Capability.LISTING,
        Capability.FENCES,
        Capability.CHANGES,
        Capability.IDENTITY,
    }
)


@hookimpl
def kvcore_stores() -> Iterable[BackendFactory[Store]]:
    """Return the store "sqlite"."""
    return [
        BackendFactory(
            name="sqlite",
            backend=CAPABILITIES,
            settings=SqliteSettings,
            open=LazyImport("kvcore_store_sqlite.store:open_sqlite", extra="embedded"),
            diagnose=LazyImport("kvcore_store_sqlite.doctor:diagnose"),
            migrate=LazyImport("kvcore_store_sqlite.migrate:migrate", extra="embedded"),
            accept=LazyImport("kvcore_store_sqlite.migrate:accept", extra="embedded"),
        ),
    ]


@hookimpl
def kvcore_commands() -> Iterable[typer.Typer]:
    """Return the commands of `kvctl sqlite`."""
    from kvcore_store_sqlite.commands import commands  # noqa: PLC0415 - a node does not need Typer

    return [commands()]
