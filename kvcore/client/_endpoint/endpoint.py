"""How to reach a node: its URL, the token, proxies and certificates."""

import os
import re
import socket
import ssl
import struct
from base64 import b64encode
from collections.abc import Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import Final, Self
from urllib.parse import quote, unquote, urlsplit
lazy from urllib.request import getproxies_environment

import msgspec

from kvcore import __version__
from kvcore.client._endpoint.certificates import get_default_context
from kvcore.client._endpoint.failures import Failures
from kvcore.client._values.arguments import build_headers, to_str
from kvcore.errors import RequestError, SettingsError, UnavailableError
from kvcore.system.environment import (
    LOCAL_URL,
    TOKEN_VARIABLE,
    URL_VARIABLE,
    complete_url,
    get_kvcore_variables,
    is_loopback,
)
from kvcore.system.secret import Secret, has_password

CHUNK_BYTES: Final = 64 << 10
"""A larger body is sent in chunks of this size, so that the timeout ends a stalled upload, but not a slow one."""
CONNECT_TIMED_OUT: Final = "no connection in time"
RESPONSE_TIMED_OUT: Final = "no response in time"
_MAX_CONNECT_TIMEOUT_S: Final = 5.0
_TOKEN: Final = re.compile(r"[!-~]+")
_HOST: Final = re.compile(r"[\w.:%-]+")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_CERTIFICATE_ALERT: Final = re.compile(r"ALERT_(?:\w*CERTIFICATE|UNKNOWN_CA|DECRYPT_ERROR)")
"""OpenSSL's names for the ways in which a server refuses a client certificate."""


class Url(msgspec.Struct, frozen=True):
    """The URL of a node or a proxy. `origin` has no password, and `path` does not end with a slash."""

    scheme: str
    host: str
    port: int
    origin: str
    path: str
    username: str | None
    password: Secret | None

    @classmethod
    def parse(cls, text: str) -> Self | None:
        """Return a URL, or None if the text is not an HTTP URL without a query."""
        try:
            parts = urlsplit(text)
            host = (parts.hostname or "").encode("idna").decode()
            port = parts.port
            path = quote(parts.path.rstrip("/"), safe="/%:@!$&'()*+,;=")
        except ValueError:
            return None
        if parts.scheme not in _DEFAULT_PORTS or not _HOST.fullmatch(host) or parts.query or parts.fragment:
            return None

        host_in_url = f"[{host}]" if ":" in host else host  # an IPv6 address needs brackets
        port_suffix = "" if port is None else f":{port}"
        return cls(
            scheme=parts.scheme,
            host=host,
            port=_DEFAULT_PORTS[parts.scheme] if port is None else port,
            origin=f"{parts.scheme}://{host_in_url}{port_suffix}",
            path=path,
            username=None if parts.username is None else unquote(parts.username),
            password=None if parts.password is None else Secret(unquote(parts.password)),
        )

    def host_header(self) -> str:
        """Return the value of `Host`. It omits a default port, the zone of an IPv6 address, and a final dot."""
        host = f"[{self.host.partition('%')[0]}]" if ":" in self.host else self.host.rstrip(".")
        return host if self.port == _DEFAULT_PORTS[self.scheme] else f"{host}:{self.port}"

    def proxy_headers(self) -> dict[str, str]:
        """Return the header that logs in to this HTTP proxy, if the URL has a user."""
        if self.username is None:
            return {}
        credentials = f"{self.username}:{self.password.reveal() if self.password else ''}"
        return {"Proxy-Authorization": f"Basic {b64encode(credentials.encode()).decode()}"}


class Endpoint:
    """A node, and what every request to it needs.

    Raises:
        RequestError: the URL, the token or a header is invalid.
        SettingsError: the variables for the URL, the proxy or the certificates are invalid.
    """

    def __init__(
        self,
        url: str | None,
        token: str | Secret | None,
        headers: Mapping[str, str],
        ssl_context: ssl.SSLContext | None,
    ) -> None:
        if url is None:
            # KVCORE_TOKEN belongs to the node in KVCORE_URL, so a URL that the program names never gets that token.
            variables = get_kvcore_variables(os.environ)
            url = complete_url(variables.get(URL_VARIABLE, LOCAL_URL))
            token = variables.get(TOKEN_VARIABLE) if token is None else token
            if Url.parse(url) is None:
                raise SettingsError(f"{URL_VARIABLE} is not the URL of a node, such as {LOCAL_URL}")

        self.base = _parse_node_url(to_str("url", url))
        self.url = self.base.origin + self.base.path
        self.failures = Failures()

        self.headers = {"User-Agent": f"kvcore/{__version__}", "Accept-Encoding": "gzip"}
        self.headers |= build_headers({to_str("a header name", name).title(): text for name, text in headers.items()})
        if token is not None:
            token = token.reveal() if isinstance(token, Secret) else to_str("token", token)
            if not _TOKEN.fullmatch(token):
                raise RequestError("the token must be visible ASCII without spaces and line breaks")
            self.headers["Authorization"] = f"Bearer {token}"

        self.proxy = _get_proxy(self.base)
        # A proxy reads and forwards a plain request. For HTTPS it opens a tunnel, and sees no header of the request.
        self.is_forwarded = self.proxy is not None and self.base.scheme == "http"
        self.proxy_hint = ""
        if self.proxy is not None:
            if self.is_forwarded:
                self.headers |= self.proxy.proxy_headers()
            self.proxy_hint = (
                f"the request went through the proxy {self.proxy.origin}, which the environment names;"
                f" to reach the node directly, add {self.base.host} to NO_PROXY"
            )

        uses_tls = self.base.scheme == "https" or (self.proxy is not None and self.proxy.scheme == "https")
        self.ssl_context = (ssl_context or get_default_context()) if uses_tls else None

    def connect_error(self, reason: str) -> UnavailableError:
        """Return the error for a request that was not sent."""
        if self.proxy_hint:
            message = f"{self.url} cannot be reached ({reason}); {self.proxy_hint}"
        elif "CERTIFICATE_VERIFY_FAILED" in reason:
            message = f"{self.url} cannot be trusted ({reason}); {_suggest_trust(reason)}"
        elif "CERTIFICATE_REQUIRED" in reason:
            message = (
                f"{self.url} requires a client certificate: pass `ssl_context=TlsContext(cert_file=…, key_file=…)`,"
                " or give kvctl --client-cert-file and --client-key-file"
            )
        elif _CERTIFICATE_ALERT.search(reason):
            message = (
                f"{self.url} does not accept the client certificate ({reason});"
                " use one that has not expired, from a CA in http.tls_client_ca_file of the node"
            )
        elif "WRONG_VERSION_NUMBER" in reason or "RECORD_LAYER_FAILURE" in reason:
            message = f"no node responds at {self.url} (the server speaks http, not https: begin the URL with http://)"
        else:
            message = f"no node responds at {self.url} ({reason})"

        return UnavailableError(message, outcome="not-applied", retry_after_s=0)

    def response_error(self, reason: str) -> UnavailableError:
        """Return the error for a request that may have been sent."""
        if _CERTIFICATE_ALERT.search(reason):  # in TLS 1.3, the client learns only now that the handshake has failed
            return self.connect_error(reason)
        hint = f"; {self.proxy_hint}" if self.proxy_hint else ""
        return UnavailableError(f"{self.url}: {reason}{hint}", retry_after_s=0)


def _suggest_trust(reason: str) -> str:
    """Return what to do about a certificate that OpenSSL has refused."""
    if "mismatch" in reason:
        return "use a name or an address from the subjectAltName of its certificate, or add this one there"
    if "expired" in reason:
        return "renew its certificate"
    return "name the certificate of its CA in SSL_CERT_FILE, in `TlsContext(ca_file=…)`, or with --ca-file of kvctl"


def get_connect_timeout_s(timeout_s: float) -> float:
    """Return how long connecting may take.

    This is less than the timeout of the attempt, so that the client knows that it has sent nothing.
    """
    return min(timeout_s * 0.9, _MAX_CONNECT_TIMEOUT_S)


def split_upload(body: bytes) -> Iterator[memoryview]:
    """Yield the parts of a large body, without copying them."""
    view = memoryview(body)
    for start in range(0, len(body), CHUNK_BYTES):
        yield view[start : start + CHUNK_BYTES]


def reset_connection(fileno: int) -> None:
    """End the connection of an attempt that the client abandons, so that the node drops its write.

    Closing the socket is not enough. The node would not notice while a forked process has the socket too. And the
    kernel would go on sending the request, which could then arrive after a partition: see SO_LINGER in socket(7).
    """
    # This uses a duplicate, because uvloop's sockets have no `shutdown`. OSError means that the connection has ended.
    with suppress(OSError), socket.socket(fileno=socket.dup(fileno)) as sock:
        linger_for_zero_seconds = struct.pack("ii", 1, 0)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger_for_zero_seconds)
        sock.shutdown(socket.SHUT_RDWR)


def _parse_node_url(text: str) -> Url:
    url = Url.parse(text)
    if url is None:
        safe_text = "a string with a password" if has_password(text) else repr(text)
        raise RequestError(f"{safe_text} is not the URL of a node, such as http://127.0.0.1:8000")
    if url.username is not None:
        raise RequestError("the URL of a node must not have a password: pass a token instead")
    return url


# --- proxies ----------------------------------------------------------------------------------------------------------


def _get_proxy(url: Url) -> Url | None:
    """Return the proxy for a URL, or None.

    The variables are HTTP_PROXY, HTTPS_PROXY, ALL_PROXY and NO_PROXY, in upper or lower case. Nodes on this machine
    never need a proxy.

    Raises:
        SettingsError: the variable does not have the URL of an HTTP proxy.
    """
    # The function that reads the variables is slow to import.
    if is_loopback(url.host) or not any(name.lower().endswith("_proxy") for name in os.environ):
        return None

    proxies = getproxies_environment()
    text = (proxies.get(url.scheme) or proxies.get("all", "")).strip()
    if not text or _bypasses_proxy(url, proxies.get("no", "")):
        return None

    # The name of the variable that the proxy comes from, for the error message.
    variable = f"{url.scheme if url.scheme in proxies else 'all'}_proxy".upper()
    proxy = Url.parse(text if "://" in text else f"http://{text}")
    if proxy is None:
        raise SettingsError(
            f"{variable} is not the URL of an HTTP proxy, such as http://proxy:3128;"
            f" correct it, or add {url.host} to NO_PROXY to reach the node directly"
        )
    return proxy


def _bypasses_proxy(url: Url, no_proxy: str) -> bool:
    """Return True if NO_PROXY has `*`, the host or a domain above it, or its address or network. A port must match."""
    for entry in no_proxy.lower().replace(",", " ").split():
        has_port = entry.count(":") == 1 or "]:" in entry  # as in `host:80` and `[::1]:80`, but not in `::1`
        name = entry.removesuffix(f":{url.port}") if has_port else entry
        name = name.replace("[", "").replace("]", "").removeprefix("*").removeprefix(".")

        if entry == "*" or url.host == name or url.host.endswith(f".{name}") or _is_in_network(url.host, name):
            return True
    return False


def _is_in_network(host: str, network: str) -> bool:
    try:
        return ip_address(host) in ip_network(network, strict=False)
    except ValueError:  # the host or the network is a name
        return False
