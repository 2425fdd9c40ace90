"""Unit tests run in virtual time: a wait of any length is over as soon as nothing else is left to do."""

import inspect
from collections.abc import AsyncIterator

import pytest

from tests.support.idle import expect_idle_at_end
from tests.support.virtual_time import VirtualTimeLoop


@pytest.fixture(scope="session")
def anyio_backend() -> tuple[str, dict[str, object]]:
    """Run asynchronous tests on a loop without a real clock."""
    return "asyncio", {"loop_factory": VirtualTimeLoop}


@pytest.fixture(autouse=True)
def _check_parts_of_nodes(request: pytest.FixtureRequest) -> None:
    """Extend the check for leaks to a `FakeCluster` or a single batcher, which no test closes."""
    if inspect.iscoroutinefunction(request.function):  # other tests have no event loop to wait in
        request.getfixturevalue("_idle_at_end")


@pytest.fixture
async def _idle_at_end() -> AsyncIterator[None]:
    async with expect_idle_at_end():
        yield
