"""Clients of redis-py for servers and Sentinels."""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import Any

from redis.asyncio import ConnectionPool, Redis
from redis.asyncio.connection import Connection, SSLConnection, UnixDomainSocketConnection

from kvcore.errors import SettingsError
from kvcore.secret import Secret
from kvcore_cache_redis.errors import DRIVER_ERRORS
from kvcore_cache_redis.settings import Address, RedisSettings

__all__ = ("Connector", "close")


class Connector:
    """Makes clients for the Redis servers, or for the Sentinels, as the settings say.

    Attributes:
        timeout_s: The time limit for connecting plus one command. Callers apply it.

    Raises:
        SettingsError: The settings name no server, or a certificate cannot be used.
    """

    def __init__(self, settings: RedisSettings, *, to_sentinels: bool = False) -> None:
        self.timeout_s = settings.connect_timeout_s
        url = settings.parsed_url
        if url is None and not settings.sentinels:
            raise SettingsError("set cache.redis.sentinels, or cache.redis.url for a single server")
        username, password = settings.username, settings.password
        if to_sentinels:
            username, password = settings.sentinel_username, settings.sentinel_password
        elif url is not None:
            username, password = url.username or username, url.password or password
            if password is None and url.username:  # redis-cli reads redis://text@host like this
                username, password = settings.username, Secret(url.username)
        self._options: dict[str, Any] = {
            "protocol": 2,  # needs no HELLO
            "driver_info": None,
            "decode_responses": True,
            "socket_timeout": None,
            "socket_connect_timeout": self.timeout_s,  # also limits how long closing takes
        }
        if password is not None:
            self._options |= {"username": username, "password": password.reveal()}
        if not to_sentinels:
            self._options["db"] = settings.database or (url.database if url else 0)
        if settings.tls or (url and url.tls):
            self._options |= {"connection_class": _TlsConnection, "tls": _tls_context(settings)}

    def client(self, address: Address) -> Redis:
        """Return a client, which connects when it is used. Close it with `close`."""
        if not address.port:
            options = self._options | {"connection_class": UnixDomainSocketConnection, "path": address.host}
            options.pop("tls", None)
            return Redis.from_pool(ConnectionPool(**options))
        return Redis.from_pool(ConnectionPool(host=address.host, port=address.port, **self._options))


class _TlsConnection(SSLConnection):
    """A connection with a given TLS context. redis-py would read the certificates again for each connection."""

    def __init__(self, tls: ssl.SSLContext, **options: Any) -> None:
        super().__init__(**options)
        self.ssl_context.context = tls


def _tls_context(settings: RedisSettings) -> ssl.SSLContext:
    ca_file, cert_file, key_file = settings.tls_ca_file, settings.tls_cert_file, settings.tls_key_file
    if url := settings.parsed_url:
        ca_file, cert_file, key_file = url.ca_file or ca_file, url.cert_file or cert_file, url.key_file or key_file
    try:
        context = ssl.create_default_context(cafile=ca_file)
        if cert_file is not None:
            context.load_cert_chain(cert_file, key_file)
    except OSError as error:
        raise SettingsError(
            "a file in cache.redis.tls_ca_file, cache.redis.tls_cert_file or cache.redis.tls_key_file"
            f" cannot be used: {error}"
        ) from None
    if url and not url.check_hostname:
        context.check_hostname = False
    if url and not url.verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


async def close(connection: Redis | Connection) -> None:
    """Close a client or connection. Waits up to `connect_timeout_s` for a server that hangs."""
    with suppress(*DRIVER_ERRORS):
        await (connection.aclose() if isinstance(connection, Redis) else connection.disconnect())
