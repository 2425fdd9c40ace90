"""The messages of `Client`, with `http.client` as the reference for responses."""

import gc
import http.client
import io
import weakref
from random import Random
from types import SimpleNamespace

import pytest

from kvcore.client._transport.http11 import Response, format_head
from kvcore.errors import RequestError

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nab"


def parse(pieces, method="GET"):
    remaining = iter(pieces)
    response = Response(method)
    response.read(lambda: next(remaining, b""))
    return response


def generate(rng):
    """Return a method, a valid response to it, and what marks the end of the body."""
    method = rng.choice(["GET", "GET", "PUT", "HEAD"])
    status = rng.choice([200, 200, 201, 204, 304, 404, 503])
    version = rng.choice(["1.1", "1.1", "1.0"])
    framing = rng.choice(["length", "close", *["chunked"] * (version == "1.1")])
    body = rng.choice([b"" if framing != "close" else b"1", OK, b"0\r\n\r\n", rng.randbytes(rng.randrange(1, 60))])

    lines = [f"HTTP/{version} {status} {rng.choice(['OK', 'Not Found', ''])}"]
    others = [
        'ETag: "1"',
        "content-TYPE:text/plain",
        "X-Empty:",
        "Via: a",
        "Via: b",
        "X-Name: \xfc",
        "Connection: close",
    ]
    lines += rng.sample(others, rng.randrange(len(others)))
    if framing == "length":
        lines.append(f"Content-Length: {len(body)}")
    elif framing == "chunked":
        lines.append("Transfer-Encoding: chunked")
        cut = rng.randint(0, len(body))
        chunks = [
            b"%X%s\r\n%s\r\n" % (len(part), rng.choice([b"", b";a=b"]), part)
            for part in (body[:cut], body[cut:])
            if part
        ]
        body = b"".join(chunks) + b"0\r\n" + rng.choice([b"", b'ETag: "trailer"\r\n']) + b"\r\n"

    if method == "HEAD" or status in (204, 304):
        lines = [line for line in lines if method == "HEAD" or "chunked" not in line]
        body = b""
    interim = rng.choice([b"", b"", b"HTTP/1.1 100 Continue\r\nVia: interim\r\n\r\n"])
    return method, interim + "\r\n".join([*lines, "", ""]).encode("latin-1") + body, framing


def describe(response):
    return response.status, response.headers, response.body.getvalue()


@pytest.mark.parametrize("seed", range(4))
def test_generated_responses_in_any_pieces_and_cut_at_every_byte(seed):
    """A cut is an error, except in a body that only the end of the connection ends."""
    rng = Random(seed)
    for _ in range(25):
        method, data, framing = generate(rng)
        reference = http.client.HTTPResponse(
            SimpleNamespace(makefile=lambda _, data=data: io.BytesIO(data)), method=method
        )
        reference.begin()
        headers = {name.lower(): text for name, text in reference.getheaders()}
        expected = reference.status, headers, reference.read()

        assert describe(parse([data], method)) == expected, data
        assert not (parse([data], method).keeps_connection and reference.will_close), data
        for cut in range(1, len(data)):
            assert describe(parse([data[:cut], data[cut:]], method)) == expected, (data, cut)
            if framing != "close" or cut < len(data) - len(expected[2]):
                with pytest.raises(ConnectionError, match="closed before the end"):
                    parse([data[:cut]], method)


def test_chunks_count_more_than_a_length():
    head = b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n"
    assert parse([head + b"2\r\nab\r\n0\r\n\r\n"]).body.getvalue() == b"ab"


def test_an_interim_response_is_skipped():
    response = parse([b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n", OK])
    assert describe(response) == (200, {"content-length": "2"}, b"ab")
    assert response.keeps_connection


@pytest.mark.parametrize("surplus", [OK.replace(b"ab", b"cd"), b"HTTP/1.1 4", b"garbage"])
def test_bytes_after_a_response_end_the_connection(surplus):
    response = parse([OK + surplus])
    assert describe(response) == (200, {"content-length": "2"}, b"ab")
    assert not response.keeps_connection


@pytest.mark.parametrize("start", [b"HTTP/1.1 200 OK\r\nA: ", b"HTTP/1.1 200 "])
def test_a_head_without_an_end_is_refused(start):
    with pytest.raises(ConnectionError, match="head of the response has more than"):
        parse([start, *[b"x" * 65536] * 20])


@pytest.mark.parametrize(
    "data",
    [
        b"-ERR unknown command\r\n",
        b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: h2c\r\nConnection: upgrade\r\n\r\nab",
        b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\nab",
    ],
)
def test_what_is_not_a_response_is_an_error(data):
    with pytest.raises(ConnectionError, match="not valid HTTP"):
        parse([data])


def test_a_body_is_freed_without_the_garbage_collector():
    gc.disable()
    try:
        reference = weakref.ref(parse([OK]))
        assert reference() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("text", ["a\r\nb: c", "a\nb", "a\rb", "ü"])
def test_no_part_of_a_request_can_add_a_line(text):
    for target, headers in ((text, {}), ("/", {text: "a"}), ("/", {"a": text})):
        with pytest.raises(RequestError, match="without line breaks"):
            format_head("GET", target, headers)


@pytest.mark.parametrize("callback", ["on_message_begin", "on_headers_complete", "on_message_complete"])
def test_an_interrupt_in_a_callback_of_the_parser_is_raised(monkeypatch, callback):
    original = getattr(Response, callback)

    def interrupt(response):
        original(response)
        raise KeyboardInterrupt

    monkeypatch.setattr(Response, callback, interrupt)
    with pytest.raises(KeyboardInterrupt):
        parse([OK])
