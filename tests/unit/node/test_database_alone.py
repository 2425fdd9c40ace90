"""Backends that are chosen by URL, nodes without a cache, and what /health says about the store."""

import asyncio
import sys
from collections.abc import Sequence

import msgspec
import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.operations import ReadResult, Write, WriteResult
from kvcore.config import resolve
from kvcore.errors import PluginError, UnavailableError, UnsupportedError
from kvcore.node.admin import migrations
from kvcore.node.runtime import open_node
from kvcore.registry import load_plugins
from kvcore.wire.health import QUEUE_NEEDS_PINS
from tests.support.fake_plugins import FakePlugin, fake_plugins

STORE = {"KVCORE_STORE": "postgresql://shop@db/shop"}
FAKE = {"KVCORE_STORE": "fake"}


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({}, ("postgres", "none", "none", False)),
        ({"store": "sqlite"}, ("sqlite", "memory", "none", False)),
        ({"store": "cockroachdb://db", "cache": "rediss://cache"}, ("cockroach", "redis", "none", False)),
        ({"queue": "amqps://mq"}, ("postgres", "none", "rabbitmq", True)),
        ({"queue": "amqp://mq", "worker.in_node": "false"}, ("postgres", "none", "rabbitmq", False)),
        ({"queue": "amqp://mq", "profile": "production"}, ("postgres", "redis", "rabbitmq", False)),
    ],
    ids=str,
)
def test_urls_choose_the_backends(flags: dict[str, str], expected: tuple[str, str, str, bool]) -> None:
    """A shared store gets no private cache, and a queue gets a worker."""
    settings = resolve(load_plugins(), environment=STORE, flags=flags).settings
    assert (settings.store.backend, settings.cache.backend, settings.queue.backend, settings.worker.in_node) == expected
    assert settings.store.auto_migrate is ("profile" not in flags)


@pytest.mark.parametrize(
    "environment", [STORE, {"KVCORE_STORE__BACKEND": "postgres", "KVCORE_STORE__POSTGRES__URL": "x"}]
)
def test_a_missing_driver_says_how_to_install_it(environment: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    """The message has the command."""
    monkeypatch.setitem(sys.modules, "kvcore_store_cockroach.store", None)
    with pytest.raises(PluginError, match=r"pip install 'kvcore\[postgres\]'"):
        resolve(load_plugins(), environment=environment)


@pytest.mark.parametrize("queue", ["none", "fake"])
async def test_a_node_without_a_cache_reads_its_writes(queue: str) -> None:
    """It needs no worker and no invalidator for that, and reports no cache."""
    plugins = fake_plugins()
    async with open_node(resolve(plugins, environment=FAKE, flags={"queue.backend": queue}), plugins) as node:
        (write_result,) = await node.service.write([Write("key", b"1")])
        (result,) = await node.service.read(["key"])
        assert isinstance(write_result, WriteResult)
        assert isinstance(result, ReadResult)
        assert result.entry is not None
        assert result.entry.version == write_result.version
        assert result.cache == "bypass"
        health = await node.health()
        assert health.problems == (() if queue == "none" else (f"the queue warns: {QUEUE_NEEDS_PINS}",))
        assert "cache" not in health.components
        assert "invalidator" not in {task.get_name() for task in asyncio.all_tasks()}
        with pytest.raises(UnsupportedError, match="no cache"):
            await node.administration.cache_stats()


async def test_a_node_migrates_when_its_database_is_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """It starts without the database."""
    monkeypatch.setattr(migrations, "_RETRY_DELAY_S", 0.001)
    is_up, migrated = False, asyncio.Event()

    async def migrate(_: object) -> Sequence[str]:
        if not is_up:
            raise UnavailableError("down")
        migrated.set()
        return []

    plugins = fake_plugins()
    stores = plugins.factories["store"]
    stores["fake"] = msgspec.structs.replace(stores["fake"], migrate=migrate)
    async with open_node(resolve(plugins, environment=FAKE), plugins):
        is_up = True
        await asyncio.wait_for(migrated.wait(), 10)


async def test_a_warning_degrades_the_node() -> None:
    """The health has the warning, without a password."""
    plugin = FakePlugin()
    plugins = fake_plugins(plugin)
    async with open_node(resolve(plugins, environment=FAKE), plugins) as node:
        store = plugin.opened["FakeStore"]
        store.capabilities |= {Capability.STATUS}
        store.warnings = lambda: ["fsync is off at x://a:b@c"]
        health = await node.health()
    assert (health.status, health.components["store"].warnings) == ("degraded", ("fsync is off at x://a:******@c",))
