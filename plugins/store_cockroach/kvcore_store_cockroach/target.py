"""Combines the URL and the separate settings into the parameters of the driver."""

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
from psycopg.pq import Conninfo

from kvcore.plugin import SettingsError, parse_url_query
from kvcore_store_cockroach.settings import SCHEMA_PATTERN, CockroachSettings, PgwireSettings, PostgresSettings
from kvcore_store_cockroach.sql import session_variables

_PORTS: Final = {scheme: kind.port for kind in (CockroachSettings, PostgresSettings) for scheme in kind.schemes}
_DEFAULTS: Final = {
    "gssencmode": "disable",
    # Notice within ten seconds that a server has vanished without closing the connection.
    "keepalives_idle": 5,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}
# libpq need not look for a primary, because `connect` recognises standbys itself.
_REQUIRED: Final = {"client_encoding": "UTF8", "target_session_attrs": "any"}
_TLS_FILES: Final = ("sslrootcert", "sslcert", "sslkey", "sslcrl", "sslcrldir")
_SOCKET_FOLDERS: Final = ("/var/run/postgresql", "/tmp")  # noqa: S108 - the defaults of PostgreSQL
_URL_PARAMETERS: Final[dict[str, tuple[str, ...] | None]] = {
    **{option.keyword.decode(): None for option in Conninfo.parse(b"") if option.keyword != b"service"},
    "ssl": ("true",),  # libpq reads this as sslmode=require
    # kvcore always behaves as these values say.
    "client_encoding": ("utf8", "utf-8"),
    "target_session_attrs": ("any", "primary", "read-write"),
    "load_balance_hosts": ("random",),
    # Hosting providers add these for Prisma. libpq does not know them, so kvcore applies them itself.
    "pgbouncer": ("true", "false"),
    "schema": None,
}
_URL_REMEDIES: Final = {
    "service": "give the host, user and database instead",
    "sslaccept": "to verify the server, set sslmode=verify-full instead, and give a private authority as sslrootcert",
    "sslidentity": "give the client certificate as sslcert and its key as sslkey instead",
    "supa": "remove it, because it is only a label of the hosting provider",
}
_OPTION_NAME: Final = re.compile(r"(?:^|\s)(?:-c\s*|--)([\w.-]+)=")
"""Finds the variables in the parameter `options`, such as "-c work_mem=8MB --search-path=app"."""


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
    schema: str | None
    has_pooler: bool
    """True if the URL says that it leads to a pooler. Otherwise each connection finds that out."""
    expects_tls: bool
    """True if a setting, the URL or PGSSLROOTCERT names a file for TLS, and TLS is not turned off."""
    ca_source: str
    """The setting or variable that names the trusted authorities, or an empty string."""

    @classmethod
    def from_settings(cls, settings: PgwireSettings) -> Target:
        """Build the target from the settings. Parameters in the URL take precedence over the separate settings.

        Raises:
            SettingsError: The URL is not valid, or has a parameter that would have no effect.
        """
        parameters: dict[str, Any] = {
            **_DEFAULTS,
            "port": settings.port,
            "dbname": settings.database,
            "user": settings.username,
            "password": settings.password.reveal() if settings.password else None,
            "sslmode": settings.tls or os.environ.get("PGSSLMODE"),
            "sslrootcert": settings.tls_ca_file or os.environ.get("PGSSLROOTCERT"),
            "sslcert": settings.tls_cert_file,
            "sslkey": settings.tls_key_file,
        }

        try:
            hosts, url_parameters = _parse(settings.url.reveal(), settings) if settings.url else ((), {})
        except psycopg.Error, ValueError:  # their messages may quote the URL with its password
            raise SettingsError(
                f"store.{settings.backend}.url is not valid: it needs the scheme {settings.schemes[0]}, only parameters "
                "of libpq such as sslmode, and percent-encoding for special characters in the password"
            ) from None

        # kvcore handles these three parameters itself, so they are not passed on to libpq.
        timeout_s = float(url_parameters.pop("connect_timeout", settings.connect_timeout_s))
        schema = url_parameters.pop("schema", settings.schema)
        has_pooler = url_parameters.pop("pgbouncer", "false") == "true"

        parameters["application_name"] = url_parameters.get("fallback_application_name", "kvcore")
        # The URL overrides the settings, and `_REQUIRED` overrides both.
        parameters |= url_parameters | _REQUIRED
        parameters["sslmode"] = parameters["sslmode"] or _choose_tls_mode(parameters)
        _check_tls(settings, url_parameters, parameters)
        ca_source = _find_ca_source(settings, url_parameters)
        _check_options(settings, url_parameters.get("options", ""), schema)
        expects_tls = parameters["sslmode"] != "disable" and any(map(parameters.get, _TLS_FILES))

        # libpq gives up TLS if it may not look for its default certificate, but it ignores a file that does not exist.
        if not parameters["sslcert"] and _is_default_certificate_forbidden():
            parameters["sslcert"] = f"{os.devnull}/none"

        # Use the system's authorities if they are asked for, or if "verify-full" would otherwise have none.
        default_roots_file = Path(os.environ.get("HOME", "/"), ".postgresql/root.crt")
        has_roots = parameters["sslrootcert"] or os.access(default_roots_file, os.R_OK)
        if parameters["sslrootcert"] == "system" or (parameters["sslmode"] == "verify-full" and not has_roots):
            parameters["sslmode"] = "verify-full"
            # The OpenSSL that is bundled with the driver may not know where this system keeps its trusted certificates.
            parameters["sslrootcert"] = ssl.get_default_verify_paths().cafile or "system"

        if settings.url and not hosts and _has_default_hosts(settings):
            # As in libpq, a URL without a host means the local Unix socket. Look for its folder here, because the libpq
            # that is bundled with the driver does not know where this system has it.
            hosts = (os.environ.get("PGHOST") or next(filter(os.path.isdir, _SOCKET_FOLDERS), "localhost"),)

        return cls(hosts or settings.hosts, timeout_s, parameters, schema, has_pooler, expects_tls, ca_source)

    def parameters_for(self, host: str, ip: str = "") -> dict[str, Any]:
        """Return the parameters for one server, given as `host` or `host:port`."""
        name, colon, port = host.rpartition(":")
        if not (colon and port.isdecimal()):
            name, port = host, self.parameters["port"]
        return self.parameters | {"host": name.strip("[]"), "port": port} | ({"hostaddr": ip} if ip else {})

    async def resolve(self) -> list[ServerAddress]:
        """Return every address of every host. The driver would stop at the first that replies, even a standby."""
        addresses_by_host = await asyncio.gather(*map(self._resolve, self.hosts))
        return [address for addresses in addresses_by_host for address in addresses]

    async def _resolve(self, host: str) -> list[ServerAddress]:
        name = self.parameters_for(host)["host"]
        is_socket = name.startswith(("/", "@"))
        needs_lookup = not ("hostaddr" in self.parameters or is_socket or _is_ip_address(name))
        if needs_lookup:
            with suppress(OSError, UnicodeError):  # the attempt to connect will report the error
                async with asyncio.timeout(self.timeout_s):
                    found = await asyncio.get_running_loop().getaddrinfo(name, None, type=socket.SOCK_STREAM)
                return list(dict.fromkeys(ServerAddress(host, str(address[0])) for *_, address in found))
        return [ServerAddress(host)]

    def __repr__(self) -> str:
        return f"Target({self.hosts})"  # without the password


def _choose_tls_mode(parameters: dict[str, Any]) -> str:
    """Return the `sslmode` that the files for TLS ask for. With `prefer`, libpq would drop TLS whenever it fails."""
    if any(map(parameters.get, ("sslrootcert", "sslcrl", "sslcrldir"))):
        return "verify-full"

    has_certificate = parameters["sslcert"] or parameters["sslkey"] or os.environ.get("PGSSLCERT")
    return "require" if has_certificate else "prefer"


def _find_ca_source(settings: PgwireSettings, url_parameters: dict[str, Any]) -> str:
    if "sslrootcert" in url_parameters:
        return f"sslrootcert in store.{settings.backend}.url"
    if settings.tls_ca_file:
        return f"store.{settings.backend}.tls_ca_file"
    return "the variable PGSSLROOTCERT" if os.environ.get("PGSSLROOTCERT") else ""


def _has_default_hosts(settings: PgwireSettings) -> bool:
    defaults = type(settings)()
    return settings.hosts == defaults.hosts


def _is_default_certificate_forbidden() -> bool:
    """Return True if libpq would look for a client certificate in a home folder that this user may not enter."""
    with suppress(ImportError, KeyError, OSError):  # this is Windows, or the user has no home folder or no certificate
        import pwd  # noqa: PLC0415 - kvctl also loads this module on Windows

        home = os.environ.get("HOME") or pwd.getpwuid(os.geteuid()).pw_dir
        try:
            Path(home, ".postgresql/postgresql.crt").stat()
        except PermissionError:
            # libpq does not look there if PGSSLCERT or the service in PGSERVICE names a certificate.
            return not any(option.val for option in Conninfo.get_defaults() if option.keyword == b"sslcert")
    return False


def _is_ip_address(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True


def describe(settings: PgwireSettings) -> str:
    """Name the database and its servers: see `BackendFactory.describe`."""
    target = Target.from_settings(settings)
    schema = f"schema {target.schema} of " if target.schema else ""
    return f"{schema}database {target.parameters['dbname']} at {', '.join(target.hosts)}"


def _parse(url: str, settings: PgwireSettings) -> tuple[tuple[str, ...], dict[str, Any]]:
    """Return the servers of a URL, and its other parameters."""
    scheme, _, rest = url.strip().partition("://")
    default_port = _PORTS.get(scheme.lower())
    # With an unescaped @ or /, a part of the password would count as a host or database, and appear in messages.
    if default_port is None or re.match(r"([^/@]*@|[^?]*/)[^?]*@", rest):
        raise ValueError

    url_parameters = _read_parameters(rest, settings)
    has_only_port = "port" in url_parameters and not url_parameters.keys() & {"host", "hostaddr"}
    if has_only_port and not _has_default_hosts(settings):
        raise _refusal(settings, f"has a port, but no host: give the ports in store.{settings.backend}.hosts")

    # libpq turns "a:1,b:2" into host="a,b" and port="1,2". Pair them again, with IPv6 addresses in brackets.
    names = url_parameters.pop("host", url_parameters.get("hostaddr", "")).split(",")
    ports = [int(port or default_port) for port in url_parameters.get("port", "").split(",")]
    url_parameters["port"] = ports[0]

    if len(ports) == 1:  # a single port applies to all hosts
        ports *= len(names)
    pairs = zip(names, ports, strict=True)
    hosts = tuple(f"[{name}]:{port}" if ":" in name else f"{name}:{port}" for name, port in pairs if name)
    return hosts, url_parameters


def _read_parameters(url_without_scheme: str, settings: PgwireSettings) -> dict[str, Any]:
    """Return all parts of a URL by the names of libpq, and `schema` and `pgbouncer` if the URL has them."""
    # For libpq, a question mark in the user or the password does not begin the query.
    _, _, query = re.sub("^[^/@]*@", "", url_without_scheme).partition("?")
    given = parse_url_query(f"store.{settings.backend}.url", query, _URL_PARAMETERS, _URL_REMEDIES)

    if not re.fullmatch("[1-9][0-9]*", given.get("connect_timeout", "1")):
        raise _refusal(settings, "has an unsupported value for connect_timeout: use a whole number of seconds above 0")
    if "schema" in given and not re.fullmatch(SCHEMA_PATTERN, given["schema"]):
        raise _refusal(settings, "has an unsupported value for schema: use up to 63 letters, digits, _ and -")

    # Parse the URL without its query, and then add the parameters one by one, to notice any that contradict it.
    parameters: dict[str, Any] = conninfo_to_dict("postgresql://" + url_without_scheme.removesuffix(query))
    for item in filter(None, query.split("&")):
        key = item.partition("=")[0]
        # Let libpq decode its own parameters, because it does not read "+" as a space.
        decoded = {key: given[key]} if key in ("schema", "pgbouncer") else conninfo_to_dict(f"postgresql:///?{item}")
        for name, value in decoded.items():
            parameters.setdefault(name, value)
            if parameters[name] != value:
                raise _refusal(settings, f"has two values for {name}: keep only one")

    if settings.schema and parameters.get("schema", settings.schema) != settings.schema:
        raise _refusal(settings, f"has another schema than store.{settings.backend}.schema: keep only one")
    return parameters


def _check_tls(settings: PgwireSettings, url_parameters: dict[str, Any], parameters: dict[str, Any]) -> None:
    """Refuse parameters for TLS that would have no effect. `parameters` includes the separate settings."""
    names = ", ".join(name for name in url_parameters if name.startswith("ssl") and name != "sslmode")
    if names and parameters["sslmode"] == "disable":
        raise _refusal(settings, f"has {names}, but does not use TLS: set sslmode=verify-full")
    if parameters["sslrootcert"] == "system" and url_parameters.get("sslmode", "verify-full") != "verify-full":
        remedy = f"set sslmode=verify-full, or change {_find_ca_source(settings, url_parameters)}"
        raise _refusal(settings, f"has a weaker sslmode than sslrootcert=system allows: {remedy}")


def _check_options(settings: PgwireSettings, options: str, schema: str | None) -> None:
    """Refuse variables in the parameter `options` that kvcore would overwrite after connecting."""
    names = {name.lower().replace("-", "_") for name in _OPTION_NAME.findall(options)}
    if not schema:
        names.discard("search_path")  # it chooses the schema
    if re.search(r"synchronous.commit=(on|remote_apply)\b", options):
        names.discard("synchronous_commit")  # session.sql keeps these values

    overwritten = ", ".join(sorted(names & (session_variables() | {"client_encoding"})))
    if overwritten:
        raise _refusal(settings, f"has options that kvcore sets itself: remove {overwritten}")


def _refusal(settings: PgwireSettings, problem: str) -> SettingsError:
    return SettingsError(f"store.{settings.backend}.url {problem}")
