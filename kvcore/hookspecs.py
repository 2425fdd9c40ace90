"""The hooks of plugins.

A plugin is a module that is named by an entry point in the group `kvcore.plugins`. Its functions with `@hookimpl` are
called when a process starts. They must return at once, and must not be `async`. They may leave out arguments that they
do not need, and may return None. A node or worker does not start if a plugin cannot be imported, or if a hook lacks
`@hookimpl`, raises an exception or returns the wrong type.

The argument `settings` is the `Settings` of the node or worker. `plugin_settings` is an instance of the Struct that
the same plugin returns from `kvcore_settings`, or None if it has none.
"""

from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager

import pluggy
lazy import msgspec
lazy import typer
lazy from litestar.types import ControllerRouterHandler

lazy from kvcore.backends.authenticator import AuthenticatorFactory
lazy from kvcore.backends.cache import Cache
lazy from kvcore.backends.dependency import Dependency
lazy from kvcore.backends.factory import BackendFactory
lazy from kvcore.backends.hook_arguments import PluginContext, ProposedWrite
lazy from kvcore.backends.queue import Queue
lazy from kvcore.backends.store import Store
lazy from kvcore.backends.tracer import TracerFactory
lazy from kvcore.backends.wrapper import StoreWrapper
lazy from kvcore.config.settings import Settings

PROJECT = "kvcore"

hookspec = pluggy.HookspecMarker(PROJECT)
hookimpl = pluggy.HookimplMarker(PROJECT)
"""The decorator for the hooks of a plugin. It takes the options of pluggy, as in `@hookimpl(trylast=True)`."""


@hookspec
def kvcore_settings() -> type[msgspec.Struct] | None:
    """Return the class of the plugin's settings: a frozen Struct.

    The settings are in the table `[plugins.<name>]`, where the name is the plugin's entry point in lower case, with `_`
    in place of `-`.

    If the Struct has a required field and the configuration has no such table, the plugin is off: kvcore calls none of
    its hooks that can take `plugin_settings`, except `kvcore_dependencies`.
    """


@hookspec
def kvcore_caches() -> Iterable[BackendFactory[Cache]]:  # type: ignore[empty-body]  # a specification has no body
    """Return cache backends."""


@hookspec
def kvcore_queues() -> Iterable[BackendFactory[Queue]]:  # type: ignore[empty-body]  # a specification has no body
    """Return queue backends."""


@hookspec
def kvcore_stores() -> Iterable[BackendFactory[Store]]:  # type: ignore[empty-body]  # a specification has no body
    """Return store backends."""


@hookspec
def kvcore_wrap_store(
    settings: Settings, plugin_settings: msgspec.Struct | None
) -> Callable[[Store], StoreWrapper] | None:
    """Return a function that takes the open store and returns a `StoreWrapper` around it.

    A subclass of `StoreWrapper` is such a function. Every node and worker then uses the wrapper in place of the store.
    The wrapper of the plugin that pluggy calls first is the outermost. If the function fails, the process does not
    start.
    """


@hookspec
def kvcore_dependencies(settings: Settings, plugin_settings: msgspec.Struct | None) -> Iterable[Dependency] | None:
    """Return what a store comes to depend on when it is used with this plugin.

    A node or worker that lacks a dependency of its store does not serve. So kvcore calls this hook even if the plugin
    is off, and `plugin_settings` is then None.
    """


@hookspec
def kvcore_authenticators() -> Iterable[AuthenticatorFactory]:  # type: ignore[empty-body]  # a specification has no body
    """Return authenticator factories. `auth.mode` chooses one by name."""


@hookspec
def kvcore_tracers() -> Iterable[TracerFactory]:  # type: ignore[empty-body]  # a specification has no body
    """Return tracer factories. `tracing.exporter` chooses one by name."""


@hookspec
def kvcore_routes(
    settings: Settings, plugin_settings: msgspec.Struct | None
) -> Iterable[ControllerRouterHandler] | None:
    """Return Litestar route handlers, controllers and routers.

    They can inject `service` (a `Service`) and `grant` (a `Grant`), and declare the token that they need in
    `opt["access"]`. A plugin that wraps the store finds its wrapper in `store_wrappers`, a dict by `StoreWrapper.name`.

    The errors of a handler become problem documents. If a route is invalid or its path is taken, no node or worker
    starts, so a worker calls this hook too, but serves none of the routes. Paths of more than 1,024 characters get 404.
    The headers of a response are sent with the first part of its body.
    """


@hookspec
def kvcore_commands() -> Iterable[typer.Typer]:  # type: ignore[empty-body]  # a specification has no body
    """Return command groups for `kvctl`: Typer apps with a `name` that no other command has."""


@hookspec
def kvcore_check_write(
    settings: Settings, plugin_settings: msgspec.Struct | None
) -> Callable[[ProposedWrite], None] | None:
    """Return a function that gets each `ProposedWrite` before it is queued or stored, or None to check nothing.

    The function returns None to allow the write, and raises `RefusedByPluginError` with the reason to refuse it. Any
    other exception or result refuses the write too. The function must be fast, do no I/O and change nothing, because it
    may run in any thread, while the store holds locks, and several times for one write.

    The function does not get the writes that plugins make under `kvcore/` with their own `PluginContext.caller`.
    """


@hookspec
def kvcore_lifespan(
    context: PluginContext, settings: Settings, plugin_settings: msgspec.Struct | None
) -> AbstractAsyncContextManager[object] | None:
    """Return an async context manager that runs with each node and worker.

    It is entered before the process serves requests, and left after the last one. If entering it raises an exception,
    the process does not start. If it needs more than 5 seconds to start or 3 to stop, kvcore names the plugin in the
    log, and goes on without waiting.
    """
