"""`kvctl sqlite`: check, back up, restore and repair a database file."""

from pathlib import Path
from typing import Annotated

import typer

from kvcore.plugin import AsJson, ConfigFile, LazyImport

DatabaseOption = Annotated[
    Path | None,
    typer.Option("--path", metavar="FILE", help="The database file. Default: store.sqlite.path."),
]

# `kvctl --help` imports this module even if the driver is not installed, so the code that needs it is imported later.
_check = LazyImport("kvcore_store_sqlite.maintenance:check", extra="embedded")
_backup = LazyImport("kvcore_store_sqlite.maintenance:backup", extra="embedded")
_repair = LazyImport("kvcore_store_sqlite.maintenance:repair", extra="embedded")
_restore = LazyImport("kvcore_store_sqlite.maintenance:restore", extra="embedded")


def commands() -> typer.Typer:
    """Return the group of commands "sqlite"."""
    group = typer.Typer(
        name="sqlite",
        help="Check, back up, restore and repair the database file of the SQLite store.",
        no_args_is_help=True,
        rich_markup_mode=None,
    )
    group.command()(check)
    group.command()(backup)
    group.command()(restore)
    group.command()(repair)
    return group


def check(path: DatabaseOption = None, config: ConfigFile = None, as_json: AsJson = False) -> None:
    """Check a whole database, and list its damaged keys. A node may be using the database.

    \b
    kvctl sqlite check
    kvctl sqlite check --path /backup/kvcore.db
    """
    _check(path, config, as_json)


def backup(
    target: Annotated[Path, typer.Argument(help="The new file. It must not exist.")],
    path: DatabaseOption = None,
    config: ConfigFile = None,
    as_json: AsJson = False,
) -> None:
    """Copy a database and check the copy. A node may be using the database.

    If the database is damaged, the copy stays, but the exit code is 1. A backup that makes no progress for 30 seconds
    is abandoned.

    \b
    kvctl sqlite backup /backup/kvcore.db
    kvctl sqlite backup /backup/kvcore.db --path /var/lib/kvcore/data/kvcore.db
    """
    _backup(target, path, config, as_json)


def restore(
    file: Annotated[Path, typer.Argument(help="The backup.")],
    allow_damaged: Annotated[
        bool,
        typer.Option(
            "--allow-damaged",
            help="If the backup is damaged, restore its intact keys and list the others, as `repair` does.",
        ),
    ] = False,
    path: DatabaseOption = None,
    config: ConfigFile = None,
    as_json: AsJson = False,
) -> None:
    """Check a backup and replace the database with it. No node may be using the database.

    The old database is kept under a new name in the same folder. The new file gets the owner of the old file, and
    its stored tokens. If the restored database could not read those, or they belong to another service, the command
    lists those of the backup. So run it with the encryption keys that the node will have.

    \b
    kvctl sqlite restore /backup/kvcore.db
    """
    _restore(file, allow_damaged, path, config, as_json)


def repair(path: DatabaseOption = None, config: ConfigFile = None, as_json: AsJson = False) -> None:
    """Replace a damaged database with a copy of its intact keys. No node may be using the database.

    The old database is kept under a new name in the same folder. If keys were lost, the command lists them, and the
    exit code is 1 although the new database is in place. A database that is not damaged stays as it is.

    \b
    kvctl sqlite repair
    """
    _repair(path, config, as_json)
