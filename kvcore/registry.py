"""Loads plugins and calls their hooks. A broken plugin is reported, and stops only the nodes that need it."""

from __future__ import annotations

import inspect
import logging
import re
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import cache, partial
from importlib.metadata import Distribution, EntryPoint, entry_points
from pkgutil import resolve_name
from typing import Any, Literal, Protocol, get_args, overload

import msgspec
import pluggy

from kvcore import hookspecs
from kvcore.backends import BackendFactory, Capability, Kind, LazyImport, Store, StoreWrapper
from kvcore.backends.authenticator import AuthenticatorFactory
from kvcore.backends.tracer import TracerFactory
from kvcore.errors import PluginError
from kvcore.system.secret import redact
from kvcore.wire.admin import Backend, BrokenPlugin, Plugin

__all__ = ("GROUP", "KINDS", "PluginRegistry", "load_plugins")

logger = logging.getLogger(__name__)

GROUP = "kvcore.plugins"
KINDS: tuple[Kind, ...] = get_args(Kind)

Section = Kind | Literal["auth", "tracing"]
"""A table of the settings that chooses a factory by name."""

_FACTORY_HOOKS: dict[Section, str] = {
    "cache": "kvcore_caches",
    "queue": "kvcore_queues",
    "store": "kvcore_stores",
    "auth": "kvcore_authenticators",
    "tracing": "kvcore_tracers",
}
# By name, so that Litestar and Typer are imported only for a plugin that uses them.
_ITEM_TYPES = {
    "kvcore_caches": ["kvcore.backends:BackendFactory"],
    "kvcore_queues": ["kvcore.backends:BackendFactory"],
    "kvcore_stores": ["kvcore.backends:BackendFactory"],
    "kvcore_authenticators": ["kvcore.backends.authenticator:AuthenticatorFactory"],
    "kvcore_tracers": ["kvcore.backends.tracer:TracerFactory"],
    "kvcore_routes": ["litestar.handlers:BaseRouteHandler", "litestar:Router"],
    "kvcore_commands": ["typer:Typer"],
}
_FUNCTION_HOOKS = ("kvcore_check_write", "kvcore_wrap_store")
"""Hooks that return one function. They protect data, so a process does not start if one of them fails."""


class _Resolved(Protocol):
    """The part of `kvcore.config.ResolvedSettings` that hooks get."""

    @property
    def settings(self) -> object: ...
    @property
    def plugins(self) -> Mapping[str, msgspec.Struct]: ...


def load_plugins(
    points: Iterable[EntryPoint] | None = None, *, extra: Iterable[tuple[str, object]] = ()
) -> PluginRegistry:
    """Load entry points (default: the installed ones), and `extra` plugins as pairs of name and object."""
    return PluginRegistry(entry_points(group=GROUP) if points is None else points, extra)


class PluginRegistry:
    """The plugins of a process.

    Attributes:
        factories: What the settings can choose, by section and name. Use `choose` to get one that you will open.
        settings_classes: The result of `kvcore_settings` of each plugin, by the name of its table.
        broken: Each failure so far. A plugin that cannot be loaded provides nothing. A hook that fails loses its
            result.
    """

    def __init__(self, points: Iterable[EntryPoint], extra: Iterable[tuple[str, object]]) -> None:
        self.broken: list[BrokenPlugin] = []
        self._manager = _create_manager()
        self._distributions: dict[str, str] = {}
        self._factory_plugins: dict[tuple[Section, str], str] = {}
        self._conflicts: dict[tuple[Section, str], str] = {}
        self._auth_wrappers: set[str] = set()
        self._hooks: dict[str, set[str]] = {}  # by plugin, also if it was refused
        # These three belong to the running call of `collect`.
        self._failures: list[BrokenPlugin] = []
        self._providers: list[tuple[object, str]] = []  # each item that the hook has returned, and its plugin
        self._get_own_arguments: Callable[[str], Mapping[str, object] | None] = _no_arguments
        self._is_logging = False
        for point in sorted(points, key=lambda point: point.name):
            self._register(point.name, _describe_distribution(point.dist) if point.dist else point.value, point)
        for name, plugin in extra:
            self._register(name, "passed by the caller", plugin)
        self.factories = {section: self._collect_factories(section) for section in _FACTORY_HOOKS}
        self.settings_classes = self._collect_settings_classes()

    def collect(
        self, hook: str, resolved: _Resolved | None = None, **own: Callable[[str], object]
    ) -> list[tuple[str, Any]]:
        """Call a hook. Return each item of the results with its plugin, in pluggy's order. Failed ones are left out.

        A hook that takes settings needs `resolved`, and skips the plugins that are off. `own` has further arguments, as
        functions of the name of the plugin.

        Raises:
            PluginError: the hook protects data, and a plugin that implements it is broken.
        """

        def get_own_arguments(plugin: str) -> Mapping[str, object] | None:
            table = _get_table(plugin)
            if resolved and table in self.settings_classes and table not in resolved.plugins:
                return None
            plugin_settings = resolved and resolved.plugins.get(table)
            return {"plugin_settings": plugin_settings} | {name: get(plugin) for name, get in own.items()}

        self._get_own_arguments = get_own_arguments
        self._failures = [
            broken
            for broken in self.broken
            if hook in self._hooks.get(broken.name, ()) and not self._manager.has_plugin(broken.name)
        ]
        try:
            results = getattr(self._manager.hook, hook)(
                settings=resolved and resolved.settings, plugin_settings=None, **own
            )
        finally:
            self._get_own_arguments = _no_arguments
            providers, self._providers = self._providers, []  # the items belong to a node, which this may outlive
        if hook in _FUNCTION_HOOKS:
            self._raise_failure(hook)
        pairs = []
        for item in [item for result in results for item in result] if hook in _ITEM_TYPES else results:
            index = next(index for index, (candidate, _) in enumerate(providers) if candidate is item)
            pairs.append((providers.pop(index)[1], item))  # two plugins may return the same object
        return pairs

    def wrap_store(self, store: Store, resolved: _Resolved) -> Store:
        """Return an open store inside the wrappers of all plugins. Use no store without this.

        Raises:
            PluginError: a wrapper is broken.
        """
        names: set[str] = set()
        for plugin, wrap in reversed(self.collect("kvcore_wrap_store", resolved)):
            self._failures = []
            with self._catch_failure(plugin, "kvcore_wrap_store"):
                wrapper = wrap(store)
                if not isinstance(wrapper, StoreWrapper) or wrapper.inner is not store:
                    raise TypeError(f"expected a StoreWrapper around the store, got {type(wrapper).__name__}")
                if wrapper.name in names:
                    raise ValueError(f"another store wrapper has the name {wrapper.name!r}")
                names.add(wrapper.name)
                store = wrapper
            self._raise_failure("kvcore_wrap_store")
        return store

    @overload
    def choose(self, section: Kind, name: str) -> BackendFactory[Any]: ...
    @overload
    def choose(self, section: Literal["auth"], name: str) -> AuthenticatorFactory: ...
    @overload
    def choose(self, section: Literal["tracing"], name: str) -> TracerFactory: ...
    def choose(self, section: Section, name: str) -> Any:
        """Return a factory, and import its driver.

        Raises:
            PluginError: no plugin provides the name, several do, or the driver is missing.
        """
        label = {"auth": "auth.mode =", "tracing": "tracing.exporter ="}.get(section, f"the {section} backend")
        if conflict := self._conflicts.get((section, name)):
            raise PluginError(conflict)
        if section == "auth" and any(broken.name in self._auth_wrappers for broken in self.broken):
            # Without its wrapper, an authenticator could allow more than the operator intends.
            raise PluginError(f"{label} {name!r} is wrapped by a broken plugin{self._describe_broken()}")
        factory = self.factories[section].get(name)
        if factory is None:
            built_in = ["none", "tokens"] if section == "auth" else []
            installed = ", ".join(built_in + sorted(self.factories[section])) or "none"
            raise PluginError(
                f"{label} {name!r} is not installed; installed: {installed};"
                f" choose one of these, or install its plugin{self._describe_broken()}"
            )
        if isinstance(factory.open, LazyImport):
            factory.open.load()
        return factory

    def by_scheme(self, kind: Kind, scheme: str) -> BackendFactory[Any]:
        """Return the factory of the backend for a URL scheme.

        Raises:
            PluginError: no backend has the scheme, or several do.
        """
        factories: Iterable[BackendFactory[Any]] = self.factories[kind].values()
        matches = [factory for factory in factories if scheme in factory.schemes]
        if len(matches) > 1:
            names = " and ".join(sorted(factory.name for factory in matches))
            raise PluginError(f"{names} have the same URL scheme {scheme!r}: choose one with {kind}.backend")
        if not matches:
            installed = ", ".join(sorted(name for factory in factories for name in factory.schemes)) or "none"
            raise PluginError(
                f"no installed {kind} backend has the URL scheme {scheme!r}; installed: {installed}{self._describe_broken()}"
            )
        return matches[0]

    def listing(self) -> list[Plugin]:
        """Return the loaded plugins with their backends and hooks."""
        return [
            Plugin(
                name,
                self._distributions[name],
                [
                    Backend(kind, factory.name, sorted(factory.capabilities))
                    for kind in KINDS
                    for factory in self.factories[kind].values()
                    if self._factory_plugins[kind, factory.name] == name
                ],
                sorted({hook.name for hook in self._manager.get_hookcallers(plugin) or () if hook.has_spec()}),
            )
            for name, plugin in sorted(self._manager.list_name_plugin())
        ]

    def explain_missing_table(self, table: str) -> str:
        """Return why the installed plugin of this name has no table of settings, or "" if none is installed."""
        if reasons := [str(broken) for broken in self.broken if _get_table(broken.name) == table]:
            return "; ".join(reasons)
        for name in self._distributions:
            if _get_table(name) == table:
                return f"the plugin {name!r} has no settings: remove the table, or add `kvcore_settings` with @hookimpl"
        return ""

    def implements(self, hook: str) -> bool:
        """Return True if a loaded plugin implements a hook."""
        return bool(getattr(self._manager.hook, hook).get_hookimpls())

    def reject_factory(self, section: Section, name: str, reason: str) -> None:
        """Remove a factory, and list its plugin as broken."""
        del self.factories[section][name]
        self.add_broken(self._factory_plugins[section, name], reason)

    def add_broken(self, plugin: str, reason: str) -> None:
        """List a plugin as broken."""
        broken = BrokenPlugin(plugin, self._distributions[plugin], " ".join(redact(reason).split()))
        self._failures.append(broken)
        if broken not in self.broken:
            self.broken.append(broken)
            if self._is_logging:
                logger.warning("%s", broken)

    def start_logging(self) -> None:
        """Log the failures so far, and later ones as they happen. Plugins are loaded before logging is configured."""
        self._is_logging = True
        for broken in self.broken:
            logger.warning("%s", broken)

    def _register(self, name: str, distribution: str, source: object) -> None:
        while name in self._distributions:  # two distributions can use the same name for an entry point
            name = f"{name} ({distribution})"
        self._distributions[name] = distribution
        with self._catch_failure(name):
            plugin = source.load() if isinstance(source, EntryPoint) else source
            # Try it alone first, so that an invalid plugin leaves none of its hooks behind.
            trial = _create_manager()
            try:
                trial.register(plugin, name)
            finally:
                self._hooks[name] = set(_list_hook_names(plugin)).intersection(_FUNCTION_HOOKS)
            if any(impl.wrapper or impl.hookwrapper for impl in trial.hook.kvcore_authenticators.get_hookimpls()):
                self._auth_wrappers.add(name)
            trial.check_pending()
            for hook, impl in _get_implementations(trial, plugin):
                if _is_async(impl.function):
                    advice = ": put @asynccontextmanager below @hookimpl" if hook == "kvcore_lifespan" else ""
                    raise TypeError(f"{hook} must not be async{advice}")
            self._manager.register(plugin, name)
            # pluggy ends a call at the first exception, and does not say whose result is whose. The guards add both.
            for hook, impl in _get_implementations(self._manager, plugin):
                guard = self._guard_wrapper if impl.wrapper or impl.hookwrapper else self._guard
                impl.function = partial(guard, name, hook, self._bind(name, impl))  # type: ignore[misc]  # declared Final

    def _bind(self, plugin: str, impl: pluggy.HookImpl) -> Callable[..., Any]:
        """Return an implementation that gets its plugin's own arguments. pluggy gives all plugins the same."""
        function = impl.function

        def call(*args: object, **kwargs: object) -> Any:
            own = self._get_own_arguments(plugin)
            if own is None:
                return _pass_through() if impl.wrapper or impl.hookwrapper else None
            return function(
                *(own.get(name, value) for name, value in zip(impl.argnames, args, strict=False)),
                **{name: own.get(name, value) for name, value in kwargs.items()},
            )

        return call

    def _guard(self, plugin: str, hook: str, function: Callable[..., Any], *args: object, **kwargs: object) -> Any:
        """Run an implementation. If it fails, its result is None."""
        with self._catch_failure(plugin, hook):
            return self._accept(plugin, hook, function(*args, **kwargs))
        return None  # type: ignore[unreachable,unused-ignore]  # after a failure

    def _guard_wrapper(
        self, plugin: str, hook: str, function: Callable[..., Any], *args: object, **kwargs: object
    ) -> Generator[None, Any, list[Any]]:
        """Run a wrapper of either style. If it fails, the results pass through unchanged."""
        wrapper = None
        with self._catch_failure(plugin, hook):
            wrapper = _start_wrapper(function(*args, **kwargs))
        outcome = yield
        is_old_style = isinstance(outcome, pluggy.Result)
        results: list[Any] = outcome.get_result() if is_old_style else outcome
        if wrapper is not None:
            with self._catch_failure(plugin, hook):
                # A wrapper may edit the lists in place before it fails.
                copies = [list(result) if isinstance(result, list) else result for result in results]
                if is_old_style:
                    outcome.force_result(copies)
                    _finish_wrapper(wrapper, outcome)
                    returned = outcome.get_result()
                else:
                    returned = _finish_wrapper(wrapper, copies)
                results = [self._accept(plugin, hook, result) for result in _to_list(returned) if result is not None]
        if is_old_style:
            outcome.force_result(results)
        return results

    def _accept(self, plugin: str, hook: str, result: object) -> object:
        """Check a result, run it if it is a generator, and remember who provided its items."""
        if result is None:
            return None
        if hook not in _ITEM_TYPES:
            _check_result(hook, result)
            self._providers.append((result, plugin))
            return result
        items = _to_list(result)
        for item in items:
            _check_item(hook, item)
        self._providers += [(item, plugin) for item in items]
        return items

    def _collect_factories(self, section: Section) -> dict[str, Any]:
        factories: dict[str, Any] = {}
        for plugin, factory in self.collect(_FACTORY_HOOKS[section]):
            first_plugin = self._factory_plugins.setdefault((section, factory.name), plugin)
            if factories.setdefault(factory.name, factory) is not factory:
                plugins = " and ".join(sorted(map(repr, (first_plugin, plugin))))
                reason = f"two plugins provide the {section} name {factory.name!r}: {plugins}; remove one of them"
                self._conflicts[section, factory.name] = reason
                self.add_broken(first_plugin, reason)
                self.add_broken(plugin, reason)
        return factories

    def _collect_settings_classes(self) -> dict[str, type[msgspec.Struct]]:
        classes: dict[str, type[msgspec.Struct]] = {}
        for plugin, struct in self.collect("kvcore_settings"):
            if (table := _get_table(plugin)) in classes:
                self.add_broken(plugin, f"another plugin has the table [plugins.{table}]; remove one of them")
            classes.setdefault(table, struct)
        return classes

    @contextmanager
    def _catch_failure(self, plugin: str, hook: str = "") -> Iterator[None]:
        try:
            yield
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001 - a plugin can raise anything, even SystemExit
            self.add_broken(plugin, ": ".join(filter(None, (hook, type(error).__name__, str(error)))))

    def _raise_failure(self, hook: str) -> None:
        if self._failures:
            advice = "correct its settings, repair it, or remove it"
            raise PluginError(f"{self._failures[0]}; kvcore does not run without its {hook}: {advice}")

    def _describe_broken(self) -> str:
        return "".join(f"; {broken}" for broken in self.broken)


@cache  # each access to a name or version parses all metadata, with the README
def _describe_distribution(distribution: Distribution) -> str:
    return f"{distribution.name} {distribution.version}"


def _get_table(plugin: str) -> str:
    """Return the name of a plugin's table of settings. It must suit an environment variable."""
    return re.sub(r"[^a-z0-9]+", "_", plugin.lower()).strip("_")


def _no_arguments(plugin: str) -> Mapping[str, object]:
    return {}


def _pass_through() -> Generator[None, object, object]:
    return (yield)


def _create_manager() -> pluggy.PluginManager:
    manager = pluggy.PluginManager(hookspecs.PROJECT)
    manager.add_hookspecs(hookspecs)
    return manager


def _get_implementations(manager: pluggy.PluginManager, plugin: object) -> list[tuple[str, pluggy.HookImpl]]:
    hooks = dict.fromkeys(hook for hook in manager.get_hookcallers(plugin) or () if hook.has_spec())
    return [(hook.name, impl) for hook in hooks for impl in hook.get_hookimpls() if impl.plugin is plugin]


def _list_hook_names(plugin: object) -> Iterator[str]:
    """Yield the names of all hooks that a plugin may implement, also if pluggy refuses the plugin."""
    for name in dir(plugin):
        options = getattr(inspect.getattr_static(plugin, name, None), f"{hookspecs.PROJECT}_impl", None)
        yield (isinstance(options, dict) and options.get("specname")) or name


def _start_wrapper(wrapper: Generator[None, object, object]) -> Generator[None, object, object]:
    try:
        next(wrapper)
    except StopIteration:
        raise RuntimeError("the wrapper did not yield") from None
    return wrapper


def _finish_wrapper(wrapper: Generator[None, object, object], outcome: object) -> object:
    try:
        wrapper.send(outcome)
    except StopIteration as stop:
        return stop.value
    wrapper.close()
    raise RuntimeError("the wrapper yielded twice")


def _is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def _to_list(result: object) -> list[Any]:
    if not isinstance(result, Iterable):
        raise TypeError(f"expected a list, got {type(result).__name__}")
    return list(result)


def _check_result(hook: str, result: object) -> None:
    if hook == "kvcore_settings":
        if not (isinstance(result, type) and issubclass(result, msgspec.Struct)):
            raise TypeError(f"expected a subclass of msgspec.Struct, got {type(result).__name__}")
        _ = msgspec.structs.fields(result)  # raises if an annotation cannot be evaluated
    elif hook == "kvcore_lifespan":
        if not isinstance(result, AbstractAsyncContextManager):
            raise TypeError(f"expected an async context manager, got {type(result).__name__}")
    elif not callable(result) or _is_async(result):
        raise TypeError(f"expected a function that is not async, got {type(result).__name__}")


def _check_item(hook: str, item: Any) -> None:
    if hook == "kvcore_routes" and isinstance(item, type) and issubclass(item, resolve_name("litestar:Controller")):
        return
    types = tuple(map(resolve_name, _ITEM_TYPES[hook]))
    if not isinstance(item, types):
        raise TypeError(f"expected a list of {types[0].__name__}, got an item of type {type(item).__name__}")
    if hook != "kvcore_routes":
        name = item.info.name if hook == "kvcore_commands" else item.name
        if not name or not isinstance(name, str):
            raise TypeError(f"each {type(item).__name__} needs a name")
    if isinstance(item, BackendFactory) and (unknown := set(item.capabilities) - set(Capability)):
        raise ValueError(f"unknown capabilities: {unknown}")
