"""A durable store in one SQLite file."""

from collections.abc import Iterable
from typing import cast

lazy import typer

from kvcore.plugin import BackendFactory, Capability, LazyImport, Store, hookimpl
from kvcore_store_sqlite.settings import SqliteSettings
lazy from kvcore.plugin import PluginContext, Settings
lazy from kvcore_store_sqlite.backups import BackupSchedule
lazy from kvcore_store_sqlite.commands import commands as build_commands
lazy from kvcore_store_sqlite.store import SqliteStore

__all__ = ("CAPABILITIES", "SqliteSettings", "kvcore_commands", "kvcore_lifespan", "kvcore_stores")

CAPABILITIES: frozenset[Capability] = frozenset(
    {
        Capability.DURABLE,
        Capability.LISTING,
        Capability.FENCES,
        Capability.CHANGES,
        Capability.IDENTITY,
        Capability.STATUS,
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
            inspect=LazyImport("kvcore_store_sqlite.doctor:inspect", extra="embedded"),
            migrate=LazyImport("kvcore_store_sqlite.migrate:migrate", extra="embedded"),
            accept=LazyImport("kvcore_store_sqlite.migrate:accept", extra="embedded"),
            describe=LazyImport("kvcore_store_sqlite.migrate:describe", extra="embedded"),
        ),
    ]


@hookimpl
def kvcore_lifespan(context: PluginContext, settings: Settings) -> None:
    """If the node uses this store, tell the store its deadline, and start the scheduled backups."""
    if context.store is None:
        return

    store = cast("SqliteStore", context.store)
    store.set_deadline(settings.store.deadline_s)
    if store.settings.backup_folder:
        context.start_task(BackupSchedule(store, context).run)


@hookimpl
def kvcore_commands() -> Iterable[typer.Typer]:
    """Return the commands of `kvctl sqlite`."""
    return [build_commands()]
