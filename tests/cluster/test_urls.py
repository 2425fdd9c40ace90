"""Servers are chosen by URL. No server runs."""

import pytest

from kvcore.errors import SettingsError
from kvcore.system.secret import Secret
from kvcore_cache_redis import RedisSettings
from kvcore_cache_redis.connection import Connector
from kvcore_cache_redis.settings import Address
from kvcore_queue_rabbitmq import RabbitSettings
from kvcore_store_cockroach import PostgresSettings
from kvcore_store_cockroach.target import Target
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


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("redis://h?socket_timeout=5", "socket_timeout: set cache.deadline_s"),
        ("rediss://h?ssl_min_version=772", "cannot have the parameter ssl_min_version"),
        ("redis://h?protocol=3", "value for protocol"),
        ("redis://h?db=1&db=2", "db twice"),
        ("redis://h?db=", "no value for the parameter db"),
        ("redis://h/1?db=2", "two values for db"),
        ("redis://:sesame@h?password=other", "two values for password"),
        ("redis://h?password=open&sesame", "parameter number 2.*%26"),
        ("redis://h?password=open#sesame", "must have the form"),
        ("redis://h?username=shop", "no password"),
        ("redis://h?ssl_ca_certs=ca.crt", "does not use TLS"),
        ("rediss://h?ssl=false", "turns ssl off"),
        ("rediss://h?ssl_cert_reqs=none&ssl_check_hostname=true", "no effect"),
        ("unix:///socket?ssl=true", "has no TLS"),
        ("amqp://h?heartbeat=30", "heartbeat: remove it"),
        ("amqps://h?server_name_indication=other", "the parameter server_name_indication"),
        ("amqps://h?verify=verify_none", "value for verify"),
        ("amqps://h?cafile=a&cacertfile=b", "both cafile and cacertfile"),
        ("amqp://h?certfile=a", "does not use TLS"),
        ("amqp://h/shop#1", "must have the form"),
        ("amqps://h?auth=external", "needs TLS and a client certificate"),
        ("amqps://shop:sesame@h?auth=external&certfile=a", "does not send"),
        ("postgres://h/d?connection_limit=1", "the parameter connection_limit"),
        ("postgres://h/d?sslaccept=strict", "set sslmode=verify-full"),
        ("postgres://h/d?service=a", "give the host"),
        ("postgres://h/d?target_session_attrs=standby", "value for target_session_attrs"),
        ("postgres://h/d?client_encoding=LATIN1", "value for client_encoding"),
        ("postgres://h/d?load_balance_hosts=disable", "value for load_balance_hosts"),
        ("postgres://h/d?connect_timeout=0", "value for connect_timeout"),
        ("postgres://h/d?schema=a.b", "value for schema"),
        ("postgres://me:open?sesame@h/d?dbname=e", "two values for dbname"),
        ("postgres://h/d?sslmode=verify-full&ssl=true", "two values for sslmode"),
        ("postgres://h/d?sslmode=disable&sslrootcert=a", "does not use TLS"),
        ("postgres://h/d?sslmode=require&sslrootcert=system", "weaker sslmode"),
        ("postgres://h/d?options=-c%20statement_timeout%3D5s%20--JIT%3Don", "remove jit, statement_timeout"),
        ("postgres://h/d?schema=a&options=-csearch_path%3Db", "remove search_path"),
    ],
)
def test_a_parameter_that_would_have_no_effect_is_refused(url: str, reason: str) -> None:
    """The error says which parameter it is, and repeats no password."""
    with pytest.raises(SettingsError, match=reason) as caught:
        read_url(url)
    assert "sesame" not in str(caught.value)


def test_a_url_may_say_that_it_has_no_pooler() -> None:
    """That is the default."""
    assert not Target.from_settings(PostgresSettings(url=Secret("postgres://h/d?pgbouncer=false"))).has_pooler


def read_url(url: str) -> object:
    """Read a URL as its backend does at the start."""
    if url.startswith("postgres"):
        return Target.from_settings(PostgresSettings(url=Secret(url)))
    return RabbitSettings(url=Secret(url)) if url.startswith("amqp") else RedisSettings(url=Secret(url))
