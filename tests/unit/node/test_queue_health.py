"""The health of a node says when its queue is of no use, and when requests wait for the workers. Time is virtual."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.operations import Get
from kvcore.errors import UnavailableError
from kvcore.node.admin.doctor import examine
from kvcore.node.cluster.causes import WAITING_FOR_WORKERS
from kvcore.node.runtime import open_node
from kvcore.wire.health import QUEUE_NEEDS_PINS
from tests.support.fake_cluster import SingleKeyService
from tests.support.fakes import FakeCache
from tests.unit.node.test_runtime import make_config


async def check_claim(node, *, is_waiting):
    """Check that the health, the status and the metric say what happens to a transaction."""
    if is_waiting:
        with pytest.raises(UnavailableError, match="accepted writes may still be queued"):
            await node.service.transact([Get("key")])
    else:
        await node.service.transact([Get("key")])

    await asyncio.sleep(10)  # outlasts the results that the cluster view shares
    health, cluster = await node.health(), await node.cluster.read()
    assert health.status != "unhealthy"
    for summary in (health, cluster):
        assert (WAITING_FOR_WORKERS in summary.problems) is is_waiting
        assert ("fail until" in summary.impact) is is_waiting
    assert node.metrics.registry.get_sample_value("kvcore_waiting_for_workers") == is_waiting


@pytest.mark.parametrize("queue_fault", [None, "before", "hang"])
@pytest.mark.parametrize("cache_fault", ["gap", "before", "hang"])
async def test_the_status_says_when_requests_wait_for_the_workers(cache_fault, queue_fault):
    """No worker stores the accepted write. That fails transactions only while the cache cannot show the write."""
    resolved, plugins, plugin = make_config(KVCORE_WORKER__IN_NODE="false")
    async with open_node(resolved, plugins) as node:
        node.become_ready()
        await asyncio.sleep(1)
        cache, queue = plugin.opened["FakeCache"], plugin.opened["FakeQueue"]
        assert not (await SingleKeyService(node.service).put("other", b"1")).stored
        queue.faults.always = queue_fault
        await check_claim(node, is_waiting=False)

        if cache_fault == "gap":
            cache.gap = "lost"
        else:
            cache.faults.always = cache_fault
        await check_claim(node, is_waiting=True)

        cache.gap = ""
        cache.faults.heal()
        await check_claim(node, is_waiting=False)


async def test_a_cache_that_is_down_fails_no_request_while_the_workers_keep_up():
    """The status then names only the cache."""
    resolved, plugins, plugin = make_config()
    async with open_node(resolved, plugins) as node:
        plugin.opened["FakeCache"].faults.always = "before"
        await check_claim(node, is_waiting=False)


@pytest.mark.parametrize(("cache", "pins", "warnings"), [("none", True, 1), ("fake", False, 1), ("fake", True, 0)])
async def test_a_queue_needs_a_cache_that_pins(cache, pins, warnings, caplog, monkeypatch):
    """The log says so once, and the doctor too. The node is only degraded, so a load balancer keeps using it."""
    if not pins:
        monkeypatch.setattr(FakeCache, "capabilities", FakeCache.capabilities - {Capability.PINNING})
    resolved, plugins, _ = make_config(KVCORE_CACHE__BACKEND=cache)
    async with open_node(resolved, plugins) as node:
        health = await node.health()
        node.become_ready()
        assert node.phase == "ready"
        assert health.status == ("degraded" if warnings else "healthy")
        assert list((await node.cluster.read()).problems) == [f"the queue warns: {QUEUE_NEEDS_PINS}"] * warnings
    assert caplog.text.count(QUEUE_NEEDS_PINS) == warnings

    findings = [finding for section in await examine(resolved, plugins) for finding in section.findings]
    assert [finding.level for finding in findings if "a cache that pins" in finding.summary] == ["warning"] * warnings


async def test_a_write_that_a_full_cache_refuses_has_its_warning(monkeypatch):
    """The store is down, so its error alone would not say why writes were accepted until now."""
    monkeypatch.setattr(FakeCache, "capabilities", FakeCache.capabilities | {Capability.STATUS})
    monkeypatch.setattr(FakeCache, "warnings", lambda _: ["raise `maxmemory`"], raising=False)
    monkeypatch.setattr(FakeCache, "servers", AsyncMock(return_value=()), raising=False)
    monkeypatch.setattr(FakeCache, "install", AsyncMock(return_value=[False]))
    resolved, plugins, plugin = make_config()
    async with open_node(resolved, plugins) as node:
        plugin.opened["FakeStore"].faults.always = "before"
        with pytest.raises(UnavailableError, match="the cache warns: raise `maxmemory`") as caught:
            await SingleKeyService(node.service).put("key", b"1")
        assert caught.value.outcome == "unknown"
