"""The `serve` and `worker` commands, which run until they are stopped."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

import typer

from kvcore.cli._config import build_plugin_commands
from kvcore.cli._database_folder import check_folder
from kvcore.cli._output import ExitCode
from kvcore.cli._start_checks import check_worker
from kvcore.cli.settings import (
    CacheUrl,
    ConfigFile,
    Overrides,
    Profile,
    QueueUrl,
    StoreUrl,
    hold_records,
    load_settings,
)
from kvcore.errors import KvcoreError
from kvcore.system.signals import signal_handler
lazy from kvcore.config import ResolvedSettings
lazy from kvcore.http.server.run import run_node, run_worker
lazy from kvcore.node import logs
lazy from kvcore.registry import PluginRegistry


def serve(
    *,
    ctx: typer.Context,
    host: Annotated[str | None, typer.Option(help="The address to listen on (http.host).")] = None,
    port: Annotated[int | None, typer.Option(help="The port to listen on, or 0 for any free one (http.port).")] = None,
    store: StoreUrl = None,
    cache: CacheUrl = None,
    queue: QueueUrl = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    with_worker: Annotated[
        bool, typer.Option("--with-worker", help="Also run a worker in this process (worker.in_node).")
    ] = False,
) -> None:
    """Run a node, which serves the HTTP API.

    SIGTERM and Ctrl-C stop it after the current requests. SIGHUP reloads the files with secrets, tokens and
    certificates. With --queue, it also runs a worker, except in the profile production.

    \b
    kvctl serve
    kvctl serve --store postgres://shop@db/shop --cache redis://cache
    kvctl serve --profile memory --port 9000
    kvctl serve --config /etc/kvcore.toml --set cache.ttl_s=60
    """
    options = {
        "http.host": host,
        "http.port": port,
        "store": store,
        "cache": cache,
        "queue": queue,
        "worker.in_node": "true" if with_worker else None,
    }

    with _handle_early_signals(), hold_records():
        resolved, plugins = load_settings(profile, config, overrides, options)
        build_plugin_commands(plugins, ctx.find_root().command)  # a plugin with a wrong command is broken too
        with _configure_logging(resolved, plugins):
            check_folder(resolved, plugins, has_config_option=config is not None)
            run_node(resolved, plugins)


def worker(
    *,
    ctx: typer.Context,
    host: Annotated[str | None, typer.Option(help="The address for /health and /metrics (worker.host).")] = None,
    port: Annotated[
        int | None, typer.Option(help="The port for /health and /metrics, or 0 for any free one (worker.port).")
    ] = None,
    store: StoreUrl = None,
    cache: CacheUrl = None,
    queue: QueueUrl = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
) -> None:
    """Run a worker, which moves writes from the queue to the store.

    This needs a queue that several processes can share, such as that of the profile production. You can run any number
    of workers. SIGTERM and Ctrl-C stop a worker after the current writes.

    \b
    kvctl worker --profile production
    kvctl worker --config /etc/kvcore.toml --port 0 --set worker.deadline_s=60
    """
    options = {"worker.host": host, "worker.port": port, "store": store, "cache": cache, "queue": queue}
    with _handle_early_signals(), hold_records():
        resolved, plugins = load_settings(profile, config, overrides, options)
        build_plugin_commands(plugins, ctx.find_root().command)  # a plugin with a wrong command is broken too
        check_worker(resolved, plugins)

        with _configure_logging(resolved, plugins):
            run_worker(resolved, plugins)


@contextmanager
def _handle_early_signals() -> Iterator[None]:
    """Handle signals until the event loop does, because process 1 of a container ignores signals without a handler."""
    # Nothing is open yet, so exit at once. During the import of a plugin, an exception would look like its crash.
    with signal_handler("SIGTERM", lambda _: os._exit(0)), signal_handler("SIGHUP", lambda _: None):
        yield


@contextmanager
def _configure_logging(resolved: ResolvedSettings, plugins: PluginRegistry) -> Iterator[None]:
    """Configure the log. If the log is in JSON, also log an error that ends the process."""
    logs.configure(resolved.settings.log, plugin_code=plugins.find_code())

    try:
        yield
    except Exception as error:  # a log in JSON must have no plain traceback
        if not logs.is_json_format():
            raise
        cause = None if isinstance(error, KvcoreError) else error
        logging.getLogger("kvcore.cli").critical("%s", error, exc_info=cause)
        raise typer.Exit(ExitCode.FAILED) from None
