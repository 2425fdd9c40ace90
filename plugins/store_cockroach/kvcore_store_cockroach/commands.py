"""`kvctl cockroach`."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from kvcore.backends import Deferred
from kvcore.cli.settings import ConfigFile, Overrides, Profile, read
from kvcore.errors import SettingsError
from kvcore_store_cockroach.settings import CockroachSettings

__all__ = ("group",)

group = typer.Typer(
    name="cockroach", help="Finish an upgrade on CockroachDB.", no_args_is_help=True, rich_markup_mode=None
)


@group.command()
def start_feed(
    force: Annotated[bool, typer.Option("--force", help="Go on even if older versions are connected.")] = False,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
) -> None:
    """Start the change feed after you have updated all nodes and workers.

    Log in as the database user of the nodes, or as an admin. Other users cannot see whether older versions are still connected.
    Versions without a change feed cannot use the database afterwards. New databases and PostgreSQL do not need this.

    \b
    kvctl cockroach start-feed --config /etc/kvcore.toml
    """
    resolved, _ = read(profile, config, overrides)
    settings = resolved.backends["store"]
    if not isinstance(settings, CockroachSettings):
        raise SettingsError("store.backend is not cockroach: use the settings of your nodes, with --config")
    asyncio.run(Deferred("kvcore_store_cockroach.schema:start_feed").load()(settings, force=force))
    typer.echo("the change feed has started")
