"""Redis servers: the shared ones with Sentinel, and single ones for one test."""

import secrets
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from deploy.servers import RedisServers, ServerProcess
from deploy.servers.group import find_executable
from deploy.servers.ports import free_port
from kvcore.system.secret import Secret
from kvcore_cache_redis import RedisSettings
from kvcore_cache_redis.cache import RedisCache, open_redis
from tests.support.fixtures import required

StartRedis = Callable[..., ServerProcess]

_SERVER_CONF = 'save ""\nmaxmemory 100mb\nmaxmemory-policy volatile-ttl\n'


@pytest.fixture(scope="session")
def start_redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StartRedis]:
    """Return a function that starts a single server, or a Sentinel, which runs until the session ends."""
    executable = required(lambda: find_executable("redis-server", package="redis-server"))
    with ExitStack() as stack:
        root = tmp_path_factory.mktemp("servers")

        def start(*arguments: str, tls: bool = False, sentinel: bool = False, extra_config: str = "") -> ServerProcess:
            folder, port = root / secrets.token_hex(4), free_port()
            folder.mkdir()
            config = folder / "redis.conf"
            ports = f"tls-port {port}\nport 0" if tls else f"port {port}"
            config.write_text(
                f"bind 127.0.0.1\n{ports}\ndir {folder}\n" + ("" if sentinel else _SERVER_CONF) + extra_config
            )
            command = [executable, str(config), *arguments, *(["--sentinel"] if sentinel else [])]

            def is_listening() -> bool:
                socket.create_connection(("127.0.0.1", port), timeout=1).close()
                return True

            server = ServerProcess("redis", command, folder=folder, port=port, is_ready=is_listening, stop_timeout_s=5)
            stack.callback(server.stop)
            server.start()
            return server

        yield start


@pytest.fixture(scope="session")
def server(start_redis: StartRedis) -> ServerProcess:
    """Return a single server that no test changes."""
    return start_redis()


@pytest.fixture
def private_server(start_redis: StartRedis) -> Iterator[ServerProcess]:
    """Yield a single server for one test."""
    server = start_redis()
    yield server
    server.resume()
    server.stop()


@pytest.fixture(scope="session")
def make_settings() -> Callable[..., RedisSettings]:
    """Return a function that makes the settings for a single server, with a timeout long enough for a busy machine."""

    def make(server: ServerProcess, **overrides: Any) -> RedisSettings:
        defaults: dict[str, Any] = {"url": Secret(f"redis://{server.address}"), "connect_timeout_s": 10.0}
        return RedisSettings(**defaults | overrides)

    return make


@pytest.fixture
async def cache(server: ServerProcess, make_settings: Callable[..., RedisSettings]) -> AsyncIterator[RedisCache]:
    """Yield a cache on the server that no test changes."""
    async with open_redis(make_settings(server)) as cache:
        yield cache


@pytest.fixture
def sentinel_settings(redis_servers: RedisServers) -> Callable[..., RedisSettings]:
    """Return a function that makes settings for the servers with Sentinel, with a namespace for this test."""
    defaults: dict[str, Any] = {
        "sentinels": tuple(sentinel.address for sentinel in redis_servers.sentinels),
        "master_name": redis_servers.master_name,
        "password": Secret(redis_servers.password),
        "namespace": secrets.token_hex(4),
    }
    return lambda **overrides: RedisSettings(**(defaults | overrides))


@pytest.fixture
def faulty_servers(redis_servers: RedisServers) -> Iterator[RedisServers]:
    """Yield the servers with Sentinel to a test that breaks them, and restore them afterwards."""
    yield redis_servers
    redis_servers.restore()
