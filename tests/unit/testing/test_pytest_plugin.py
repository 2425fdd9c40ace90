"""The fixtures for applications, in a project of their own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

APPLICATION_TESTS = """
import asyncio, itertools, logging, statistics, sys, time
import pytest

assert not {"httpx", "litestar", "uvicorn", "kvcore.client"} & set(sys.modules)
call_counts, urls, streams = [], [], []
calls = itertools.count()
sys.monitoring.use_tool_id(4, "calls")
sys.monitoring.register_callback(4, sys.monitoring.events.PY_START, lambda *_: next(calls))

@pytest.fixture
def anyio_backend():
    return "asyncio"

def test_logging_is_unchanged(request):
    def snapshot():
        loggers = map(logging.getLogger, ("", "kvcore", "uvicorn.access", "uvicorn.error"))
        return [(logger.level, logger.propagate, logger.handlers[:]) for logger in loggers]
    before = snapshot()
    request.getfixturevalue("kvcore_client").put("a", 1)
    assert snapshot() == before

@pytest.mark.parametrize("number", range(20))
def test_empty(kvcore_client, kvcore_url, number):
    assert list(kvcore_client.keys()) == []
    kvcore_client.put("a", number)
    assert kvcore_client.get("a").json() == number
    sys.monitoring.set_events(4, sys.monitoring.events.PY_START)
    call_counts.append(next(calls))
    urls.append(kvcore_url)

def test_fast():
    sys.monitoring.set_events(4, 0)
    median = statistics.median(end - start for start, end in itertools.pairwise(call_counts))
    print(f"calls of Python functions per test: {median}")
    assert median < 11_000  # unlike CPU time, this does not depend on the machine

class TestAnotherName:
    @pytest.fixture
    def kvcore_plugins(self):
        import kvcore_validate_jsonschema
        return {"schemas": kvcore_validate_jsonschema}

    def test_an_installed_plugin_is_loaded_once(self, kvcore_client):
        kvcore_client.put("a", 1)

def test_old_urls_are_gone(kvcore_url):
    import httpx
    assert httpx.put(urls[-1] + "/kv/a", json=1, trust_env=False).status_code == 404

@pytest.mark.RUNNER
@pytest.mark.parametrize("kvcore_config", [{}, {"profile": "memory"}])
async def test_watch(kvcore_async_client, kvcore_client):
    pages = kvcore_async_client.watch_pages()
    await anext(pages)
    page = asyncio.ensure_future(anext(pages))
    await kvcore_async_client.put("a", 1)
    assert [change.key for change in (await page).changes] == ["a"]
    assert next(kvcore_client.watch(after="beginning")).key == "a"

@pytest.mark.parametrize(("kvcore_config", "is_stored"), [
    ({}, True), ({"profile": "memory"}, False), ({"profile": "memory", "queue": {"default_ack": "stored"}}, True)])
def test_a_node_with_a_queue_queues(kvcore_client, is_stored):
    assert (kvcore_client.put("a", 1).stored, kvcore_client.delete("a").stored) == (is_stored, is_stored)

@pytest.mark.parametrize("kvcore_config", [{"profile": "memory"}])
def test_a_queued_write_reaches_the_store_later(kvcore_client):
    kvcore_client.put("a", 1)
    assert kvcore_client.admin.lag() >= 0.049
    kvcore_client.put("b", 1)
    assert [listed.key for listed in kvcore_client.keys()] == ["a", "b"]

def test_the_refusal_of_an_unread_body_arrives_whole(kvcore_url):
    import httpx
    with httpx.Client(trust_env=False) as client:
        for _ in range(500):  # a race with the client's acknowledgement once lost a few refusals in a hundred
            assert client.put(kvcore_url + "/kv", content=b" " * (4 << 20)).json()["status"] == 413

def test_a_stream_is_left_open(kvcore_url):
    from urllib.request import ProxyHandler, Request, build_opener
    streams.append(build_opener(ProxyHandler({})).open(Request(kvcore_url + "/changes", headers={"accept": "text/event-stream"})))

def test_the_stream_has_ended():
    with streams.pop() as stream:
        assert b"draining" in stream.read()
"""


def run_pytest(folder: Path, source: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Run tests among settings that no node could start with."""
    (folder / "test_application.py").write_text(source)
    (folder / "kvcore.toml").write_text("not TOML")
    environment = os.environ | {"KVCORE_PROFILE": "unknown", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-qs", "-Werror", "-p", "kvcore.testing.pytest_plugin", *options]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(("runner", "plugin"), [("anyio", "anyio.pytest_plugin"), ("asyncio", "pytest_asyncio.plugin")])
def test_each_test_gets_an_empty_node(tmp_path: Path, runner: str, plugin: str) -> None:
    """The nodes are isolated and fast, and both clients can watch them."""
    source = APPLICATION_TESTS.replace("RUNNER", runner)
    options = ("-o", "asyncio_default_fixture_loop_scope=function") if runner == "asyncio" else ()
    result = run_pytest(tmp_path, source, "-p", plugin, *options)
    print(result.stdout, result.stderr)
    assert result.returncode == 0


def test_a_missing_server_is_explained(tmp_path: Path) -> None:
    """With only the client installed, other tests pass, and the fixtures say what to install."""
    source = "import sys\nsys.modules['uvicorn'] = None\ndef test_a(): pass\ndef test_b(kvcore_url): pass\n"
    output = run_pytest(tmp_path, source).stdout
    assert "1 passed, 1 error" in output
    assert "[embedded]" in output


FILE_TESTS = """
import pytest
import kvcore.system.reloading
from kvcore.plugin import ReloadedFile

kvcore.system.reloading._INTERVAL_S = 0
uncollected = []

@pytest.fixture
def deleted_file(tmp_path):
    (tmp_path / "list").touch()
    uncollected.append(ReloadedFile(str(tmp_path / "list"), bytes.split))
    (tmp_path / "list").unlink()

def test_without_a_node(deleted_file):
    pass

def test_later_node(kvcore_client):
    assert kvcore_client.health().status == "healthy"

def test_own_file(deleted_file, kvcore_client):
    assert kvcore_client.health().status == "degraded"
"""


def test_a_file_degrades_only_the_node_of_its_own_test(tmp_path: Path) -> None:
    """The object that reads the file can outlive its test, until the garbage collector runs."""
    assert "3 passed" in run_pytest(tmp_path, FILE_TESTS).stdout
