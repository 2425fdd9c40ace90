"""Helpers for environment variables, text files, and loopback addresses."""

import errno
import re
from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

SETTING_PREFIX: Final = "KVCORE_"
"""The prefix of settings: `KVCORE_STORE__SQLITE__PATH` is `store.sqlite.path`."""
CONFIG_VARIABLE: Final = "KVCORE_CONFIG"
"""The configuration file of a node or worker."""
URL_VARIABLE: Final = "KVCORE_URL"
"""The URL of the node that `kvctl` and the Python client use."""
TOKEN_VARIABLE: Final = "KVCORE_TOKEN"  # noqa: S105 - the name of a variable, not a token
"""The token for that node."""
CLIENT_CERT_VARIABLE: Final = "KVCORE_CLIENT_CERT_FILE"
"""The file with the client certificate of `kvctl`."""
CLIENT_KEY_VARIABLE: Final = "KVCORE_CLIENT_KEY_FILE"
"""The file with its key."""
_COMPOSE_VARIABLES: Final = (
    "ADDRESS",
    "DATABASE",
    "MAX_MEMORY",
    "NETWORK",
    "NGINX_OPTIONS",
    "RESP_PORT",
    "TLS_NAME",
    "TLS_PORT",
    "TRANSPORT",
    "WORKERS",
)
"""The variables of deploy/compose. KVCORE_PORT stays an error, since it is a likely mistake for `http.port`."""
NOT_SETTINGS: Final = (
    CONFIG_VARIABLE,
    URL_VARIABLE,
    TOKEN_VARIABLE,
    CLIENT_CERT_VARIABLE,
    CLIENT_KEY_VARIABLE,
    *(SETTING_PREFIX + name for name in _COMPOSE_VARIABLES),
)

LOCAL_URL: Final = "http://127.0.0.1:8000"
"""The default URL of a node on this machine."""
NOT_UTF8: Final = "this is not UTF-8 text: save the file as UTF-8"
"""What every reader of text files says about any other encoding."""

_MAX_SMALL_FILE_BYTES: Final = 16 << 20
_ADDRESS: Final = re.compile(r"(?P<host>\[[^\]]+\]|[^:/]*)(?::(?P<port>[0-9]+))?(?P<path>/.*)?")
_SERVICE_LINK: Final = re.compile(
    r"""KVCORE(?:_[A-Z0-9]+)*?_(?:
        SERVICE_HOST=.* | SERVICE_PORT(?:_[A-Z0-9_]+)?=\d*
        | PORT=(?:tcp|udp|sctp)://.*
        | PORT_\d+_(?:TCP|UDP|SCTP)(?:_(?:PROTO|PORT|ADDR|START|END|PORT_START|PORT_END))?=.*
        | NAME=/.* | ENV_.*
    )""",
    re.VERBOSE | re.DOTALL,
)
"""A variable that Kubernetes sets for a Service called `kvcore` or `kvcore-…`, or Docker for a linked container.

See https://kubernetes.io/docs/concepts/services-networking/service/#environment-variables and
https://docs.docker.com/engine/network/links/#environment-variables.
"""


def get_kvcore_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of kvcore by their names in upper case, without empty ones.

    Quotation marks around a value and a line end after it are removed: Docker's `--env-file` keeps them.
    """
    variables: dict[str, str] = {}
    for name in sorted(environment):  # upper case comes first
        # Also skip the variables that Kubernetes sets for a service named kvcore, such as KVCORE_SERVICE_HOST.
        if not name.upper().startswith(SETTING_PREFIX) or _SERVICE_LINK.fullmatch(f"{name}={environment[name]}"):
            continue

        text = _unquote(environment[name])
        if text:
            variables.setdefault(name.upper(), text)
    return variables


def complete_url(text: str) -> str:
    """Return the URL for an address without a scheme, such as `host:9000`, `host` or `:9000`.

    The default host and port are those of `kvctl serve`. The scheme is https for port 443, and http otherwise. Text
    that is not such an address is returned unchanged.
    """
    match = _ADDRESS.fullmatch(f":{text}" if text.isdigit() else text)
    if match is None or not (match["host"] or match["port"]):
        return text

    local = urlsplit(LOCAL_URL)
    scheme = "https" if match["port"] == "443" else "http"
    return f"{scheme}://{match['host'] or local.hostname}:{match['port'] or local.port}{match['path'] or ''}"


def is_loopback(host: str) -> bool:
    """Return True if a host name or address always means this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return f".{host}".lower().endswith(".localhost")  # RFC 6761, section 6.3


def get_variable_name(path: tuple[str, ...]) -> str:
    """Return the name of the variable for a setting."""
    return SETTING_PREFIX + "__".join(path).upper()


def _unquote(text: str) -> str:
    text = text.rstrip("\r\n")
    stripped = text.strip()
    is_quoted = len(stripped) > 1 and stripped[0] == stripped[-1] and stripped[0] in "\"'"
    return stripped[1:-1] if is_quoted else text


def read_small_file(path: Path | str) -> bytes:
    """Return a file of settings, tokens or secrets.

    Raises:
        OSError: the file cannot be read, or is far too large, as a database that was named by mistake.
    """
    with Path(path).open("rb") as file:
        data = file.read(_MAX_SMALL_FILE_BYTES + 1)
    if len(data) > _MAX_SMALL_FILE_BYTES:
        raise OSError(errno.EFBIG, f"it has more than {_MAX_SMALL_FILE_BYTES >> 20} MiB")
    return data


def decode_text(data: bytes) -> str:
    """Decode a text file in UTF-8, without the byte order mark that Notepad adds.

    Raises:
        UnicodeError: the file has another encoding. The message has the line, and quotes nothing of the file.
    """
    text = data.decode("utf-8-sig", "surrogateescape")
    # UTF-16 without a byte order mark is valid UTF-8, but has NULs, which no text has.
    invalid = re.search("[\0\udc80-\udcff]", text)
    if invalid:
        line = text.count("\n", 0, invalid.start()) + 1
        raise UnicodeError(f"line {line}: {NOT_UTF8}")
    return text
