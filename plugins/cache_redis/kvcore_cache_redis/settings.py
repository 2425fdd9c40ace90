"""The settings of the Redis cache, `[cache.redis]`."""

import re
from collections.abc import Sequence
from typing import Annotated, Final, NamedTuple
from urllib.parse import unquote, urlsplit

import msgspec
from msgspec import Meta

from kvcore.plugin import MUST_AGREE, SHOULD_AGREE, Secret, SettingsError, parse_url_query

_SENTINEL: Final = re.compile(r"(?P<host>\[[^][/?#@\s]+\]|[^][:/?#@\s]+)(:(?P<port>[0-9]{1,5}))?")
_NO_PORT: Final = 0
_TRUE: Final = ("true", "yes", "1")
_FALSE: Final = ("false", "no", "0")
_UNVERIFIED: Final = ("none", "cert_none")
_URL_PARAMETERS: Final = {
    # The names are those of redis-py. For a TLS client, "optional" means the same as "required".
    "db": None,
    "username": None,
    "password": None,
    "protocol": ("2",),
    "ssl": _TRUE + _FALSE,
    "ssl_check_hostname": _TRUE + _FALSE,
    "ssl_ca_certs": None,
    "ssl_certfile": None,
    "ssl_keyfile": None,
    "ssl_cert_reqs": ("required", "cert_required", "optional", "cert_optional", *_UNVERIFIED),
}
_URL_REMEDIES: Final = {
    "max_connections": "set cache.redis.max_connections instead",
    "socket_connect_timeout": "set cache.redis.connect_timeout_s instead",
    "socket_timeout": "set cache.deadline_s instead",
    "timeout": "set cache.deadline_s instead",
}


class Address(NamedTuple):
    """A host name or IP address, and a port, or else the path of a Unix socket."""

    host: str
    port: int

    @property
    def is_unix_socket(self) -> bool:
        """Whether `host` is the path of a Unix socket."""
        return self.port == _NO_PORT

    def __str__(self) -> str:
        if self.is_unix_socket:
            return self.host
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class RedisUrl(NamedTuple):
    """The parts of a Redis URL. A part that the URL does not have is None. `tls` also follows the settings."""

    tls: bool
    address: Address
    database: int | None
    username: str | None
    password: Secret | None
    ca_file: str | None
    cert_file: str | None
    key_file: str | None
    verify: bool
    check_hostname: bool


class RedisSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings of the Redis cache: either `url`, or `sentinels` and `master_name`."""

    url: Annotated[
        Secret | None,
        Meta(
            description="A single server: `redis://user:password@host:6379/0`, `rediss://...` for TLS, or `unix:///path`."
            " Other settings fill in what it lacks. Excludes `sentinels`."
        ),
    ] = None
    sentinels: Annotated[
        tuple[str, ...],
        Meta(description="All Sentinels, each as `host:26379`. Any of them may be down."),
    ] = ()
    master_name: Annotated[
        str, MUST_AGREE, Meta(min_length=1, description="The name of the master in the Sentinels.")
    ] = "kvcore"
    username: Annotated[str | None, Meta(description="The user for the Redis servers, if not `default`.")] = None
    password: Annotated[Secret | None, Meta(description="The password for the Redis servers.")] = None
    sentinel_username: Annotated[str | None, Meta(description="The user for the Sentinels, if not `default`.")] = None
    sentinel_password: Annotated[Secret | None, Meta(description="The password for the Sentinels.")] = None
    tls: Annotated[
        bool | None,
        Meta(
            description="Use TLS for servers and Sentinels. A `rediss://` URL turns it on as well. Default: on if a file for TLS is set."
        ),
    ] = None
    tls_ca_file: Annotated[
        str | None, Meta(description="File with the trusted certificates. By default, the system's are trusted.")
    ] = None
    tls_cert_file: Annotated[
        str | None, Meta(description="File with the client certificate, if the servers require one.")
    ] = None
    tls_key_file: Annotated[str | None, Meta(description="File with the key of the client certificate.")] = None
    database: Annotated[int, MUST_AGREE, Meta(ge=0, description="The number of the database.")] = 0
    namespace: Annotated[
        str,
        MUST_AGREE,
        Meta(
            pattern="^[A-Za-z0-9_-]{1,64}$",
            description="Prefix of all keys in Redis. The id of the store follows it, so services do not need their own.",
        ),
    ] = "kvcore"
    max_keys: Annotated[
        Annotated[int, Meta(ge=1)] | None,
        SHOULD_AGREE,
        Meta(
            description="Approximate maximum number of cached keys. By default, only Redis's `maxmemory` limits them."
        ),
    ] = None
    max_connections: Annotated[
        int, Meta(ge=1, description="Maximum number of connections to the master. Further calls wait for a free one.")
    ] = 16
    connect_timeout_s: Annotated[
        float,
        Meta(
            ge=0.01,
            le=1,
            description="Time limit for connecting to a server or Sentinel, and for each reply of a check.",
        ),
    ] = 0.5

    def __post_init__(self) -> None:
        """Check the addresses, and the settings that exclude or need each other.

        Raises:
            SettingsError: The settings are invalid. The message quotes no address, which might contain a password.
        """
        _ = self.sentinel_addresses  # raises if an address is malformed

        url = self.parsed_url
        if url is not None and self.sentinels:
            raise SettingsError("set either cache.redis.url or cache.redis.sentinels, not both")
        if url is not None and url.database is not None and self.database:
            raise SettingsError("set the database either in cache.redis.url or in cache.redis.database, not in both")
        if url is not None and url.username and not (url.password or self.password):
            raise SettingsError("cache.redis.url has a username, but no password: add it, or set cache.redis.password")
        if (self.tls_key_file is None) != (self.tls_cert_file is None):
            raise SettingsError("set both cache.redis.tls_cert_file and cache.redis.tls_key_file, or neither")

    @property
    def parsed_url(self) -> RedisUrl | None:
        """The parts of `url`."""
        if self.url is None:
            return None
        try:
            return _parse_url(self.url.reveal().strip(), self)
        except ValueError:
            raise SettingsError(
                "cache.redis.url must have the form redis://user:password@host:port/database, rediss://... for TLS, or"
                " unix:///path. Percent-encode special characters"
            ) from None

    @property
    def uses_tls(self) -> bool:
        """Whether the URL or `tls` turns TLS on, or else a file for TLS does."""
        url = self.parsed_url
        if url is not None:
            return url.tls
        return _has_tls_files(self) if self.tls is None else self.tls

    @property
    def sentinel_addresses(self) -> Sequence[Address]:
        """The addresses in `sentinels`."""
        return [_parse_sentinel(text) for text in self.sentinels]


def _has_tls_files(settings: RedisSettings) -> bool:
    return bool(settings.tls_ca_file or settings.tls_cert_file)


def _parse_url(text: str, settings: RedisSettings) -> RedisUrl:
    """Split a URL. Raises `ValueError` if it is malformed, and `SettingsError` if a part would have no effect."""
    parts = urlsplit(text)
    if parts.scheme == "unix":
        address = Address(unquote(parts.path), _NO_PORT)
        database = ""
        _, _, host_and_port = parts.netloc.rpartition("@")
        is_valid = address.host.startswith("/") and not host_and_port
    else:
        address = Address(unquote(parts.hostname or ""), parts.port or 6379)
        database = parts.path.removeprefix("/")
        is_valid = bool(re.fullmatch("(redis|valkey)s?", parts.scheme) and re.fullmatch(r"[\w.:%-]+", address.host))

    # Check strictly. With an unescaped character in a password, a part of that password could otherwise become the
    # address, and appear in messages.
    if not is_valid or parts.port == 0 or "@" in parts.query or parts.fragment:
        raise ValueError

    options = parse_url_query("cache.redis.url", parts.query, _URL_PARAMETERS, _URL_REMEDIES)
    username, password = unquote(parts.username or ""), unquote(parts.password or "")
    if not (password or "password" in options or settings.password):
        username, password = "", username  # as in redis-cli, "text" in redis://text@host is the password

    # These three may also be in the query, as in "?db=1". If both places have a value, they must agree.
    for name, value in {"db": database, "username": username, "password": password}.items():
        if value:
            options.setdefault(name, value)
            if options[name] != value:
                raise SettingsError(f"cache.redis.url has two values for {name}: keep only one")
    if not options.get("db", "0").isdecimal():
        raise ValueError

    is_tls_on = parts.scheme in ("rediss", "valkeys") or options.get("ssl") in _TRUE or bool(settings.tls)
    is_tls_off = settings.tls is False or options.get("ssl") in _FALSE or address.is_unix_socket
    url = RedisUrl(
        tls=is_tls_on or (_has_tls_files(settings) and not is_tls_off),
        address=address,
        database=int(options["db"]) if "db" in options else None,
        username=options.get("username"),
        password=Secret(options["password"]) if "password" in options else None,
        ca_file=options.get("ssl_ca_certs"),
        cert_file=options.get("ssl_certfile"),
        key_file=options.get("ssl_keyfile"),
        verify=options.get("ssl_cert_reqs") not in _UNVERIFIED,
        check_hostname=options.get("ssl_check_hostname") not in _FALSE,
    )
    _check_tls_options(url, options)
    return url


def _check_tls_options(url: RedisUrl, options: dict[str, str]) -> None:
    """Refuse options for TLS that would have no effect."""
    if url.tls and url.address.is_unix_socket:
        raise SettingsError("cache.redis.url is a Unix socket, which has no TLS: remove ssl and cache.redis.tls")
    if url.tls and options.get("ssl") in _FALSE:
        raise SettingsError(
            "cache.redis.url turns ssl off, but its scheme or cache.redis.tls turns it on: keep only one"
        )

    names = ", ".join(name for name in options if name.startswith("ssl_"))
    if names and not url.tls:
        raise SettingsError(f"cache.redis.url has {names}, but does not use TLS: begin it with rediss://")

    asks_to_verify = url.ca_file or options.get("ssl_check_hostname") in _TRUE
    if asks_to_verify and not url.verify:
        raise SettingsError(
            "cache.redis.url has ssl_cert_reqs=none, so ssl_ca_certs and ssl_check_hostname have no effect: remove it"
        )


def _parse_sentinel(text: str) -> Address:
    match = _SENTINEL.fullmatch(text)
    if match is not None:
        port = int(match["port"] or 26379)
        if 0 < port < 65536:
            return Address(match["host"].strip("[]"), port)

    raise SettingsError(
        "every item of cache.redis.sentinels must have the form host:port; a URL belongs in cache.redis.url"
    )
