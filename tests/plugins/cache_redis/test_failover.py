"""Servers and Sentinels that die, hang, restart and change their role: no node reads a stale entry."""

import asyncio
import itertools
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock

import pytest

from deploy.servers import RedisServers, ServerProcess
from deploy.servers.redis import redis_command
from kvcore.backends.cache import InstallRequest, ReserveRequest
from kvcore.errors import UnavailableError
from kvcore.model import Entry
from kvcore.testing.samples import version
from kvcore.testing.waiting import eventually
from kvcore_cache_redis import RedisSettings
from kvcore_cache_redis.cache import RedisCache, open_redis
from kvcore_cache_redis.failover import MasterMonitor
from kvcore_cache_redis.master import CHECK_VALID_S, Master
from kvcore_cache_redis.settings import Address

pytestmark = pytest.mark.slow

MakeSettings = Callable[..., RedisSettings]
StartRedis = Callable[..., ServerProcess]

LONG_TTL_MS = 600_000
OLD = Entry(version(1), b"old")
NEW = Entry(version(2), b"new")


async def fill(cache: RedisCache, key: str, entry: Entry) -> None:
    """Install an entry for a key that is not cached."""
    await cache.reserve([ReserveRequest(key, "lease", False, LONG_TTL_MS)])
    await cache.install([InstallRequest(key, entry, "lease", LONG_TTL_MS)])


async def uses_server(cache: RedisCache, server: ServerProcess) -> bool:
    """Return whether the cache uses this server."""
    try:
        return (await cache.ping()).endswith(f"master {server.address}")
    except UnavailableError:
        return False


async def wait_for_master(cache: RedisCache, server: ServerProcess) -> None:
    """Wait until the cache uses this server."""
    await eventually(lambda: uses_server(cache, server), timeout_s=60, what=f"the cache on {server.address}")


async def pause_process():
    """Stop all tasks until the last check is too old."""
    time.sleep(CHECK_VALID_S + 0.1)  # noqa: ASYNC251 - no other task may run
    await asyncio.sleep(0)  # lets the event loop update its clock


async def wait_for_failover(servers: RedisServers, old_master: ServerProcess, *caches: RedisCache) -> None:
    """Wait until the Sentinels name a new master, and the caches use it.

    The master is asked for each time: on a busy machine the Sentinels may replace it more than once.
    """

    async def has_failed_over() -> bool:
        master = await asyncio.to_thread(servers.current_master)
        return master is not old_master and all([await uses_server(cache, master) for cache in caches])

    await eventually(has_failed_over, timeout_s=60, what="a new master")


async def test_all_nodes_move_to_the_new_master(faulty_servers: RedisServers, sentinel_settings: MakeSettings) -> None:
    """After a failover all nodes, whichever Sentinel they ask, share an empty cache on the new master."""
    settings = [sentinel_settings(sentinels=(sentinel.address,)) for sentinel in faulty_servers.sentinels]
    async with open_redis(settings[0]) as a, open_redis(settings[1]) as b, open_redis(settings[2]) as c:
        await fill(a, "key", OLD)
        old_master = faulty_servers.current_master()
        old_master.kill()
        await wait_for_failover(faulty_servers, old_master, a, b, c)
        assert list(await a.read(["key"])) == [None]
        await fill(a, "key", NEW)
        assert [list(await cache.read(["key"])) for cache in (a, b, c)] == [[NEW]] * 3


async def test_a_master_that_was_replaced_while_it_hung_is_never_read(
    faulty_servers: RedisServers, sentinel_settings: MakeSettings
) -> None:
    """A former master that resumes still considers itself the master; its old entries are not read."""
    async with open_redis(sentinel_settings()) as cache:
        await fill(cache, "key", OLD)
        old_master = faulty_servers.current_master()
        old_master.pause()
        await wait_for_failover(faulty_servers, old_master)
        old_master.resume()
        with suppress(UnavailableError):  # the node may not have found the new master yet
            assert list(await cache.read(["key"])) != [OLD]
        await wait_for_failover(faulty_servers, old_master, cache)
        await fill(cache, "key", NEW)
        await asyncio.to_thread(faulty_servers.restore)
        assert list(await cache.read(["key"])) == [NEW]


async def test_needs_one_sentinel_to_open_and_none_to_continue(
    faulty_servers: RedisServers, sentinel_settings: MakeSettings
) -> None:
    """One working Sentinel is enough to find the master; a master that was found is used without any."""
    async with open_redis(sentinel_settings()) as cache:
        await fill(cache, "key", OLD)
        await asyncio.to_thread(faulty_servers.sentinels[0].kill)
        faulty_servers.sentinels[1].pause()
        async with open_redis(sentinel_settings()) as other:
            assert list(await other.read(["key"])) == [OLD]
        for sentinel in faulty_servers.sentinels[1:]:
            await asyncio.to_thread(sentinel.kill)
        async with open_redis(sentinel_settings()) as other:
            with pytest.raises(UnavailableError, match=faulty_servers.sentinels[0].address):
                await other.read(["key"])
        assert list(await cache.read(["key"])) == [OLD]


async def test_follows_the_sentinel_that_knows_the_last_failover(
    start_redis: StartRedis, server: ServerProcess, private_server: ServerProcess
) -> None:
    """If Sentinels name different masters, the highest epoch counts; a living master is left when another is named."""
    sentinels = []
    for master, epoch in ((server, 1), (private_server, 2)):
        extra_config = f"sentinel monitor kvcore 127.0.0.1 {master.port} 2\nsentinel config-epoch kvcore {epoch}\n"
        sentinels.append(start_redis(sentinel=True, extra_config=extra_config))
    for order in (sentinels, sentinels[::-1]):
        async with open_redis(RedisSettings(sentinels=tuple(sentinel.address for sentinel in order))) as cache:
            await wait_for_master(cache, private_server)
    async with open_redis(RedisSettings(sentinels=(sentinels[1].address,))) as cache:
        await wait_for_master(cache, private_server)
        redis_command(sentinels[1].port, "SENTINEL", "REMOVE", "kvcore")
        redis_command(sentinels[1].port, "SENTINEL", "MONITOR", "kvcore", "127.0.0.1", str(server.port), "1")
        await wait_for_master(cache, server)


@pytest.mark.parametrize("extra_config", ["", "rename-command INFO other"])
@pytest.mark.parametrize("event", ["restart", "promotion"])
async def test_a_new_master_starts_with_an_empty_cache(
    start_redis: StartRedis, make_settings: MakeSettings, event: str, extra_config: str
) -> None:
    """What a server kept from before its restart or promotion is not read, and other nodes get time to leave it."""
    server = start_redis("--appendonly", "yes", "--appendfsync", "always", extra_config=extra_config)
    async with open_redis(make_settings(server)) as cache:
        await fill(cache, "key", OLD)
        assert await cache.save_checkpoint("", "saved")
        started_at = asyncio.get_running_loop().time()
        if event == "restart":
            await asyncio.to_thread(server.restart)
        else:
            redis_command(server.port, "REPLICAOF", "127.0.0.1", "1")
            redis_command(server.port, "REPLICAOF", "NO", "ONE")
            redis_command(server.port, "DEL", "kvcore.era")  # as FLUSHALL does
        old_master = cache._monitor._master

        async def is_new() -> bool:
            return cache._monitor._master not in (None, old_master) and await uses_server(cache, server)

        await eventually(is_new, timeout_s=60, what="the new master")
        assert redis_command(server.port, "KEYS", "kvcore:*:key")
        assert list(await cache.read(["key"])) == [None]
        assert await cache.checkpoint() == ""
        assert (await cache._monitor.master()).usable_at >= started_at + CHECK_VALID_S


async def test_an_interruption_keeps_entries_and_checkpoint(
    private_server: ServerProcess, make_settings: MakeSettings
) -> None:
    """A server that no node reached for a while keeps its generation, and is read as soon as it is found."""
    async with open_redis(make_settings(private_server, connect_timeout_s=1.0)) as cache:
        await fill(cache, "key", OLD)
        assert await cache.save_checkpoint("", "saved")
        private_server.pause()

        async def is_lost_for_long() -> bool:
            return cache.pool().retries >= 2

        await eventually(is_lost_for_long, timeout_s=60, what="the loss")
        private_server.resume()
        await wait_for_master(cache, private_server)
        assert await cache.read(["key"]) == [OLD]
        assert await cache.checkpoint() == "saved"


async def test_one_slow_check_does_not_lose_the_master(
    private_server: ServerProcess, make_settings: MakeSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that copies a large value can miss the time limit of a check, although the reply is there."""
    async with open_redis(make_settings(private_server)) as cache:
        master, checked_again = await cache._monitor.master(), asyncio.Event()
        execute, calls = master.client.execute_command, itertools.count()

        async def hang_once(*command: Any) -> Any:
            if not next(calls):
                await asyncio.Future()
            checked_again.set()
            return await execute(*command)  # type: ignore[no-untyped-call]  # of redis-py

        await master.check()
        monkeypatch.setattr(master.client, "execute_command", hang_once)
        monkeypatch.setattr(master, "_timeout_s", RedisSettings().connect_timeout_s)
        master.check_requested.set()
        await asyncio.wait_for(checked_again.wait(), 10)
        assert await cache._monitor.master() is master


async def test_a_node_that_was_suspended_does_not_trust_its_master(
    private_server: ServerProcess, make_settings: MakeSettings
) -> None:
    """A master that was not confirmed within the last 2 s is checked before it is used."""
    async with open_redis(make_settings(private_server)) as cache:
        await fill(cache, "key", OLD)
        redis_command(private_server.port, "REPLICAOF", "127.0.0.1", "1")
        await pause_process()
        with pytest.raises(UnavailableError, match="replica") as caught:
            await cache.read(["key"])
        assert caught.value.outcome == "not-applied"


@pytest.mark.parametrize("moment", ["between checks", "during a check", "during an outage"])
async def test_a_paused_node_reads_from_a_healthy_master(private_server, make_settings, moment):
    """Neither an old check, nor a check that the pause lets time out, nor an outage that has ended fails the call."""
    async with open_redis(make_settings(private_server, connect_timeout_s=1.0)) as cache:
        await fill(cache, "key", OLD)
        master = await cache._monitor.master()
        if moment == "during a check":
            private_server.pause()
            master.check_requested.set()
            while master.check_requested.is_set():
                await asyncio.sleep(0)  # ends as soon as the check has begun
        elif moment == "during an outage":
            redis_command(private_server.port, "CONFIG", "SET", "min-replicas-to-write", "1")
            while cache.pool().retries < 2:
                await asyncio.sleep(0.01)  # the monitor does not announce its attempts
            redis_command(private_server.port, "CONFIG", "SET", "min-replicas-to-write", "0")

        await pause_process()
        asyncio.get_running_loop().call_later(0.05, private_server.resume)
        assert await cache.read(["key"]) == [OLD]
        # A new search would wait for every Sentinel that hangs, and so could outlast the deadline of the read.
        assert (await cache._monitor.master() is master) is (moment != "during an outage")


async def test_a_failure_from_before_a_pause_fails_no_call(server, make_settings, monkeypatch):
    """The search that was running during the pause ends with an outdated error."""
    check, attempts = Master.check, itertools.count()

    async def fail_twice(master):
        attempt = next(attempts)
        if attempt == 1:
            await pause_process()
        if attempt < 2:
            raise UnavailableError("it refuses writes")
        await check(master)

    monkeypatch.setattr(Master, "check", fail_twice)
    async with open_redis(make_settings(server)) as cache:
        assert await cache.read(["unknown"]) == [None]


async def test_a_waiting_call_does_not_rely_on_an_earlier_reply_of_the_sentinels(
    server, private_server, make_settings, monkeypatch
):
    """The former master wakes up during a check that has begun before the failover."""
    async with open_redis(make_settings(private_server)) as cache:
        await fill(cache, "key", OLD)
        master = await cache._monitor.master()
        private_server.pause()
        master.check_requested.set()
        await asyncio.sleep(0.1)  # lets the check begin

        successor = AsyncMock(return_value=[Address(server.host, server.port)])
        monkeypatch.setattr(MasterMonitor, "_find_master_addresses", successor)
        master.checked_at -= CHECK_VALID_S
        private_server.resume()
        with suppress(UnavailableError):  # the new master may have just started anew
            assert await cache.read(["key"]) != [OLD]


async def test_a_call_waits_for_the_first_search_and_its_repetition(server, make_settings, monkeypatch):
    """A process that is starting on a busy machine can miss the time limit of its first search."""
    check, errors = Master.check, [UnavailableError("it did not reply in time")]

    async def fail_once(master):
        if errors:
            raise errors.pop()
        await check(master)

    monkeypatch.setattr(Master, "check", fail_once)
    async with open_redis(make_settings(server)) as cache:
        assert await cache.read(["unknown"]) == [None]


async def test_a_check_is_timed_from_its_request(
    server: ServerProcess, make_settings: MakeSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reply of a slow Sentinel may be outdated, so its age counts from when it was asked."""
    requested_at = []

    async def slow_addresses(monitor: MasterMonitor) -> Sequence[Address]:
        requested_at.append(asyncio.get_running_loop().time())
        await asyncio.sleep(0.1)
        return [Address(server.host, server.port)]

    monkeypatch.setattr(MasterMonitor, "_find_master_addresses", slow_addresses)
    async with open_redis(make_settings(server)) as cache:
        assert (await cache._monitor.master()).checked_at <= requested_at[-1]


async def test_opens_without_a_server_and_finds_it_later(
    private_server: ServerProcess, make_settings: MakeSettings
) -> None:
    """Without a server every call fails at once with the reason; when it is back, or resumes, the cache works."""
    private_server.stop()
    async with open_redis(make_settings(private_server, connect_timeout_s=0.5)) as cache:
        for call in (cache.read(["key"]), cache.ping()):
            with pytest.raises(UnavailableError, match=private_server.address) as caught:
                await call
            assert caught.value.outcome == "not-applied"

        async def has_retried() -> bool:
            return cache.pool().retries > 1

        await eventually(has_retried, timeout_s=60, what="further attempts")
        assert cache.pool().open == 0
        await asyncio.to_thread(private_server.start)
        await wait_for_master(cache, private_server)
        private_server.pause()
        with pytest.raises(UnavailableError):
            await cache.read(["key"])
        with pytest.raises(UnavailableError) as caught:
            await cache.read(["key"])
        assert caught.value.outcome == "not-applied"
        private_server.resume()
        await wait_for_master(cache, private_server)


async def test_closes_all_connections_while_it_leaves_a_master(
    private_server: ServerProcess, make_settings: MakeSettings
) -> None:
    """A cache that is closed while it closes its connections to a former master keeps none of them open."""
    async with open_redis(make_settings(private_server)) as cache:
        await fill(cache, "key", OLD)
        redis_command(private_server.port, "REPLICAOF", "127.0.0.1", "1")
        (await cache._monitor.master()).check_requested.set()
        while cache._monitor._master is not None:
            await asyncio.sleep(0)  # ends as soon as the cache begins to close them

    async def no_client_is_left() -> bool:
        return len(str(redis_command(private_server.port, "CLIENT", "LIST")).splitlines()) == 1

    await eventually(no_client_is_left, timeout_s=60, what="the end of all connections")
