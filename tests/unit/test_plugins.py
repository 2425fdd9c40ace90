"""Loading plugins: a broken one stops a node, but is only listed for the other commands of kvctl."""

import subprocess
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import nullcontext
from importlib.metadata import EntryPoint
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import typer
from litestar import Router
from typer.testing import CliRunner

from kvcore import hookspecs
from kvcore import plugin as public
from kvcore.asgi import Application
from kvcore.backends.authenticator import AuthenticatorFactory
from kvcore.backends.factory import BackendFactory, LazyImport
from kvcore.backends.tracer import TracerFactory
from kvcore.config import resolve
from kvcore.errors import PluginError, SettingsError
from kvcore.hookspecs import hookimpl
from kvcore.http.app import build_app
from kvcore.node.runtime import open_node
from kvcore.registry import GROUP, PluginRegistry, load_plugins
from tests.support.fake_plugins import FakeSettings, fake_plugins


def plugin(**hooks: Callable[..., object]) -> object:
    """Return a plugin with these hooks."""
    return SimpleNamespace(**{name: hookimpl(function) for name, function in hooks.items()})


def bug() -> None:
    """Fail when called."""
    raise ZeroDivisionError


def late_bug() -> Iterator[str]:
    """Fail after the first item."""
    yield "handler"
    raise ZeroDivisionError


@pytest.mark.parametrize("value", ["kvcore_not_there", "kvcore_store_memory:nothing"])
def test_a_broken_plugin_does_not_keep_the_others_from_loading(value: str) -> None:
    """The error for a missing backend says which are installed, and which plugin is broken."""
    points = {"bad": value, "good": "kvcore_store_memory"}
    plugins = load_plugins([EntryPoint(name, value, GROUP) for name, value in points.items()])
    assert {loaded.name for loaded in plugins.listing()} == {"good"}
    assert [broken.name for broken in plugins.broken] == ["bad"]
    assert plugins.choose("store", "memory").name == "memory"
    with pytest.raises(PluginError, match=r"'sqlight'.*memory.*'bad'"):
        resolve(plugins, environment={}, flags={"store.backend": "sqlight", "cache": "none"})


Wrapper = Generator[None, Any, Any]
OPEN = LazyImport("contextlib:nullcontext")


def backends(name: str) -> list[BackendFactory[Any]]:
    """Return a valid result of a hook for backends."""
    return [BackendFactory(name=name, backend=frozenset(), settings=FakeSettings, open=OPEN, schemes=("same",))]


RESULTS: dict[str, Callable[[str], Any]] = {
    "kvcore_caches": backends,
    "kvcore_queues": backends,
    "kvcore_stores": backends,
    "kvcore_authenticators": lambda name: [AuthenticatorFactory(name=name, settings=FakeSettings, open=OPEN)],
    "kvcore_tracers": lambda name: [TracerFactory(name=name, settings=FakeSettings, open=OPEN)],
    "kvcore_routes": lambda name: [Router(name, route_handlers=[])],
    "kvcore_commands": lambda name: [typer.Typer(name=name)],
    "kvcore_check_write": lambda name: lambda write: None,
    "kvcore_lifespan": lambda name: nullcontext(name),
    "kvcore_settings": lambda name: msgspec.defstruct(name, []),
}
every_hook = pytest.mark.parametrize("hook", RESULTS)


def implement(hook: str, function: Callable[..., object], **options: Any) -> object:
    """Return a plugin that implements a hook through `specname`."""
    return SimpleNamespace(function=hookimpl(specname=hook, **options)(function))


def load(**plugins: object) -> PluginRegistry:
    """Load only these plugins."""
    return load_plugins((), extra=plugins.items())


def call(plugins: PluginRegistry, hook: str) -> list[tuple[str, Any]]:
    """Call any hook."""
    return plugins.collect(hook, context=lambda plugin: None)


def get_items(plugin: str, result: object) -> list[tuple[str, Any]]:
    """Return what `call` makes of the result of a plugin."""
    return [(plugin, item) for item in (result if isinstance(result, list) else [result])]


@every_hook
@pytest.mark.parametrize("style", ["wrapper", "hookwrapper"])
def test_a_wrapper_sees_all_results_in_order_and_can_change_them(hook: str, style: str) -> None:
    """`tryfirst` and `trylast` decide the order, and None is left out."""
    first, middle, last, added = map(RESULTS[hook], "abcd")
    seen = []

    def wrapper() -> Wrapper:
        outcome = yield
        seen.append(outcome if style == "wrapper" else outcome.get_result())
        if style == "hookwrapper":
            outcome.force_result([last, None, added])
        return [last, None, added]

    plugins = load(
        first=implement(hook, lambda: first, tryfirst=True),
        wrapper=implement(hook, wrapper, **{style: True}),
        middle=implement(hook, lambda: iter(middle) if isinstance(middle, list) else middle),
        nothing=implement(hook, lambda: None),
        last=implement(hook, lambda: last, trylast=True),
    )
    seen.clear()
    assert call(plugins, hook) == [*get_items("last", last), *get_items("wrapper", added)]
    assert len(plugins.listing()) == 5
    assert seen == [[first, middle, last]]
    assert plugins.broken == []


async def _async_hook() -> None:
    pass


def _fails_early() -> Wrapper:
    bug()
    yield


def _clears_and_fails() -> Wrapper:
    outcome = yield
    (outcome if isinstance(outcome, list) else outcome.get_result()).clear()
    bug()


def _never_yields() -> Wrapper:
    yield from ()


def _yields_twice() -> Wrapper:
    yield
    yield


def _returns_nothing() -> Wrapper:
    yield


@every_hook
def test_a_hook_that_fails_stops_the_start(hook: str) -> None:
    """The error names the plugin and the hook. This holds for exceptions, wrong results and wrappers."""

    def start(plugins: PluginRegistry) -> None:
        plugins.refuse_broken()
        call(plugins, hook)

    functions: list[Any] = [bug, late_bug, lambda: sys.exit(3), lambda: 1, lambda: [1]]
    wrappers = [_fails_early, _clears_and_fails, _never_yields, _yields_twice, _returns_nothing]
    faults: list[tuple[Any, dict[str, bool]]] = [(function, {}) for function in functions]
    faults += [(wrapper, {"wrapper": True}) for wrapper in wrappers]
    for function, options in [*faults, (_fails_early, {"hookwrapper": True})]:
        good, bad = implement(hook, lambda: RESULTS[hook]("a")), implement(hook, function, **options)
        with pytest.raises(PluginError, match=f"'bad'.*{hook}"):
            start(load(good=good, bad=bad))


@every_hook
@pytest.mark.parametrize("function", [_async_hook, lambda unknown: None])
def test_a_plugin_with_a_wrong_signature_is_broken(hook: str, function: Callable[..., object]) -> None:
    """The results of the other plugins stay."""
    result = RESULTS[hook]("a")
    plugins = load(good=implement(hook, lambda: result), bad=implement(hook, function))
    assert call(plugins, hook) == get_items("good", result)
    assert [(broken.name, hook in broken.reason) for broken in plugins.broken] == [("bad", True)]


@every_hook
def test_a_hook_without_its_decorator_breaks_the_plugin(hook: str) -> None:
    """Only a function of the plugin counts: not the specification of the hook, nor a module with that name."""
    with pytest.raises(PluginError, match=rf"{hook} would not be called.*test_plugins\.py:\d+"):
        load(bad=SimpleNamespace(**{hook: lambda: None})).refuse_broken()

    load(a=SimpleNamespace(**vars(hookspecs)), b=SimpleNamespace(**{hook: sys})).refuse_broken()


def test_a_plugin_without_hooks_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """Its import may be its purpose."""
    load_plugins(extra=[("tracker", SimpleNamespace())]).refuse_broken()
    assert caplog.messages == ["the plugin 'tracker' (passed by the caller) has no function with @hookimpl"]


@pytest.mark.parametrize("optional", [False, True])
def test_an_unknown_hook_refuses_the_whole_plugin_unless_it_is_optional(optional: bool) -> None:
    """No plugin is half registered."""
    hooks = {"kvcore_caches": hookimpl(lambda: backends("a")), "kvcore_new": hookimpl(optionalhook=optional)(bug)}
    plugins = load(sample=SimpleNamespace(**hooks))
    assert list(plugins.factories["cache"]) == (["a"] if optional else [])
    assert len(plugins.broken) == (0 if optional else 1)


def test_a_plugin_may_exit_on_import(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The process continues."""
    (tmp_path / "kvcore_exits.py").write_text("raise SystemExit(3)")
    monkeypatch.syspath_prepend(tmp_path)
    (broken,) = load_plugins([EntryPoint("bad", "kvcore_exits", GROUP)]).broken
    assert broken.reason == f"SystemExit: 3 (at {tmp_path / 'kvcore_exits.py'}:1)"


def test_a_duplicate_name_or_scheme_fails_only_when_chosen() -> None:
    """The message names both sides."""
    plugins = load(
        x=plugin(kvcore_stores=lambda: backends("a")), y=plugin(kvcore_stores=lambda: backends("a") + backends("b"))
    )
    assert plugins.choose("store", "b").name == "b"
    with pytest.raises(PluginError, match="'a': 'x' and 'y'"):
        plugins.choose("store", "a")
    with pytest.raises(PluginError, match="a and b"):
        plugins.by_scheme("store", "same")


@pytest.mark.parametrize("fault", ["raises", "duplicate", "wrapper", "skipped wrapper"])
async def test_a_node_does_not_start_with_a_broken_authenticator(fault: str) -> None:
    """It never falls back to open access, or to an authenticator without its wrapper."""
    hook = "kvcore_authenticators"
    bad = {
        "raises": implement(hook, bug),
        "duplicate": implement(hook, lambda: RESULTS[hook]("a")),
        "wrapper": implement(hook, _fails_early, wrapper=True),
        "skipped wrapper": implement(hook, lambda unknown: (yield), wrapper=True),
    }[fault]
    good = implement(hook, lambda: None if fault == "raises" else RESULTS[hook]("a"))
    environment = {"KVCORE_PROFILE": "memory", "KVCORE_AUTH__MODE": "a"}

    async def start() -> None:
        plugins = load_plugins(extra=[("bad", bad), ("good", good)])
        async with open_node(resolve(plugins, environment=environment), plugins):
            pass

    with pytest.raises(PluginError, match="'bad'"):
        await start()


@pytest.mark.anyio
async def test_a_node_calls_each_hook_once() -> None:
    """A hook gets the settings, and a parameter of its own keeps its default."""
    calls: list[object] = []
    good = plugin(
        kvcore_stores=lambda own=1: calls.append(own), kvcore_routes=lambda settings=None: calls.append(settings)
    )
    plugins = load_plugins(extra=[("good", good)])
    resolved = resolve(plugins, environment={"KVCORE_PROFILE": "memory"})
    async with open_node(resolved, plugins) as node:
        build_app(node, plugins)
        assert calls == [1, resolved.settings]


@pytest.mark.anyio
async def test_lifespans_start_after_the_application_is_built() -> None:
    """Building it blocks the event loop, so the first calls of a plugin's task would time out."""
    calls: list[str] = []
    sample = plugin(kvcore_routes=lambda: calls.append("routes"), kvcore_lifespan=lambda: calls.append("lifespan"))
    plugins = load_plugins(extra=[("sample", sample)])
    async with Application(resolve(plugins, environment={"KVCORE_PROFILE": "memory"}), plugins).lifespan():
        assert calls == ["routes", "lifespan"]


def test_installed_plugins_import_no_drivers() -> None:
    """The drivers of the production profile would add 30 MB to every embedded node."""
    code = "import sys, kvcore.registry as p; p.load_plugins().listing(); print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "kvcore_cache_redis" in modules
    assert not {"aio_pika", "cryptography", "jsonschema_rs", "opentelemetry", "psycopg", "redis"} & set(modules)
    assert not {"litestar", "prometheus_client", "typer"} & set(modules)


def test_the_public_module_has_each_name_that_it_lists() -> None:
    """Some are imported only on demand."""
    assert [name for name in public.__all__ if not hasattr(public, name)] == []
    assert not hasattr(public, "unknown")


def test_a_missing_driver_is_reported_when_its_backend_is_chosen() -> None:
    """The message names the module."""
    factory = BackendFactory[Any](
        name="a", backend=frozenset(), settings=FakeSettings, open=LazyImport("kvcore_not_there:open")
    )
    plugins = fake_plugins(plugin(kvcore_stores=lambda: [factory]))
    with pytest.raises(PluginError, match="kvcore_not_there"):
        plugins.choose("store", "a")


@pytest.mark.parametrize("section", ["cache", "queue", "store", "auth", "tracing"])
def test_an_unknown_name_may_belong_to_a_broken_plugin(section: str) -> None:
    """The settings are refused, and the error names that plugin."""
    plugins = load_plugins(extra=[("bad", plugin(kvcore_unknown=bug))])
    choice = {"auth": "auth.mode", "tracing": "tracing.exporter"}.get(section, f"{section}.backend")
    with pytest.raises(SettingsError, match=r"does not exist.*'bad'.*is broken"):
        resolve(plugins, environment={}, flags={f"{section}.acme.size": "1"})
    with pytest.raises(PluginError, match=r"is not installed.*'bad'.*is broken"):
        resolve(plugins, environment={}, flags={choice: "acme"})


ANNOTATED_PLUGIN = """
import enum, typer
from typing import TYPE_CHECKING, Annotated
from kvcore.plugin import connected, hookimpl

if TYPE_CHECKING:
    from collections.abc import Callable
    from kvcore.plugin import Connection, Settings

app = typer.Typer(name="paint")

@hookimpl
def kvcore_check_write(settings: Settings) -> Callable[..., None]:
    return print

@hookimpl
def kvcore_commands() -> Commands:
    return [app]

@app.command()
@connected
def paint(connection: Connection, colour: Annotated[Colour, typer.Option("--in", help=HELP)]) -> None:
    print(colour, connection.url)

Colour = enum.Enum("Colour", {"RED": "red"})
Commands = list[typer.Typer]
"""


@pytest.mark.parametrize(
    ("module", "help_text"), [("kvcore_plain_help", '"The colour."'), ("kvcore_formatted_help", 'f"See {__name__}."')]
)
def test_hooks_and_commands_can_have_unquoted_annotations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: str, help_text: str
) -> None:
    """The annotations name later classes and imports for type checkers."""
    (tmp_path / f"{module}.py").write_text(ANNOTATED_PLUGIN.replace("HELP", help_text))
    monkeypatch.syspath_prepend(tmp_path)

    plugins = load_plugins([EntryPoint("annotated", module, GROUP)])
    assert plugins.broken == []
    assert plugins.collect("kvcore_check_write") == [("annotated", print)]

    ((_, app),) = plugins.collect("kvcore_commands")
    assert CliRunner().invoke(app, ["--in", "red", "--url", "http://kv"]).output == "Colour.RED http://kv\n"
