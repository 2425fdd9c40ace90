"""Finds and loads plugins. A broken plugin is reported, and only matters to those who need it."""

from __future__ import annotations

from collections.abc import Iterable
from importlib.metadata import EntryPoint, entry_points
from typing import Any, TypeVar, get_args

import pluggy

from kvcore import hookspecs
from kvcore.access import AuthenticatorFactory
from kvcore.backends import BackendFactory, Kind, LazyImport
from kvcore.errors import PluginError
from kvcore.tracing import TracerFactory
from kvcore.wire.admin import Backend, BrokenPlugin, Plugin

__all__ = ("GROUP", "PluginRegistry", "load_plugins")

GROUP = "kvcore.plugins"
KINDS: tuple[Kind, ...] = get_args(Kind)
_FOLDERS = {
    "cache_rediss": "cache_redis",
    "cache_unix": "cache_redis",
    "cache_redis": "cache_redis",
    "queue_amqp": "queue_rabbitmq",
    "queue_amqps": "queue_rabbitmq",
    "store_cockroachdb": "store_cockroach",
    "store_postgres": "store_cockroach",
    "store_postgresql": "store_cockroach",
}
"""The folders of the plugins that come with kvcore, by kind and URL scheme. Only for the hint how to install them."""

Chosen = TypeVar("Chosen", BackendFactory[Any], AuthenticatorFactory, TracerFactory)


class PluginRegistry:
    """The loaded and the broken plugins. `factories` are by kind and name, `authentications` and `tracings` by name."""

    def __init__(
        self, manager: pluggy.PluginManager, loaded: dict[str, str], broken: Iterable[BrokenPlugin] = ()
    ) -> None:
        self.hook = manager.hook
        self.loaded = loaded  # name of the entry point -> distribution and version
        self.broken = tuple(broken)
        self.factories: dict[Kind, dict[str, BackendFactory[Any]]] = {
            "cache": _by_name("cache backend", manager.hook.kvcore_caches),
            "queue": _by_name("queue backend", manager.hook.kvcore_queues),
            "store": _by_name("store backend", manager.hook.kvcore_stores),
        }
        self.authentications: dict[str, AuthenticatorFactory] = _by_name(
            "way to authenticate", manager.hook.kvcore_authenticate
        )
        self.tracings: dict[str, TracerFactory] = _by_name("way to export spans", manager.hook.kvcore_tracers)

    def choose(self, kind: Kind, name: str) -> BackendFactory[Any]:
        """Return the factory of a backend.

        Raises:
            PluginError: no plugin has it. The message lists the installed ones.
        """
        try:
            return _loaded(self.factories[kind][name])
        except KeyError:
            there = ", ".join(sorted(self.factories[kind])) or "none"
            message = f"the {kind} backend {name!r} is not installed; installed: {there};"
            raise PluginError(message + self._what_to_do(f"{kind}_{name}")) from None

    def by_scheme(self, kind: Kind, scheme: str) -> BackendFactory[Any]:
        """Return the factory of the backend for a URL scheme.

        Raises:
            PluginError: no plugin has it. The message lists the installed ones.
        """
        known = {name: factory for factory in self.factories[kind].values() for name in factory.schemes}
        if scheme in known:
            return known[scheme]
        there = ", ".join(sorted(known)) or "none"
        message = f"no installed {kind} backend has the URL scheme {scheme!r}; installed: {there}"
        name = f"{kind}_{scheme}"
        raise PluginError(f"{message};{self._what_to_do(name)}" if name in _FOLDERS else message)

    def authentication(self, name: str) -> AuthenticatorFactory:
        """Return a way to authenticate.

        Raises:
            PluginError: no plugin has it. The message lists the installed ones.
        """
        try:
            return _loaded(self.authentications[name])
        except KeyError:
            there = ", ".join(("none", "tokens", *sorted(self.authentications)))
            message = f"auth.mode = {name!r} is not installed; installed: {there};"
            raise PluginError(message + self._what_to_do(f"auth_{name}")) from None

    def tracing(self, name: str) -> TracerFactory:
        """Return a way to export spans.

        Raises:
            PluginError: no plugin has it. The message lists the installed ones.
        """
        try:
            return _loaded(self.tracings[name])
        except KeyError:
            there = ", ".join(sorted(self.tracings)) or "none"
            message = f"tracing.exporter = {name!r} is not installed; installed: {there};"
            raise PluginError(message + self._what_to_do(f"tracing_{name}")) from None

    def _what_to_do(self, folder: str) -> str:
        """Return how to install a plugin, and which plugins are broken. `folder` is its folder if it comes with kvcore."""
        broken = "".join(
            f". The plugin {broken.name!r} ({broken.distribution}) could not be loaded: {broken.reason}"
            for broken in self.broken
        )
        return (
            " choose one of these, or install the plugin. If it comes with kvcore, run in its repository:"
            f" `pip install -e plugins/{_FOLDERS.get(folder, folder)}`{broken}"
        )

    def listing(self) -> list[Plugin]:
        """Return the loaded plugins with their backends and hooks."""
        hooks = {name: caller for name, caller in vars(self.hook).items() if name.startswith("kvcore_")}
        implementers = {
            name: {implementation.plugin_name: implementation for implementation in caller.get_hookimpls()}
            for name, caller in hooks.items()
        }
        return [
            Plugin(
                plugin,
                distribution,
                [
                    Backend(kind, factory.name, sorted(factory.capabilities))
                    for kind in KINDS
                    if plugin in implementers[f"kvcore_{kind}s"]
                    for factory in implementers[f"kvcore_{kind}s"][plugin].function()
                ],
                sorted(name for name, given in implementers.items() if plugin in given),
            )
            for plugin, distribution in sorted(self.loaded.items())
        ]

    def given(self, hook: str) -> list[Any]:
        """Call a hook, and return the results that are not None.

        Raises:
            PluginError: a plugin failed. The message names it.
        """
        answers = map(_given, getattr(self.hook, hook).get_hookimpls())
        return [answer for answer in answers if answer is not None]


def load_plugins(
    points: Iterable[EntryPoint] | None = None, *, extra: Iterable[tuple[str, object]] = ()
) -> PluginRegistry:
    """Load the installed plugins, and `extra` ones as pairs of name and object.

    Raises:
        PluginError: a plugin has an unknown hook, or two plugins use the same name.
    """
    manager = pluggy.PluginManager(hookspecs.PROJECT)
    manager.add_hookspecs(hookspecs)
    loaded: dict[str, str] = {}
    broken: list[BrokenPlugin] = []
    for point in sorted(entry_points(group=GROUP) if points is None else points, key=lambda point: point.name):
        where = f"{point.dist.name} {point.dist.version}" if point.dist else point.value
        try:
            manager.register(point.load(), name=point.name)
        except Exception as error:  # noqa: BLE001 - a module can raise anything while it is imported
            broken.append(BrokenPlugin(point.name, where, f"{type(error).__name__}: {error}"))
        else:
            loaded[point.name] = where
    for name, plugin in extra:
        manager.register(plugin, name=name)
        loaded[name] = "given by the caller"
    try:
        manager.check_pending()
    except pluggy.PluginValidationError as error:
        raise PluginError(f"a plugin has an unknown hook: {error}") from error
    return PluginRegistry(manager, loaded, broken)


def _loaded(chosen: Chosen) -> Chosen:
    """Import the driver of what the settings have chosen, so that checking the settings finds a missing one."""
    if isinstance(chosen.open, LazyImport):
        chosen.open.load()
    return chosen


def _by_name(what: str, hook: Any) -> dict[str, Any]:
    found: dict[str, Any] = {}
    plugins: dict[str, str] = {}
    for implementation in hook.get_hookimpls():
        plugin = implementation.plugin_name
        for given in _given(implementation) or ():
            if given.name in found:
                rivals = f"{plugins[given.name]!r} and {plugin!r}"
                raise PluginError(f"two plugins have the {what} {given.name!r}: {rivals}; remove one of them")
            found[given.name], plugins[given.name] = given, plugin
    return found


def _given(implementation: pluggy.HookImpl) -> Any:
    try:
        given: Any = implementation.function()
        # A generator fails only when it is run, so it is run here.
        return given if given is None or callable(given) else list(given)
    except Exception as error:
        raise PluginError(
            f"the plugin {implementation.plugin_name!r} failed: {type(error).__name__}: {error}"
        ) from error
