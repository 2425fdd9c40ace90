"""Opening and closing a node or a worker, and its health."""

import asyncio
import subprocess
import sys
from unittest.mock import AsyncMock

import pytest

from kvcore.backends.identity import STORE_UNKNOWN
from kvcore.config import ResolvedSettings, resolve
from kvcore.errors import ClockSkewError, SettingsError, UnavailableError
from kvcore.model import version_at
from kvcore.node.clock import HybridClock
from kvcore.node.runtime import open_node, open_worker
from kvcore.node.tiers.circuit_breaker import BreakerState
from kvcore.registry import PluginRegistry
from tests.support.fake_cluster import SingleKeyService
from tests.support.fake_plugins import FakePlugin, fake_plugins
from tests.support.fakes import Fault

HOUR_MS = 3_600_000
ENVIRONMENT = {
    "KVCORE_CACHE__BACKEND": "fake",
    "KVCORE_QUEUE__BACKEND": "fake",
    "KVCORE_STORE__BACKEND": "fake",
    "KVCORE_WORKER__IN_NODE": "true",
}
OPENED = ["open FakeStore", "open FakeCache", "open FakeQueue"]
CLOSED = ["close FakeQueue", "close FakeCache", "close FakeStore"]


def make_config(*, failing: str = "", **environment: str) -> tuple[ResolvedSettings, PluginRegistry, FakePlugin]:
    """Return what a node is opened with, and the plugin, which logs what is opened and closed."""
    plugin = FakePlugin(failing=failing)
    plugins = fake_plugins(plugin)
    return resolve(plugins, environment=ENVIRONMENT | environment), plugins, plugin


async def test_a_node_opens_its_tiers_and_closes_them_in_reverse() -> None:
    """It closes them too if it ends with an error."""
    resolved, plugins, plugin = make_config()

    async def run() -> None:
        async with open_node(resolved, plugins) as node:
            assert plugin.log == OPENED
            await SingleKeyService(node.service).put("key", b"value", ack="stored")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await run()
    assert plugin.log == OPENED + CLOSED


@pytest.mark.parametrize(("failing", "opened"), [("FakeStore", 0), ("FakeCache", 1), ("FakeQueue", 2)])
async def test_a_node_that_cannot_open_leaves_nothing_open(failing: str, opened: int) -> None:
    """The tiers that were opened before the failure are closed."""
    resolved, plugins, plugin = make_config(failing=failing)
    with pytest.raises(RuntimeError, match=failing):
        async with open_node(resolved, plugins):
            pytest.fail("it must not open")
    assert plugin.log == OPENED[:opened] + CLOSED[3 - opened :]


@pytest.mark.parametrize("fault", ["before", "hang", "bug"])
@pytest.mark.parametrize(
    ("down", "status", "worker_status"),
    [
        ("", "healthy", "healthy"),
        ("Cache", "degraded", "degraded"),
        ("Queue", "degraded", "unhealthy"),
        ("Store", "degraded", "unhealthy"),
        ("Queue Store", "unhealthy", "unhealthy"),
        ("Cache Queue Store", "unhealthy", "unhealthy"),
    ],
)
async def test_health_depends_on_which_tiers_respond(down: str, status: str, worker_status: str, fault: Fault) -> None:
    """A node needs the queue or the store, a worker needs both; neither needs the cache."""
    for open_instance, expected in ((open_node, status), (open_worker, worker_status)):
        resolved, plugins, plugin = make_config()
        async with open_instance(resolved, plugins) as instance:
            for kind in down.split():
                plugin.opened[f"Fake{kind}"].faults.always = fault
            health = await instance.health()
            assert health.status == expected
            for kind, component in health.components.items():
                is_down = kind.capitalize() in down
                assert component.status == ("down" if is_down else "up")
                assert bool(component.detail) is is_down
            for backend in plugin.opened.values():
                backend.faults.heal()
            assert (await instance.health()).status == "healthy"
        assert plugin.log == OPENED + CLOSED


@pytest.mark.parametrize("error", [UnavailableError("read-only"), TimeoutError()])
async def test_a_store_that_only_reads_is_not_down(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker still cannot do its job, and does not become ready."""
    resolved, plugins, plugin = make_config()
    async with open_worker(resolved, plugins) as worker:
        monkeypatch.setattr(plugin.opened["FakeStore"], "ping", AsyncMock(side_effect=error))
        worker.health_check.start_problem = "the store has not replied yet"

        health = await worker.health()

        assert health.problems == ("writes are refused by the store, although it serves reads",)
        assert health.components["store"].status == "up"
        assert health.status == "unhealthy"
        assert "writes are refused" in worker.start_problem


async def test_a_node_that_starts_during_an_outage_cannot_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """The status of its cluster says so, and does not blame the cache, whose calls fail for lack of the store."""
    resolved, plugins, plugin = make_config()
    async with open_node(resolved, plugins) as node:
        plugin.opened["FakeStore"].faults.always = "before"
        monkeypatch.setattr(plugin.opened["FakeCache"], "ping", AsyncMock(side_effect=UnavailableError(STORE_UNKNOWN)))
        monkeypatch.setattr(type(node.tiers["cache"]), "breaker_state", BreakerState.OPEN)
        node.health_check.start_problem = "the store has not replied yet"

        view = await node.cluster.read()
        report = await node.reporter.report()

        assert [process.status for process in view.processes] == ["starting"]
        assert view.status == "unhealthy"
        assert sorted(report.metrics.open_breakers) == ["queue", "store"]


@pytest.mark.parametrize(
    ("fault", "problem"), [("before", "the store is down"), (None, "the cache or the queue has not been tried yet")]
)
async def test_a_tier_that_was_not_tried_is_not_down(
    fault: Fault | None, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The health leaves the tier out, and the cluster view says why."""
    resolved, plugins, plugin = make_config()
    async with open_node(resolved, plugins) as node:
        plugin.opened["FakeStore"].faults.always = fault
        for name in ("FakeCache", "FakeQueue"):
            monkeypatch.setattr(plugin.opened[name], "ping", AsyncMock(side_effect=UnavailableError(STORE_UNKNOWN)))

        health = await node.health()
        cache = (await node.cluster.read()).tiers["cache"]

        assert health.problems == (problem,)
        assert list(health.components) == ["store"]
        assert (cache.status, cache.detail) == ("degraded", STORE_UNKNOWN)


@pytest.mark.parametrize("bug", [KeyError, asyncio.CancelledError])
async def test_a_background_task_that_crashes_is_restarted_and_shows_in_health(
    bug: type[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node is degraded after one crash, unhealthy if restarts do not help, and healthy when the task works."""

    async def crash(before: object) -> None:
        raise bug

    resolved, plugins, plugin = make_config()
    async with open_node(resolved, plugins) as node:
        monkeypatch.setattr(node.retention, "_purge", crash)
        await asyncio.sleep(1.5)  # of virtual time, as below
        health = await node.health()
        assert health.status == "degraded", health.detail
        assert "purge" in health.detail
        await asyncio.sleep(3)
        assert (await node.health()).status == "unhealthy"
        monkeypatch.undo()
        plugin.opened["FakeStore"].purgeable_rows = 1
        await asyncio.sleep(12)
        assert (await node.health()).status == "healthy"
        assert node.metrics.purged.value == 1


async def test_a_clock_that_was_set_back_stops_no_node_that_has_its_store_for_itself() -> None:
    """Its versions go on from the highest one."""
    resolved, plugins, _ = make_config(
        KVCORE_CACHE__BACKEND="private",
        KVCORE_STORE__BACKEND="volatile",
        KVCORE_QUEUE__BACKEND="none",
        KVCORE_WORKER__IN_NODE="false",
    )
    async with open_node(resolved, plugins) as node:
        before = version_at(node.clock.now_ms() + 5 * HOUR_MS)
        node.clock.observe(before)
        assert (await SingleKeyService(node.service).put("key", b"value")).version > before
        assert (await node.health()).status == "healthy"


async def test_health_tells_that_a_clock_was_set_back() -> None:
    """A node that shares its store refuses writes then, and says how to repair it."""
    wall_ms = 5 * HOUR_MS
    resolved, plugins, _ = make_config()
    async with open_node(resolved, plugins, clock=HybridClock(max_ahead_ms=1000, now_ms=lambda: wall_ms)) as node:
        await SingleKeyService(node.service).put("key", b"value")
        wall_ms = HOUR_MS
        with pytest.raises(ClockSkewError):
            await SingleKeyService(node.service).put("other", b"value")
        health = await node.health()
        assert health.status == "degraded"
        assert "restart this node" in health.detail
        assert health.is_clock_set_back


async def test_a_worker_without_a_queue_is_refused() -> None:
    """It would have nothing to do."""
    resolved, plugins, _ = make_config(KVCORE_QUEUE__BACKEND="none", KVCORE_WORKER__IN_NODE="false")
    with pytest.raises(SettingsError, match=r"queue\.backend"):
        async with open_worker(resolved, plugins):
            pytest.fail("it must not open")


def test_importing_kvcore_imports_nothing_else() -> None:
    """`import kvcore` loads neither other packages nor kvcore's own modules."""
    code = (
        "import sys; before = set(sys.modules); import kvcore; new = set(sys.modules) - before;"
        "print(*sorted(name for name in new if name.partition('.')[0] not in sys.stdlib_module_names))"
    )
    run = subprocess.run([sys.executable, "-I", "-c", code], capture_output=True, text=True, check=True)
    assert run.stdout.split() == ["kvcore"]


async def test_health_warns_of_a_store_without_a_change_log() -> None:
    """Only the TTL limits how long the node's cache can be stale then."""
    plugins = fake_plugins()
    flags = {"cache.backend": "private", "store.backend": "volatile"}
    async with open_node(resolve(plugins, environment={}, flags=flags), plugins) as node:
        assert "cache.ttl_s" in (await node.health()).components["cache"].detail
