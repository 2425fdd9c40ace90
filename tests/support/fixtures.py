"""Real servers as fixtures, shared by all tests of a session.

In the top-level conftest.py::

    pytest_plugins = ["tests.support.fixtures"]


    def test_something(redis_servers: RedisServers) -> None: ...

All servers that the selected tests ask for start at the same time, before the first test. A test that stops a server
brings it back with `restore()`. If a test fails, the report ends with the logs of its servers.

A test that uses these fixtures gets the marker `servers`. Mark a test yourself only if it starts a server of its own.

If an executable is missing, the tests that need it are skipped, and the reason says what to install. If the environment
variable `CI` is set, they fail instead.
"""

import os
import shutil
import sys
from collections.abc import Callable, Generator
from typing import Final, NoReturn, cast

import pytest

from deploy.servers import (
    Database,
    MissingServerError,
    PostgresServer,
    RabbitCluster,
    RedisServers,
    ServerError,
    ServerGroup,
    ServerProcess,
    database_class,
)

_GROUPS = pytest.StashKey[dict[str, ServerGroup]]()
_VERSIONS = pytest.StashKey[list[str]]()
_KINDS: Final[dict[str, type[ServerGroup]]] = {  # the slowest to start comes first
    "rabbitmq_cluster": RabbitCluster,
    "database": database_class(),
    "redis_servers": RedisServers,
}
_SERVER_FIXTURES: Final = {*_KINDS, "start_redis", "stack"}
_DEBIAN_PACKAGES: Final = {
    "cc": "gcc",
    "docker": "docker.io",
    "java": "default-jdk-headless",
    "javac": "default-jdk-headless",
    "mvn": "maven",
    "node": "nodejs",
    "php": "php-cli",
    "promtool": "prometheus",
    "shasum": "perl",
    "systemd-analyze": "systemd",
}
"""The packages that do not have the name of their program."""
_SLOW_TOOLS: Final = {
    "actionlint",
    "caddy",
    "deno",
    "etcd",
    "etcdctl",
    "hadolint",
    "kube-apiserver",
    "kube-controller-manager",
    "kubectl",
    "tofu",
}
"""The programs of deploy/downloads.toml and of the dependency group `slow`."""
_LOG_LINES: Final = 8
_LOG_COLUMNS: Final = 240


@pytest.fixture(scope="session")
def redis_servers(pytestconfig: pytest.Config) -> RedisServers:
    """A Redis master, two replicas and three sentinels."""
    return cast("RedisServers", _start_group(pytestconfig, "redis_servers"))


@pytest.fixture(scope="session")
def rabbitmq_cluster(pytestconfig: pytest.Config) -> RabbitCluster:
    """A RabbitMQ cluster of three nodes."""
    return cast("RabbitCluster", _start_group(pytestconfig, "rabbitmq_cluster"))


@pytest.fixture(scope="session")
def database(pytestconfig: pytest.Config) -> Database:
    """A CockroachDB cluster of three nodes if `cockroach` is on PATH, else one PostgreSQL server."""
    database = cast("Database", _start_group(pytestconfig, "database"))

    # With the default of 4,096 iterations, logging in takes 40 % of the time of the store's conformance suite.
    if isinstance(database, PostgresServer) and int(database.execute("SHOW server_version_num")) >= 160_000:
        database.execute(f"SET scram_iterations = 1; ALTER ROLE CURRENT_USER PASSWORD '{database.password}'")
    return database


def require_tool(name: str) -> str:
    """Return the path of a program. If it is missing, skip the test, or fail it if `CI` is set."""
    path = shutil.which(name)
    if path is None:
        if name in _SLOW_TOOLS:
            skip_or_fail(f"{name} is not installed (to download it: ./test.sh -e deploy,project -- --slow)")
        skip_or_fail(f"{name} is not installed (Debian: sudo apt install {_DEBIAN_PACKAGES.get(name, name)})")
    return path


def required[T](factory: Callable[[], T]) -> T:
    """Return the server that `factory` creates. If its program is missing, skip the test, or fail it if `CI` is set."""
    try:
        return factory()
    except MissingServerError as error:
        skip_or_fail(str(error))


def skip_or_fail(reason: str) -> NoReturn:
    """Skip the test, or fail it if `CI` is set; `reason` says what to install."""
    if os.environ.get("CI"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)  # the summary shows what to install


@pytest.hookimpl(tryfirst=True)  # before -m
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests that use the fixture of a server."""
    for item in items:
        if isinstance(item, pytest.Function) and any(
            name in _SERVER_FIXTURES and definitions[-1].scope == "session"  # the tests of SQLite have a `database` too
            for name, definitions in item._fixtureinfo.name2fixturedefs.items()
        ):
            item.add_marker(pytest.mark.servers)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip the tests with the marker `linux` or `servers` on other systems."""
    needs_linux = item.get_closest_marker("linux") or item.get_closest_marker("servers")
    if needs_linux and sys.platform != "linux":
        pytest.skip("needs Linux")


def pytest_collection_finish(session: pytest.Session) -> None:
    """Launch the servers that the selected tests ask for, without waiting for any of them."""
    if session.config.option.collectonly or sys.platform != "linux":
        return
    used_fixtures = {
        name
        for item in session.items
        if isinstance(item, pytest.Function)
        for name, definitions in item._fixtureinfo.name2fixturedefs.items()
        if definitions[-1].func.__module__ == __name__  # and not a fixture of the same name that a test defines
    }
    for name in _KINDS:
        if name in used_fixtures:
            try:
                _group(session.config, name).launch()
            except MissingServerError:
                pass  # the fixture skips the tests
            except (OSError, ServerError) as error:
                raise pytest.UsageError(f"{name}: {error}") from error


@pytest.hookimpl(trylast=True)  # after the fixtures that use the servers
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Stop all servers."""
    for group in session.config.stash.get(_GROUPS, {}).values():
        group.stop()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Name the servers that the tests ran on."""
    if versions := config.stash.get(_VERSIONS, []):
        terminalreporter.write_line("tested with " + ", ".join(versions))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the end of the logs of its servers to the report of a test that failed."""
    report = yield
    if report.failed:
        for process in sorted(_processes(item), key=lambda process: process.name):
            lines = [line[:_LOG_COLUMNS] for line in process.log_tail().splitlines()[-_LOG_LINES:]]
            report.sections.append((f"log of {process.name}", "\n".join(lines)))
    return report


def _processes(item: pytest.Item) -> set[ServerProcess]:
    """Return the processes behind the fixtures of a test."""
    processes: set[ServerProcess] = set()
    for value in getattr(item, "funcargs", {}).values():
        candidates = getattr(value, "processes", None)
        for candidate in candidates if isinstance(candidates, tuple) else (value,):
            if isinstance(candidate, ServerProcess):
                processes.add(candidate)
    return processes


def _group(config: pytest.Config, name: str) -> ServerGroup:
    groups = config.stash.setdefault(_GROUPS, {})
    if name not in groups:
        groups[name] = _KINDS[name]()
    return groups[name]


def _start_group(config: pytest.Config, name: str) -> ServerGroup:
    group = required(lambda: _group(config, name))
    group.start()
    config.stash.setdefault(_VERSIONS, []).append(group.version)
    return group
