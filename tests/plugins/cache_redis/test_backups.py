"""A backup with `redis-cli --rdb` changes the replication id of a single server, although it loses nothing."""

import subprocess

import pytest

from deploy.servers.group import find_executable
from deploy.servers.redis import redis_command
from kvcore.errors import UnavailableError
from kvcore_cache_redis.cache import open_redis
from tests.plugins.cache_redis.test_cache import VALUE, fill


def back_up(server, folder):
    """Take a backup, and check that it has changed the replication id."""

    def read_id():
        return redis_command(server.port, "INFO", "replication").partition("master_replid:")[2][:40]

    before = read_id()
    redis_command(server.port, "CONFIG", "SET", "repl-diskless-sync-delay", "0")
    redis_cli = find_executable("redis-cli", package="redis-tools")
    command = [redis_cli, "-h", "127.0.0.1", "-p", str(server.port), "--rdb", folder / "backup.rdb"]
    subprocess.run(command, check=True, capture_output=True)
    assert read_id() != before


async def test_a_backup_keeps_the_cache(private_server, make_settings, tmp_path):
    """A running node keeps its entries and its checkpoint, and a node that starts afterwards shares them."""
    async with open_redis(make_settings(private_server)) as cache:
        await fill(cache, {"key": VALUE})
        assert await cache.save_checkpoint("", "before")
        back_up(private_server, tmp_path)

        await (await cache._monitor.master()).check()
        async with open_redis(make_settings(private_server)) as other:
            assert await other.read(["key"]) == [VALUE]
            assert await other.checkpoint() == "before"


async def test_a_promotion_after_a_backup_still_empties_the_cache(private_server, make_settings, tmp_path):
    """The process is the same, but it may have missed writes while it was a replica."""
    async with open_redis(make_settings(private_server)) as cache:
        master = await cache._monitor.master()
        back_up(private_server, tmp_path)
        redis_command(private_server.port, "REPLICAOF", "127.0.0.1", str(private_server.port))
        redis_command(private_server.port, "REPLICAOF", "NO", "ONE")

        with pytest.raises(UnavailableError, match="restarted or promoted"):
            await master.check()
