"""The fixtures for applications work while freezegun or time-machine controls the clock."""

import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from kvcore.client import Client

GUIDE = Path(__file__).parents[3] / "docs/use/embedding.md"

LIBRARIES = {
    "freezegun": "from freezegun import freeze_time as freeze",
    "time-machine": "import functools, time_machine\nfreeze = functools.partial(time_machine.travel, tick=False)",
}

APPLICATION_TESTS = """
import asyncio
from datetime import UTC, datetime, timedelta
import pytest

pytestmark = pytest.mark.anyio
START = datetime(YEAR, 1, 1, tzinfo=UTC)
MINUTE = timedelta(minutes=1)

@pytest.fixture
def anyio_backend():
    return "asyncio"

@pytest.fixture(params=[{}, {"profile": "memory"}])
def kvcore_config(request):
    return request.param

def write_and_read(client):
    from kvcore.client import Put

    expires_at = datetime.now(UTC).replace(microsecond=0) + MINUTE
    client.put("a", 1, ttl_s=60)
    client.put("b", 2, expires_at=expires_at)
    client.batch([Put("c", 3, expires_at=expires_at)])

    assert client.get_json("a") == 1
    assert client.get("b").expires_at == expires_at
    assert client.get_many(["c"])["c"].expires_at == expires_at
    assert next(client.watch(after="beginning")).key == "a"
    with client.lock("lock"):
        pass

async def write_and_read_concurrently(client):
    keys = [str(number) for number in range(20)]
    expires_at = datetime.now(UTC) + MINUTE
    await asyncio.gather(*(client.put(key, key, expires_at=expires_at) for key in keys))

    assert await asyncio.gather(*map(client.get_json, keys)) == keys
    async with client.lock("lock"):
        pass

@pytest.fixture(scope="class")
def frozen_clock():
    with freeze(START):
        yield

@pytest.mark.usefixtures("frozen_clock")
class TestFixture:
    def test_the_server_starts(self, request, kvcore_config):
        # As an argument, the client would start the server before the freeze, because the server's scope is wider.
        write_and_read(request.getfixturevalue("kvcore_client"))

    async def test_async(self, kvcore_async_client):
        await write_and_read_concurrently(kvcore_async_client)

@freeze(START)
def test_decorator(kvcore_client):
    write_and_read(kvcore_client)
    assert kvcore_client.get("a").expires_at == START + MINUTE

@freeze(START)
async def test_async_decorator(kvcore_async_client):
    await write_and_read_concurrently(kvcore_async_client)

def test_context_manager(kvcore_client):
    kvcore_client.put("a", "before")
    with freeze(START) as clock:
        write_and_read(kvcore_client)
        clock.move_to(START + 2 * MINUTE)
        assert kvcore_client.get("a") is None
    write_and_read(kvcore_client)

async def test_async_context_manager(kvcore_async_client):
    with freeze(START) as clock:
        await write_and_read_concurrently(kvcore_async_client)
        clock.move_to(START + 2 * MINUTE)
        assert await kvcore_async_client.get("0") is None
    await write_and_read_concurrently(kvcore_async_client)

async def test_with_the_real_clock_afterwards(kvcore_client, kvcore_async_client):
    write_and_read(kvcore_client)
    await write_and_read_concurrently(kvcore_async_client)
"""


@pytest.mark.parametrize("year", ["2001", pytest.param("2099", marks=pytest.mark.slow)])
@pytest.mark.parametrize("library", LIBRARIES)
def test_pytest_ends_after_frozen_tests(tmp_path: Path, library: str, year: str) -> None:
    """Both clients work with each way to freeze the clock, later tests pass, and the server stops."""
    (tmp_path / "test_application.py").write_text(LIBRARIES[library] + APPLICATION_TESTS.replace("YEAR", year))
    plugins = ["-p", "kvcore.testing.pytest_plugin", "-p", "anyio.pytest_plugin"]
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-Werror", *plugins]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    result = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False, timeout=120
    )

    assert result.returncode == 0, result.stdout + result.stderr


def test_the_guide_tests_an_expiry(kvcore_client: Client, tmp_path: Path) -> None:
    """The guide's example passes as it is written."""
    examples = re.findall(r"```python\n(.*?)```", GUIDE.read_text(encoding="utf-8"), re.DOTALL)
    [example] = [example for example in examples if "time_machine" in example]
    program = tmp_path / "example.py"
    program.write_text(example)

    runpy.run_path(str(program))["test_a_code_expires"](kvcore_client)
