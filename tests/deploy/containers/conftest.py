"""The containers of deploy/compose, started once for all tests."""

from __future__ import annotations

from collections.abc import Iterator

import httpx
import pytest

from tests.deploy.containers.engine import engine
from tests.deploy.containers.public_images import make_stand_ins
from tests.deploy.containers.stack import Stack, public_images


@pytest.fixture(scope="session")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    """Start the containers with `./start.sh production`."""
    with engine(tmp_path_factory.mktemp("engine")) as docker:
        if docker.is_private:
            make_stand_ins(docker, public_images(), tmp_path_factory.mktemp("debian"))
        stack = Stack(docker, tmp_path_factory.mktemp("repository"))
        try:
            stack.start()
            yield stack
        finally:
            stack.remove()


@pytest.fixture
def client(stack: Stack) -> Iterator[httpx.Client]:
    """Provide a client with a token."""
    with stack.client() as client:
        yield client
