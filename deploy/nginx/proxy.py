"""Options of the NGINX configuration."""

import re
from collections.abc import Sequence
from ipaddress import ip_network
from typing import Final

import msgspec

from kvcore.config.settings import ORIGIN_RULE, LimitSettings, is_origin
from kvcore.errors import SettingsError

# A value must not be able to add directives to the configuration.
_HOST: Final = re.compile(r"\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+")
_NAME: Final = re.compile(r"(?:\*\.)?[A-Za-z0-9_.-]+")
_DNS_NAME: Final = re.compile(r"(?![0-9.]+$)[A-Za-z0-9_.-]+")
_FILE: Final = re.compile(r"[A-Za-z0-9_./@+-]+")


class Proxy(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Options of the NGINX configuration. Relative paths start at the prefix folder of NGINX.

    Attributes:
        nodes: Addresses of the nodes, such as `10.0.0.1:8000`, `[fd00::1]:8000` or `node-1:8000`. NGINX resolves names
            once, when it starts.
        node_ca: PEM file with the authorities of the nodes. With it, NGINX reaches them over TLS. Needs `node_name`.
        node_name: A DNS name that is in the certificate of every node. NGINX checks this name, not the addresses.
        node_certificate: PEM file with the client certificate of NGINX for the nodes. Needs `node_key`.
        node_key: PEM file with its private key.
        listen: Ports, or addresses with ports. Default: 443 with a certificate, otherwise 80.
        server_names: Host names to serve. Default: any name that no other server block matches.
        certificate: PEM file with the certificate and its intermediate certificates. Needs `key`. Default: plain HTTP.
        key: PEM file with the private key.
        redirect_from: Ports for plain HTTP. NGINX redirects their requests to HTTPS on port 443.
        internal: Networks that can reach /admin and /metrics.
        trusted_proxies: Networks of load balancers whose `X-Forwarded-For` NGINX trusts.
        cors_origins: `http.cors_origins` of the nodes. NGINX responds to their preflights, and lets them read its
            errors.
        rate_per_s: Requests per second for each client address. An IPv6 network of 64 bits counts as one address.
        burst: Requests that a client can send at once after a pause. Default: `rate_per_s`.
        connections: Concurrent requests per client address. The same number of watchers is allowed in addition.
        access_log: File for the access log, with one JSON object per request.
        maintenance_file: While this file exists, NGINX responds to all requests with 503.
        limits: Limits of the nodes.

    Raises:
        SettingsError: An option is invalid.
    """

    nodes: tuple[str, ...]
    node_ca: str | None = None
    node_name: str | None = None
    node_certificate: str | None = None
    node_key: str | None = None
    listen: tuple[str, ...] = ()
    server_names: tuple[str, ...] = ()
    certificate: str | None = None
    key: str | None = None
    redirect_from: tuple[str, ...] = ()
    internal: tuple[str, ...] = ("127.0.0.0/8", "::1/128")
    trusted_proxies: tuple[str, ...] = ()
    cors_origins: tuple[str, ...] = ()
    rate_per_s: int | None = None
    burst: int | None = None
    connections: int | None = None
    access_log: str = "/var/log/nginx/kvcore.log"
    maintenance_file: str = "/etc/nginx/kvcore.maintenance"
    limits: LimitSettings = LimitSettings()

    def __post_init__(self) -> None:
        _check_nodes(self.nodes)
        for address in (*self.listen, *self.redirect_from):
            _check_listen(address)
        for name in self.server_names:
            if not _NAME.fullmatch(name):
                raise SettingsError(f"{name!r} is not a valid host name")
        for network in (*self.internal, *self.trusted_proxies):
            _check_network(network)
        if not all(map(is_origin, self.cors_origins)):
            raise SettingsError(f"each CORS origin {ORIGIN_RULE}")
        node_files = (self.node_ca, self.node_certificate, self.node_key)
        for file in (self.certificate, self.key, *node_files, self.access_log, self.maintenance_file):
            if file is not None and not _FILE.fullmatch(file):
                raise SettingsError(f"the path {file!r} may only contain A-Z a-z 0-9 _ . / @ + -")
        for number in (self.rate_per_s, self.burst, self.connections):
            if number is not None and number < 1:
                raise SettingsError(f"{number} must be at least 1")
        self._check_combinations()
        self._check_node_tls()

    def _check_node_tls(self) -> None:
        if self.node_name is not None and not _DNS_NAME.fullmatch(self.node_name):
            raise SettingsError(f"{self.node_name!r} must be a DNS name: NGINX cannot check an address")
        if (self.node_ca is None) != (self.node_name is None):
            raise SettingsError("TLS to the nodes needs both their CA and a name that is in their certificates")
        if (self.node_certificate is None) != (self.node_key is None):
            raise SettingsError("a client certificate for the nodes and its key must be set together")
        if self.node_certificate is not None and self.node_ca is None:
            raise SettingsError("a client certificate for the nodes needs the CA of the nodes")

    def _check_combinations(self) -> None:
        if (self.certificate is None) != (self.key is None):
            raise SettingsError("a certificate and its key must be set together")
        if self.redirect_from and self.certificate is None:
            raise SettingsError("a redirect to HTTPS needs a certificate and its key")
        if self.burst is not None and self.rate_per_s is None:
            raise SettingsError("a burst needs a rate")


def _check_nodes(nodes: Sequence[str]) -> None:
    if not nodes:
        raise SettingsError("specify at least one node")
    if len(set(nodes)) != len(nodes):
        raise SettingsError("a node is listed twice")
    for node in nodes:
        host, colon, port = node.rpartition(":")
        if not (colon and _HOST.fullmatch(host) and _is_port(port)):
            raise SettingsError(f"{node!r} must be HOST:PORT, such as 10.0.0.1:8000, [fd00::1]:8000 or node-1:8000")


def _check_listen(address: str) -> None:
    host, colon, port = address.rpartition(":")
    if not (_is_port(port) and (not colon or _HOST.fullmatch(host))):
        raise SettingsError(f"{address!r} must be a port, or an address and a port, such as [::]:443")


def _check_network(network: str) -> None:
    try:
        ip_network(network)
    except ValueError as error:
        raise SettingsError(f"{network!r} must be an address or a network: {error}") from None


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and 0 < int(text) < 65_536
