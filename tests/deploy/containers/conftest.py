"""The containers of deploy/compose, started once for all tests."""

from __future__ import annotations

from collections.abc import Iterator

import httpx
import pytest

from tests.deploy.containers.engine import Engine, open_engine
from tests.deploy.containers.stack import Stack


@pytest.fixture(scope="session")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    """Provide a Docker engine."""
    with open_engine(tmp_path_factory.mktemp("clones")) as engine:
        yield engine


@pytest.fixture(scope="session")
def stack(engine: Engine) -> Iterator[Stack]:
    """Start the containers with `./start.sh production`. Each test leaves them running, with HTTP and tokens."""
    stack = Stack(engine, "first")
    try:
        stack.start(*(["--postgres"] if stack.database == "postgres" else []))
        yield stack
    finally:
        stack.run("./start.sh production down --volumes")


@pytest.fixture
def client(stack: Stack) -> Iterator[httpx.Client]:
    """Provide a client with a token."""
    with stack.client() as client:
        yield client
