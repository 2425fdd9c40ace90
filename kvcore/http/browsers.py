"""Keeps web pages from using a node in the name of the person whose browser shows them.

A browser that knows Basic credentials adds them to every request for the node, whichever page causes it. So a node
never asks a browser for them, and accepts them only if the browser says that no other origin is involved.

A node without tokens trusts every client, but any web page can make a browser connect to the node. So `PageGuard`
refuses the requests of foreign pages.
"""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

from kvcore.errors import ForbiddenError
from kvcore.http.routing import RouteTable
from kvcore.wire.problems import PROBLEMS
from kvcore.wire.validation.errors import InvalidRequestError

_OWN_SITES: Final = (b"same-origin", b"none")
"""`Sec-Fetch-Site` for a page of the node, and for an address that a person has typed."""
_UNKNOWN_HOST_PAGE: Final = PROBLEMS["unknown-host"].uri
_MAX_HOST_BYTES: Final = 300
_PORT: Final = re.compile(r":[0-9]*$")


def is_from_browser(headers: Mapping[bytes, bytes]) -> bool:
    """Return True if a browser may have sent a request with these headers."""
    if b"origin" in headers or b"sec-fetch-site" in headers:
        return True

    # Without TLS, the request for an image or a link has neither header, so `User-Agent` decides. If a page of another
    # origin changes `User-Agent`, the browser also sends `Origin`.
    agent = headers.get(b"user-agent", b"")
    return agent[:8] == b"Mozilla/" and b"PowerShell/" not in agent


def may_be_cross_origin(headers: Mapping[bytes, bytes]) -> bool:
    """Return True if a page of another origin may have caused a request.

    Another port or subdomain is another origin.
    """
    return is_from_browser(headers) and headers.get(b"sec-fetch-site") not in _OWN_SITES


def opens_page(headers: Mapping[bytes, bytes]) -> bool:
    """Return True if a browser sends a GET in order to show the response in a window."""
    return is_from_browser(headers) and _may_be_link(headers) and b"text/html" in headers.get(b"accept", b"")


def get_page_headers(headers: Mapping[bytes, bytes]) -> tuple[bytes | None, bytes | None, bytes | None]:
    """Return the headers that tell which page has caused a request: `Sec-Fetch-Site`, `Origin` and `Referer`."""
    return headers.get(b"sec-fetch-site"), headers.get(b"origin"), headers.get(b"referer")


class PageGuard:
    """Refuses the requests of foreign web pages to a node or worker without tokens.

    A page has two ways in. It can point its own name at the node (DNS rebinding), which `Host` shows. Or it can send a
    request to the node as another origin. The page cannot read the response then, but a form, an image or a link needs
    no preflight, so the handler would run.

    Args:
        routes: The routes of the node.
        hosts: The names of the node, besides localhost and addresses.
        origins: The other origins whose pages may use the node.
        programs_use_any_host: Check `Host` only for browsers, because the names of the node are not known. That is
            weaker: in some browsers, a page can read from its own origin with the `User-Agent` of a program.
    """

    def __init__(
        self,
        routes: RouteTable,
        *,
        hosts: Iterable[str] = (),
        origins: Iterable[str] = (),
        programs_use_any_host: bool = False,
    ) -> None:
        self._routes = routes
        self._hosts = {"localhost", *(name.lower() for name in hosts)}
        self._origins = frozenset(map(str.encode, origins))
        self._programs_use_any_host = programs_use_any_host
        self._is_own_host_cached = lru_cache(1000)(self._is_own_host)

    def check(self, method: str, path: str, headers: Mapping[bytes, bytes]) -> None:
        """Check that no foreign page has caused a request.

        Raises:
            InvalidRequestError: `Host` is not a name of this node.
            ForbiddenError: the request may come from a page of another origin.
        """
        if path == _UNKNOWN_HOST_PAGE:
            return  # this constant page explains the error to clients that use an unknown name

        is_browser = is_from_browser(headers)
        if is_browser or not self._programs_use_any_host:
            host = headers.get(b"host", b"localhost")  # only HTTP/1.0 may omit Host
            if len(host) > _MAX_HOST_BYTES or not self._is_own_host_cached(host):
                raise InvalidRequestError(
                    "this node requires no tokens, so it responds only to localhost, to addresses, and to the names in"
                    " http.hosts",
                    problem="unknown-host",
                )

        if is_browser and not self._allows_page(method, path, headers):
            raise ForbiddenError(
                "this node requires no tokens, so a browser must show that the request comes from a page of the node,"
                " or of an origin in http.cors_origins. To open this address yourself, use localhost, HTTPS or the"
                " console. A program must send a User-Agent that does not begin with Mozilla/"
            )

    def _is_own_host(self, host: bytes) -> bool:
        name = _PORT.sub("", host.decode("latin-1").lower())
        return name in self._hosts or _is_address(name)

    def _allows_page(self, method: str, path: str, headers: Mapping[bytes, bytes]) -> bool:
        """Return True if the page that has caused a browser's request may use this method and path."""
        site, origin, referer = get_page_headers(headers)
        if origin is None and referer is not None:
            origin = b"/".join(referer.split(b"/", 3)[:3])  # `https://host/path` becomes `https://host`

        if site in _OWN_SITES or origin in self._origins:
            return True
        # Browsers send `Sec-Fetch-Site` only over HTTPS and to localhost. Elsewhere, a page of the node is recognized
        # by an origin that matches `Host`.
        if site is None and origin in _build_origins(headers.get(b"host", b"").lower()):
            return True

        handler = self._routes.find_handler(method, path)
        if handler is not None and self._routes.is_of_plugin(handler):
            return False  # even a GET of a plugin may change something

        # Other sites may link to the pages that are public on a node with tokens. A request without any of the three
        # headers gets no more than that. A person may have typed its address, but it may also come from a page that
        # hides its referrer and names the node `0.0.0.0`. An `object` element then tells the page 200 from 404.
        is_public = handler is not None and bool(handler.opt.get("open_if") or handler.opt.get("access") == "open")
        return is_public and method == "GET" and _may_be_link(headers)


def _build_origins(host: bytes) -> tuple[bytes, bytes]:
    """Return the origins that a `Host` can stand for. A proxy hides the scheme, and may add its default port."""
    return b"http://" + host.removesuffix(b":80"), b"https://" + host.removesuffix(b":443")


def _may_be_link(headers: Mapping[bytes, bytes]) -> bool:
    """Return False if the headers of a GET show that it does not open a page in a window."""
    return (
        b"origin" not in headers
        and headers.get(b"sec-fetch-mode", b"navigate") == b"navigate"
        and headers.get(b"sec-fetch-dest", b"document") == b"document"
    )


def _is_address(name: str) -> bool:
    is_bracketed = name.startswith("[") and name.endswith("]")  # as an IPv6 address is in `Host`
    try:
        ip_address(name[1:-1] if is_bracketed else name)
    except ValueError:
        return False
    return True
