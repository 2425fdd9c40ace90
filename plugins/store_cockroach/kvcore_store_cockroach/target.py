"""Combines the URL and the separate settings into the parameters of the driver."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import ssl
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import psycopg
from psycopg.conninfo import conninfo_to_dict

from kvcore.plugin import SettingsError
from kvcore_store_cockroach.settings import CockroachSettings, PgwireSettings, PostgresSettings

__all__ = ("ServerAddress", "Target")

_PORTS: Final = {scheme: kind.port for kind in (CockroachSettings, PostgresSettings) for scheme in kind.schemes}
_DEFAULTS: Final = {
    "application_name": "kvcore",
    "gssencmode": "disable",
    # Notice within ten seconds that a server has vanished without closing the connection.
    "keepalives_idle": 5,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}
# The URL cannot override these. libpq need not look for a primary, because `connect` recognises standbys itself.
_REQUIRED: Final = {"client_encoding": "UTF8", "target_session_attrs": "any"}
_SOCKET_FOLDERS: Final = ("/var/run/postgresql", "/tmp")  # noqa: S108 - the defaults of PostgreSQL
_HINTS: Final = re.compile(r"(?<=[?&])(?:(?:pgbouncer|supa)=[^&]*|schema=public)(?:&|$)")
"""URL parameters that hosting providers add for other clients. They are removed, because libpq would refuse them."""


class ServerAddress(NamedTuple):
    """A server: its `host` as given in the settings, and one IP address of that host.

    `ip` is empty if the host is a socket or already an address, or if its name could not be resolved.
    """

    host: str
    ip: str = ""

    def __str__(self) -> str:
        return f"{self.host} ({self.ip})" if self.ip else self.host


class Target(msgspec.Struct, frozen=True):
    """The servers, and how to connect to them."""

    hosts: tuple[str, ...]
    timeout_s: float
    parameters: dict[str, Any]

    @classmethod
    def from_settings(cls, settings: PgwireSettings) -> Target:
        """Build the target from the settings. Parameters in the URL take precedence over the separate settings.

        Raises:
            SettingsError: The URL is not valid.
        """
        parameters: dict[str, Any] = {
            **_DEFAULTS,
            "port": settings.port,
            "dbname": settings.database,
            "user": settings.username,
            "password": settings.password and settings.password.reveal(),
            "sslmode": settings.tls or os.environ.get("PGSSLMODE") or "prefer",
            "sslrootcert": settings.tls_ca_file or os.environ.get("PGSSLROOTCERT"),
            "sslcert": settings.tls_cert_file,
            "sslkey": settings.tls_key_file,
        }
        try:
            hosts, url_parameters = _parse(settings.url.reveal()) if settings.url else ((), {})
            timeout_s = max(int(url_parameters.pop("connect_timeout", 0)), 0) or settings.connect_timeout_s
        except (psycopg.Error, ValueError):  # their messages may quote the URL with its password
            raise SettingsError(
                f"store.{settings.backend}.url is not valid: it needs the scheme {settings.schemes[0]}, only parameters "
                "of libpq such as sslmode, and percent-encoding for special characters in the password"
            ) from None
        parameters |= url_parameters | _REQUIRED
        has_roots = parameters["sslrootcert"] or os.access(
            Path(os.environ.get("HOME", "/"), ".postgresql/root.crt"), os.R_OK
        )
        if parameters["sslrootcert"] == "system" or (parameters["sslmode"] == "verify-full" and not has_roots):
            parameters["sslmode"] = "verify-full"
            # The OpenSSL that is bundled with the driver may not know where this system keeps its trusted certificates.
            parameters["sslrootcert"] = ssl.get_default_verify_paths().cafile or "system"
        if settings.url and not hosts and settings.hosts == type(settings)().hosts:
            # As in libpq, a URL without a host means the local Unix socket. Look for its folder here, because the libpq
            # that is bundled with the driver does not know where this system has it.
            hosts = (os.environ.get("PGHOST") or next(filter(os.path.isdir, _SOCKET_FOLDERS), "localhost"),)
        return cls(hosts or settings.hosts, timeout_s, parameters)

    def parameters_for(self, host: str, ip: str = "") -> dict[str, Any]:
        """Return the parameters for one server, given as `host` or `host:port`."""
        name, colon, port = host.rpartition(":")
        if not (colon and port.isdecimal()):
            name, port = host, self.parameters["port"]
        return self.parameters | {"host": name.strip("[]"), "port": port} | ({"hostaddr": ip} if ip else {})

    async def resolve(self) -> list[ServerAddress]:
        """Return every address of every host. The driver would stop at the first that replies, even a standby."""
        return [address for found in await asyncio.gather(*map(self._resolve, self.hosts)) for address in found]

    async def _resolve(self, host: str) -> list[ServerAddress]:
        name = self.parameters_for(host)["host"]
        if not ("hostaddr" in self.parameters or name.startswith(("/", "@")) or _is_ip_address(name)):
            with suppress(OSError, UnicodeError):  # the attempt to connect will report the error
                async with asyncio.timeout(self.timeout_s):
                    found = await asyncio.get_running_loop().getaddrinfo(name, None, type=socket.SOCK_STREAM)
                return list(dict.fromkeys(ServerAddress(host, str(address[0])) for *_, address in found))
        return [ServerAddress(host)]

    def __repr__(self) -> str:
        return f"Target({self.hosts})"  # without the password


def _is_ip_address(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True


def _parse(url: str) -> tuple[tuple[str, ...], dict[str, Any]]:
    """Return the servers of a URL, and its other parameters."""
    scheme, _, rest = url.strip().partition("://")
    default_port = _PORTS.get(scheme.lower())
    # With an unescaped @ or /, a part of the password would count as a host or database, and appear in messages.
    if default_port is None or re.match(r"([^/@]*@|[^?]*/)[^?]*@", rest):
        raise ValueError
    url_parameters: dict[str, Any] = conninfo_to_dict("postgresql://" + _HINTS.sub("", rest))
    if "service" in url_parameters:
        raise SettingsError("a database URL cannot name a service: give the host, user and database")
    names = url_parameters.pop("host", url_parameters.get("hostaddr", "")).split(",")
    ports = [int(port or default_port) for port in url_parameters.get("port", "").split(",")]
    url_parameters["port"] = ports[0]
    pairs = zip(names, ports * len(names) if len(ports) == 1 else ports, strict=True)
    return tuple(
        f"[{name}]:{port}" if ":" in name else f"{name}:{port}" for name, port in pairs if name
    ), url_parameters
