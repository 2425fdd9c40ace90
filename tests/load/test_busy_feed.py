"""The change feed under many writes, with watchers that are slow or far from the database. It needs an idle machine."""

import asyncio
import itertools
import json
import random
import time
from contextlib import asynccontextmanager

import aiohttp
import psutil
import pytest

from deploy.servers.nodes import running_node
from kvcore.client import AsyncClient, Increment
from tests.load.test_memory import MAX_MIB
from tests.support.kvctl import KVCTL
from tests.support.slow_link import SlowLink

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@asynccontextmanager
async def running(*jobs):
    """Run coroutines in the background. None of them may fail."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(job) for job in jobs]
        yield
        for task in tasks:
            task.cancel()


@pytest.mark.parametrize(("key_count", "value_bytes", "keys_per_s"), [(10_000, 100, 2000), (120, 64_000, 100)])
async def test_small_requests_work_beside_a_hundred_lagging_watchers(tmp_path, key_count, value_bytes, keys_per_s):
    """Each watcher has its own cursor, and comes back when all keys have changed, so that each page is full."""
    keys = [f"fleet/{number:05}" for number in range(key_count)]
    page_counts = [0] * 100
    times_s = []
    sizes = []

    async def write():
        for part in itertools.cycle(itertools.batched(keys, keys_per_s // 20, strict=True)):
            await client.put_many(dict.fromkeys(part, b"1" * value_bytes))
            await asyncio.sleep(0.05)

    async def watch(number):
        await asyncio.sleep(number / 20)
        query = {"prefix": "fleet/", "values": "true"}
        while True:
            async with session.get(f"{node.url}/changes", params=query) as response:
                body = await response.read()
            assert response.status in (200, 503), body  # 503: the memory budget is used up
            if response.status == 200:
                page = json.loads(b"{" + body[body.rindex(b'"cursor"') :])
                query["after"] = page["cursor"]
                page_counts[number] += len(body) > 1000
                await asyncio.sleep(0 if page["more"] else 6)

    with running_node({"store.sqlite.path": str(tmp_path / "kvcore.db")}) as node:
        process = psutil.Process(node.pid)
        async with (
            AsyncClient(node.url) as client,
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session,
            running(write(), *map(watch, range(100))),
        ):
            end_at = time.monotonic() + 45
            while (started_at := time.monotonic()) < end_at:
                await client.increment("small")
                times_s.append(time.monotonic() - started_at)
                sizes.append(process.memory_info().rss)
                await asyncio.sleep(0.05)

    print(f"slowest {max(times_s):.2f} s, {max(sizes) >> 20} MiB, {min(page_counts)} to {max(page_counts)} pages")
    assert max(times_s) < 1
    assert max(sizes) < MAX_MIB << 20
    assert min(page_counts) > 0


@pytest.mark.servers
async def test_an_export_far_from_the_database_follows_many_transactions(database):
    """A node near the database gets 1,000 transfers a second, or as many as this machine can send."""
    accounts = [f"bank/{number:04}" for number in range(5000)]
    name = database.create_database()
    chance = random.Random(1)
    count = 0

    async def transfer():
        nonlocal count
        while True:
            await asyncio.sleep(max(0, started_at + count / 1000 - time.monotonic()))
            count += 1
            source, target = chance.sample(accounts, 2)
            await client.transaction([Increment(source, -1), Increment(target, 1)], idempotency_key=False)

    def connect(host):
        return {"store": f"{database.kind}://{database.user}:{database.password or ''}@{host}/{name}"}

    with (
        running_node(connect(database.hosts[0])) as near,
        SlowLink(database.hosts[0]).running() as address,
        running_node(connect(address)) as far,
    ):
        async with AsyncClient(near.url) as client:
            await client.put_many(dict.fromkeys(accounts, 100))
            started_at = time.monotonic()
            async with running(*(transfer() for _ in range(64))):
                for _ in range(3):
                    export = await asyncio.create_subprocess_exec(
                        *KVCTL, "export", "bank/", "--url", far.url, stdout=-1
                    )
                    lines, _ = await export.communicate()
                    print(
                        f"{time.monotonic() - started_at:.0f} s, {count / (time.monotonic() - started_at):.0f} a second"
                    )
                    assert export.returncode == 0
                    assert sum(json.loads(line)["value"] for line in lines.splitlines()) == 100 * len(accounts)
