"""A real NGINX with the rendered configuration, and a client that sends exactly the bytes it is given."""

import json
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPMessage, HTTPResponse
from typing import Any, NamedTuple

from deploy.nginx.configuration import render
from deploy.nginx.proxy import Proxy
from deploy.servers import NginxProxy
from deploy.servers.ports import HOST, free_port
from tests.support.fixtures import required


@contextmanager
def running_proxy(*nodes: str, **settings: Any) -> Iterator[NginxProxy]:
    """Run an NGINX in front of the nodes at these addresses; `settings` are those of `Proxy`."""
    port = free_port()
    settings |= {"access_log": "access.log", "maintenance_file": "maintenance"}
    configuration = render(Proxy(nodes=nodes, listen=(f"{HOST}:{port}",), **settings))
    with required(lambda: NginxProxy(configuration, port=port)) as proxy:
        yield proxy


class Response(NamedTuple):
    """A response to a request."""

    status: int
    headers: HTTPMessage
    body: bytes

    @property
    def problem(self) -> str:
        """The type of the problem document in the body."""
        assert self.headers["content-type"] == "application/problem+json", (self.status, self.body)
        document = json.loads(self.body)
        assert document["status"] == self.status
        return str(document["type"]).removeprefix("/problems/")


def request_head(line: bytes, *headers: bytes) -> bytes:
    """Return the head of a request."""
    return b"\r\n".join((line, b"Host: kv.example.com", *headers, b"", b""))


def send_raw(port: int, request: bytes) -> Response:
    """Send a request and return the response."""
    with socket.create_connection((HOST, port), timeout=60) as connection:
        connection.sendall(request)
        response = HTTPResponse(connection, method=request.partition(b" ")[0].decode("latin-1"))
        response.begin()
        return Response(response.status, response.headers, response.read())
