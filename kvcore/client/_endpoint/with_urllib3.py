"""What the clients leave to urllib3: the connections of `Client` with TLS, and other compressions than gzip.

Importing urllib3 takes a tenth of the time of `kvctl get`, so a plain connection does without this module.
"""

import http.client
import io
import socket
import ssl
from typing import TYPE_CHECKING, Any

import urllib3
from urllib3.connection import HTTPSConnection, ProxyConfig
from urllib3.exceptions import HTTPError
from urllib3.util import parse_url
from urllib3.util.ssltransport import SSLTransport

from kvcore.client._endpoint.endpoint import Endpoint

# If a cassette of VCR.py is open while this module is imported, the import above gives a stub without a socket, which
# would stay here after the cassette. VCR.py has no public way from a stub to the real class.
if not TYPE_CHECKING:
    HTTPSConnection = getattr(HTTPSConnection, "_baseclass", HTTPSConnection)


def start_tls(endpoint: Endpoint, sock: socket.socket, timeout_s: float) -> Any:
    """Take over a socket to the node or its proxy, of which at least one needs TLS, and return the socket for requests.

    Raises `OSError` or `ValueError`.
    """
    connection = _build_connection(endpoint)
    connection.timeout = timeout_s
    vars(connection)["_new_conn"] = lambda: sock  # urllib3 has no public way to use a socket that is connected already
    try:
        connection.connect()
    except BaseException as error:  # also an interrupt; raised again
        connection.close()
        if isinstance(error, HTTPError | http.client.HTTPException):
            raise _to_os_error(error) from error
        raise
    return connection.sock


def decompress(body: bytes, encoding: str) -> bytes:
    """Return the content of a body, given its `Content-Encoding`. Raises `OSError`."""
    try:
        return urllib3.HTTPResponse(io.BytesIO(body), {"content-encoding": encoding}).data
    except HTTPError as error:
        raise _to_os_error(error) from error


class _ContextFromBeforeGevent:
    """Stands in for an SSL context that was created before gevent patched the module `ssl`.

    urllib3 cannot use such a context: setting its `verify_mode` recurses without end, and its sockets block all
    greenlets. This object takes the assignments instead, and runs TLS over a patched socket.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def wrap_socket(self, sock: socket.socket, server_hostname: str | None) -> SSLTransport:
        return SSLTransport(sock, self._context, server_hostname)


def _build_connection(endpoint: Endpoint) -> HTTPSConnection:
    """Return a connection to the node or its proxy, which is not open yet."""
    node = endpoint.base
    proxy = endpoint.proxy
    peer = proxy or node
    context: Any = endpoint.ssl_context
    if not isinstance(context, ssl.SSLContext):  # gevent has replaced the class
        context = _ContextFromBeforeGevent(context)
    # None lets urllib3 check the host name as usual, and False turns that check off.
    assert_hostname: Any = None if context.check_hostname else False
    options = {"ssl_context": context, "assert_hostname": assert_hostname}
    if proxy is None or endpoint.is_forwarded:
        return HTTPSConnection(peer.host, peer.port, **options)

    # HTTPS through a proxy needs a tunnel (CONNECT).
    config = ProxyConfig(
        context, use_forwarding_for_https=False, assert_hostname=assert_hostname, assert_fingerprint=None
    )
    connection = HTTPSConnection(peer.host, peer.port, proxy=parse_url(proxy.origin), proxy_config=config, **options)
    connection.set_tunnel(parse_url(node.origin).host or "", node.port, proxy.proxy_headers(), proxy.scheme)
    return connection


def _to_os_error(error: Exception) -> OSError:
    """Return an error with the message of the error that urllib3 has wrapped, if there is any."""
    wraps_error = error.args and isinstance(error.args[-1], Exception)
    cause = error.args[-1] if wraps_error else (error.__cause__ or error)
    return cause if isinstance(cause, TimeoutError) else ConnectionError(str(cause) or type(cause).__name__)
