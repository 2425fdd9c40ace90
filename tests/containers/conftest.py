"""The containers of deploy/compose, started once for all tests."""

import subprocess
from collections.abc import Iterator

import httpx
import pytest

from tests.containers.stack import Stack
from tests.support.fixtures import require_tool, skip_or_fail


@pytest.fixture(scope="session", autouse=True)
def engine() -> None:
    """Require a Docker engine."""
    if subprocess.run([require_tool("docker"), "version"], capture_output=True, check=False).returncode:
        skip_or_fail("no Docker engine responds (Debian: apt install docker.io)")


@pytest.fixture(scope="session")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    """Start the containers with `./start.sh production`. Each test leaves them running, with HTTP and tokens."""
    stack = Stack(tmp_path_factory.mktemp("first"))
    try:
        messages = stack.start(*(["--postgres"] if stack.database == "postgres" else []))
        assert "old settings" not in messages
        yield stack
    finally:
        stack.run("./start.sh production down --volumes")


@pytest.fixture
def client(stack: Stack) -> Iterator[httpx.Client]:
    """Provide a client with a token."""
    with stack.client() as client:
        yield client
