"""Backends that have only what their contracts require pass the suites, and work behind a node.

The store is the one in docs/extend/backends.md.
"""

import re
import subprocess
import sys
import tomllib
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from typing import Any, ClassVar

import httpx
import pytest
from msgspec.structs import replace

from kvcore.backends.cache import Cache
from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import BackendFactory
from kvcore.backends.queue import Queue
from kvcore.backends.store import Store
from kvcore.config import resolve
from kvcore.errors import SettingsError
from kvcore.hookspecs import hookimpl
from kvcore.http.app import build_app
from kvcore.model import Entry, Mutation, version_stamp
from kvcore.node.runtime import open_node, run_plugins
from kvcore.plugin import RefusedByPluginError, Write
from kvcore.registry import GROUP, PluginRegistry, load_plugins
from kvcore.testing import CacheConformance, QueueConformance, eventually
from kvcore.testing.samples import version
from kvcore.wire.health import QUEUE_NEEDS_PINS
from kvcore_queue_memory import MemoryQueue, MemoryQueueSettings
from kvcore_store_memory import FACTORY as MEMORY_STORE
from kvcore_store_memory import MemoryStore
from tests.support.fake_minimal import MINIMAL_CACHE, MINIMAL_QUEUE, MinimalQueue, build_shared_cache_factory

GUIDES = Path(__file__).parents[3] / "docs/extend"


@asynccontextmanager
async def serve(plugins: PluginRegistry, **backends: str) -> AsyncIterator[httpx.AsyncClient]:
    """Yield a client of a node in this process, with backends by kind."""
    flags = {"profile": "memory"} | {f"{kind}.backend": name for kind, name in backends.items()}
    flags["worker.in_node"] = str(backends["queue"] != "none").lower()
    async with open_node(resolve(plugins, environment={}, flags=flags), plugins) as node:
        transport = httpx.ASGITransport(build_app(node, plugins))  # type: ignore[arg-type]  # two ways to type ASGI
        async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
            yield client


# --- the store of the guide -------------------------------------------------------------------------------------------


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Provide a folder with the files of the guides: the code blocks that begin with a file name."""
    guides = "".join((GUIDES / page).read_text("utf-8") for page in ("plugins.md", "backends.md"))
    for name, text in re.findall(r"^```\w+\n# (\S+\.\w+)\n(.*?)^```", guides, re.MULTILINE | re.DOTALL):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    return tmp_path


@pytest.fixture
def guide_plugins(project: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[PluginRegistry]:
    """Provide the installed plugins, and those of the guide."""
    monkeypatch.syspath_prepend(project)
    ((name, module),) = tomllib.loads((project / "pyproject.toml").read_text())["project"]["entry-points"][
        GROUP
    ].items()
    modules = {name: module, "store-example": "kvcore_store_example", "counter": "kvcore_counter"}
    yield load_plugins([*entry_points(group=GROUP), *(EntryPoint(*item, GROUP) for item in modules.items())])
    for module in modules.values():
        del sys.modules[module]


async def test_the_other_plugins_of_the_guide_work(guide_plugins: PluginRegistry) -> None:
    """One refuses a deletion, and one reports a metric."""
    resolved = resolve(guide_plugins, environment={}, flags={"profile": "memory", "plugins.counter.prefix": "a"})
    async with open_node(resolved, guide_plugins) as node, run_plugins(node, guide_plugins):
        assert isinstance((await node.service.write([Write("config/a")]))[0], RefusedByPluginError)
        assert node.metrics.registry.get_sample_value("counter_keys") == 0
        assert (await node.health()).status == "healthy"
        assert guide_plugins.broken == []


@pytest.mark.slow
def test_the_store_of_the_guide_passes_the_test_of_the_guide(project: Path) -> None:
    """It needs no configuration of pytest, and the summary says what it lacks."""
    command = [sys.executable, "-m", "pytest", "-qx", "-W", "error", "-p", "no:schemathesis", "-p", "no:asyncio"]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)
    assert re.search(r"^\d{3} passed, \d+ skipped in ", done.stdout, re.MULTILINE), done.stdout + done.stderr
    (example,) = re.findall(r"```text\n(.*?)\n```", (GUIDES / "backends.md").read_text("utf-8"), re.DOTALL)
    assert all(line.partition(":")[0] in done.stdout for line in example.splitlines())


async def test_the_store_of_the_guide_serves_every_kind_of_write(guide_plugins: PluginRegistry) -> None:
    """Conditions, patches and idempotency keys need nothing but `transact`."""
    async with serve(guide_plugins, store="example", queue="none") as client:
        assert (await client.get("/health")).json()["status"] == "healthy"
        assert (await client.put("/kv?ack=stored", json={"data": {"key": "count", "value": 0}})).is_success
        etag = (await client.get("/kv?key=count")).headers["ETag"]
        put = {"data": {"key": "count", "value": 1}}
        assert (await client.put("/kv", json=put, headers={"If-Match": etag})).is_success
        assert (await client.put("/kv", json=put, headers={"If-Match": etag})).status_code == 412

        once = {"Idempotency-Key": "once"}
        first, again = [
            await client.patch("/kv", json={"data": {"key": "count", "increment": 5}}, headers=once) for _ in range(2)
        ]
        assert first.is_success
        assert again.json() == first.json()
        other = await client.patch("/kv", json={"data": {"key": "other", "increment": 5}}, headers=once)
        assert other.status_code == 422
        assert (await client.get("/kv/count")).json() == 6

        assert (await client.delete("/kv?key=count")).is_success
        assert (await client.get("/kv/count")).status_code == 404


async def test_a_refusal_names_the_configured_store(guide_plugins: PluginRegistry) -> None:
    """An operator knows the name in the settings, not the class."""
    async with serve(guide_plugins, store="example", queue="none") as client:
        for method, path, reason in (
            ("GET", "/keys", "lacks the capability 'listing'"),
            ("DELETE", "/keys?prefix=a", "lacks the capability 'listing'"),
            ("GET", "/changes", "has no change feed"),
        ):
            response = await client.request(method, path)
            assert response.status_code == 501
            assert f"the store (example) {reason}" in response.text


@pytest.mark.parametrize(
    ("flags", "capability"),
    [
        ({"cache.backend": "redis", "cache.redis.url": "redis://cache"}, "changes"),
        ({"profile": "memory"}, "fences"),
        ({"history.prefixes": '["config/"]'}, "listing"),
    ],
)
def test_the_store_of_the_guide_is_refused_with_settings_that_need_more(
    guide_plugins: PluginRegistry, flags: dict[str, str], capability: str
) -> None:
    """The message names the capability that the store lacks. `kvctl config check` resolves the settings too."""
    with pytest.raises(SettingsError, match=f"store.backend = 'example'.*the capability '{capability}'"):
        resolve(guide_plugins, environment={}, flags=flags | {"store.backend": "example"})


# --- a minimal cache and a minimal queue ------------------------------------------------------------------------------


@pytest.mark.sampled
class TestMinimalCache(CacheConformance):
    """The suite calls nothing that is optional."""

    factory: ClassVar[BackendFactory[Cache]] = MINIMAL_CACHE


@pytest.mark.slow
class TestSharedMinimalCache(CacheConformance):
    """A shared cache needs no other capability."""

    factory: ClassVar[BackendFactory[Cache]] = build_shared_cache_factory()


class TestMinimalQueue(QueueConformance):
    """The suite calls nothing that is optional."""

    factory: ClassVar[BackendFactory[Queue]] = MINIMAL_QUEUE


class SharedStore(MemoryStore):
    """A store with a change log, for several nodes in this process."""

    capabilities = MemoryStore.capabilities | {Capability.SHARED}


class MinimalPlugin:
    """Has a minimal cache and queue, and the store "test". If `shared`, all nodes get the same cache and store."""

    def __init__(self, *, shared: bool) -> None:
        self.store = SharedStore() if shared else MemoryStore()
        self._cache = build_shared_cache_factory() if shared else MINIMAL_CACHE
        self._plugins = load_plugins((), extra=[("minimal", self)])

    def serve(self) -> AbstractAsyncContextManager[httpx.AsyncClient]:
        """Start a node."""
        return serve(self._plugins, cache="minimal", queue="minimal", store="test")

    @hookimpl
    def kvcore_caches(self) -> list[BackendFactory[Cache]]:
        return [self._cache]

    @hookimpl
    def kvcore_queues(self) -> list[BackendFactory[Queue]]:
        return [MINIMAL_QUEUE]

    @hookimpl
    def kvcore_stores(self) -> list[BackendFactory[Store]]:
        return [replace(MEMORY_STORE, name="test", backend=type(self.store), open=lambda _: nullcontext(self.store))]


@pytest.fixture(params=[False, True], ids=["private", "shared"])
def plugin(request: pytest.FixtureRequest) -> MinimalPlugin:
    """Provide the plugin with each of its caches."""
    return MinimalPlugin(shared=request.param)


@pytest.fixture
def _idle_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let workers consume from an empty queue, so that accepted writes stay queued."""
    empty = MemoryQueue(MemoryQueueSettings())
    monkeypatch.setattr(MinimalQueue, "consume", lambda _, channel, limit: empty.consume(channel, limit))


async def put(client: httpx.AsyncClient, key: str, value: int) -> None:
    """Send an accepted write."""
    (await client.put("/kv?ack=accepted", json={"data": {"key": key, "value": value}})).raise_for_status()


async def read(client: httpx.AsyncClient, key: str) -> Any:
    """Return the value of a key, or None."""
    response = await client.get(f"/kv/{key}")
    return None if response.status_code == 404 else response.raise_for_status().json()


@pytest.mark.usefixtures("_idle_workers")
async def test_an_accepted_write_is_stored_before_the_response(plugin: MinimalPlugin) -> None:
    """The cache cannot show it, and the writer must be able to read it."""
    async with plugin.serve() as client:
        for value in (1, 2):
            await put(client, "key", value)
            (entry,) = await plugin.store.get(["key"])
            assert entry is not None
            assert entry.value == b"%d" % value
            assert await read(client, "key") == value
        assert (await client.get("/health")).json()["problems"] == [f"the queue warns: {QUEUE_NEEDS_PINS}"]


async def test_deletion_by_prefix_removes_cached_keys(plugin: MinimalPlugin) -> None:
    """It needs neither a floor nor a scan of the cache."""
    keys = ["a/1", "a/2", "b"]
    async with plugin.serve() as client:
        for key in keys:
            await put(client, key, 1)
            assert await read(client, key) == 1
        assert (await client.delete("/keys?prefix=a/")).json()["data"]["deleted"] == 2
        assert [await read(client, key) for key in keys] == [None, None, 1]


@pytest.mark.parametrize("path", ["/admin/queue/lag", "/admin/dead-letters"])
async def test_what_the_queue_cannot_do_is_unsupported(plugin: MinimalPlugin, path: str) -> None:
    """The statistics of the queue still work."""
    async with plugin.serve() as client:
        response = await client.get(path)
        assert response.status_code == 501
        assert response.json()["type"].endswith("unsupported")
        assert "the queue (minimal) lacks the capability 'administration'" in response.text
        assert (await client.get("/admin/queue")).is_success


async def test_nodes_keep_a_minimal_shared_cache_fresh() -> None:
    """A node repairs what has changed while none was running, and follows the change log from then on."""
    plugin = MinimalPlugin(shared=True)

    async def write_behind_the_cache(value: int) -> None:
        (entry,) = await plugin.store.get(["key"])
        assert entry is not None
        later = version(int(version_stamp(entry.version), 16) + 1)
        await plugin.store.apply([Mutation("key", Entry(later, b"%d" % value))])

    async with plugin.serve() as client:
        await put(client, "key", 1)
        assert await read(client, "key") == 1
    await write_behind_the_cache(2)
    async with plugin.serve() as first, plugin.serve() as second:
        assert await read(first, "key") == 2
        hits = (await second.get("/cache/stats")).json()["cache_hits"]
        assert await read(second, "key") == 2
        assert (await second.get("/cache/stats")).json()["cache_hits"] > hits
        await write_behind_the_cache(3)

        async def is_fresh() -> bool:
            return [await read(client, "key") for client in (first, second)] == [3, 3]

        await eventually(is_fresh, timeout_s=10, what="the refresh of the cache")
