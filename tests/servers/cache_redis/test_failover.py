"""Servers and Sentinels that die, hang, restart and change their role: no node reads a stale entry."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

import pytest

from deploy.servers import RedisServers, ServerProcess
from deploy.servers.resp import ask
from kvcore.backends import Install, Reserve
from kvcore.errors import UnavailableError
from kvcore.model import Entry
from kvcore.testing.samples import version
from kvcore.testing.waiting import eventually
from kvcore_cache_redis import RedisSettings
from kvcore_cache_redis.cache import RedisCache, open_redis
from kvcore_cache_redis.master import USABLE_S
from kvcore_cache_redis.settings import Address
from kvcore_cache_redis.watch import Watch

pytestmark = pytest.mark.slow

MakeSettings = Callable[..., RedisSettings]
StartRedis = Callable[..., ServerProcess]

LONG_MS = 600_000
OLD = Entry(version(1), b"old")
NEW = Entry(version(2), b"new")


async def fill(cache: RedisCache, key: str, entry: Entry) -> None:
    """Install an entry for a key that is not cached."""
    await cache.reserve([Reserve(key, "token", False, LONG_MS)])
    await cache.install([Install(key, entry, "token", LONG_MS)])


async def uses(cache: RedisCache, server: ServerProcess) -> bool:
    """Tell whether the cache uses this server."""
    try:
        return (await cache.ping()).endswith(f"master {server.address}")
    except UnavailableError:
        return False


async def moved(cache: RedisCache, server: ServerProcess) -> None:
    """Wait until the cache uses this server."""
    await eventually(lambda: uses(cache, server), within_s=60, what=f"the cache on {server.address}")


async def failed_over(servers: RedisServers, former: ServerProcess, *caches: RedisCache) -> None:
    """Wait until the Sentinels name a new master, and the caches use it.

    The master is asked for each time: on a busy machine the Sentinels may replace it more than once.
    """

    async def done() -> bool:
        now = await asyncio.to_thread(servers.current_master)
        return now is not former and all([await uses(cache, now) for cache in caches])

    await eventually(done, within_s=60, what="a new master")


async def test_all_nodes_move_to_the_new_master(harmed_servers: RedisServers, sentinel_settings: MakeSettings) -> None:
    """After a failover all nodes, whichever Sentinel they ask, share an empty cache on the new master."""
    settings = [sentinel_settings(sentinels=(one.address,)) for one in harmed_servers.sentinels]
    async with open_redis(settings[0]) as a, open_redis(settings[1]) as b, open_redis(settings[2]) as c:
        await fill(a, "key", OLD)
        former = harmed_servers.current_master()
        former.kill()
        await failed_over(harmed_servers, former, a, b, c)
        assert list(await a.read(["key"])) == [None]
        await fill(a, "key", NEW)
        assert [list(await cache.read(["key"])) for cache in (a, b, c)] == [[NEW]] * 3


async def test_a_master_that_was_replaced_while_it_hung_is_never_read(
    harmed_servers: RedisServers, sentinel_settings: MakeSettings
) -> None:
    """A former master that resumes still considers itself the master; its old entries are not read."""
    async with open_redis(sentinel_settings()) as cache:
        await fill(cache, "key", OLD)
        former = harmed_servers.current_master()
        former.pause()
        await failed_over(harmed_servers, former)
        former.resume()
        with suppress(UnavailableError):  # the node may not have found the new master yet
            assert list(await cache.read(["key"])) != [OLD]
        await failed_over(harmed_servers, former, cache)
        await fill(cache, "key", NEW)
        await asyncio.to_thread(harmed_servers.restore)
        assert list(await cache.read(["key"])) == [NEW]


async def test_needs_one_sentinel_to_open_and_none_to_go_on(
    harmed_servers: RedisServers, sentinel_settings: MakeSettings
) -> None:
    """One working Sentinel is enough to find the master; a master that was found is used without any."""
    async with open_redis(sentinel_settings()) as cache:
        await fill(cache, "key", OLD)
        await asyncio.to_thread(harmed_servers.sentinels[0].kill)
        harmed_servers.sentinels[1].pause()
        async with open_redis(sentinel_settings()) as other:
            assert list(await other.read(["key"])) == [OLD]
        for sentinel in harmed_servers.sentinels[1:]:
            await asyncio.to_thread(sentinel.kill)
        async with open_redis(sentinel_settings()) as other:
            with pytest.raises(UnavailableError, match=harmed_servers.sentinels[0].address):
                await other.read(["key"])
        assert list(await cache.read(["key"])) == [OLD]


async def test_follows_the_sentinel_that_knows_the_last_failover(
    start_redis: StartRedis, server: ServerProcess, own_server: ServerProcess
) -> None:
    """If Sentinels name different masters, the highest epoch counts; a living master is left when another is named."""
    sentinels = []
    for master, epoch in ((server, 1), (own_server, 2)):
        more = f"sentinel monitor kvcore 127.0.0.1 {master.port} 2\nsentinel config-epoch kvcore {epoch}\n"
        sentinels.append(start_redis(sentinel=True, more=more))
    for order in (sentinels, sentinels[::-1]):
        async with open_redis(RedisSettings(sentinels=tuple(one.address for one in order))) as cache:
            await moved(cache, own_server)
    async with open_redis(RedisSettings(sentinels=(sentinels[1].address,))) as cache:
        await moved(cache, own_server)
        ask(sentinels[1].port, "SENTINEL", "REMOVE", "kvcore")
        ask(sentinels[1].port, "SENTINEL", "MONITOR", "kvcore", "127.0.0.1", str(server.port), "1")
        await moved(cache, server)


@pytest.mark.parametrize("more", ["", "rename-command INFO other"])
@pytest.mark.parametrize("event", ["restart", "promotion"])
async def test_a_new_master_starts_with_an_empty_cache(
    start_redis: StartRedis, settings_of: MakeSettings, event: str, more: str
) -> None:
    """What a server kept from before its restart or promotion is not read, and other nodes get time to leave it."""
    server = start_redis("--appendonly", "yes", "--appendfsync", "always", more=more)
    async with open_redis(settings_of(server)) as cache:
        await fill(cache, "key", OLD)
        assert await cache.save_checkpoint("", "saved")
        began_s = asyncio.get_running_loop().time()
        if event == "restart":
            await asyncio.to_thread(server.restart)
        else:
            ask(server.port, "REPLICAOF", "127.0.0.1", "1")
            ask(server.port, "REPLICAOF", "NO", "ONE")
            ask(server.port, "DEL", "kvcore.era")  # as FLUSHALL does
        former = cache._watch._master

        async def is_new() -> bool:
            return cache._watch._master not in (None, former) and await uses(cache, server)

        await eventually(is_new, within_s=60, what="the new master")
        assert ask(server.port, "KEYS", "kvcore:*:key")
        assert list(await cache.read(["key"])) == [None]
        assert await cache.checkpoint() == ""
        assert cache._watch.master().usable_s >= began_s + USABLE_S


async def test_an_interruption_keeps_entries_and_checkpoint(
    own_server: ServerProcess, settings_of: MakeSettings
) -> None:
    """A server that no node reached for a while stays in its era, and can be read as soon as it is found again."""
    async with open_redis(settings_of(own_server, connect_timeout_s=1.0)) as cache:
        await fill(cache, "key", OLD)
        assert await cache.save_checkpoint("", "saved")
        own_server.pause()

        async def is_lost_for_long() -> bool:
            return cache.pool().retries >= 2

        await eventually(is_lost_for_long, within_s=60, what="the loss")
        own_server.resume()
        await moved(cache, own_server)
        assert (await cache.read(["key"]), await cache.checkpoint()) == ([OLD], "saved")


async def test_a_node_that_was_suspended_does_not_trust_its_master(
    own_server: ServerProcess, settings_of: MakeSettings
) -> None:
    """A master that was not confirmed within the last 2 s is not used."""
    async with open_redis(settings_of(own_server)) as cache:
        cache._watch.master().checked_s -= USABLE_S + 1
        with pytest.raises(UnavailableError) as caught:
            await cache.read(["key"])
        assert caught.value.outcome == "not-applied"


async def test_a_check_counts_from_the_question_on(
    server: ServerProcess, settings_of: MakeSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer of a slow Sentinel may be outdated, so its age counts from when it was asked."""
    asked_s = []

    async def slow(watch: Watch) -> Sequence[Address]:
        asked_s.append(asyncio.get_running_loop().time())
        await asyncio.sleep(0.1)
        return [Address(server.host, server.port)]

    monkeypatch.setattr(Watch, "_addresses", slow)
    async with open_redis(settings_of(server)) as cache:
        assert cache._watch.master().checked_s <= asked_s[-1]


async def test_opens_without_a_server_and_finds_it_later(own_server: ServerProcess, settings_of: MakeSettings) -> None:
    """Without a server every call fails at once with the reason; when it is back, or resumes, the cache works."""
    own_server.stop()
    async with open_redis(settings_of(own_server, connect_timeout_s=0.5)) as cache:
        for call in (cache.read(["key"]), cache.ping()):
            with pytest.raises(UnavailableError, match=own_server.address) as caught:
                await call
            assert caught.value.outcome == "not-applied"

        async def retried() -> bool:
            return cache.pool().retries > 1

        await eventually(retried, within_s=60, what="further attempts")
        assert cache.pool().open == 0
        await asyncio.to_thread(own_server.start)
        await moved(cache, own_server)
        own_server.pause()
        with pytest.raises(UnavailableError):
            await cache.read(["key"])
        with pytest.raises(UnavailableError) as caught:
            await cache.read(["key"])
        assert caught.value.outcome == "not-applied"
        own_server.resume()
        await moved(cache, own_server)


async def test_closes_all_connections_while_it_leaves_a_master(
    own_server: ServerProcess, settings_of: MakeSettings
) -> None:
    """A cache that is closed while it closes its connections to a former master keeps none of them open."""
    async with open_redis(settings_of(own_server)) as cache:
        await fill(cache, "key", OLD)
        ask(own_server.port, "REPLICAOF", "127.0.0.1", "1")
        cache._watch.master().suspected.set()
        while cache._watch._master is not None:
            await asyncio.sleep(0)  # ends as soon as the cache begins to close them

    async def no_client_is_left() -> bool:
        return len(str(ask(own_server.port, "CLIENT", "LIST")).splitlines()) == 1

    await eventually(no_client_is_left, within_s=60, what="the end of all connections")
