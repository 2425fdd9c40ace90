"""Pinned entries outlast the limits of Redis, and each loss of one opens a gap."""

import pytest

from deploy.servers.redis import redis_command
from kvcore.backends.cache import InstallRequest, RefreshRequest, ReserveRequest
from kvcore.backends.key_range import KeyRange
from kvcore.errors import UnavailableError
from kvcore.model import Entry
from kvcore.testing.samples import version
from kvcore.testing.waiting import eventually
from kvcore_cache_redis.cache import open_redis
from tests.plugins.cache_redis.test_cache import LONG_TTL_MS, VALUE, count, fill


async def pin(cache, entries):
    """Install accepted writes, and return for each whether the cache shows it."""
    await cache.reserve([ReserveRequest(key, "lease", False, LONG_TTL_MS) for key in entries])
    return await cache.install([InstallRequest(key, entry, "lease", 1, True) for key, entry in entries.items()])


async def read_page(cache):
    (page,) = await cache.pinned([KeyRange()])
    return page


async def close_gap(cache):
    await cache.close_gap((await read_page(cache)).gap)
    assert (await read_page(cache)).gap == ""


async def test_the_key_limit_evicts_only_other_entries(private_server, make_settings):
    """Pinned entries do not count, so the cache still has room for others."""
    async with open_redis(make_settings(private_server, max_keys=50)) as cache:
        pinned, others = ({f"{name}/{n}": VALUE for n in range(200)} for name in ("pinned", "other"))
        await pin(cache, pinned)
        await fill(cache, others)

        async def has_evicted():
            return await count(cache, list(others)) == 50

        await eventually(has_evicted, timeout_s=20, what="the eviction")
        assert (await read_page(cache)).entries == pinned


async def test_a_full_server_refuses_a_write_and_keeps_all_pinned_entries(start_redis, make_settings):
    """The memory stays within its limit. The refused write does not remove the older write of its key.

    The cache then names `maxmemory`, and still keeps the reports of processes.
    """
    async with open_redis(make_settings(start_redis("--maxmemory", "4mb"))) as cache:
        await close_gap(cache)
        await cache.save_report("0a", b"earlier")
        assert not cache.warnings()

        large = Entry(version(1), bytes(20_000))
        pinned = [f"{n}" for n in range(400) if await pin(cache, {f"{n}": large}) == [True]]
        assert 50 < len(pinned) < 200
        assert (await cache.stats()).memory_used_bytes < 5 << 20
        assert "`maxmemory`" in cache.warnings()[0]

        await cache.save_report("0b", b"later")
        assert await pin(cache, {"0": Entry(version(2), bytes(500_000))}) == [False]
        assert await count(cache, pinned) == len(pinned)
        assert [report.data for report in await cache.reports()] == [b"earlier", b"later"]
        assert (await read_page(cache)).gap == ""


@pytest.mark.parametrize("loss", ["FLUSHALL", "the index", "the entry", "the entry, and an older one is cached"])
async def test_a_loss_opens_a_new_gap(private_server, make_settings, loss):
    """An `allkeys-*` policy can evict any key. A gap that was open before the loss can no longer be closed."""
    async with open_redis(make_settings(private_server)) as cache:
        earlier_gap = (await read_page(cache)).gap
        await pin(cache, {"key": Entry(version(7), b"seven")})

        master = await cache._monitor.master()
        commands = {"FLUSHALL": ["FLUSHALL"], "the index": ["DEL", master.index]}
        redis_command(private_server.port, *commands.get(loss, ["DEL", f"{master.prefix}key"]))
        if loss.endswith("cached"):
            await fill(cache, {"key": VALUE})
            await cache.refresh([RefreshRequest("key", version(5), Entry(version(5), b"five"), LONG_TTL_MS)])

        await cache.close_gap(earlier_gap)
        page = await read_page(cache)
        assert page.entries == {}
        assert page.gap not in ("", earlier_gap)
        await close_gap(cache)


async def test_clear_removes_the_pins_that_no_generation_has_inherited(private_server, make_settings):
    """They have no TTL, and nobody else would remove them. The first node of a new generation clears the cache."""
    async with open_redis(make_settings(private_server)) as cache:
        await close_gap(cache)
        await pin(cache, {"key": VALUE})
    redis_command(private_server.port, "DEL", "kvcore.era")
    redis_command(private_server.port, "SAVE")
    private_server.restart()

    async with open_redis(make_settings(private_server)) as cache:
        assert len(redis_command(private_server.port, "KEYS", "kvcore:*")) == 2
        await cache.clear()
        assert redis_command(private_server.port, "KEYS", "kvcore:*") == []
        assert (await read_page(cache)).gap


@pytest.mark.parametrize("command", ["ZADD", "ZREM", "ZRANGEBYLEX", "ZREVRANGEBYLEX"])
async def test_the_ping_names_a_forbidden_command(private_server, make_settings, command):
    """`kvctl doctor` runs the same check."""
    async with open_redis(make_settings(private_server)) as cache:
        redis_command(private_server.port, "ACL", "SETUSER", "default", f"-{command}")
        with pytest.raises(UnavailableError, match=f"(?i){command}"):
            await cache.ping()


async def test_a_reservation_tells_whether_its_entry_is_pinned(cache):
    """A transaction on a node without a queue then needs no further call."""
    entry = Entry(version(1), b"value")
    await cache.reserve([ReserveRequest(key, "lease", False, LONG_TTL_MS) for key in ("stored", "queued")])
    await cache.install(
        [InstallRequest(key, entry, "lease", LONG_TTL_MS, key == "queued") for key in ("stored", "queued")]
    )

    stored, queued = await cache.reserve(
        [ReserveRequest(key, "next", False, LONG_TTL_MS) for key in ("stored", "queued")]
    )
    assert stored.version == queued.version == entry.version
    assert stored.is_unpinned
    assert not queued.is_unpinned
