"""Clients of redis-py for servers and Sentinels."""

import ssl
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from redis.asyncio import ConnectionPool, Redis
from redis.asyncio.connection import Connection, SSLConnection, UnixDomainSocketConnection
from redis.credentials import CredentialProvider

from kvcore.plugin import ReloadedFiles, Secret, SettingsError, load_tls_context
from kvcore_cache_redis.errors import DRIVER_ERRORS
from kvcore_cache_redis.settings import Address, RedisSettings


class Connector:
    """Makes clients for the Redis servers, or for the Sentinels, as the settings say.

    Attributes:
        timeout_s: The time limit for connecting, and for each command of a check. The clients do not enforce it for
            commands, so callers must.

    Raises:
        SettingsError: The settings name no server, or a certificate cannot be used.
    """

    def __init__(self, settings: RedisSettings, *, to_sentinels: bool = False) -> None:
        self.timeout_s = settings.connect_timeout_s
        url = settings.parsed_url
        if url is None and not settings.sentinels:
            raise SettingsError("set cache.redis.sentinels, or cache.redis.url for a single server")

        self._options: dict[str, Any] = {
            "credential_provider": _Credentials(settings, to_sentinels=to_sentinels),
            "protocol": 2,  # version 2 needs no HELLO command, which a server may forbid
            "driver_info": None,
            "decode_responses": True,
            "socket_timeout": None,
            "socket_connect_timeout": self.timeout_s,  # also limits how long closing takes
        }

        if not to_sentinels:
            url_database = url.database if url else None
            self._options["db"] = settings.database or url_database or 0
        if settings.uses_tls:
            tls = ReloadedFiles(filter(None, _tls_files(settings)), partial(_tls_context, settings))
            self._options |= {"connection_class": _TlsConnection, "tls": tls}

    def client(self, address: Address) -> Redis:
        """Return a client, which connects when it is used. Close it with `close`."""
        if address.is_unix_socket:
            options = self._options.copy()
            options.update(connection_class=UnixDomainSocketConnection, path=address.host)
            options.pop("tls", None)
            return Redis.from_pool(ConnectionPool(**options))
        return Redis.from_pool(ConnectionPool(host=address.host, port=address.port, **self._options))


class _Credentials(CredentialProvider):
    """Gives redis-py the current user and password for each new connection, so a changed password file takes effect."""

    def __init__(self, settings: RedisSettings, *, to_sentinels: bool) -> None:
        self._settings = settings
        self._to_sentinels = to_sentinels

    def _read(self) -> tuple[str | None, Secret | None]:
        """Return the user and the password."""
        settings = self._settings
        if self._to_sentinels:
            return settings.sentinel_username, settings.sentinel_password

        url = settings.parsed_url
        if url is None:
            return settings.username, settings.password
        return url.username or settings.username, url.password or settings.password

    async def get_credentials_async(self) -> Any:
        """Return the arguments of AUTH. If there are none, redis-py does not send that command."""
        username, password = self._read()
        if password is None:
            return ()

        text = password.reveal()
        if username:
            return username, text
        return (text,) if text else ()


class _TlsConnection(SSLConnection):
    """A connection with a shared TLS context. redis-py would read the certificates again for each connection."""

    def __init__(self, tls: ReloadedFiles[ssl.SSLContext], **options: Any) -> None:
        super().__init__(**options)
        self._tls = tls

    def _connection_arguments(self) -> Mapping[str, Any]:
        self.ssl_context.context = self._tls.content()
        return super()._connection_arguments()


def _tls_files(settings: RedisSettings) -> tuple[str | None, str | None, str | None]:
    """Return the files of the trusted certificates, of the client certificate, and of its key."""
    ca_file, cert_file, key_file = settings.tls_ca_file, settings.tls_cert_file, settings.tls_key_file
    url = settings.parsed_url
    if url:
        return url.ca_file or ca_file, url.cert_file or cert_file, url.key_file or key_file
    return ca_file, cert_file, key_file


def _tls_context(settings: RedisSettings) -> ssl.SSLContext:
    url = settings.parsed_url
    context = load_tls_context("cache.redis", *_tls_files(settings))

    if url and not url.check_hostname:
        context.check_hostname = False
    if url and not url.verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE

    return context


async def ensure_connected(client: Redis) -> None:
    """Connect and log in, unless the client has a free connection. Raises the errors of redis-py."""
    pool = client.connection_pool
    await pool.release(await pool.get_connection())  # type: ignore[no-untyped-call]  # of redis-py


async def close(connection: Redis | Connection) -> None:
    """Close a client or connection. Waits up to `connect_timeout_s` for a server that hangs."""
    with suppress(*DRIVER_ERRORS):
        if isinstance(connection, Redis):
            await connection.aclose()
        else:
            await connection.disconnect()
