"""Settings and database setup for the production profile on private servers."""

import asyncio
import json
import os
from collections.abc import Mapping
from pathlib import Path

from deploy.servers import Database, RabbitCluster, RedisServers
from deploy.servers.service import SettingValue
from kvcore.config import ResolvedSettings, resolve
from kvcore.registry import PluginRegistry, load_plugins

_NO_FILE = Path(os.devnull)
"""Used instead of any kvcore.toml in the current folder."""


def connection_settings(
    redis: RedisServers, rabbit: RabbitCluster, database: Database, *, name: str, database_name: str
) -> dict[str, SettingValue]:
    """Return production settings for these servers as TOML values, keyed by path. The servers need not be running.

    `name` is the Redis namespace and the queue prefix. Deployments with different names and databases are isolated.
    """
    settings: dict[str, SettingValue] = {
        "profile": "production",
        "cache.redis.sentinels": [sentinel.address for sentinel in redis.sentinels],
        "cache.redis.master_name": redis.master_name,
        "cache.redis.password": redis.password,
        "cache.redis.namespace": name,
        "queue.rabbitmq.hosts": rabbit.hosts,
        "queue.rabbitmq.username": rabbit.username,
        "queue.rabbitmq.password": rabbit.password,
        "queue.rabbitmq.prefix": name,
        "store.backend": database.backend,
        f"store.{database.backend}.hosts": database.hosts,
        f"store.{database.backend}.username": database.user,
        f"store.{database.backend}.database": database_name,
    }
    if redis.sentinel_password is not None:
        settings["cache.redis.sentinel_password"] = redis.sentinel_password
    if database.password is not None:
        settings[f"store.{database.backend}.password"] = database.password
    return settings


def production_settings(redis: RedisServers, rabbit: RabbitCluster, database: Database, *, name: str) -> dict[str, str]:
    """Create and migrate a database. Return node and worker settings as command-line values, keyed by path."""
    values = connection_settings(redis, rabbit, database, name=name, database_name=database.create_database())
    settings = {path: value if isinstance(value, str) else json.dumps(value) for path, value in values.items()}
    settings["http.host"] = "127.0.0.1"  # other addresses require tokens
    plugins = load_plugins()
    _migrate(plugins, resolve(plugins, file=_NO_FILE, environment={}, flags=settings))
    return settings


def migrate(config: Path, overrides: Mapping[str, str] | None = None) -> None:
    """Migrate the database named in a settings file, like `kvctl store migrate`. `overrides` is as `--set`."""
    plugins = load_plugins()
    _migrate(plugins, resolve(plugins, file=config, environment={}, flags=overrides))


def _migrate(plugins: PluginRegistry, resolved: ResolvedSettings) -> None:
    migration = plugins.choose("store", resolved.settings.store.backend).migrate
    if migration is not None:
        asyncio.run(migration(resolved.backends["store"]))
