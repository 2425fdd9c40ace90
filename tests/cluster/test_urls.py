"""Servers are chosen by URL. No server runs."""

from __future__ import annotations

import pytest

from kvcore.system.secret import Secret
from kvcore_cache_redis import RedisSettings
from kvcore_cache_redis.connection import Connector
from kvcore_cache_redis.settings import Address
from tests.support.kvctl import kvctl


@pytest.mark.parametrize("url", ["valkeys://word@h?", "redis://word@h?ssl=true&"])
async def test_urls_of_other_redis_clients(url: str) -> None:
    """The password and the options for TLS reach the driver."""
    connector = Connector(RedisSettings(url=Secret(f"{url}ssl_check_hostname=false")))
    options = connector.client(Address("h", 1)).connection_pool.connection_kwargs
    assert await options["credential_provider"].get_credentials_async() == ("word",)
    assert not options["tls"].content().check_hostname


def test_settings_of_the_other_database_are_refused() -> None:
    """They would be ignored."""
    result = kvctl("config", "show", "--store=postgres://h/d", "--set=store.cockroach.tls=verify-full")
    assert "has no effect with the store postgres" in result.output


def test_variables_of_compose_are_not_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    """They may be exported in the same shell."""
    monkeypatch.setenv("KVCORE_DATABASE", "postgres")
    assert kvctl("config", "show", "--store=postgres://h/d").exit_code == 0


def test_a_worker_needs_a_choice_of_cache() -> None:
    """It cannot know whether the nodes have one."""
    assert "--cache none" in kvctl("worker", "--store=postgres://127.0.0.1:1/d", "--queue=amqp://127.0.0.1:1").output
