"""Fixtures that give each test of an application an empty kvcore in memory, and the summary of the conformance suites.

pytest loads this module wherever kvcore is installed, so each fixture imports what it needs when it runs. A
`lazy import` would not do, because pytest reads every name of a plugin.
"""

# ruff: noqa: PLC0415 - fixtures import when they run, see above

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from importlib import import_module
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import pytest

from kvcore.system.extras import install_hint
from kvcore.system.reloading import claim_files

if TYPE_CHECKING:
    from kvcore.client import AsyncClient, Client
    from kvcore.testing.pytest_plugin._server import BackgroundServer

__all__ = ("kvcore_async_client", "kvcore_client", "kvcore_config", "kvcore_outage", "kvcore_plugins", "kvcore_url")

NOT_TESTED: Final = "kvcore has not tested "
"""Begins the reason of a conformance test that is skipped because it does not apply to the backend."""
SUITE_PROPERTY: Final = ("kvcore", "conformance")
"""Marks the reports of a backend's conformance tests, so that the runs of other tests get no summary."""


def pytest_collection_finish(session: pytest.Session) -> None:
    """If a test needs the server, import the server and the client before any fixture can freeze the clock.

    A module that is imported while freezegun is active declares its types with freezegun's subclass of `datetime`,
    which msgspec refuses.
    """
    needs_server = any("_kvcore_server" in getattr(item, "fixturenames", ()) for item in session.items)
    if needs_server:
        # An error here would stop the whole run. The fixtures import again, so only the tests that use them fail.
        with suppress(Exception):
            import_module("kvcore.testing.pytest_plugin._outage")
            import_module("kvcore.testing.pytest_plugin._server").finish_imports()


def pytest_runtest_logfinish() -> None:
    """Keep the files that this test has opened, and has perhaps deleted, from degrading the node of a later test."""
    claim_files("an earlier test")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say what the conformance suites have left untested, so that a forgotten capability does not look like success."""
    reports = list(chain(*terminalreporter.stats.values()))
    if any(SUITE_PROPERTY in getattr(report, "user_properties", ()) for report in reports):
        _list_gaps(terminalreporter, reports)


def _list_gaps(terminalreporter: pytest.TerminalReporter, reports: list[Any]) -> None:
    suites_by_gap: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for report in reports:
        match getattr(report, "longrepr", None):
            case (_, _, str(reason)) if NOT_TESTED in reason:
                suite = report.nodeid.split("::")[1]
                suites_by_gap[reason.partition(NOT_TESTED)[2]][suite] += 1

    terminalreporter.section("not tested by kvcore's conformance suites", yellow=True)
    for gap, suites in sorted(suites_by_gap.items()):
        terminalreporter.line(f"{gap}: {suites.total()} skipped in {', '.join(suites)}")
    terminalreporter.line("crashes of a server, failovers, eviction and a full disk: no suite can test these")


@pytest.fixture(scope="session")
def _kvcore_server() -> Iterator[BackgroundServer]:
    try:
        from kvcore.testing.pytest_plugin._server import run_server
    except ModuleNotFoundError as error:
        message = f"kvcore's fixtures need its server ({error}): {install_hint('embedded')}"
        raise pytest.fail.Exception(message, pytrace=False) from None
    with run_server() as server:
        yield server


@pytest.fixture
def kvcore_config() -> dict[str, Any]:
    """Provide more settings for the node, as the tables of a configuration file. Override this fixture to set some."""
    return {}


@pytest.fixture
def kvcore_plugins() -> dict[str, object]:
    """Provide plugins that need not be installed, as modules or objects by name. Override this fixture to add some."""
    return {}


@pytest.fixture
def kvcore_url(
    _kvcore_server: BackgroundServer, kvcore_config: dict[str, Any], kvcore_plugins: dict[str, object]
) -> Iterator[str]:
    """Provide the URL of an empty node that only this test uses."""
    store = {"backend": "memory", **kvcore_config.get("store", {})}
    with _kvcore_server.open_node(kvcore_config | {"store": store}, kvcore_plugins) as url:
        yield url


@pytest.fixture
def kvcore_client(kvcore_url: str) -> Iterator[Client]:
    """Provide a `Client` of the node at `kvcore_url`."""
    from kvcore.client import Client

    with Client(kvcore_url) as client:
        yield client


@pytest.fixture
def kvcore_async_client(kvcore_url: str) -> AsyncClient:
    """Provide an `AsyncClient` of the node at `kvcore_url`."""
    from kvcore.client import AsyncClient

    # The server keeps no connection open, so there is nothing to close. A plain fixture suits every runner and loop
    # scope.
    return AsyncClient(kvcore_url)


@pytest.fixture
def kvcore_outage(_kvcore_server: BackgroundServer, kvcore_url: str) -> Callable[..., AbstractContextManager[None]]:
    """Provide a function that imitates an outage of the node at `kvcore_url` for a `with` block.

    In the block, each request gets 503. The clients of this process behave as if the outage had begun `elapsed_s`
    seconds ago, by default 30. So a lock with the default TTL is lost and free at once, and mirrors and near caches
    serve values only if their `stale_if_error_s` is longer. Other keys do not expire any earlier. After the block,
    mirrors are current, and calls with a fallback reach the node again.
    """
    from kvcore.testing.pytest_plugin._outage import imitate_outage

    return lambda elapsed_s=30.0: imitate_outage(_kvcore_server, kvcore_url, elapsed_s)
