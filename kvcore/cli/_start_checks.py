"""The steps of a start that need no backend, for `kvctl config check` and `kvctl doctor`."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial

from kvcore.errors import SettingsError
lazy from kvcore.backends.capabilities import Capability
lazy from kvcore.config import ResolvedSettings
lazy from kvcore.config.settings import NO_QUEUE
lazy from kvcore.http.server.system import bind_socket
lazy from kvcore.http.server.tls import load_tls
lazy from kvcore.node.auth.authentication import check_exposure, open_authenticator
lazy from kvcore.registry import PluginRegistry


def list_checks(
    resolved: ResolvedSettings, plugins: PluginRegistry, *, is_worker: bool
) -> dict[str, Callable[[], object]]:
    """Return the checks by their subject. Each calls what the start calls, and so raises the same `KvcoreError`."""
    checks: dict[str, Callable[[], object]] = {}
    if is_worker:
        checks["worker"] = partial(check_worker, resolved, plugins)
    else:
        checks["access"] = partial(check_exposure, resolved)
    checks["tokens"] = lambda: asyncio.run(_open_authenticator(resolved, plugins))

    if resolved.settings.tracing.exporter is not None:
        checks["tracing"] = lambda: asyncio.run(_open_tracer(resolved, plugins))
    if resolved.settings.http.tls_cert_file is not None:
        checks["TLS"] = partial(load_tls, resolved.settings.http)
    return checks


def check_address(resolved: ResolvedSettings, *, is_worker: bool) -> None:
    """Raise SettingsError if this machine lacks the address. Leave the port alone, because a node may be using it."""
    section = "worker" if is_worker else "http"
    bind_socket(section, getattr(resolved.settings, section).host, 0).close()


def check_worker(resolved: ResolvedSettings, plugins: PluginRegistry) -> None:
    """Raise SettingsError if the nodes have no queue that another process could read, or their cache is not named."""
    name = resolved.settings.queue.backend
    if name == NO_QUEUE or Capability.SHARED not in plugins.choose("queue", name).capabilities:
        source = resolved.sources.get("queue.backend", "default")
        raise SettingsError(
            f"queue.backend = {name!r} ({source}): a worker needs a queue that it shares with the nodes. Name it with --queue."
            " With the queue memory, run the worker in the node: kvctl serve --with-worker"
        )

    # This source means that no cache was named, and that the shared store has turned the default cache off.
    if resolved.sources.get("cache.backend", "").startswith("default with"):
        raise SettingsError(
            "a worker removes rejected writes from the cache of the nodes. Name it with --cache URL or cache.backend,"
            " or use --cache none if they have none"
        )


async def _open_authenticator(resolved: ResolvedSettings, plugins: PluginRegistry) -> None:
    async with open_authenticator(resolved, plugins, on_error=lambda: None):
        pass


async def _open_tracer(resolved: ResolvedSettings, plugins: PluginRegistry) -> None:
    async with AsyncExitStack() as stack:
        await plugins.open_component(
            stack, "tracing", str(resolved.settings.tracing.exporter), resolved.tracing, "kvctl"
        )
