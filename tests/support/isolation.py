"""Keeps the tests away from everything that belongs to the user.

The tests and the processes that they start get:

* an empty current folder, so they find no kvcore.toml, tokens.toml or data/kvcore.db;
* another home folder, so they find no .pgpass or .curlrc;
* only the environment variables that are listed here, so no KVCORE_URL, PGHOST or COMPOSE_PROJECT_NAME.

A test also fails if it uses the default port of a server, where the user's own server may listen. That check does not
reach libpq and other processes, so always give them an address.
"""

import os
import socket
import tempfile
import time
from collections.abc import Callable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

import pytest
import uvloop

_KEPT_VARIABLES: Final = (
    # Options of the tests and of their tools
    "CI COMPOSE_TEST_DATABASE FAULTS_SEED FUZZ_* SCHEMA_EXAMPLES SERVERS_PATH STORE_TEST_URL COVERAGE_* PYTEST_* TOX_* "
    # What programs need to start
    "PATH TMPDIR LANG USER LOGNAME LD_LIBRARY_PATH PYTHONPATH PYTHONHASHSEED PYENV_* JAVA_HOME DOCKER_* XDG_RUNTIME_DIR "
    "ASDF_* MISE_* VOLTA_* "
    # How package managers reach their registries
    "PIP_* UV_* NPM_CONFIG_* TF_CLI_CONFIG_FILE HTTPS_PROXY NO_PROXY SSL_CERT_* *_CA_BUNDLE NODE_EXTRA_CA_CERTS"
)
_KEPT_IN_HOME: Final = (
    ".cache/pip .cache/uv .config/pip .config/uv .docker .npm .npmrc .pip "
    ".asdf .config/mise .local/share/mise .tool-versions"
)
"""The settings and caches of the package managers that some tests run, and of the programs that provide them."""

_DEFAULT_PORTS: Final = {80, 443, 4318, 5432, 5671, 5672, 6379, 8000, 8001, 8080, 15672, 26257, 26379}


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    """Isolate this process before it imports the tests."""
    folder = tempfile.TemporaryDirectory(prefix="kvcore-", ignore_cleanup_errors=True)
    patch = pytest.MonkeyPatch()
    session.config.add_cleanup(folder.cleanup)
    session.config.add_cleanup(patch.undo)

    home = Path(folder.name, "home")
    _create_home(home)
    _remove_variables(patch)
    patch.setenv("HOME", str(home))
    patch.setenv("PIP_USER", "no")  # with the user's `user = true`, pip refuses to install into a test's environment
    patch.setenv("PYTEST_DEBUG_TEMPROOT", folder.name)  # pytest would leave 500 MB of `tmp_path` behind
    patch.chdir(folder.name)

    # In UTC, code that mistakes local time for UTC would pass.
    patch.setenv("TZ", "Asia/Kathmandu")
    time.tzset()
    _refuse_default_ports(patch)


def _create_home(home: Path) -> None:
    home.mkdir()
    (home / ".curlrc").touch()  # without this file, curl looks in the home folder that /etc/passwd names

    for name in _KEPT_IN_HOME.split():
        original = Path.home() / name
        if os.access(original, os.R_OK):
            (home / name).parent.mkdir(parents=True, exist_ok=True)
            (home / name).symlink_to(original)


def _remove_variables(patch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if not any(fnmatchcase(name.upper(), pattern) for pattern in _KEPT_VARIABLES.split()):
            patch.delenv(name)

    # The user's proxy is only for downloads.
    exceptions = os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")
    patch.delenv("no_proxy", raising=False)
    patch.delenv("NO_PROXY", raising=False)
    if os.environ.keys() & {"https_proxy", "HTTPS_PROXY"}:
        patch.setenv("NO_PROXY", "*" if exceptions == "*" else f"127.0.0.1,localhost,{exceptions}")

    if folders := os.environ.get("SERVERS_PATH"):  # may be relative to the folder that this process leaves
        patch.setenv("SERVERS_PATH", os.pathsep.join(map(os.path.abspath, folders.split(os.pathsep))))


def _refuse_default_ports(patch: pytest.MonkeyPatch) -> None:
    def check(port: object) -> None:
        if port in _DEFAULT_PORTS:
            pytest.fail(f"a server of the user may have the port {port}: use deploy.servers.ports.free_port()")

    def guard_socket(method: Callable[..., Any]) -> Callable[..., Any]:
        def guarded(self: object, address: object) -> Any:
            if isinstance(address, tuple):
                check(address[1])
            return method(self, address)

        return guarded

    def guard_loop(method: Callable[..., Any]) -> Callable[..., Any]:
        def guarded(
            self: object, protocol_factory: object, host: object = None, port: object = None, **options: Any
        ) -> Any:
            check(port)
            return method(self, protocol_factory, host, port, **options)

        return guarded

    for name in ("bind", "connect", "connect_ex"):
        patch.setattr(socket.socket, name, guard_socket(getattr(socket.socket, name)))
    for name in ("create_connection", "create_server"):  # uvloop has sockets of its own
        patch.setattr(uvloop.Loop, name, guard_loop(getattr(uvloop.Loop, name)))
