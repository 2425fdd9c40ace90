"""A durable store in one SQLite file."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from kvcore.backends import BackendFactory, Store
from kvcore.hookspecs import hookimpl
from kvcore_store_sqlite.doctor import diagnose
from kvcore_store_sqlite.settings import SqliteSettings
from kvcore_store_sqlite.store import SqliteStore, open_sqlite

if TYPE_CHECKING:
    import typer

__all__ = ("SqliteSettings", "SqliteStore", "kvcore_commands", "kvcore_stores", "open_sqlite")


@hookimpl
def kvcore_stores() -> Iterable[BackendFactory[Store]]:
    """Return the store "sqlite"."""
    return [
        BackendFactory(
            name="sqlite", backend=SqliteStore, settings=SqliteSettings, open=open_sqlite, diagnose=diagnose
        ),
    ]


@hookimpl
def kvcore_commands() -> Iterable[typer.Typer]:
    """Return the commands of `kvctl sqlite`."""
    from kvcore_store_sqlite.commands import commands  # noqa: PLC0415 - a node does not need Typer

    return [commands()]
