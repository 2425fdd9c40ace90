"""Tells the requests of browsers from those of other programs.

A browser that knows Basic credentials adds them to every request for the node, whichever page causes it. So a node
never asks a browser for them, and accepts them only if the browser says that no other origin is involved.
"""

from __future__ import annotations

from collections.abc import Mapping

__all__ = ("is_from_browser", "may_be_cross_origin")


def is_from_browser(headers: Mapping[bytes, bytes]) -> bool:
    """Return True if a browser may have sent a request with these headers."""
    if b"origin" in headers or b"sec-fetch-site" in headers:
        return True
    # Without TLS, an image or a link has neither header. A page cannot change `User-Agent` without sending `Origin`.
    agent = headers.get(b"user-agent", b"")
    return agent[:8] == b"Mozilla/" and b"PowerShell/" not in agent


def may_be_cross_origin(headers: Mapping[bytes, bytes]) -> bool:
    """Return True if a page of another origin may have caused a request.

    Another port or subdomain is another origin.
    """
    return is_from_browser(headers) and headers.get(b"sec-fetch-site") not in (b"same-origin", b"none")
