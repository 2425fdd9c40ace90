"""Renders the configuration of NGINX from its templates."""

from __future__ import annotations

import math
import re
import string
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from deploy.nginx.error_pages import locations, too_large
from deploy.nginx.proxy import Proxy
from kvcore.backends import Limits
from kvcore.config.settings import HttpSettings, LimitSettings
from kvcore.http.requests import body_limit
from kvcore.http.server.protocol import MAX_HEAD_BYTES

__all__ = ("render",)

_TEMPLATES: Final = Path(__file__).parent / "templates"
_HSTS: Final = "Strict-Transport-Security max-age=63072000"
"""Two years, in seconds."""
_BLOCK: Final = re.compile(r" *%%[a-z_]+")
_MAX_ATTEMPTS: Final = 7
"""NGINX allows ten internal redirects per request. Each attempt needs one, and three are needed for other purposes."""
_GRACE_S: Final = 2.0
"""Grace period added to a node's own deadlines."""
_FAILOVERS: Final = 3
"""Number of nodes that a read tries if they hang."""
_MAX_VERSION_WAIT_S: Final = 10.0
"""Maximum time that a read can wait for a version."""
_MAX_POLL_S: Final = 60.0
"""Maximum time that a long poll can wait for a change."""


def render(proxy: Proxy) -> str:
    """Return the configuration for the http context of NGINX 1.22 or later."""
    return _render_template(
        "kvcore.conf",
        _sizes(proxy.limits)
        | _timeouts(proxy.limits)
        | {
            "nodes": "\n".join(f"server {node} max_fails=1 fail_timeout=2s;" for node in proxy.nodes),
            "watcher_nodes": "\n".join(f"server {node} max_fails=0;" for node in proxy.nodes),
            "max_retries": min(len(proxy.nodes), _MAX_ATTEMPTS) - 1,
            "internal": "\n".join(f"{network} 1;" for network in proxy.internal),
            "limit_zones": _limit_zones(proxy),
            "limits": "\n".join(_limits(proxy)),
            "watcher_limit": f"limit_conn kvcore_watching {proxy.connections};" if proxy.connections else "",
            "redirect": _redirect(proxy),
            "listen": "\n".join(_listen_directives(proxy)),
            "server_name": _server_name(proxy),
            "tls": _tls(proxy),
            "real_ip": "\n".join(_real_ip(proxy)),
            "access_log": proxy.access_log,
            "maintenance_file": proxy.maintenance_file,
            "error_pages": locations((_HSTS,) if proxy.certificate else ()),
        },
    )


# --- sections --- ------------------------------------------------------------------------------------------------------


class _Template(string.Template):
    """A template with fields such as `%%listen`, since `$` belongs to NGINX."""

    delimiter = "%%"


def _render_template(name: str, fields: Mapping[str, object]) -> str:
    """Return a template with its fields filled in. A field on its own line can have any number of lines."""
    lines: list[str] = []
    for line in (_TEMPLATES / name).read_text(encoding="utf-8").splitlines():
        text = _Template(line).substitute(fields)
        if _BLOCK.fullmatch(line):
            indent = line[: line.index("%")]
            lines += textwrap.indent(text.removeprefix(indent), indent).splitlines()
        else:
            lines.append(text)
    return "\n".join(lines) + "\n"


def _sizes(limits: LimitSettings) -> dict[str, object]:
    """Return the size limits of the nodes, so that NGINX refuses what a node would refuse.

    A node that refuses a body closes the connection. NGINX is still sending then, and may miss the response.
    """
    value_bytes, batch_bytes = limits.max_value_bytes, limits.batch_bytes
    put_bytes = body_limit(Limits(max_key_bytes=limits.max_key_bytes, max_value_bytes=value_bytes))
    return {
        "head_bytes": MAX_HEAD_BYTES,
        "value_bytes": value_bytes,
        "put_bytes": put_bytes,
        "batch_bytes": batch_bytes,
        "value_too_large": too_large("value-too-large", value_bytes),
        "put_too_large": too_large("body-too-large", put_bytes),
        "batch_too_large": too_large("body-too-large", batch_bytes),
    }


def _timeouts(limits: LimitSettings) -> dict[str, object]:
    http = HttpSettings()
    response_timeout_s = limits.read_deadline_s + limits.write_deadline_s + _GRACE_S
    return {
        "head_timeout": _seconds(http.head_timeout_s),
        "body_timeout": _seconds(http.body_timeout_s),
        "send_timeout": _seconds(http.send_timeout_s),
        "keep_alive": _seconds(http.keep_alive_s),
        "response_timeout": _seconds(response_timeout_s),
        "failover_timeout": _seconds(_FAILOVERS * response_timeout_s),
        "long_running_timeout": _seconds(response_timeout_s + _MAX_VERSION_WAIT_S),
        "watch_timeout": _seconds(response_timeout_s + _MAX_POLL_S),
    }


def _seconds(seconds: float) -> str:
    return f"{math.ceil(seconds)}s"


def _limit_zones(proxy: Proxy) -> str:
    return (
        _render_template("limits.conf", {"zones": "\n".join(_zones(proxy))})
        if proxy.rate_per_s or proxy.connections
        else ""
    )


def _zones(proxy: Proxy) -> Iterator[str]:
    if proxy.rate_per_s:
        yield f"limit_req_zone $kvcore_caller zone=kvcore_rate:10m rate={proxy.rate_per_s}r/s;"
    if proxy.connections:
        yield "limit_conn_zone $kvcore_caller zone=kvcore_connections:10m;"
        yield "limit_conn_zone $kvcore_caller zone=kvcore_watching:10m;"


def _limits(proxy: Proxy) -> Iterator[str]:
    if proxy.rate_per_s:
        yield f"limit_req zone=kvcore_rate burst={proxy.burst or proxy.rate_per_s} nodelay;"
        yield "limit_req_status 429;"
    if proxy.connections:
        yield f"limit_conn kvcore_connections {proxy.connections};"
        yield "limit_conn_status 474;"


def _listen_directives(proxy: Proxy) -> Iterator[str]:
    # NGINX 1.25.1 and later warn that "http2" has its own directive, which 1.22 does not know.
    suffix = " ssl http2" if proxy.certificate else ""
    for address in proxy.listen or (("443",) if proxy.certificate else ("80",)):
        yield f"listen {address}{suffix};"


def _server_name(proxy: Proxy) -> str:
    return " ".join(proxy.server_names) or "_"


def _tls(proxy: Proxy) -> str:
    if proxy.certificate is None:
        return ""
    return _render_template("tls.conf", {"certificate": proxy.certificate, "key": proxy.key, "hsts": _HSTS})


def _redirect(proxy: Proxy) -> str:
    if not proxy.redirect_from:
        return ""
    listen = "\n".join(f"listen {address};" for address in proxy.redirect_from)
    return _render_template(
        "redirect.conf", {"listen": listen, "server_name": _server_name(proxy), "access_log": proxy.access_log}
    )


def _real_ip(proxy: Proxy) -> Iterator[str]:
    if proxy.trusted_proxies:
        for network in proxy.trusted_proxies:
            yield f"set_real_ip_from {network};"
        yield "real_ip_header X-Forwarded-For;"
        yield "real_ip_recursive on;"
