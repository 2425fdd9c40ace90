"""An HTTP proxy in front of a real node, with which a test can lose, hold back or change single responses."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx

from deploy.servers.ports import HOST

Forward = Callable[[], httpx.Response]
"""Sends the request to the node, and returns its response."""
Interceptor = Callable[[httpx.Request, Forward], httpx.Response | None]
"""Returns the response for the client, or None to close the connection without a response. It runs in a thread."""

_HOP_HEADERS = ("connection", "content-encoding", "content-length", "transfer-encoding")


@contextmanager
def intercepting_proxy(node_url: str, intercept: Interceptor) -> Iterator[str]:
    """Run a proxy for a block, and yield its URL."""

    class Handler(BaseHTTPRequestHandler):
        def relay(self) -> None:
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            headers = [(name, text) for name, text in self.headers.items() if name.lower() != "host"]
            request = httpx.Request(self.command, node_url + self.path, headers=headers, content=body)
            with (
                suppress(OSError, httpx.TransportError),  # a long poll can outlast the test
                httpx.Client(verify=False, trust_env=False) as node,  # noqa: S501 - no TLS, so load no certificates
            ):
                if (response := intercept(request, lambda: node.send(request))) is not None:
                    self.send_response_only(response.status_code)
                    for name, text in response.headers.items():
                        if name not in _HOP_HEADERS or (self.command, name) == ("HEAD", "content-length"):
                            self.send_header(name, text)
                    self.end_headers()
                    self.wfile.write(response.content)

        do_GET = do_HEAD = do_PUT = do_POST = do_PATCH = do_DELETE = relay  # noqa: N815 - the names of http.server

    with ThreadingHTTPServer((HOST, 0), Handler) as server:
        server.socket.listen(128)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://{HOST}:{server.server_port}"
        finally:
            server.shutdown()


def hide_changes(request: httpx.Request, forward: Forward) -> httpx.Response:
    """Remove all changes from the polls of a near cache, so that only the client's own calls can drop an entry."""
    response = forward()
    if request.url.path == "/changes" and request.headers.get("cache-control") == "no-cache" and response.is_success:
        return httpx.Response(200, json=response.json() | {"data": []})
    return response
