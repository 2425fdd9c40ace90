"""The connection to a Redis or Valkey server that an import reads. No other module of the core imports redis-py."""

import os
import re
import ssl
from collections.abc import Iterable
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

import redis

from kvcore.cli._connection import TOKEN_PATTERN
from kvcore.errors import SettingsError
from kvcore.system.environment import TOKEN_VARIABLE
from kvcore.system.secret import Secret, register_secrets

_TLS_PARAMETERS: Final = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_cert_reqs", "ssl_check_hostname")
_INVALID_URL: Final = (
    "the URL must have the form redis://HOST:PORT/DATABASE, optionally with USER:PASSWORD@ before HOST. Percent-encode"
    " special characters in the password, or put the password into REDISCLI_AUTH. For TLS, use rediss://, which can"
    f" have the parameters {', '.join(_TLS_PARAMETERS)}"
)
_OWN_TOKEN: Final = re.compile(r"kvc_[\w-]{30}")
_LOGIN_ADVICE: Final = "The password comes from the URL, or else from REDISCLI_AUTH"
_PERMISSION_ADVICE: Final = "The user needs the permissions +@read +select"


class ReplyError(SettingsError):
    """An error that Redis sends as a reply. `is_denied`: the user's ACL does not allow the command."""

    is_denied = False


class RedisConnection:
    """One connection, which never reconnects.

    A SCAN cursor is a position in one process's hash table. After a restart or a failover, the same cursor would skip
    keys without any error. So this class does not use `redis.Redis`, whose pool reconnects silently.

    Attributes:
        name: The URL without credentials, for messages.
        database: The number of the database.
        names_database: Whether the URL has that number.

    Raises:
        SettingsError: the URL is not valid, or a credential is a token of kvcore, such as kvctl's own `token`.
    """

    def __init__(self, url: str, token: str | None) -> None:
        try:
            self.name, connection_class, options = _parse_url(url, token)
            # Servers before Redis 6 speak only protocol 2.
            self._connection = connection_class(**options, protocol=2, socket_connect_timeout=10, socket_timeout=30)
        except ValueError, redis.RedisError:
            raise SettingsError(_INVALID_URL) from None  # the error could quote a part of the password
        self.database: int = options["db"]
        self.names_database = bool(re.search(r"^(?!unix).*/\d+/?($|\?)|[?&]db=", url))

    def run(self, commands: Iterable[tuple[object, ...]]) -> list[Any]:
        """Send commands as one pipeline, and return the raw reply or the `ReplyError` of each.

        Raises:
            SettingsError: the connection or the login has failed.
        """
        pipeline = list(commands)
        try:
            self._connection.send_packed_command(self._connection.pack_commands(pipeline))
            return [self._read_reply() for _ in pipeline]
        except (redis.RedisError, OSError, UnicodeError) as error:
            raise SettingsError(self._describe(error)) from None

    def call(self, *command: object) -> Any:
        """Send one command, as `run` does."""
        return self.run([command])[0]

    def close(self) -> None:
        """Close the connection."""
        self._connection.disconnect()

    def _read_reply(self) -> Any:
        try:
            return self._connection.read_response()
        except redis.ResponseError as error:
            reply = ReplyError(self._describe(error))
            reply.is_denied = isinstance(error, redis.exceptions.NoPermissionError)
            return reply

    def _describe(self, error: Exception) -> str:
        # Redis repeats the arguments of a command that it does not know, and that command can be AUTH.
        reason = str(error).partition(", with args")[0].rstrip(".")
        if isinstance(error, redis.AuthenticationError):
            reason += f". {_LOGIN_ADVICE}"
        elif isinstance(error, redis.exceptions.NoPermissionError) and "command" in reason:
            reason += f". {_PERMISSION_ADVICE}"
        elif "mismatch, certificate" in reason:
            reason += ". Use a name or an address from the subjectAltName of that certificate, or add this one there"
        elif "CERTIFICATE_VERIFY_FAILED" in reason:
            reason += ". To trust a private CA, add ?ssl_ca_certs=FILE to the URL"
        return f"cannot read from {self.name}: {reason}"


def _parse_url(url: str, token: str | None) -> tuple[str, Any, dict[str, Any]]:
    """Return the URL without credentials, the class of its connection, and the options for that class.

    redis-py's parser is too lenient: it takes an invalid database for database 0, and a part of a password with an
    unescaped character for the address, which then appears in messages.

    Raises:
        ValueError: the URL is not valid.
    """
    parts = urlsplit(url)
    options: dict[str, Any] = dict(parse_qsl(parts.query, strict_parsing=True))
    uses_tls = parts.scheme in ("rediss", "valkeys")
    allowed_parameters = {"db", "username", "password", *(_TLS_PARAMETERS if uses_tls else ())}
    # A fragment, or an "@" after the host, suggests a password with an unescaped #, ? or /.
    if parts.fragment or "@" in parts.query + parts.path or options.keys() - allowed_parameters:
        raise ValueError

    username = options.get("username") or unquote(parts.username or "")
    password = options.get("password") or unquote(parts.password or "")
    # A URL may have a JSON Web Token that is not kvctl's own, because some managed servers take one as the password.
    if any(_OWN_TOKEN.search(text) or text == token for text in (username, password)):
        raise SettingsError("the URL has a token of kvcore, which the import would send to this Redis. Remove it")

    password = password or _read_password_variable(token)
    if not password and parts.password is None:
        username, password = "", username  # as in redis-cli, "text" in redis://text@host is the password
    register_secrets(Secret(password or ""))
    options |= {"username": username or None, "password": password or ""}

    if parts.scheme == "unix":
        options |= {"path": unquote(parts.path), "db": int(options.get("db", 0))}
        return f"unix://{parts.path}", redis.UnixDomainSocketConnection, options

    if not parts.hostname or not re.fullmatch("(redis|valkey)s?", parts.scheme):
        raise ValueError

    database = int(options.get("db") or parts.path.strip("/") or 0)
    options |= {"host": parts.hostname, "port": parts.port or 6379, "db": database}
    if uses_tls:
        options["ssl_cert_reqs"] = options.get("ssl_cert_reqs", "required").lower().removeprefix("cert_")
        options["ssl_check_hostname"] = options.get("ssl_check_hostname", "").lower() not in ("false", "no", "0")
        options["ssl_exclude_verify_flags"] = [ssl.VERIFY_X509_STRICT]  # see `create_client_context`

    url_without_credentials = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}/{database}"
    return url_without_credentials, redis.SSLConnection if uses_tls else redis.Connection, options


def _read_password_variable(token: str | None) -> str | None:
    """Return REDISCLI_AUTH, unless it is a token: a user of kvcore's Redis port has their token in that variable."""
    password = os.environ.get("REDISCLI_AUTH")
    if password and (TOKEN_PATTERN.search(password) or password.strip() in (token, os.environ.get(TOKEN_VARIABLE))):
        raise SettingsError(
            "REDISCLI_AUTH has a token of kvcore, which the import would send to this Redis. Unset the variable, or"
            " put the password of this Redis into it or into the URL"
        )
    return password
