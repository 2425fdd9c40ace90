"""Settings for all tests."""

import gc
import os
import signal
import sys
import sysconfig
from collections.abc import Iterator
from functools import lru_cache, singledispatch
from importlib.metadata import entry_points
from pathlib import Path
from types import ModuleType
from typing import Any

import hypothesis
import pytest
import typer.main
from hypothesis.configuration import set_hypothesis_home_dir

from deploy.downloads import find_downloaded
from kvcore import registry
from kvcore.system import secret

pytest_plugins = [
    "tests.support.encrypted_nodes",
    "tests.support.fixtures",
    "tests.support.idle",
    "tests.support.isolation",
    "tests.support.results",
    "tests.support.short_suite",
]

gc.set_threshold(100_000)  # with the default, collections take a tenth of the unit tests' time

# No test depends on the speed of the machine.
hypothesis.settings.register_profile(
    "kvcore", database=None, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("kvcore")
# Hypothesis parses all our modules for constants, and keeps them here. The current folder is a new one in each run.
set_hypothesis_home_dir(Path(__file__).parent / ".test/hypothesis")


def pytest_configure() -> None:
    """Prepare what the processes that tests start inherit."""
    # As if the environment were activated, and with the tools of the slow tests.
    folders = (sysconfig.get_path("scripts"), os.environ["PATH"], find_downloaded("tools"))
    os.environ["PATH"] = os.pathsep.join(str(folder) for folder in folders if folder)

    # A shell ignores SIGINT in background jobs, but tests stop processes with it.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # Likewise SIGHUP under nohup. Unlike SIG_IGN, a handler is not inherited.
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda number, frame: None)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Keep the garbage collector from scanning all modules and collected tests again and again."""
    gc.freeze()
    # Hypothesis asks the collector who holds its own generator. That is a frozen dict, which the collector does
    # not report.
    session.config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed an object")


@pytest.fixture(scope="module", autouse=True)
def _freeze_survivors() -> Iterator[None]:
    """Keep later collections from scanning what a module leaves behind, such as its reports and its imports."""
    yield
    gc.collect()
    gc.freeze()


def pytest_keyboard_interrupt() -> None:
    """Ignore the second SIGINT that tox sends after Ctrl-C. It would interrupt stopping the servers."""
    if "TOX_ENV_NAME" in os.environ:
        signal.signal(signal.SIGINT, signal.SIG_IGN)


@pytest.fixture(scope="session")
def anyio_backend() -> tuple[str, dict[str, object]]:
    """Run asynchronous tests on asyncio with uvloop, as a node does."""
    return "asyncio", {"use_uvloop": True}


@pytest.fixture(scope="session", autouse=True)
def _build_commands_once() -> Iterator[None]:
    """Keep Typer's test runner from building all commands for each call, which takes longer than most tests."""
    build = lru_cache(maxsize=8)(typer.main.get_command)

    def get_command(app: typer.Typer) -> Any:
        command = build(app)
        vars(command).pop("_plugin_commands", None)  # each test can have other plugins
        return command

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("typer.testing._get_command", get_command)
        yield


@pytest.fixture(scope="session", autouse=True)
def _find_plugins_once() -> Iterator[None]:
    """Keep each node from reading the entry points of all installed packages. A test adds its own to `sys.path`."""
    find = lru_cache(lambda group, path: entry_points(group=group))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvcore.registry.entry_points", lambda group: find(group, tuple(sys.path)))
        yield


@pytest.fixture(scope="session", autouse=True)
def _check_plugins_once() -> Iterator[None]:
    """Keep each node from checking the hooks of the same modules, which takes longer than the rest of its start."""
    register = registry._register_alone  # noqa: SLF001 - a process does this only once
    # A function of this file would appear in the errors of broken plugins, as the place of their fault.
    register_alone = singledispatch(register)
    register_alone.register(ModuleType, lru_cache(register))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(registry, "_register_alone", register_alone)
        yield


@pytest.fixture(autouse=True)
def _forget_passwords() -> None:
    """Keep the passwords of one test from being hidden in the messages of the next."""
    secret._secret_patterns.clear()  # noqa: SLF001 - a process never forgets one
