"""The `store` commands."""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Annotated, Any

import typer

from kvcore.cli._options import Yes, confirm
from kvcore.cli._output import AsJson, print_message, show
from kvcore.cli.settings import CacheUrl, ConfigFile, Overrides, Profile, QueueUrl, StoreUrl, load_settings
from kvcore.errors import NotReadyError, SettingsError, UnsupportedError
lazy from kvcore.backends.capabilities import Capability
lazy from kvcore.backends.factory import BackendFactory
lazy from kvcore.backends.identity import IdentityTracker
lazy from kvcore.cli._refusals import inspect_backend
lazy from kvcore.cli._restored_tokens import restore_tokens
lazy from kvcore.config import ResolvedSettings
lazy from kvcore.model import DEPENDENCY_ROWS
lazy from kvcore.node.dependencies import collect_dependencies, list_remembered, write_rows
lazy from kvcore.registry import PluginRegistry

app = typer.Typer(
    name="store",
    help="Migrate the store, accept a restored one, or let it forget a plugin.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


@app.command()
def migrate(
    store: StoreUrl = None,
    cache: CacheUrl = None,
    queue: QueueUrl = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    timeout_s: Annotated[
        float,
        typer.Option("--timeout", min=0, metavar="SECONDS", help="How long to retry while the database is not ready."),
    ] = 60,
    as_json: AsJson = False,
) -> None:
    """Update the schema of the store. Run this before the first start, and before you start a new version.

    On PostgreSQL and CockroachDB, nodes and workers of the previous release keep running. If the schema is up to date,
    nothing happens. The command waits for a database that is still starting, and is safe to repeat after a failure.
    """
    resolved, plugins = load_settings(profile, config, overrides, {"store": store, "cache": cache, "queue": queue})
    name = resolved.settings.store.backend
    factory = plugins.choose("store", name)
    _print_store(factory, resolved.backends["store"])

    migrate = factory.migrate
    applied = _retry_until_ready(lambda: asyncio.run(migrate(resolved.backends["store"])), timeout_s) if migrate else []

    text = "\n".join(f"applied {migration}" for migration in applied) or "no migration is needed"
    show({"store": name, "applied": applied}, text, as_json=as_json)


def _print_store(factory: BackendFactory[Any], settings: object) -> None:
    """Name the store before anything happens to it. A user who has forgotten --store then sees the default store."""
    place = f" ({factory.describe(settings)})" if factory.describe else ""
    print_message(f"using the store {factory.name}{place}")


def _retry_until_ready(attempt: Callable[[], Sequence[str]], timeout_s: float) -> Sequence[str]:
    """Repeat a migration while it raises `NotReadyError`, and print each new reason."""
    deadline_at = time.monotonic() + timeout_s
    last_reason = ""
    while True:
        try:
            return attempt()
        except NotReadyError as error:
            if time.monotonic() >= deadline_at:
                remedy = "Check the database and its address, or raise --timeout"
                raise NotReadyError(f"the database was not ready within {timeout_s:g} s. {remedy}: {error}") from error

            if str(error) != last_reason:
                last_reason = str(error)
                print_message(f"trying again for up to {timeout_s:g} s, because {last_reason}")

            # A database does not announce that it is ready, so poll it. Without a pause, the attempts would flood
            # a server that is busy starting, or collide again with the migration that has caused a conflict.
            time.sleep(error.retry_after_s)


@app.command()
def accept(
    store: StoreUrl = None,
    cache: CacheUrl = None,
    queue: QueueUrl = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    yes: Yes = False,
    as_json: AsJson = False,
) -> None:
    """Make nodes and workers use this database, although it is older than the one that they know, or another one.

    Run this after you have restored a backup or moved the database, with the same settings as `kvctl serve`. Writes
    that only the previous database has are lost, and the queue's writes go to this one. Running nodes and workers
    follow within 15 seconds if their settings lead to this database. Stop all others first.

    If the server still has the old database under the name `replaced`, this database gets its stored tokens, so that
    revoked tokens stay revoked, but only if these settings can read them. The command lists the stored tokens that are
    valid afterwards.

    \b
    kvctl store accept --config /etc/kvcore.toml
    kvctl store accept --config /etc/kvcore.toml --store postgres://kvcore@restored/kvcore --yes
    """
    resolved, plugins = load_settings(profile, config, overrides, {"store": store, "cache": cache, "queue": queue})
    _print_store(plugins.choose("store", resolved.settings.store.backend), resolved.backends["store"])

    steps = {}
    for kind in ("store", "queue"):
        if kind in resolved.backends:
            backend = plugins.choose(kind, getattr(resolved.settings, kind).backend)
            if backend.accept:
                steps[kind] = backend.accept
    if "store" not in steps:
        raise UnsupportedError(f"the store {resolved.settings.store.backend} has no identity, so nothing refuses it")

    consequence = "Writes that only a newer database has will be lost."
    if "queue" in steps:
        consequence += " All queued writes will go to this database, even if another service has queued them."
    confirm(f"{consequence} Use this database from now on?", yes=yes)

    # The store's step puts its identity into the tracker. The queue's step then binds the queue to that identity.
    tracker = IdentityTracker()
    # Any other store may be in use by a node, and has its own command for a restore.
    is_shared = Capability.SHARED in plugins.choose("store", resolved.settings.store.backend).capabilities
    results = {}
    for kind, step in steps.items():
        results[kind] = asyncio.run(step(resolved.backends[kind], tracker))
        if kind == "store" and is_shared:  # at once, because the queue may fail after nodes have begun to serve
            asyncio.run(restore_tokens(resolved, plugins))
    show(results, "\n".join(results.values()), as_json=as_json)


@app.command()
def forget(
    name: Annotated[str, typer.Argument(help="The dependency, as the refusal of the node names it.")],
    store: StoreUrl = None,
    cache: CacheUrl = None,
    queue: QueueUrl = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    yes: Yes = False,
    as_json: AsJson = False,
) -> None:
    """Let the store forget that it depends on a plugin which can no longer be installed, so that nodes start again.

    Use the same settings as `kvctl serve`. First stop all processes that still have the plugin, or the store remembers
    it again. Values that the plugin has encoded stay unreadable.

    \b
    kvctl store forget audit --config /etc/kvcore.toml
    """
    resolved, plugins = load_settings(profile, config, overrides, {"store": store, "cache": cache, "queue": queue})
    _print_store(plugins.choose("store", resolved.settings.store.backend), resolved.backends["store"])

    orphans = asyncio.run(_list_orphans(resolved, plugins, name))
    if name not in orphans:
        others = f", but on {', '.join(map(repr, sorted(orphans)))}" if orphans else ""
        raise SettingsError(f"this store does not depend on {name!r}{others}")

    confirm(f"Nodes will serve this store without the rules of {name!r}. Forget it?", yes=yes)
    asyncio.run(_forget(resolved, plugins, name))
    show({"forgotten": name}, f"the store no longer depends on {name!r}", as_json=as_json)


async def _list_orphans(resolved: ResolvedSettings, plugins: PluginRegistry, name: str) -> set[str]:
    """Return what the store remembers and no installed plugin provides. Refuse `name` if a setting can give it up."""
    plugins.refuse_broken()  # a broken plugin provides nothing, although it is installed
    async with inspect_backend(resolved, plugins, "store", IdentityTracker()) as store:
        if store is None:
            return set()

        known = {dependency.name: dependency for dependency in collect_dependencies(resolved, plugins, store)}
        if name in known:
            raise SettingsError(f"give {name!r} up with a setting instead, as its refusal says: {known[name].refusal}")
        return await list_remembered(store, [name]) - known.keys()


async def _forget(resolved: ResolvedSettings, plugins: PluginRegistry, name: str) -> None:
    async with AsyncExitStack() as stack:
        store = await plugins.open_component(
            stack, "store", resolved.settings.store.backend, resolved.backends["store"]
        )
        await write_rows(plugins.wrap_store(store, resolved), {DEPENDENCY_ROWS + name: False})
