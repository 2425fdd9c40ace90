"""Connecting to a node: its URL, the token, proxies and certificates."""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from importlib.util import find_spec
from ipaddress import ip_address, ip_network
from typing import Any, Final
from urllib.request import getproxies_environment

import httpx

from kvcore.client._responses import raise_for_status
from kvcore.client._retry import Attempt, Call
from kvcore.environment import is_loopback
from kvcore.errors import RequestError, SettingsError, UnavailableError
from kvcore.secret import Secret, has_password

__all__ = ("Endpoint", "get_proxy")

CONNECT_TIMEOUT_S: Final = 5.0
_MAX_URL_CHARS: Final = 60_000
"""httpx accepts URLs of up to 65,536 characters."""
_TOKEN: Final = re.compile(r"[!-~]+")


class Endpoint:
    """The URL of a node, and the token for it."""

    def __init__(self, url: str, token: str | Secret | None) -> None:
        self._base = _parse_url(url)
        self.url = str(self._base)
        self._proxy_hint = ""
        self._token = Secret(token) if isinstance(token, str) else token
        if self._token is not None and not _TOKEN.fullmatch(self._token.reveal()):
            raise RequestError("the token must be visible ASCII without spaces and line breaks")

    def build_url_check(self) -> Call[None] | None:
        """Return a call that fails if the URL is that of the keys, where `a` would become `kv/a`. None if it cannot be."""
        if not self._base.path.rstrip("/").endswith("/kv"):
            return None

        def parse(response: httpx.Response) -> None:
            # A node serves this path to everyone. A key is refused, is missing, or has a version.
            if response.status_code in (401, 403, 404) or "etag" in response.headers:
                raise RequestError(f"no node is mounted at {self.url}: if this is the URL of the keys, remove /kv")
            raise_for_status(response)

        return Call(method="GET", target="/health/live", parse=parse)

    def client_kwargs(self) -> dict[str, Any]:
        """Return the arguments for an httpx client that follows the environment variables.

        Raises:
            SettingsError: the variables for the proxy or the certificates are invalid.
        """
        proxy = get_proxy(self._base)
        if proxy is not None:
            self._proxy_hint = (
                f"the request went through the proxy {proxy.url}, which the environment names;"
                f" to reach the node directly, add {self._base.host} to NO_PROXY"
            )
        return {"verify": _get_tls_context(self._base), "proxy": proxy, "trust_env": False}

    def request_kwargs(self, attempt: Attempt) -> dict[str, Any]:
        """Return the arguments for an httpx request."""
        call = attempt.call
        headers = dict(call.headers)
        if self._token is not None:
            headers["Authorization"] = f"Bearer {self._token.reveal()}"
        target = self._base.raw_path.rstrip(b"/") + call.target.encode()
        is_long = len(target) > _MAX_URL_CHARS
        return {
            "method": call.method,
            "url": self._base if is_long else self._base.copy_with(raw_path=target),
            "headers": headers,
            "content": call.body,
            "timeout": httpx.Timeout(attempt.timeout_s, connect=min(attempt.timeout_s, CONNECT_TIMEOUT_S)),
            "extensions": {"proxy_hint": self._proxy_hint} | ({"target": target} if is_long else {}),
        }

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Translate the errors of httpx.

        Raises:
            RequestError: httpx cannot send the request.
            UnavailableError: there is no response. `outcome` says whether the request may have been sent.
        """
        try:
            yield
        except (httpx.UnsupportedProtocol, httpx.LocalProtocolError) as error:
            raise RequestError(f"{self.url}: the request cannot be sent: {error}") from None
        except (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout, httpx.ProxyError) as error:
            raise UnavailableError(self._format_connect_error(error), outcome="not-applied", retry_after_s=0) from None
        except httpx.HTTPError as error:
            reason = "no response in time" if isinstance(error, httpx.TimeoutException) else str(error)
            hint = f"; {self._proxy_hint}" if self._proxy_hint else ""
            raise UnavailableError(f"{self.url}: {reason or type(error).__name__}{hint}", retry_after_s=0) from None

    def _format_connect_error(self, error: httpx.HTTPError) -> str:
        """Return why there is no connection."""
        reason = str(error) or "no connection in time"
        if self._proxy_hint:
            return f"{self.url} cannot be reached ({reason}); {self._proxy_hint}"
        if "CERTIFICATE_VERIFY_FAILED" in reason:
            return (
                f"{self.url} cannot be trusted ({reason}); set SSL_CERT_FILE to a file with the certificate of its CA"
            )
        if "WRONG_VERSION_NUMBER" in reason:
            reason = "the server speaks http, not https"
        return f"no node responds at {self.url} ({reason})"


def _parse_url(url: str) -> httpx.URL:
    try:
        parsed = httpx.URL(url)
    except (httpx.InvalidURL, UnicodeError):
        parsed = httpx.URL("")
    if parsed.userinfo:
        raise RequestError("the URL of a node must not have a password: pass a token instead")
    if parsed.scheme not in ("http", "https") or not parsed.host or parsed.query or parsed.fragment:
        safe_url = "a string with a password" if has_password(url) else repr(url)
        raise RequestError(f"{safe_url} is not the URL of a node, such as http://127.0.0.1:8000")
    return parsed


# --- proxies and certificates -----------------------------------------------------------------------------------------


def get_proxy(url: httpx.URL) -> httpx.Proxy | None:
    """Return the proxy for a URL, or None.

    The variables are HTTP_PROXY, HTTPS_PROXY, ALL_PROXY and NO_PROXY, in upper or lower case. Nodes on this machine never
    need a proxy.

    Raises:
        SettingsError: the variable does not have the URL of a usable proxy.
    """
    proxies = getproxies_environment()
    text = (proxies.get(url.scheme) or proxies.get("all", "")).strip()
    if not text or is_loopback(url.host) or _bypasses_proxy(url, proxies.get("no", "")):
        return None
    variable = f"{url.scheme if url.scheme in proxies else 'all'}_proxy".upper()
    hint = f"correct it, or add {url.host} to NO_PROXY to reach the node directly"
    proxy = None
    with suppress(ValueError, httpx.InvalidURL):
        proxy = httpx.Proxy(text if "://" in text else f"http://{text}")
    if proxy is None or not proxy.url.host:
        raise SettingsError(f"{variable} is not the URL of a proxy, such as http://proxy:3128; {hint}")
    if proxy.url.scheme.startswith("socks") and find_spec("socksio") is None:
        raise SettingsError(f"{variable} names a SOCKS proxy, which needs the Python package socksio; {hint}")
    if proxy.url.scheme == "https":
        proxy.ssl_context = _get_tls_context(proxy.url)
    return proxy


def _get_tls_context(url: httpx.URL) -> ssl.SSLContext:
    """Return the TLS context for a URL. For http it is empty, which saves time.

    Raises:
        SettingsError: the certificates in SSL_CERT_FILE or SSL_CERT_DIR cannot be read.
    """
    return _default_tls_context() if url.scheme == "https" else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@cache
def _default_tls_context() -> ssl.SSLContext:
    """Return the context that all clients share. Loading the certificates takes longer than many requests."""
    try:
        return httpx.create_ssl_context()
    except OSError as error:
        raise SettingsError(
            f"the certificates in SSL_CERT_FILE or SSL_CERT_DIR cannot be read: {error}; correct or unset it"
        ) from None


def _bypasses_proxy(url: httpx.URL, no_proxy: str) -> bool:
    """Return True if NO_PROXY has `*`, the host or a domain above it, or its address or network. A port must match."""
    port = url.port or (443 if url.scheme == "https" else 80)
    for entry in no_proxy.lower().replace(",", " ").split():
        name = entry.removesuffix(f":{port}") if entry.count(":") == 1 or "]:" in entry else entry
        name = name.replace("[", "").replace("]", "").removeprefix("*").removeprefix(".")
        if entry == "*" or url.host == name or url.host.endswith(f".{name}") or _is_in_network(url.host, name):
            return True
    return False


def _is_in_network(host: str, network: str) -> bool:
    try:
        return ip_address(host) in ip_network(network, strict=False)
    except ValueError:  # one of them is a name
        return False
