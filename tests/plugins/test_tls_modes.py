"""A file for TLS turns TLS on, unless a setting says otherwise."""

from typing import Any

import pytest

from kvcore.system.secret import Secret
from kvcore_cache_redis import RedisSettings
from kvcore_queue_rabbitmq import RabbitSettings
from kvcore_store_cockroach import PostgresSettings
from kvcore_store_cockroach.target import Target

CA = {"tls_ca_file": "ca.crt"}
CLIENT = {"tls_cert_file": "client.crt", "tls_key_file": "client.key"}


@pytest.mark.parametrize(
    ("query", "settings", "variables", "mode"),
    [
        ("", {}, {}, "prefer"),
        ("", CA, {}, "verify-full"),
        ("", CA | CLIENT, {}, "verify-full"),
        ("sslrootcert=ca.crt", {}, {}, "verify-full"),
        ("", {}, {"PGSSLROOTCERT": "ca.crt"}, "verify-full"),
        ("", CLIENT, {}, "require"),
        ("sslcert=client.crt", {}, {}, "require"),
        ("", {}, {"PGSSLCERT": "client.crt"}, "require"),
        ("", CA | {"tls": "disable"}, {}, "disable"),
        ("sslmode=verify-ca", CA, {}, "verify-ca"),
        ("", CA, {"PGSSLMODE": "prefer"}, "prefer"),
    ],
    ids=str,
)
def test_the_mode_of_the_database(
    monkeypatch: pytest.MonkeyPatch, query: str, settings: dict[str, Any], variables: dict[str, str], mode: str
) -> None:
    """It does not matter where a file is named."""
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    target = Target.from_settings(PostgresSettings(url=Secret(f"postgres://db/shop?{query}"), **settings))
    assert target.parameters["sslmode"] == mode


@pytest.mark.parametrize("has_url", [False, True])
@pytest.mark.parametrize(
    ("settings", "uses_tls"), [({}, False), (CA, True), (CLIENT, True), (CA | {"tls": False}, False)], ids=str
)
def test_redis_and_rabbitmq(settings: dict[str, Any], uses_tls: bool, has_url: bool) -> None:
    """This also holds beside a URL whose scheme has no TLS."""
    redis = RedisSettings(url=Secret("redis://cache") if has_url else None, **settings)
    assert redis.uses_tls is uses_tls

    rabbit = RabbitSettings(url=Secret("amqp://queue") if has_url else None, **settings)
    assert bool(rabbit.expanded().tls) is uses_tls


@pytest.mark.parametrize("url", ["unix:///run/redis.sock", "redis://cache?ssl=false"])
def test_a_redis_url_can_rule_tls_out(url: str) -> None:
    """The CA file is then left unused."""
    assert RedisSettings(url=Secret(url), tls_ca_file="ca.crt").uses_tls is False
