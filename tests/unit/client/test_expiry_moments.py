"""A copy has no expired key beside a later write, and lacks no key that was renewed in time. Time is virtual."""

import asyncio
import json
import random
from contextlib import aclosing
from datetime import datetime

import pytest

from kvcore.client import Check, Put
from kvcore.errors import ConditionFailedError
from kvcore_store_memory import MemoryStore
from tests.support.fakes import loop_ms
from tests.support.virtual_node import VirtualNode, use_virtual_time_in_mirrors
from tests.unit.http.test_change_moments import repeating
from tests.unit.node.conftest import anyio_backend as anyio_backend  # virtual time

STOPPED = 3600.0
"""A worker with this delay stores nothing during a test."""


@pytest.fixture(params=[None, 0.05, STOPPED], ids=["no queue", "queue", "stopped worker"])
async def node(request, monkeypatch):
    """Yield a node whose store does not purge, and needs 20 ms before each snapshot."""
    use_virtual_time_in_mirrors(monkeypatch)
    node = VirtualNode(worker_delay_s=request.param)
    node.store._now_ms = lambda: 0

    async def log_snapshot(read):
        await asyncio.sleep(0.02)
        return await read(node.store)

    node.store.log_snapshot = log_snapshot
    async with node:
        yield node


@pytest.fixture
async def client(node):
    """Yield a client of the node."""
    async with node.connect() as client:
        yield client


async def read_stream(node):
    """Yield the copy at each heartbeat of a stream of events, as the guide describes it."""
    messages, copy = asyncio.Queue(), {}
    scope = {
        "type": "http", "method": "GET", "path": "/changes", "query_string": b"after=beginning", "root_path": "",
        "headers": [(b"host", b"localhost"), (b"accept", b"text/event-stream")], "scheme": "http", "http_version": "1.1",
    }  # fmt: skip
    task = asyncio.create_task(node._transport.app(scope, asyncio.Future, messages.put))
    try:
        while True:
            for line in (await messages.get()).get("body", b"").splitlines():
                data = json.loads(line[5:]) if line.startswith(b"data:") else {"more": True}
                if "key" in data:
                    copy[data["key"]] = not data["deleted"] and (data["expires_at"] or "9999-01-01T00:00:00Z")
                elif not data["more"]:
                    time = datetime.fromisoformat(data["time"])
                    yield {key for key, end in copy.items() if end and datetime.fromisoformat(end) > time}
    finally:
        task.cancel()
        await asyncio.wait([task])


async def read_mirror(client):
    """Yield the keys of a mirror every 5 ms."""
    async with client.mirror() as mirror:
        while True:
            yield set(mirror)
            await asyncio.sleep(0.005)


async def read_snapshots(client):
    """Yield the keys of one snapshot after the other."""
    while True:
        yield set(await client.snapshot())


@pytest.fixture(params=["mirror", "snapshot", "stream"])
def collect(request, node, client):
    """Provide a function that returns the sets of keys that one kind of reader sees for some seconds."""

    async def collect(duration_s):
        readers = {"mirror": read_mirror(client), "snapshot": read_snapshots(client), "stream": read_stream(node)}
        end_ms, seen = loop_ms() + 1000 * duration_s, []
        async with aclosing(readers[request.param]) as copies:
            async for keys in copies:
                seen.append(keys)
                if loop_ms() > end_ms:
                    break
        return seen

    return collect


@pytest.mark.parametrize("pause_s", [0.9, 0.005], ids=["quiet", "busy"])
async def test_no_copy_has_two_leaders(node, client, collect, pause_s):
    """Each leader takes over as soon as the key of the last one has expired."""

    async def write(number):
        await node.write({"other": number})
        await asyncio.sleep(pause_s)

    async def take_over(number):
        while True:
            try:
                free = Check(f"leader/{number - 1}", if_absent=True)
                await client.transaction([free, Put(f"leader/{number}", 1, ttl_s=1)])
                return await asyncio.sleep(0.99)
            except ConditionFailedError:
                await asyncio.sleep(0.003)

    async with repeating(take_over), repeating(write):
        seen = [keys - {"other"} for keys in await collect(6)]
    assert max(map(len, seen)) == 1
    assert len(set().union(*seen)) >= 5


async def test_a_key_whose_renewal_is_queued_is_never_missing(node, client, collect):
    """Each renewal is accepted in the last milliseconds of the TTL, while other writes move the time on."""
    chance = random.Random(1)

    async def renew(_):
        await client.put("lease", 1, ttl_s=1, ack="accepted")
        await asyncio.sleep(chance.uniform(0.98, 0.995))

    async def write(number):
        await node.write({"other": number})
        await asyncio.sleep(0.005)

    async with repeating(renew), repeating(write):
        await asyncio.sleep(0.1)
        seen = await collect(6)
    assert len(seen) > 50
    assert all("lease" in keys for keys in seen)


async def test_steady_expiries_do_not_stall_a_mirror(node, client):
    """A key expires every few milliseconds, and counters start again as soon as they have expired."""

    async def write(number):
        await node.write({f"brief/{number}": 1}, ttl_s=0.3)
        await asyncio.sleep(0.002)

    async def count(number):
        await client.increment(f"counter/{number % 4}", ttl_s=1)
        await asyncio.sleep(0.004)

    async with repeating(write), repeating(count), client.mirror() as mirror:
        ages_s = [await asyncio.sleep(0.01, mirror.age_s) for _ in range(250)]
    assert max(ages_s) < 0.2


@pytest.mark.parametrize("node", [0.05], indirect=True)
@pytest.mark.parametrize(("method", "more"), [("increment", False), ("put", True)])
async def test_only_a_plain_write_can_have_been_a_queued_renewal(node, client, method, more):
    """A key expires during the read of a page, and is written again right after the snapshot."""

    async def log_snapshot(read):
        await asyncio.sleep(1.1)
        await node.write({"later": 1})
        page = await read(node.store)
        await getattr(client, method)("key", 1, ttl_s=1)
        return page

    cursor = (await client.changes()).cursor
    await node.write({"key": 1}, ttl_s=1)
    node.store.log_snapshot = log_snapshot
    assert (await client.changes(after=cursor)).more == more


@pytest.mark.parametrize("node", [0.05], indirect=True)
async def test_a_store_that_cannot_list_expiries_gives_no_wrong_copy(node, client, monkeypatch):
    """Its mirror asks again."""
    monkeypatch.delattr(MemoryStore, "expiring")
    await node.write({"a": 1}, ttl_s=0.5)
    mirror = await client.mirror()
    await asyncio.sleep(0.6)
    await node.write({"b": 1})
    seen = [await asyncio.sleep(0.005, set(mirror)) for _ in range(50)]
    assert ({"a", "b"} in seen, seen[-1]) == (False, {"b"})
