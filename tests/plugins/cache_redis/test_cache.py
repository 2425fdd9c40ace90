"""Commands, evictions, settings, and the errors of the driver."""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from redis import exceptions

from deploy.servers import ServerProcess
from deploy.servers.redis import redis_command
from kvcore.backends.cache import InstallRequest, RefreshRequest, ReserveRequest
from kvcore.backends.status import PoolStats
from kvcore.errors import SettingsError, UnavailableError
from kvcore.model import Entry
from kvcore.system.secret import Secret
from kvcore.testing.samples import version
from kvcore.testing.waiting import eventually, read_all
from kvcore_cache_redis import RedisSettings
from kvcore_cache_redis.cache import RedisCache, open_redis
from kvcore_cache_redis.connection import _Credentials, _tls_context
from kvcore_cache_redis.errors import translate_errors
from kvcore_cache_redis.failover import MasterMonitor
from kvcore_cache_redis.master import Master

MakeSettings = Callable[..., RedisSettings]
StartRedis = Callable[..., ServerProcess]

LONG_TTL_MS = 600_000
VALUE = Entry(version(1), b"value")


async def fill(cache: RedisCache, entries: dict[str, Entry], ttl_ms: int = LONG_TTL_MS) -> None:
    """Install entries for keys that are not cached."""
    await cache.reserve([ReserveRequest(key, "lease", False, LONG_TTL_MS) for key in entries])
    await cache.install([InstallRequest(key, entry, "lease", ttl_ms) for key, entry in entries.items()])


async def count(cache: RedisCache, keys: Sequence[str]) -> int:
    """Count the keys that are cached."""
    return sum(entry is not None for entry in await read_all(cache.read, keys))


async def test_an_unreadable_entry_is_a_miss(private_server: ServerProcess, make_settings: MakeSettings) -> None:
    """An entry in an unknown format, as another version may write it, does not affect other keys."""
    async with open_redis(make_settings(private_server)) as cache:
        await fill(cache, {"good": VALUE, "strange": VALUE})
        redis_command(private_server.port, "SET", f"{(await cache._monitor.master()).prefix}strange", "\x93" + "1" * 24)
        assert list(await cache.read(["good", "strange", "good"])) == [VALUE, None, VALUE]


async def test_splits_long_calls(cache: RedisCache) -> None:
    """A call for more keys or bytes than one command should carry returns all results."""
    entries = {f"long/{n}": Entry(version(n + 1), b"v" * (3000 if n % 2 else 0)) for n in range(1500)}
    reservations = await cache.reserve([ReserveRequest(key, "lease", True, LONG_TTL_MS) for key in entries])
    assert [result.granted for result in reservations] == [True] * 1500
    await cache.install([InstallRequest(key, entry, "lease", LONG_TTL_MS) for key, entry in entries.items()])
    assert await read_all(cache.read, list(entries)) == list(entries.values())
    await cache.refresh([RefreshRequest(key, version(5000), None, LONG_TTL_MS) for key in entries])
    assert await count(cache, list(entries)) == 0


async def test_sends_scripts_again_that_the_server_forgot(
    private_server: ServerProcess, make_settings: MakeSettings
) -> None:
    """The cache works on after SCRIPT FLUSH."""
    async with open_redis(make_settings(private_server)) as cache:
        for key in ("first", "second"):
            redis_command(private_server.port, "SCRIPT", "FLUSH")
            await fill(cache, {key: VALUE})
            redis_command(private_server.port, "SCRIPT", "FLUSH")
            await cache.refresh([RefreshRequest(key, VALUE.version, VALUE, LONG_TTL_MS)])
            assert await count(cache, [key]) == 1


async def test_cancelled_commands_never_mix_up_replies(cache: RedisCache) -> None:
    """However many commands were cancelled, each reply belongs to its own command."""
    entries = {f"astray/{n}": Entry(version(n + 1), b"%d" % n) for n in range(200)}
    await fill(cache, entries)

    async def read_with_timeout(key: str, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                assert list(await cache.read([key])) == [entries[key]]
        except TimeoutError:
            pass

    for _ in range(5):
        await asyncio.gather(*(read_with_timeout(key, 0.0001 * (n % 40)) for n, key in enumerate(entries)))
        assert await read_all(cache.read, list(entries)) == list(entries.values())


async def test_shares_the_connections_that_it_gets(private_server: ServerProcess, make_settings: MakeSettings) -> None:
    """If the server allows fewer connections than the settings, calls wait for one; an idle cache uses none."""
    async with open_redis(make_settings(private_server)) as cache:
        await fill(cache, {"key": VALUE})
        redis_command(private_server.port, "CONFIG", "SET", "maxclients", "4")
        results = await asyncio.gather(*(cache.read(["key"]) for _ in range(100)))
        assert [list(result) for result in results] == [[VALUE]] * 100
        assert 1 <= cache.pool().open < 4
        assert cache.pool() == PoolStats(open=cache.pool().open, in_use=0, limit=16, retries=0)


async def test_neither_cancelled_calls_nor_broken_connections_use_up_the_pool(
    server: ServerProcess, make_settings: MakeSettings
) -> None:
    """A connection that was handed to a cancelled call goes to the next one, and a broken one is replaced."""
    async with asyncio.timeout(60), open_redis(make_settings(server, max_connections=1)) as cache:
        pool = (await cache._monitor.master()).pool
        connection = await pool.acquire()
        first, second = asyncio.create_task(pool.acquire()), asyncio.create_task(pool.acquire())
        await asyncio.sleep(0)
        pool.release(connection)
        first.cancel()
        assert await second is connection
        third = asyncio.create_task(pool.acquire())
        await asyncio.sleep(0)
        await connection.disconnect()
        pool.release(connection)
        assert await third is not connection


async def test_replaces_connections_that_the_server_closed(
    private_server: ServerProcess, make_settings: MakeSettings
) -> None:
    """A connection that was closed while idle does not fail the next call."""
    async with open_redis(make_settings(private_server)) as cache:
        await fill(cache, {"key": VALUE})
        connections = (await cache._monitor.master()).pool._connections
        redis_command(private_server.port, "CLIENT", "KILL", "TYPE", "normal")

        async def are_closed() -> bool:
            return all(connection._reader.at_eof() for connection in connections)

        await eventually(are_closed, timeout_s=60, what="the end of the connections")
        assert list(await cache.read(["key"])) == [VALUE]


async def test_the_outcome_of_a_lost_command_is_unknown(
    private_server: ServerProcess, make_settings: MakeSettings
) -> None:
    """A command that was sent but got no reply may have been executed."""
    async with open_redis(make_settings(private_server)) as cache:
        await fill(cache, {"key": VALUE})
        private_server.pause()
        call = asyncio.create_task(cache.refresh([RefreshRequest("key", version(9), None, LONG_TTL_MS)]))
        await asyncio.sleep(0)
        private_server.kill()
        with pytest.raises(UnavailableError) as caught:
            await call
        assert caught.value.outcome == "unknown"


async def test_clear_removes_only_its_own_namespace(server: ServerProcess, make_settings: MakeSettings) -> None:
    """Other namespaces and other data in the database stay."""
    redis_command(server.port, "SET", "not-of-the-cache", "1")
    async with (
        open_redis(make_settings(server, namespace="cleared")) as cleared,
        open_redis(make_settings(server, namespace="kept")) as kept,
    ):
        await fill(cleared, {f"{n}": VALUE for n in range(1000)})
        await fill(kept, {"key": VALUE})
        await cleared.clear()
        assert await count(cleared, [f"{n}" for n in range(1000)]) == 0
        assert await count(kept, ["key"]) == 1
    assert redis_command(server.port, "GET", "not-of-the-cache") == "1"


async def test_a_full_server_evicts_pending_writes_last(start_redis: StartRedis, make_settings: MakeSettings) -> None:
    """With `volatile-ttl`, the entries with the longest TTLs stay: those that the store may not have yet."""
    async with open_redis(make_settings(start_redis("--maxmemory", "8mb"))) as cache:
        pending = {f"pending/{n}": VALUE for n in range(20)}
        await fill(cache, pending, ttl_ms=86_400_000)
        for start in range(0, 2000, 20):
            await fill(cache, {f"{n}": Entry(version(1), b"v" * 20_000) for n in range(start, start + 20)})
        stats = await cache.stats()
        assert stats.max_keys is None
        assert stats.max_memory_bytes == 8 << 20
        assert stats.evictions > 1000
        assert await count(cache, list(pending)) == 20
        assert await count(cache, [f"{n}" for n in range(2000)]) > 20


async def test_a_full_server_keeps_no_stale_entry(private_server: ServerProcess, make_settings: MakeSettings) -> None:
    """Without memory, older entries and leases are removed. Nothing is added, even after such a removal."""
    async with open_redis(make_settings(private_server)) as cache:
        await fill(cache, dict.fromkeys([*"abcde", "kept"], VALUE))
        await cache.reserve([ReserveRequest("leased", "theirs", True, LONG_TTL_MS)])
        redis_command(private_server.port, "CONFIG", "SET", "maxmemory", "1", "maxmemory-policy", "noeviction")
        newer = Entry(version(2), b"newer")
        assert await cache.install([InstallRequest(key, newer, "", LONG_TTL_MS) for key in "ab"]) == [False, False]
        refreshes = [
            RefreshRequest("c", newer.version, None, LONG_TTL_MS),
            RefreshRequest("d", newer.version, newer, LONG_TTL_MS),
        ]
        assert await cache.refresh(refreshes) == [True, True]
        assert await cache.refresh([RefreshRequest("e", newer.version, None, LONG_TTL_MS)]) == [True]
        reservations = await cache.reserve(
            [ReserveRequest(key, "mine", False, LONG_TTL_MS) for key in ("leased", "new")]
        )
        assert [reservation.granted for reservation in reservations] == [True, True]
        assert await cache.read([*"abcde", "kept"]) == [None] * 5 + [VALUE]
        assert (await cache.stats()).keys_count == 1


@pytest.mark.parametrize("policy", ["volatile-ttl", "allkeys-lru", "noeviction"])
async def test_a_full_server_is_available(
    private_server: ServerProcess, make_settings: MakeSettings, policy: str
) -> None:
    """With any policy the memory stays bounded, and a node can connect and save a checkpoint when it is full."""
    redis_command(private_server.port, "CONFIG", "SET", "maxmemory", "4mb", "maxmemory-policy", policy)
    async with open_redis(make_settings(private_server)) as cache:
        for start in range(0, 1000, 20):
            await fill(cache, {f"{n}": Entry(version(1), b"v" * 20_000) for n in range(start, start + 20)})
        assert (await cache.stats()).memory_used_bytes < 5 << 20
    redis_command(private_server.port, "CONFIG", "SET", "maxmemory", "1")
    async with open_redis(make_settings(private_server, namespace="late")) as cache:
        assert await cache.save_checkpoint("", "saved")
        if policy != "allkeys-lru":
            assert await cache.checkpoint() == "saved"


async def test_a_server_that_refuses_writes_grants_no_lease(
    private_server: ServerProcess, make_settings: MakeSettings
) -> None:
    """Only a lack of memory counts as an eviction."""
    async with open_redis(make_settings(private_server)) as cache:
        redis_command(private_server.port, "ACL", "SETUSER", "default", "-set")
        with pytest.raises(UnavailableError):
            await cache.reserve([ReserveRequest("key", "lease", False, LONG_TTL_MS)])


async def test_flushall_removes_the_checkpoint_but_keeps_the_generation(
    private_server: ServerProcess, make_settings: MakeSettings
) -> None:
    """A node that starts right after FLUSHALL shares its slots and checkpoint with those that were running."""
    async with open_redis(make_settings(private_server)) as cache:
        assert await cache.save_checkpoint("", "before")
        redis_command(private_server.port, "FLUSHALL")
        assert not await cache.save_checkpoint("before", "after")
        assert await cache.save_checkpoint("", "after")
        async with open_redis(make_settings(private_server)) as other:
            await fill(cache, {"key": VALUE})
            assert await other.read(["key"]) == [VALUE]
            assert await other.checkpoint() == "after"


@pytest.mark.parametrize(
    ("owner", "method"), [(MasterMonitor, "_find_master_addresses"), (Master, "check"), (Master, "_connect")]
)
async def test_background_tasks_survive_an_unexpected_error(
    server: ServerProcess,
    make_settings: MakeSettings,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    owner: type[Any],
    method: str,
) -> None:
    """The error is logged, and the next attempt finds the master and connects."""
    original, errors = getattr(owner, method), [ZeroDivisionError()]

    async def fail_once(self: object) -> Any:
        if errors:
            raise errors.pop()
        return await original(self)

    monkeypatch.setattr(owner, method, fail_once)
    async with asyncio.timeout(20), open_redis(make_settings(server)) as cache:

        async def is_found() -> bool:
            return cache._monitor._master is not None

        await eventually(is_found, what="the master")
        await cache.ping()
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"url": "redis://a", "sentinels": ("b:1",)},
        {"url": "http://a"},
        {"url": "redis://"},
        {"url": "redis://a:0"},
        {"url": "redis://a:99999"},
        {"url": "redis://a/x"},
        {"url": "redis://a?unknown=true"},
        {"url": "redis://a/1", "database": 2},
        {"url": "redis://[a"},
        {"sentinels": ("a/b",)},
        {"sentinels": ("redis://a:1",)},
        {"sentinels": ("",)},
        {"url": "rediss://a", "tls_cert_file": "a"},
        {"url": "rediss://a", "tls_ca_file": "/nowhere"},
        {"url": "redis://sesame:1/x@a"},
        {"url": "redis://sesame#x@a"},
        {"url": "redis://sesame?x@a"},
        {"url": "unix://:1/sesame@/a"},
        {"url": "redis:sesame@a"},
        {"url": "redis://a:sesame"},
        {"sentinels": ("user:sesame@a:26379",)},
    ],
    ids=str,
)
async def test_refuses_invalid_settings(settings: dict[str, Any]) -> None:
    """The error names the setting, and never repeats a password that was put into an address."""
    if "url" in settings:
        settings = settings | {"url": Secret(settings["url"])}
    with pytest.raises(SettingsError, match=r"cache\.redis\.") as caught:
        async with open_redis(RedisSettings(**settings)):
            pass
    assert "sesame" not in str(caught.value)


@pytest.mark.parametrize(
    ("settings", "server_login", "sentinel_login"),
    [
        ({"username": "u", "password": Secret("p")}, ("u", "p"), ()),
        ({"username": "u", "password": Secret("p"), "sentinel_password": Secret("s")}, ("u", "p"), ("s",)),
        ({"password": Secret("p"), "sentinel_username": "w", "sentinel_password": Secret("s")}, ("p",), ("w", "s")),
        ({"url": Secret("redis://a:b%40@host"), "username": "u", "password": Secret("p")}, ("a", "b@"), ()),
        ({"url": Secret("redis://host"), "username": "u", "password": Secret("p")}, ("u", "p"), ()),
        ({"url": Secret("redis://a@host"), "password": Secret("p")}, ("a", "p"), ()),
        ({"url": Secret("redis://a@host")}, ("a",), ()),
    ],
)
async def test_servers_and_sentinels_have_their_own_logins(
    settings: dict[str, Any], server_login: tuple[str, ...], sentinel_login: tuple[str, ...]
) -> None:
    """These are the arguments of AUTH. The settings fill in what a URL lacks."""
    for to_sentinels, login in ((False, server_login), (True, sentinel_login)):
        assert await _Credentials(RedisSettings(**settings), to_sentinels=to_sentinels).get_credentials_async() == login


@pytest.mark.parametrize(
    ("url", "verify_mode", "checks_name"),
    [
        ("rediss://host", ssl.CERT_REQUIRED, True),
        ("valkeys://host?ssl_cert_reqs=required", ssl.CERT_REQUIRED, True),
        ("redis://host?ssl=true&ssl_check_hostname=false", ssl.CERT_REQUIRED, False),
        ("rediss://host?ssl_cert_reqs=none", ssl.CERT_NONE, False),
    ],
)
def test_tls_verifies_all_that_the_url_does_not_turn_off(url: str, verify_mode: int, checks_name: bool) -> None:
    """Each of these URLs turns TLS on."""
    settings = RedisSettings(url=Secret(url))
    assert settings.parsed_url is not None
    assert settings.parsed_url.tls
    assert settings.parsed_url.address == ("host", 6379)

    context = _tls_context(settings)
    assert context.verify_mode == verify_mode
    assert context.check_hostname == checks_name


async def test_the_url_selects_the_database(server: ServerProcess, make_settings: MakeSettings) -> None:
    """The path of the URL is the number of the database."""
    async with open_redis(make_settings(server, url=Secret(f"redis://{server.address}/7"))) as cache:
        await fill(cache, {"key": VALUE})
        assert "db7:keys=" in str(redis_command(server.port, "INFO", "keyspace"))


DRIVER_ERRORS = [kind for kind in vars(exceptions).values() if isinstance(kind, type) and issubclass(kind, Exception)]


@pytest.mark.parametrize("kind", [*DRIVER_ERRORS, OSError, TimeoutError, ssl.SSLError])
def test_translates_every_exception_of_the_driver(kind: type[Exception]) -> None:
    """Each exception leaves the plugin as `UnavailableError`, with the name of the server and the driver's message."""
    error = kind("1 host:1")  # some of them parse an address
    with pytest.raises(UnavailableError, match=f"^a:1 .*{kind.__name__}") as caught, translate_errors("a:1", "unknown"):
        raise error
    assert caught.value.__cause__ is error
    assert caught.value.outcome == "unknown"
