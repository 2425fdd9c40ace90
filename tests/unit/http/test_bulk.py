"""The bulk path gives the answers of the handlers, and no request suffers from the others of its group."""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any, NamedTuple
from unittest.mock import patch
from urllib.parse import quote

import hypothesis
import pytest
from hypothesis import strategies as st

from kvcore.auth.tokens import digest_of
from kvcore.http.bulk import BulkPath
from kvcore.http.server.protocol import HttpProtocol
from kvcore.http.server.run import NodeServer
from kvcore.logs import LineHandler
from kvcore.model import Entry, Version, version_at
from kvcore.node.runtime import Node
from kvcore.slots import Lease
from tests.unit.core.fakes import EPOCH_MS, FakeCache, FakeStore, loop_ms
from tests.unit.core.given_plugins import FakePlugin, fake_plugins
from tests.unit.core.virtual_time import VirtualTimeLoop
from tests.unit.http.nodes import application
from tests.unit.http.wire import CLOSE, Stage, Wire

TOKENS = json.dumps(
    [
        {"name": name, "sha256": digest_of(name).hex(), "scopes": scopes, "prefixes": [prefix]}
        for name, scopes, prefix in (
            ("all", ["read", "write"], ""),
            ("read", ["read"], ""),
            ("a", ["read", "write"], "a"),
        )
    ]
)
OLD = version_at(EPOCH_MS - 5000)
HOST, TOKEN = "Host: localhost", "Authorization: Bearer all"
TRACEPARENT = f"00-{'a1' * 16}-{'b2' * 8}-01"


class Server(NamedTuple):
    """A node on fakes, behind the HTTP protocol."""

    node: Node
    stage: Stage
    cache: FakeCache
    store: FakeStore

    def send(self, *requests: bytes) -> list[Wire]:
        """Send each request on a new connection, all in one turn of the event loop."""
        return [self.stage.connect(one)[1] for one in requests]

    async def idle(self) -> None:
        """Wait until no request is being served."""
        while self.stage.connections.tasks:
            await asyncio.gather(*self.stage.connections.tasks, asyncio.sleep(0))

    async def statuses(self, *requests: bytes) -> list[int]:
        """Send requests together, and return the status of each."""
        wires = self.send(*requests)
        await self.idle()
        assert [len(wire.writes) for wire in wires] == [1] * len(wires)
        return [int(wire.written.split()[1]) for wire in wires]


@asynccontextmanager
async def serving(*, bulk: bool = True, **settings: str) -> AsyncIterator[Server]:
    """Yield a server. At the end, nothing may count as in progress."""
    plugin = FakePlugin()
    async with application(plugin, **settings) as (node, app):
        stage = Stage(app=app, connections=1000, buffered_bytes=1 << 28)
        if bulk:
            stage.connections.bulk = BulkPath(app, node.service, stage.connections.tasks)
        server = Server(node, stage, plugin.opened["FakeCache"], plugin.opened["FakeStore"])
        await stage.run()  # the first purge would use up a planned fault
        yield server
        await server.idle()
        assert (app.in_progress, stage.connections.held) == (0, 0)


def request(
    line: str, body: bytes | None = None, fields: tuple[str, ...] = (HOST, TOKEN), version: str = "1.1"
) -> bytes:
    """Return a request. `line` has the method and the target."""
    length = () if body is None else (f"Content-Length: {len(body)}",)
    return "\r\n".join((f"{line} HTTP/{version}", *fields, *length, "", "")).encode() + (body or b"")


# --- both paths -------------------------------------------------------------------------------------------------------

OWN = "OWN"
"""Is replaced by the number of the connection, since requests of different connections have no order."""
ODD_KEYS = [
    "b",
    "%",
    "%zz",
    "%ff",
    "%00",
    "a+b",
    "a%2Fb",
    "a//",
    "a&b",
    "a?",
    "a#b",
    "a=b",
    "%C3%A4",
    "ä",
    "k" * 70_000,
]
ODD_QUERIES = [
    "ack=stored",
    "ack=accepted",
    "ack=no",
    "ttl=60",
    "ttl=0",
    "ttl=9&ack=stored",
    "wait=1",
    "x",
    "&",
    "key=a",
]
ODD_VALUES = [b"", b"{", b"\xff", b'{"a":1,"a":2}', b"1e999", b"[" * 70 + b"]" * 70, b'"poison"', b'1,"ttl":60']
ODD_VALUES += [b'"%s"' % (b"x" * size) for size in (5000, 32_765, 32_766, 32_767, 70_000, 90_000)]
ODD_FIELDS = [
    *(
        HOST,
        TOKEN,
        "Cache-Control: no-cache",
        "If-None-Match: *",
        "If-Match: *",
        "Idempotency-Key: a",
        "Accept: text/html",
    ),
    *("If-Modified-Since: x", "If-Unmodified-Since: x", "Content-Encoding: gzip", "Content-Range: bytes 0-1/2"),
    *("Content-Type: application/json; charset=utf-8", "CONTENT-TYPE: text/plain ", "Content-Type: none"),
    *("X-Request-Id: mine", "X-Request-Id: not valid", f"traceparent: {TRACEPARENT}", "traceparent: x", "X-Empty:"),
    *(
        "Connection: close",
        "Connection: keep-alive",
        "Connection: Upgrade\r\nUpgrade: h2c",
        "X-Forwarded-For: 10.0.0.1",
    ),
    *("Expect: 100-continue", "Transfer-Encoding: chunked", "Content-Length: 0", "Not a field"),
]
SETTINGS = [{}, {"auth__tokens": TOKENS}, {"auth__tokens": TOKENS, "queue__backend": "fake", "worker__in_node": "true"}]


def mostly(usual: Any, others: list[Any]) -> st.SearchStrategy[Any]:
    """Choose the usual value in four of five cases, so that many requests are plain."""
    return st.sampled_from([usual] * 4 * len(others) + others)


@st.composite
def requests(draw: st.DrawFn) -> bytes:
    """Return a request for one key."""
    method = draw(mostly(draw(st.sampled_from(["GET", "PUT"])), ["DELETE", "HEAD", "POST"]))
    key = draw(mostly("a", [*ODD_KEYS, quote(draw(st.text(max_size=3)))]))
    key = draw(mostly(key[:1] + OWN + key[1:] if key[:1] == "a" else OWN + key, [""]))
    query = [draw(mostly("", ODD_QUERIES))]
    body = draw(mostly(b'"v"', ODD_VALUES)) if method == "PUT" else draw(mostly(None, [b"", b"x"]))
    path = draw(st.sampled_from(["/kv", f"/kv/{key}"]))
    if path == "/kv" and method == "PUT":
        body = b'{"data":{"key":"%s","value":%s}}' % (key.encode(), body)
    elif path == "/kv":
        query.insert(0, f"key={key}")
    fields = (
        draw(mostly(HOST, ["host: 127.0.0.1:80", "Host: example.com", ""])),
        draw(mostly(TOKEN, ["", *(f"Authorization: Bearer {token}" for token in ("read", "a", "wrong"))])),
        *draw(st.lists(st.sampled_from(ODD_FIELDS), max_size=2)),
    )
    target = f"{path}?{'&'.join(filter(None, query))}".removesuffix("?")
    return request(f"{method} {target}", body, tuple(filter(None, fields)), draw(mostly("1.1", ["1.1", "1.0"])))


class Script(NamedTuple):
    """What a client sends, in how many parts, and how it ends: it waits, closes its sending side, or disappears."""

    requests: list[bytes]
    parts: int
    end: str


SCRIPTS = st.builds(
    Script, st.lists(requests(), min_size=1, max_size=6), st.integers(1, 9), mostly("waits", ["eof", "lost"])
)
VARYING = re.compile(rb"[0-9a-f]{24,48}|\b[0-9a-f]{8}-[0-9a-f]+|(?<=\ndate: )[^\r]+")


async def played(scripts: list[Script], settings: dict[str, str], *, store_fails: bool, bulk: bool) -> list[Any]:
    """Return what the clients that stay get, without versions, generated ids and the date, and what the store has of them."""
    async with serving(bulk=bulk, limits__max_value_bytes="80000", store__failures="1000", **settings) as server:
        if "queue__backend" not in settings:  # a worker would race with the next request
            server.store.poison.add(b'"poison"')
            server.store.faults.always = "before" if store_fails else None
        connections = [server.stage.connect() for _ in scripts]
        for number, (script, (protocol, _)) in enumerate(zip(scripts, connections, strict=True)):
            sent = b"".join(script.requests).replace(OWN.encode(), b"~%d~" % number)
            size = min(len(sent) // script.parts + 1, 100_000)
            for start in range(0, len(sent), size):
                protocol.data_received(sent[start : start + size])
                if script.parts % 3 == 0:
                    protocol.check(server.stage.clock.now_s)  # gives an incomplete upload to the handlers
            if script.end == "eof":
                protocol.eof_received()
            elif script.end == "lost":
                for _ in range(script.parts - 1):
                    await asyncio.sleep(0)  # its first request gets further with each turn
                protocol.connection_lost(None)
        await asyncio.sleep(10)  # virtual time: longer than all deadlines
        seen: list[Any] = []
        for number, (script, (protocol, wire)) in enumerate(zip(scripts, connections, strict=True)):
            if script.end != "lost":
                stored = {
                    key: (one.value, one.media_type)
                    for key, one in server.store.entries.items()
                    if f"~{number}~" in key
                }
                seen += [*VARYING.sub(b"*", wire.written).split(b"\r\n"), wire.is_half_closed, stored]
                protocol.connection_lost(None)
        return seen


async def without_thread(function: Callable[[bytes], Any], body: bytes) -> Any:
    """Replace `asyncio.to_thread`, which virtual time cannot wait for."""
    return function(body)


@pytest.mark.parametrize("examples", [25, pytest.param(250, marks=[pytest.mark.slow, pytest.mark.timeout(1200)])])
def test_both_paths_give_the_same_answers(examples: int) -> None:
    """Byte for byte, for random pipelined requests on several connections, of which some are lost on the way."""

    @hypothesis.settings(max_examples=examples, phases=[hypothesis.Phase.generate])  # shrinking would take minutes
    @hypothesis.given(st.lists(SCRIPTS, min_size=4, max_size=8), st.sampled_from(SETTINGS), mostly(False, [True]))
    def compare(scripts: list[Script], settings: dict[str, str], store_fails: bool) -> None:
        seen = []
        for bulk in (False, True):
            with patch("asyncio.to_thread", without_thread), asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
                seen.append(runner.run(played(scripts, settings, store_fails=store_fails, bulk=bulk)))
        assert seen[0] == seen[1]

    compare()


@pytest.mark.parametrize("line", ["GET /kv/OWN", "PUT /kv/OWN"])
async def test_no_header_field_is_overlooked(line: str) -> None:
    """Each one has the same effect on both paths. Random requests could miss one."""
    body = b"2" if line.startswith("PUT") else None
    sent = [[request("PUT /kv/OWN", b"1"), request(line, body, (HOST, TOKEN, field))] for field in ODD_FIELDS]
    scripts = [Script(one, 1, "waits") for one in sent]
    handled, in_bulk = [await played(scripts, SETTINGS[1], store_fails=False, bulk=bulk) for bulk in (False, True)]
    assert [one for one in handled if "last-modified" not in str(one)] == [
        one for one in in_bulk if "last-modified" not in str(one)
    ]


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture) -> Iterator[list[dict[str, Any]]]:
    """Yield a list that receives the lines of the log."""
    seen: list[dict[str, Any]] = []
    handler = LineHandler(2, is_json=True)
    caplog.set_level(logging.INFO, "kvcore")
    with patch.object(caplog.handler, "emit", lambda record: seen.append(json.loads(handler.format(record)))):
        yield seen


async def test_both_paths_count_and_log_alike(lines: list[dict[str, Any]]) -> None:
    """The fields that NGINX adds reach the log and the mutation."""
    fields = (HOST, "X-Request-Id: mine", f"traceparent: {TRACEPARENT}")
    sent = request("PUT /kv/a", b"1", (*fields, TOKEN)) + request("GET /kv?key=a", None, (*fields, TOKEN))
    seen = []
    for bulk in (False, True):
        async with serving(bulk=bulk, auth__tokens=TOKENS, log__requests="true") as server:
            server.send(sent + request("GET /kv/a", None, fields))
            await server.idle()
            samples = [one for family in server.node.metrics.registry.collect() for one in family.samples]
        counts = [one for one in samples if re.fullmatch("kvcore_.*_(count|total)", one.name)]
        logged = [line | {"time": 0, "duration_ms": 0, "version": 0} for line in lines]
        assert [line["trace_id"] for line in logged] == ["a1" * 16] * 4
        seen.append((counts, logged))
        lines.clear()
    assert seen[0] == seen[1]


# --- groups -----------------------------------------------------------------------------------------------------------


async def test_requests_that_arrive_together_need_one_task() -> None:
    """This includes those from NGINX, and writes to the same key, of which the last one stays."""
    async with serving(auth__tokens=TOKENS) as server:
        fields = (HOST, TOKEN, f"traceparent: {TRACEPARENT}", "X-Forwarded-For: 10.0.0.1")
        wires = server.send(*(request("PUT /kv/a", b"%d" % n, (*fields, f"X-Request-Id: {n}")) for n in range(50)))
        assert len(server.stage.connections.tasks) == 1
        await server.idle()
        assert len({json.loads(wire.written.split()[-1])["data"]["version"] for wire in wires}) == 50
        assert (server.store.faults.calls["apply"], server.store.entries["a"].value) == (1, b"49")


async def test_each_request_needs_its_own_token() -> None:
    """A valid token does not let in the requests that arrive with it."""
    async with serving(auth__tokens=TOKENS) as server:
        sent = [("b", "all"), ("b", "wrong"), ("b", "read"), ("a+", "a"), ("b", "a")]
        heads = [(key, (HOST, f"Authorization: Bearer {token}")) for key, token in sent]
        puts = [request(f"PUT /kv/{key}", b"1", fields) for key, fields in heads]
        puts += [request("PUT /kv", b'{"data":{"key":"%s","value":1}}' % key.encode(), fields) for key, fields in heads]
        assert await server.statuses(*puts) == [200, 401, 403, 200, 403] * 2
        gets = [request(f"GET /kv/{key}", None, fields) for key, fields in heads]
        assert await server.statuses(*gets) == [200, 401, 200, 200, 403]


@pytest.mark.parametrize(
    ("limit", "status"), [("concurrent_requests", 503), ("address_burst", 429), ("token_burst", 429)]
)
async def test_limits_count_each_request_of_a_group(limit: str, status: int) -> None:
    """Only those beyond the limit are refused."""
    settings: dict[str, Any] = {f"limits__{limit.replace('burst', 'rate_per_s')}": "0.001", f"limits__{limit}": "3"}
    async with serving(auth__tokens=TOKENS, **settings) as server:
        assert Counter(await server.statuses(*[request("GET /kv/a")] * 5)) == {404: 3, status: 2}


@pytest.mark.parametrize("size", [1, 70_000])
async def test_a_cached_key_does_not_wait_for_the_store(size: int) -> None:
    """The other read of its group gets 503 at the deadline."""
    async with serving() as server:
        server.cache.slots["cached"] = (Entry(OLD, bytes(size)), 2 * EPOCH_MS)
        server.store.faults.always = "hang"
        missing, cached = server.send(request("GET /kv/missing"), request("GET /kv/cached"))
        await asyncio.sleep(0.001)  # virtual time: all tasks wait
        assert (cached.answers(200), missing.written) == (1, b"")
        await server.idle()
        assert missing.answers(503) == 1


async def test_reads_are_answered_part_by_part() -> None:
    """A store returns large values in parts. The first reader does not wait for the last part."""
    async with serving() as server:
        server.store.gets_at_once = 1
        server.store.faults.planned += (None, "hang")
        first, second = server.send(request("GET /kv/a"), request("GET /kv/b"))
        await asyncio.sleep(0.001)  # virtual time: all tasks wait
        assert (first.answers(404), second.written) == (1, b"")


async def test_a_read_does_not_wait_for_the_lease_on_another_key() -> None:
    """Only the reader of that key waits for the holder."""
    async with serving() as server:
        server.cache.slots["leased"] = (Lease("of another node"), 2 * EPOCH_MS)
        leased, other = server.send(request("GET /kv/leased"), request("GET /kv/other"))
        await asyncio.sleep(0.001)  # virtual time: all tasks wait
        assert (other.answers(404), leased.written) == (1, b"")


async def test_a_key_that_is_read_twice_gets_one_answer_for_each_request() -> None:
    """A second answer would be taken for that of the next request. Here the cache fails between two parts of a group."""
    async with serving(cache__batch="1", cache__in_flight="1") as server:
        await server.statuses(request("PUT /kv/a", b"1"))
        server.cache.faults.planned += (None, None, "before")
        assert await server.statuses(*(request(f"GET /kv/{key}") for key in "aba")) == [200, 404, 200]


async def test_a_bad_entry_harms_no_other_request() -> None:
    """Another program, or a node with a wrong clock, may have written it."""
    async with serving() as server:
        server.store.entries["date"] = Entry(OLD, b"1", expires_at_ms=1 << 62)
        server.store.entries["type"] = Entry(OLD, b"1", "a/b\r\nset-cookie: x")
        server.store.entries["future"] = Entry(version_at(2 * EPOCH_MS), b"1")
        assert await server.statuses(request("PUT /kv/future", b"2"), request("PUT /kv/a", b"2")) == [503, 200]
        server.store.entries["version"] = Entry(Version(OLD + "\r\nset-cookie: x"), b"1")
        gets = [request(f"GET /kv/{key}") for key in ("date", "type", "version", "a")]
        assert await server.statuses(*gets) == [500, 500, 500, 200]


async def test_a_write_does_not_wait_for_the_second_try_of_another() -> None:
    """The other one has lost against a node whose clock is ahead."""
    async with serving() as server:
        server.store.entries["hot"] = Entry(version_at(loop_ms() + 1000), b"1")
        hot, other = server.send(request("PUT /kv/hot", b"2"), request("PUT /kv/other", b"2"))
        await asyncio.sleep(0.001)  # virtual time: all tasks wait
        assert (hot.answers(200), other.answers(200)) == (0, 1)
        await server.idle()
        assert (hot.answers(200), other.answers(200)) == (1, 1)


async def test_the_server_of_a_node_serves_all_four_forms_in_bulk() -> None:
    """There is one task for each form. The handlers would need one for each request."""
    async with application(FakePlugin()) as (node, _):
        server = NodeServer(node, fake_plugins())
        forms = [
            request("GET /kv?key=a"),
            request("GET /kv/a"),
            request("PUT /kv", b"1"),
            request("PUT /kv/a?ttl=5", b"1"),
        ]
        for sent in forms * 3:
            protocol = HttpProtocol(server.config, server.connections, {})
            protocol.connection_made(Wire())
            protocol.data_received(sent)
        assert len(await asyncio.gather(*server.connections.tasks)) == 4


async def test_a_late_body_is_left_to_the_handlers() -> None:
    """They refuse the request without waiting for the rest, or write all of it."""
    async with serving(auth__tokens=TOKENS) as server:
        protocol, _ = server.stage.connect(request("GET /kv/a") + request("PUT /kv/a", b"123")[:-1])
        await server.idle()
        (refused,) = server.send(request("PUT /kv/a", b"123", (HOST,))[:-1])
        server.stage.wait()
        protocol.data_received(b"3")
        await server.idle()
        assert (refused.answers(401), server.store.entries["a"].value) == (1, b"123")


async def test_a_client_that_reads_no_answers_gets_no_more() -> None:
    """Its requests wait until it reads again."""
    async with serving() as server:
        protocol, wire = server.stage.connect(request("GET /kv/a") * 3)
        protocol.pause_writing()
        await server.idle()
        assert wire.answers(404) == 1
        protocol.resume_writing()
        await server.idle()
        assert wire.answers(404) == 3


async def test_a_node_that_stops_answers_all_requests() -> None:
    """The connection ends with the answer. A write that has to be cancelled has the outcome "unknown"."""
    async with serving() as server:
        server.stage.connections.is_draining = True
        (drained,) = server.send(request("PUT /kv/a", b"1") * 2)
        await server.idle()
        assert (drained.answers(200), CLOSE in drained.written, drained.is_half_closed) == (1, True, True)
        server.store.faults.always = "hang"
        wires = server.send(request("PUT /kv/a", b"1"), request("PUT /kv/b", b"1"))
        await server.stage.run()
        for task in server.stage.connections.tasks:
            task.cancel()
        await server.idle()
        assert [b'"outcome":"unknown"' in wire.written for wire in wires] == [True, True]
