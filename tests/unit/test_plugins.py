"""Loading plugins: a broken one is named, and does not affect the others."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib.metadata import EntryPoint
from types import SimpleNamespace
from typing import Any

import pytest

from kvcore.backends import BackendFactory, LazyImport
from kvcore.errors import PluginError
from kvcore.hookspecs import hookimpl
from kvcore.plugins import GROUP, load_plugins
from tests.support.fake_plugins import FakePlugin, FakeSettings, fake_plugins


def plugin(**hooks: Callable[[], object]) -> object:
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
def test_a_broken_plugin_does_not_stop_the_others(value: str) -> None:
    """The error for a missing backend says which are installed, and which plugin is broken."""
    points = {"bad": value, "good": "kvcore_store_memory"}
    plugins = load_plugins([EntryPoint(name, value, GROUP) for name, value in points.items()])
    assert (set(plugins.loaded), [broken.name for broken in plugins.broken]) == ({"good"}, ["bad"])
    assert plugins.choose("store", "memory").name == "memory"
    with pytest.raises(PluginError, match=r"'sqlight'.*memory.*'bad'"):
        plugins.choose("store", "sqlight")


@pytest.mark.parametrize(
    ("plugins", "expected"),
    [
        ([plugin(kvcore_casches=bug)], "kvcore_casches"),
        ([plugin(kvcore_stores=bug)], "plugin 0.*ZeroDivisionError"),
        ([FakePlugin(), FakePlugin()], "'fake'.*'plugin 0' and 'plugin 1'"),
    ],
    ids=["misspelt hook", "hook that raises", "two backends of one name"],
)
def test_plugins_that_cannot_work_are_refused(plugins: list[object], expected: str) -> None:
    """The message names what to repair or remove."""
    with pytest.raises(PluginError, match=expected):
        load_plugins((), extra=[(f"plugin {number}", instance) for number, instance in enumerate(plugins)])


def test_hooks_that_are_called_later_may_return_nothing_but_not_fail() -> None:
    """None is left out; an exception names the plugin, also if a generator raises it."""
    plugins = fake_plugins(plugin(kvcore_routes=lambda: ["handler"], kvcore_applied=lambda: None))
    assert plugins.given("kvcore_routes") == [["handler"]]
    assert plugins.given("kvcore_applied") == []
    for broken in (bug, late_bug):
        with pytest.raises(PluginError, match=r"fake.*ZeroDivisionError"):
            fake_plugins(plugin(kvcore_routes=broken)).given("kvcore_routes")


def test_installed_plugins_import_no_drivers() -> None:
    """The drivers of the production profile would add 30 MB to every embedded node."""
    code = "import sys, kvcore.plugins as p; p.load_plugins().listing(); print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "kvcore_cache_redis" in modules
    assert not {"aio_pika", "cryptography", "opentelemetry", "psycopg", "redis"} & set(modules)


def test_a_missing_driver_is_reported_when_its_backend_is_chosen() -> None:
    """The message names the module."""
    factory = BackendFactory[Any](
        name="a", backend=frozenset(), settings=FakeSettings, open=LazyImport("kvcore_not_there:open")
    )
    plugins = fake_plugins(plugin(kvcore_stores=lambda: [factory]))
    with pytest.raises(PluginError, match="kvcore_not_there"):
        plugins.choose("store", "a")
