"""Both Python clients read what a proxy may make of a response, and neither takes a cut response for a value."""

import asyncio
import gzip
import re
import socket
import socketserver
import threading
import zlib
from contextlib import contextmanager

import pytest

from deploy.servers.ports import HOST
from kvcore.client import AsyncClient, Client, Retries
from kvcore.errors import UnavailableError

ONCE = Retries(tries=1)


@contextmanager
def rewriting_proxy(node, rewrite):
    """Yield the URL of a proxy that sends `rewrite(head, body)` of each response, and then closes the connection."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection((HOST, node.port)) as far, far.makefile("rb") as file:
                far.sendall(self.request.recv(65536).replace(b"\r\n", b"\r\nConnection: close\r\n", 1))
                head, _, body = file.read().partition(b"\r\n\r\n")
            self.request.sendall(rewrite(head + b"\r\n", body))

    with socketserver.TCPServer((HOST, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://{HOST}:{server.server_address[1]}"
        finally:
            server.shutdown()


@pytest.fixture(params=["Client", "AsyncClient"])
def read(request, embedded, key):
    """Provide a function that stores a value, and reads it through a proxy."""

    async def read_async(url):
        async with AsyncClient(url, retries=ONCE) as client:
            return await client.get(key)

    def store_and_read(data, rewrite):
        with Client(embedded.url) as direct, rewriting_proxy(embedded, rewrite) as url:
            direct.put(key, data, media_type="text/plain", ttl_s=600)
            with Client(url, retries=ONCE) as client:
                value = client.get(key) if request.param == "Client" else asyncio.run(read_async(url))
            assert value == direct.get(key)

    return store_and_read


def without(head, *names):
    return re.sub(rb"(?im)^(%s):.*\n" % b"|".join(names), b"", head)


def reframe(head, fields=b""):
    return without(head, b"content-length") + fields + b"\r\n"


def pad(head, padding):
    status, _, fields = head.partition(b"\r\n")
    return status + b"\r\n" + fields.replace(b"\r\n", padding + b"\r\n")


def chunk(body):
    return b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)


VALID = {
    "spaces after values": lambda head, body: pad(head, b" ") + b"\r\n" + body,
    "tabs around values": lambda head, body: pad(head, b"\t").replace(b": ", b":\t ") + b"\r\n" + body,
    "padded chunks": lambda head, body: reframe(head, b"Transfer-Encoding: Chunked \r\n") + chunk(body),
    "padded gzip": lambda head, body: reframe(head, b"Content-Encoding: gzip \r\n") + gzip.compress(body),
    "identity": lambda head, body: head + b"Content-Encoding: identity\r\n\r\n" + body,
    "folded lines": lambda head, body: head.replace(b"etag: ", b"etag:\r\n ") + b"A: b\r\n\tc\r\n\r\n" + body,
    "bare line feeds": lambda head, body: head.replace(b"\r\n", b"\n") + b"\n" + body,
    "no reason": lambda head, body: head.replace(b"200 OK", b"200") + b"\r\n" + body,
    "no length": lambda head, body: reframe(head) + body,
    "HTTP/1.0": lambda head, body: reframe(head.replace(b"HTTP/1.1", b"HTTP/1.0")) + body,
    "only known headers": lambda head, body: without(head, b"value-size") + b"\r\n" + body,
}
CUT = {
    "in the body": lambda head, body: reframe(head) + body[:3],
    "after the head": lambda head, _: reframe(head),
    "behind a second proxy": lambda head, body: reframe(head, b"Transfer-Encoding: chunked\r\n") + chunk(body[:3]),
    "in gzip": lambda head, body: reframe(head, b"Content-Encoding: gzip\r\n") + gzip.compress(body, 0)[:-11],
    "in deflate": lambda head, body: reframe(head, b"Content-Encoding: deflate\r\n") + zlib.compress(body, 0)[:-7],
    "without any size": lambda head, body: reframe(without(head, b"value-size")) + body[:3],
}


@pytest.mark.parametrize("form", VALID)
def test_a_valid_response_gives_the_value(read, form):
    read(b"123456", VALID[form])


def test_an_empty_value_needs_no_length(read):
    read(b"", VALID["no length"])


@pytest.mark.parametrize("cut", CUT)
def test_a_cut_response_gives_no_value(read, cut):
    with pytest.raises(UnavailableError):
        read(b"123456", CUT[cut])


def test_an_error_of_the_connection_keeps_its_cause(embedded, key):
    with rewriting_proxy(embedded, lambda *_: b"-ERR no HTTP\r\n") as url, Client(url, retries=ONCE) as client:
        with pytest.raises(UnavailableError) as invalid:
            client.get(key)
        assert "HttpParser" in type(invalid.value.__cause__.__cause__).__name__

    with Client(url, retries=ONCE) as client:
        for call in (client.get, client.increment, client.head, lambda key: client.update(key, str)):
            with pytest.raises(UnavailableError) as refused:
                call(key)
            assert isinstance(refused.value.__cause__, ConnectionRefusedError)
