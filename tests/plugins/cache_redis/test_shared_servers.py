"""URLs, the limit on keys, statistics and cluster mode."""

import tempfile
from functools import partial

import pytest

from deploy.servers import ServerProcess
from deploy.servers.ports import free_port
from deploy.servers.redis import redis_command
from kvcore.backends.cache import RefreshRequest, ReserveRequest
from kvcore.node.instance import Node
from kvcore.system.secret import Secret
from kvcore.testing.waiting import eventually
from kvcore_cache_redis import key_limit
from kvcore_cache_redis.cache import open_redis
from tests.plugins.cache_redis.test_cache import LONG_TTL_MS, VALUE, MakeSettings, StartRedis, count, fill
from tests.unit.http.nodes import serve_node


@pytest.mark.slow
async def test_connects_by_url(start_redis: StartRedis, make_settings: MakeSettings) -> None:
    """The user and password of a URL count over TCP and a Unix socket, and other settings fill in what it lacks."""
    counts = []
    with tempfile.TemporaryDirectory() as folder:
        server = start_redis(extra_config=f"unixsocket {folder}/socket\nuser default off\nuser shop on >a@/b ~* +@all")
        for url, password in (
            (f"redis://shop:a%40%2Fb@{server.address}/2", "wrong"),
            (f"redis://shop@{server.address}?db=2", "a@/b"),
            (f"unix://shop:a%40%2Fb@{folder}/socket?db=2", "wrong"),
        ):
            async with open_redis(make_settings(server, url=Secret(url), password=Secret(password))) as cache:
                await fill(cache, {url: VALUE})
                counts.append((await cache.stats()).keys_count)
    assert counts == [1, 2, 3]


@pytest.mark.slow
async def test_the_cluster_view_needs_no_further_commands(start_redis: StartRedis, make_settings: MakeSettings) -> None:
    """Without INFO the server has no version. Reports do not count as keys, and outlast clearing the cache."""
    commands = (
        "+eval +evalsha +get +getrange +set +del +hget +hset +scan +pttl +zadd +zrem +zrangebylex +zrevrangebylex"
    )
    server = start_redis(extra_config=f"user shop on >secret ~kvcore* {commands}")
    async with open_redis(make_settings(server, username="shop", password=Secret("secret"))) as cache:
        await cache.save_report("0a", b"report")
        assert (await cache.stats()).keys_count == 0
        await cache.clear()
        await cache.purge_reports(60_000)
        assert [report.data for report in await cache.reports()] == [b"report"]
        assert [(state.role, state.status, state.version) for state in await cache.servers()] == [("master", "up", "")]


async def test_the_key_limit_spares_pending_writes_and_foreign_keys(
    private_server: ServerProcess, make_settings: MakeSettings
) -> None:
    """Only stored entries are evicted, and neither leases nor the keys of other applications count."""
    redis_command(
        private_server.port, "EVAL", "for i = 1, 3000 do redis.call('SETEX', 'kvcore:shop:' .. i, 99, '') end", "0"
    )
    async with open_redis(make_settings(private_server, max_keys=100)) as cache:
        pending = {f"pending/{n}": VALUE for n in range(50)}
        await cache.reserve([ReserveRequest("leased", "lease", False, 60_000)])
        await fill(cache, pending, ttl_ms=86_400_000)
        await fill(cache, {f"{n}": VALUE for n in range(1000)})

        async def is_evicted() -> bool:
            return (await cache.stats()).evictions == 950

        await eventually(is_evicted, timeout_s=20, what="the evictions")
        stats = await cache.stats()
        assert stats.keys_count == 101
        assert stats.max_keys == 100
        assert await count(cache, list(pending)) == 50
        await cache.clear()
        assert redis_command(private_server.port, "DBSIZE") == 3001  # with the record of the generation


async def test_one_process_evicts_for_all(private_server: ServerProcess, make_settings: MakeSettings) -> None:
    """A process does not scan while the counter of evictions moves, and takes over when the counter stands still."""
    async with open_redis(make_settings(private_server)) as cache:
        master, limit = await cache._monitor.master(), key_limit.KeyLimit(cache._monitor, 100)
        await fill(cache, {f"{n}": VALUE for n in range(150)})

        counts = []
        for evictions_of_others in (7, 7, 0):
            assert limit._eviction_due.is_set()
            await master.add_counts(evictions=evictions_of_others)
            await limit._evict_or_defer(master)
            counts.append((await cache.stats()).keys_count)
        assert counts == [150, 150, 100]


@pytest.mark.slow
async def test_estimates_the_keys_of_a_large_database(
    private_server: ServerProcess, make_settings: MakeSettings
) -> None:
    """The estimate is close, although most keys belong to another application."""
    redis_command(private_server.port, "EVAL", "for i = 1, 50000 do redis.call('SET', i, '') end", "0")
    async with open_redis(make_settings(private_server)) as cache:
        await fill(cache, {f"{n}": VALUE for n in range(5000)})
        assert (await cache.stats()).keys_count == pytest.approx(5000, rel=0.15)


async def uses_cache(node: Node) -> bool:
    """Return True if the node reaches its cache and trusts it."""
    return (await node.health()).status == "healthy" and node.invalidator.trusts_cache()


@pytest.mark.slow
async def test_counts_the_reads_of_clients_on_all_nodes(private_server: ServerProcess) -> None:
    """Writes and health checks are neither hits nor misses, and the counts of a node outlast it."""
    for nodes in (1, 2):
        async with serve_node(
            cache__deadline_s="10",
            cache__redis__connect_timeout_s="0.5",
            cache__backend="redis",
            cache__redis__url=f"redis://{private_server.address}",
        ) as (node, client):
            await eventually(partial(uses_cache, node), what="the cache")
            (await client.put("/kv/key", json=1)).raise_for_status()
            for path in ("/health", "/kv/key", "/kv/key", "/kv/unknown"):
                await client.get(path)
            response = await client.get("/cache/stats")
            assert response.is_success, response.text
            stats = response.json()
            assert stats["cache_hits"] == 2 * nodes
            assert stats["cache_misses"] == nodes


@pytest.mark.slow
async def test_a_node_works_without_a_server_in_cluster_mode(start_redis: StartRedis) -> None:
    """It writes, reads and deletes by prefix, queues no refreshes, and says why it is degraded."""
    server = start_redis("--cluster-enabled", "yes", "--cluster-port", str(free_port()))
    async with serve_node(cache__backend="redis", cache__redis__url=f"redis://{server.address}") as (node, client):
        assert node.service.can_queue_writes
        for value in (1, 2):
            await client.put("/kv/key?ack=accepted", json=value)
            assert (await client.get("/kv/key")).json() == value
        await node.service.delete_prefix("k", limit=10)
        assert (await client.get("/kv/key")).status_code == 404
        assert await node.tiers["cache"].backend.refresh([RefreshRequest("key", VALUE.version, None, LONG_TTL_MS)]) == [
            False
        ]
        health = await node.health()
        assert health.status == "degraded"
        assert "cluster mode" in health.components["cache"].detail
