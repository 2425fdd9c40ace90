"""The fast path gives the responses of the handlers, and no request suffers from the others of its group."""

import asyncio
import json
import logging
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from typing import Any, NamedTuple
from unittest.mock import AsyncMock, Mock, patch
from urllib.parse import quote

import hypothesis
import msgspec
import pytest
from hypothesis import strategies as st

from kvcore.backends.slots import Lease
from kvcore.backends.tracer import TracerFactory
from kvcore.errors import OverloadedError
from kvcore.hookspecs import hookimpl
from kvcore.http.server.fast_path import FastPath
from kvcore.http.server.protocol import HttpProtocol
from kvcore.http.server.run import NodeServer
from kvcore.model import Entry, Version, version_at
from kvcore.node.cache.invalidator import Invalidator
from kvcore.node.instance import Node
from kvcore.node.logs import LineHandler
from kvcore.node.tuning import TUNING, TierTuning, Tuning
from tests.support.fake_plugins import FakePlugin, fake_plugins
from tests.support.fakes import EPOCH_MS, FakeCache, FakeStore, loop_ms
from tests.support.tokens import hash_token
from tests.support.virtual_time import VirtualTimeLoop
from tests.unit.http.nodes import open_app
from tests.unit.http.protocol_harness import CLOSE, FakeTransport, ProtocolHarness

TOKENS = json.dumps(
    [
        {"name": name, "sha256": hash_token(name).hex(), "scopes": scopes, "prefixes": [prefix]}
        for name, scopes, prefix in (
            ("all", ["read", "write"], ""),
            ("read", ["read"], ""),
            ("write", ["write"], ""),
            ("a", ["read", "write"], "a"),
        )
    ]
)
OLD, NEWER, FUTURE = version_at(EPOCH_MS - 5000), version_at(EPOCH_MS - 1000), version_at(2 * EPOCH_MS)
HOST, TOKEN = "Host: localhost", "Authorization: Bearer all"
JSON_TYPE = "Content-Type: application/json"
NO_CACHE = "Cache-Control: no-cache"
TRACEPARENT = f"00-{'a1' * 16}-{'b2' * 8}-01"


class Server(NamedTuple):
    """A node on fakes, behind the HTTP protocol."""

    node: Node
    harness: ProtocolHarness
    cache: FakeCache
    store: FakeStore

    def send(self, *requests: bytes) -> list[FakeTransport]:
        """Send each request on a new connection, all in one iteration of the event loop."""
        return [self.harness.connect(payload)[1] for payload in requests]

    async def wait_until_idle(self) -> None:
        """Wait until no request is being served."""
        while self.harness.connections.tasks:
            await asyncio.gather(*self.harness.connections.tasks, asyncio.sleep(0))

    async def statuses(self, *requests: bytes) -> list[int]:
        """Send requests together, and return the status of each."""
        transports = self.send(*requests)
        await self.wait_until_idle()
        assert [len(transport.writes) for transport in transports] == [1] * len(transports)
        return [int(transport.written.split()[1]) for transport in transports]


class TracerPlugin(FakePlugin):
    """The fakes, and a tracer."""

    def __init__(self, tracer: Any) -> None:
        super().__init__()
        self._tracer = tracer

    @hookimpl
    def kvcore_tracers(self) -> list[TracerFactory]:
        settings = msgspec.defstruct("Settings", [], frozen=True, forbid_unknown_fields=True, kw_only=True)
        return [TracerFactory(name="fake", settings=settings, open=lambda *_: nullcontext(self._tracer))]


@asynccontextmanager
async def open_server(
    *, fast_path: bool = True, in_process: bool = False, tracer: Any = None, tuning: Tuning = TUNING, **settings: str
) -> AsyncIterator[Server]:
    """Yield a server.

    With `in_process`, its cache is inside the process. At the end, nothing may count as in progress.
    """
    plugin = FakePlugin() if tracer is None else TracerPlugin(tracer)
    settings |= {} if tracer is None else {"tracing__exporter": "fake"}
    async with AsyncExitStack() as stack:
        stack.enter_context(patch.object(FakeCache, "in_process", in_process))
        node, app = await stack.enter_async_context(open_app(plugin, tuning=tuning, **settings))
        harness = ProtocolHarness(app=app, connections=1000, memory=node.memory)
        if fast_path:
            harness.connections.fast_path = FastPath(app, node, harness.connections.tasks)
        server = Server(node, harness, plugin.opened["FakeCache"], plugin.opened["FakeStore"])
        await harness.run()  # the first purge would use up a planned fault
        yield server
        await server.wait_until_idle()
        assert app.monitor.in_progress == 0
        assert harness.memory.used_bytes == 0


def fake_tracer(*decisions: bool) -> Mock:
    """Return a tracer that makes these decisions about new traces."""
    tracer = Mock()
    tracer.sample_new_trace.side_effect = decisions
    tracer.begin.return_value.traceparent = TRACEPARENT
    return tracer


def request(
    line: str, body: bytes | None = None, headers: tuple[str, ...] = (HOST, TOKEN), version: str = "1.1"
) -> bytes:
    """Return a request. `line` has the method and the target."""
    length = () if body is None else (f"Content-Length: {len(body)}",)
    return "\r\n".join((f"{line} HTTP/{version}", *headers, *length, "", "")).encode() + (body or b"")


def batch_body(*operations: tuple[str, bytes], atomic: bool = True) -> bytes:
    """Return a batch. Each operation is its key, and what follows `"op":`."""
    parts = b",".join(b'{"key":"%s","op":%s}' % (key.encode(), rest) for key, rest in operations)
    return b'{"atomic":%s,"operations":[%s]}' % (json.dumps(atomic).encode(), parts)


# --- both paths -------------------------------------------------------------------------------------------------------

CONNECTION_PLACEHOLDER = "OWN"
"""Is replaced by the number of the connection, since requests of different connections have no order."""
UNUSUAL_KEYS = [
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
UNUSUAL_QUERIES = [
    "ack=stored",
    "ack=accepted",
    "ack=no",
    "ttl=60",
    "expires_at=2099-01-31T12:00:00.250Z",
    "ttl=0",
    "ttl=9&ack=stored",
    "wait=1",
    "x",
    "&",
    "key=a",
    f"min_version={OLD}",
    f"min_version={OLD}&wait=0",
    f"wait=20&min_version={NEWER}",
    f"min_version={FUTURE}",
    f"min_version={OLD[:-1]}",
    f"min_version={OLD}&min_version={OLD}",
    f"min_version={OLD}&ack=stored&ttl=9",
    f"min_version={OLD}&wait=10001",
    f"min_version={OLD}&",
    f"min%5Fversion={NEWER}",
    f"min_version={version_at(EPOCH_MS - 9000)}{FUTURE}",
    f"min_version={'0' * 24}",
]
UNUSUAL_VALUES = [b"", b"{", b"\xff", b'{"a":1,"a":2}', b"1e999", b"[" * 70 + b"]" * 70, b'"poison"', b'1,"ttl":60']
UNUSUAL_VALUES += [b'"%s"' % (b"x" * size) for size in (5000, 32_765, 32_766, 32_767, 70_000, 90_000)]
UNUSUAL_HEADERS = [
    *(
        HOST,
        TOKEN,
        NO_CACHE,
        "If-None-Match: *",
        "If-Match: *",
        "Idempotency-Key: OWN",
        "Accept: text/html",
    ),
    *(
        f'If-None-Match: "{OLD}"',
        f'If-None-Match: W/"x", W/"{OLD}" ',
        f'If-None-Match: "{NEWER}"',
        f"If-None-Match: {OLD}",
    ),
    *("Cache-Control: max-age=0", "Accept-Encoding: gzip"),
    *(
        "Origin: https://app.example",
        "Origin: https://other.example",
        "Sec-Fetch-Site: none",
        "User-Agent: Mozilla/5.0",
    ),
    *("If-Modified-Since: x", "If-Unmodified-Since: x", "Content-Encoding: gzip", "Content-Range: bytes 0-1/2"),
    *("Range: bytes=1-", "Range: bytes=99-", 'If-Match: "other"'),
    *("Content-Type: application/json; charset=utf-8", "CONTENT-TYPE: text/plain ", "Content-Type: none"),
    *("X-Request-Id: mine", "X-Request-Id: not valid", f"traceparent: {TRACEPARENT}", "traceparent: x", "X-Empty:"),
    *(
        "Connection: close",
        "Connection: keep-alive",
        "Connection: Upgrade\r\nUpgrade: h2c",
        "X-Forwarded-For: 10.0.0.1",
    ),
    *("Expect: 100-continue", "Transfer-Encoding: chunked", "Content-Length: 0", "Not a header"),
]
CONDITIONS = ["If-Match: *", "If-None-Match: *", f'If-Match: "{OLD}"', f'If-Match: "{FUTURE}"', f'If-Match: W/"{OLD}"']
IDEMPOTENCY_KEYS = ["", "Idempotency-Key: OWN", 'Idempotency-Key: "OWN2"', "Idempotency-Key: not valid"]
UPDATES = [b'"increment":1', b'"increment":1.5', b'"merge":{"a":1}', b'"ttl":null', b'"ttl":60,"increment":2']
OPERATIONS = [b'"get"', b'"delete"', b'"put","value":1', b'"check","if_match":"*"']
OPERATIONS += [b'"patch",' + update for update in UPDATES]
SETTINGS = [{}, {"auth__tokens": TOKENS}, {"auth__tokens": TOKENS, "queue__backend": "fake", "worker__in_node": "true"}]


def biased_choice(usual: Any, others: list[Any]) -> st.SearchStrategy[Any]:
    """Choose the usual value in four of five cases, so that many requests take the fast path."""
    return st.sampled_from([usual] * 4 * len(others) + others)


@st.composite
def requests(draw: st.DrawFn) -> bytes:
    """Return a request for one key."""
    method = draw(biased_choice(draw(st.sampled_from(["GET", "PUT", "DELETE", "PATCH", "POST"])), ["HEAD"]))
    key = draw(biased_choice("a", [*UNUSUAL_KEYS, quote(draw(st.text(max_size=3)))]))
    key = draw(
        biased_choice(
            key[:1] + CONNECTION_PLACEHOLDER + key[1:] if key[:1] == "a" else CONNECTION_PLACEHOLDER + key, [""]
        )
    )
    query = [draw(biased_choice("", UNUSUAL_QUERIES))]
    body = draw(biased_choice(b'"v"', UNUSUAL_VALUES)) if method == "PUT" else draw(biased_choice(None, [b"", b"x"]))
    path = draw(st.sampled_from(["/kv", f"/kv/{key}", "/raw"]))
    if path == "/kv" and method == "PUT":
        body = b'{"data":{"key":"%s","value":%s}}' % (key.encode(), body)
    elif method == "PATCH":
        path = draw(biased_choice("/kv", [path]))
        body = b'{"data":{"key":"%s",%s}}' % (key.encode(), draw(st.sampled_from(UPDATES)))
    elif method == "POST":
        path = draw(biased_choice("/batch", [path]))
        operations = draw(st.lists(st.sampled_from(OPERATIONS), min_size=1, max_size=2))
        body = batch_body(*((key, operation) for operation in operations), atomic=draw(biased_choice(True, [False])))
    elif path in ("/kv", "/raw"):
        query.insert(0, f"key={key}")
    headers = (
        draw(biased_choice(HOST, ["host: 127.0.0.1:80", "Host: example.com", ""])),
        draw(
            biased_choice(TOKEN, ["", *(f"Authorization: Bearer {token}" for token in ("read", "write", "a", "wrong"))])
        ),
        draw(biased_choice(JSON_TYPE, [""])) if method == "POST" else "",
        *draw(st.lists(st.sampled_from(UNUSUAL_HEADERS), max_size=2)),
    )
    if method in ("PUT", "DELETE", "PATCH") and draw(st.booleans()):
        headers += (draw(st.sampled_from(CONDITIONS)), draw(st.sampled_from(IDEMPOTENCY_KEYS)))
    target = f"{path}?{'&'.join(filter(None, query))}".removesuffix("?")
    return request(f"{method} {target}", body, tuple(filter(None, headers)), draw(biased_choice("1.1", ["1.1", "1.0"])))


class Script(NamedTuple):
    """What a client sends, in how many parts, and how it ends: it waits, closes its sending side, or disappears."""

    requests: list[bytes]
    parts: int
    end: str


SCRIPTS = st.builds(
    Script, st.lists(requests(), min_size=1, max_size=6), st.integers(1, 9), biased_choice("waits", ["eof", "lost"])
)
VOLATILE_PARTS = re.compile(rb"[0-9a-f]{24,48}|\b[0-9a-f]{8}-[0-9a-f]+|(?<=\ndate: )[^\r]+")


async def deliver(protocol, data):
    """Wait for input that the node postpones, because a real transport would not let the next part overtake it."""
    protocol.data_received(data)
    while protocol.flow._is_held:
        await asyncio.sleep(0)


async def run_scripts(
    scripts: list[Script], settings: dict[str, str], *, store_fails: bool, fast_path: bool, in_process: bool = False
) -> list[Any]:
    """Return what the remaining clients get, without versions, generated ids and dates, and what the store has."""
    async with open_server(
        fast_path=fast_path,
        in_process=in_process,
        tracer=None,
        http__cors_origins='["https://app.example"]',
        limits__max_value_bytes="80000",
        tuning=Tuning(store=TierTuning(failures=1000)),
        **settings,
    ) as server:
        if "queue__backend" not in settings:  # a worker would race with the next request
            server.store.rejected_values.add(b'"poison"')
            server.store.faults.always = "before" if store_fails else None
        connections = [server.harness.connect() for _ in scripts]
        for number, (script, (protocol, _)) in enumerate(zip(scripts, connections, strict=True)):
            payload = b"".join(script.requests).replace(CONNECTION_PLACEHOLDER.encode(), b"~%d~" % number)
            size = min(len(payload) // script.parts + 1, 100_000)
            for start in range(0, len(payload), size):
                await deliver(protocol, payload[start : start + size])
                if script.parts % 3 == 0:
                    protocol.check(server.harness.clock.now_s)  # gives an incomplete upload to the handlers
            if script.end == "eof":
                protocol.eof_received()
            elif script.end == "lost":
                for _ in range(script.parts - 1):
                    await asyncio.sleep(0)  # its first request gets further with each iteration
                protocol.connection_lost(None)
        await asyncio.sleep(10)  # virtual time: longer than all deadlines
        results: list[Any] = []
        for number, (script, (protocol, transport)) in enumerate(zip(scripts, connections, strict=True)):
            if script.end != "lost":
                stored = {
                    key: (entry.value, entry.media_type)
                    for key, entry in server.store.entries.items()
                    if f"~{number}~" in key
                }
                results += [
                    *VOLATILE_PARTS.sub(b"*", transport.written).split(b"\r\n"),
                    transport.is_half_closed,
                    stored,
                ]
                protocol.connection_lost(None)
        return results


async def run_inline(function: Callable[..., Any], *args: Any) -> Any:
    """Replace `asyncio.to_thread`, which virtual time cannot wait for."""
    return function(*args)


@pytest.mark.parametrize("examples", [4, pytest.param(100, marks=pytest.mark.slow)])
def test_both_paths_give_the_same_responses(examples: int) -> None:
    """Byte for byte, for random pipelined requests on several connections, of which some are lost on the way."""

    @hypothesis.settings(max_examples=examples, phases=[hypothesis.Phase.generate])  # shrinking would take minutes
    @hypothesis.given(
        st.lists(SCRIPTS, min_size=4, max_size=8),
        st.sampled_from(SETTINGS),
        biased_choice(False, [True]),
        st.booleans(),
    )
    def compare(scripts: list[Script], settings: dict[str, str], store_fails: bool, in_process: bool) -> None:
        results = []
        for fast_path in (False, True):
            with patch("asyncio.to_thread", run_inline), asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
                results.append(
                    runner.run(
                        run_scripts(
                            scripts, settings, store_fails=store_fails, fast_path=fast_path, in_process=in_process
                        )
                    )
                )
        assert results[0] == results[1]

    compare()


@pytest.mark.parametrize(
    ("line", "body"),
    [
        ("GET /kv/OWN", None),
        ("PUT /kv/OWN", b"2"),
        ("PUT /kv", b'{"data":{"key":"OWN","value":2}}'),
        ("GET /raw?key=OWN", None),
        ("PUT /raw?key=OWN&ttl=9", b"2"),
        ("DELETE /kv/OWN", None),
        ("DELETE /raw?key=OWN&ttl=9", None),
        ("PATCH /kv", b'{"data":{"key":"OWN","increment":1}}'),
        ("POST /batch", batch_body(("OWN", b'"patch","increment":1'))),
    ],
)
async def test_no_header_is_overlooked(line: str, body: bytes | None) -> None:
    """Each one has the same effect on both paths, also in a retry. Random requests could miss one."""
    headers = (HOST, TOKEN, JSON_TYPE) if line == "POST /batch" else (HOST, TOKEN)
    first = request("PUT /kv/OWN", b"1", (HOST, TOKEN, JSON_TYPE))
    payload = [[first, request(line, body, (*headers, header)) * 2] for header in UNUSUAL_HEADERS]
    scripts = [Script(item, 1, "waits") for item in payload]
    handler_output, fast_path_output = [
        await run_scripts(scripts, SETTINGS[1], store_fails=False, fast_path=fast_path) for fast_path in (False, True)
    ]
    assert [item for item in handler_output if "last-modified" not in str(item)] == [
        item for item in fast_path_output if "last-modified" not in str(item)
    ]


def put_forms(key: str, value: bytes, *headers: str) -> list[bytes]:
    """Return a PUT in each of the three forms."""
    heads = (HOST, TOKEN, JSON_TYPE, *filter(None, headers))
    return [
        request("PUT /kv", b'{"data":{"key":"%s","value":%s}}' % (key.encode(), value), heads),
        request(f"PUT /kv/{key}", value, heads),
        request(f"PUT /raw?key={key}", value, heads),
    ]


@pytest.mark.parametrize("settings", SETTINGS[1:], ids=["direct", "queue"])
def test_both_paths_write_alike_with_every_condition(settings: dict[str, str]) -> None:
    """In each form and with each idempotency key: on a missing and an existing key, retried, and changed."""
    scripts = [
        Script([*start, first, first, changed], 1, "waits")
        for condition in CONDITIONS
        for idempotency_key in IDEMPOTENCY_KEYS
        for start in ([], [request("PUT /kv/OWN?ack=stored", b"0")])
        for first, changed in zip(
            *(put_forms("OWN", value, condition, idempotency_key) for value in (b"1", b"2")), strict=True
        )
    ]
    results = []
    for fast_path in (False, True):
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            results.append(runner.run(run_scripts(scripts, settings, store_fails=False, fast_path=fast_path)))
    assert results[0] == results[1]
    assert set(re.findall(r"HTTP/1.1 (\d+)", str(results[1]))) == {"200", "201", "400", "412", "422"}


DELETE_FORMS = ("DELETE /kv?key=%s", "DELETE /kv/%s", "DELETE /raw?key=%s")


@pytest.mark.parametrize("settings", SETTINGS[1:], ids=["direct", "queue"])
def test_both_paths_delete_alike(settings: dict[str, str]) -> None:
    """With each condition, idempotency key, query and token: on a missing and an existing key, and retried."""
    variants: list[tuple[str, tuple[str, ...]]] = []
    variants += [("", (TOKEN, condition, key)) for condition in CONDITIONS for key in IDEMPOTENCY_KEYS]
    variants += [(query, (TOKEN,)) for query in UNUSUAL_QUERIES[:11]]
    variants += [("", (f"Authorization: Bearer {token}",)) for token in ("read", "write", "a", "wrong")]
    scripts = []
    for number, (query, headers) in enumerate(variants):
        line = DELETE_FORMS[number % 3] % "OWN"
        line += query and ("&" if "?" in line else "?") + query
        delete = request(line, None, (HOST, *filter(None, headers)))
        rest = [delete, delete, request("GET /kv/OWN")]
        scripts += [Script(rest, 1, "waits"), Script([request("PUT /kv/OWN?ack=stored", b"0"), *rest], 1, "waits")]
    results = []
    for fast_path in (False, True):
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner, patch("time.time", return_value=EPOCH_MS / 1000):
            results.append(runner.run(run_scripts(scripts, settings, store_fails=False, fast_path=fast_path)))
    assert results[0] == results[1]
    assert set(re.findall(r"HTTP/1.1 (\d+)", str(results[1]))) >= {"200", "400", "401", "403", "404", "412"}


async def test_both_paths_decode_keys_alike() -> None:
    """In a path and in a query. Random requests could miss one."""
    payload = [
        [
            request(f"PUT {form}OWN{key}", b"1"),
            request(f"GET {form}OWN{key}"),
            request(f"GET /kv?key=OWN{key}"),
            request(f"DELETE {form}OWN{key}"),
        ]
        for form in ("/kv/", "/raw?key=")
        for key in UNUSUAL_KEYS
    ]
    scripts = [Script(item, 1, "waits") for item in payload]
    handler_output, fast_path_output = [
        await run_scripts(scripts, SETTINGS[0], store_fails=False, fast_path=fast_path) for fast_path in (False, True)
    ]
    assert [item for item in handler_output if "last-modified" not in str(item)] == [
        item for item in fast_path_output if "last-modified" not in str(item)
    ]


def fill(server: Server, *keys: str, entry: Entry | None = None) -> None:
    """Give the store and the cache an entry for each key."""
    for key in keys:
        server.store.entries[key] = entry or Entry(OLD, b"1", "application/json")
        server.cache.slots[key] = (server.store.entries[key], 2 * EPOCH_MS)


@pytest.mark.parametrize("in_process", [False, True])
def test_both_paths_read_alike_in_every_state_of_a_key(in_process: bool) -> None:
    """Each query and each header, for keys that are cached, outdated, deleted, large or missing.

    The counts agree too.
    """
    states = ("cached", "outdated", "deleted", "large", "future", "stored", "missing")
    variants = [(query, "X-Empty:") for query in UNUSUAL_QUERIES]
    variants += [("wait=1", header) for header in UNUSUAL_HEADERS if header.startswith(("If-", "Cache-", "Range"))]
    variants += [(f"min_version={OLD}", f'If-None-Match: "{OLD}"')]
    variants += [(f"min_version={version}&wait=20", NO_CACHE) for version in (OLD, NEWER, FUTURE)]
    variants += [("wait=1", NO_CACHE), ("wait=1", f'{NO_CACHE}\r\nIf-None-Match: "{OLD}"')]

    async def run(fast_path: bool) -> list[Any]:
        async with open_server(fast_path=fast_path, in_process=in_process) as server:
            payload = []
            for number, (query, header) in enumerate(variants):
                fill(server, f"cached{number}", f"outdated{number}")
                fill(server, f"deleted{number}", entry=Entry(OLD))
                fill(server, f"large{number}", entry=Entry(OLD, bytes(70_000)))
                fill(server, f"future{number}", entry=Entry(FUTURE, b"1"))
                for key in (f"outdated{number}", f"stored{number}"):
                    server.store.entries[key] = Entry(NEWER, b"2")
                form = ("/kv?key=%s&%s", "/raw?key=%s&%s", "/kv/%s?%s")[number % 3]
                payload += [request("GET " + form % (f"{key}{number}", query), None, (HOST, header)) for key in states]
            transports = server.send(*payload)
            await server.wait_until_idle()
            counts = {name: counter.value for name, counter in server.node.metrics.reads.results.items()}
            return [*(re.sub(rb"x-request-id: .*", b"", transport.written) for transport in transports), counts]

    results = []
    for fast_path in (False, True):
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner, patch("time.time", return_value=EPOCH_MS / 1000):
            results.append(runner.run(run(fast_path)))
    assert results[0] == results[1]
    assert {int(response.split()[1]) for response in results[1][:-1]} >= {200, 304, 400, 404, 503}


@pytest.fixture
def log_lines(caplog: pytest.LogCaptureFixture) -> Iterator[list[dict[str, Any]]]:
    """Yield a list that receives the lines of the log."""
    records: list[dict[str, Any]] = []
    handler = LineHandler(2, is_json=True)
    caplog.set_level(logging.INFO, "kvcore")
    with patch.object(caplog.handler, "emit", lambda record: records.append(json.loads(handler.format(record)))):
        yield records


@pytest.mark.parametrize("in_process", [False, True])
@pytest.mark.parametrize("read", ["/kv?key=a", "/raw?key=a", "/kv/a"])
@pytest.mark.parametrize("condition", ["X-Empty:", "If-None-Match: *"])
async def test_both_paths_count_and_log_alike(
    log_lines: list[dict[str, Any]], condition: str, read: str, in_process: bool
) -> None:
    """The headers that NGINX adds reach the log and the mutation."""
    headers = (HOST, "X-Request-Id: mine", f"traceparent: {TRACEPARENT}")
    payload = request("PUT /raw?key=a" if "?" in read else "PUT /kv/a", b"1", (*headers, TOKEN, condition))
    payload += request(f"GET {read}", None, (*headers, TOKEN))
    payload += request(f"GET {read}", None, (*headers, TOKEN, NO_CACHE))
    payload += request(f"DELETE {read}", None, (*headers, TOKEN))
    results = []
    for fast_path in (False, True):
        async with open_server(
            fast_path=fast_path, in_process=in_process, auth__tokens=TOKENS, log__requests="true"
        ) as server:
            log_lines.clear()  # the node has logged its start
            server.send(payload + request("GET /kv/a", None, headers))
            await server.wait_until_idle()
            samples = [sample for family in server.node.metrics.registry.collect() for sample in family.samples]
        counts = [sample for sample in samples if re.fullmatch("kvcore_.*_(count|total)", sample.name)]
        logged = [line | {"time": 0, "duration_ms": 0, "version": 0} for line in log_lines]
        assert [line["trace_id"] for line in logged] == ["a1" * 16] * 7
        results.append((counts, logged))
    assert results[0] == results[1]


# --- groups -----------------------------------------------------------------------------------------------------------


async def test_requests_that_arrive_together_need_one_task() -> None:
    """This includes those from NGINX, and writes to the same key, of which the last one stays."""
    async with open_server(auth__tokens=TOKENS) as server:
        headers = (HOST, TOKEN, f"traceparent: {TRACEPARENT}", "X-Forwarded-For: 10.0.0.1")
        transports = server.send(
            *(request("PUT /kv/a", b"%d" % n, (*headers, f"X-Request-Id: {n}")) for n in range(50))
        )
        assert len(server.harness.connections.tasks) == 1
        await server.wait_until_idle()
        assert len({json.loads(transport.written.split()[-1])["data"]["version"] for transport in transports}) == 50
        assert server.store.faults.calls["apply"] == 1
        assert server.store.entries["a"].value == b"49"


@pytest.mark.parametrize("form", DELETE_FORMS)
async def test_deletes_are_grouped(form: str) -> None:
    """They need one task and one call to the store. Those with a condition have a group of their own."""
    keys = [f"k{number}" for number in range(20)]
    async with open_server() as server:
        fill(server, *keys, "c")
        conditional = request(form % "c", None, (HOST, f'If-Match: "{OLD}"'))
        transports = server.send(*(request(form % key) for key in keys), conditional)
        assert len(server.harness.connections.tasks) == 2
        await server.wait_until_idle()
        assert [transport.count_responses(200) for transport in transports] == [1] * 21
        assert server.store.faults.calls["apply"] == 1
        assert {entry.value for entry in server.store.entries.values()} == {None}


@pytest.mark.parametrize("in_process", [False, True])
async def test_reads_without_the_cache_are_grouped_apart(in_process: bool) -> None:
    """They share one call to the store, and a read that arrives with them still gets the cached value."""
    async with open_server(in_process=in_process, auth__mode="none") as server:
        fill(server, "a")
        server.store.entries["a"] = Entry(NEWER, b"2")
        transports = server.send(request("GET /kv/a"), *[request("GET /kv/a", None, (HOST, NO_CACHE))] * 5)
        assert len(server.harness.connections.tasks) == 2
        await server.wait_until_idle()
        assert [transport.written[-1:] for transport in transports] == [b"1"] + [b"2"] * 5
        assert server.store.faults.calls["get"] == 1


@pytest.mark.parametrize("in_flight", [1, 2])
async def test_a_read_without_the_cache_joins_no_earlier_call(in_flight: int) -> None:
    """The store has read the old value for the first request, and its reply is slow. Then the key changes."""
    real_get, has_read = FakeStore.get, asyncio.Event()

    async def get_slowly(store: FakeStore, keys: Any) -> Any:
        entries = await real_get(store, keys)
        has_read.set()
        await asyncio.sleep(0.01)  # virtual time
        return entries

    read = request("GET /kv/a", None, (HOST, NO_CACHE))
    with patch.object(FakeStore, "get", get_slowly):
        async with open_server(tuning=Tuning(store=TierTuning(in_flight=in_flight))) as server:
            fill(server, "a")
            has_read.clear()
            (earlier,) = server.send(read)
            await has_read.wait()
            server.store.entries["a"] = Entry(NEWER, b"2")
            (later,) = server.send(read)
            await server.wait_until_idle()
    assert earlier.written[-1:] == b"1"
    assert later.written[-1:] == b"2"


@pytest.mark.parametrize("header", ["Cache-Control: no-store", "Cache-Control: max-age=0"])
async def test_requests_of_fetch_are_grouped(header: str) -> None:
    """The TypeScript client and the console send such a header with every request."""
    async with open_server() as server:
        for line, body in (("PUT /raw?key=a", b"1"), ("GET /raw?key=a", None)):
            transports = server.send(*[request(line, body, (HOST, header))] * 3)
            assert len(server.harness.connections.tasks) == 1
            await server.wait_until_idle()
            assert [transport.count_responses(200) for transport in transports] == [1] * 3


@pytest.mark.parametrize("in_process", [False, True])
async def test_conditional_reads_are_grouped(in_process: bool) -> None:
    """Each has its own ETag or version. Readers of the same key do not wait for the version of another one."""
    versions = [version_at(EPOCH_MS - 5000 - number) for number in range(20)]
    async with open_server(in_process=in_process) as server:
        fill(server, "a")
        etags = [request("GET /kv/a", None, (HOST, f'If-None-Match: "{version}"')) for version in versions]
        assert await server.statuses(*etags) == [304] + [200] * 19
        assert server.cache.faults.calls["read"] == 1
        *satisfied, waiting = server.send(
            *(request(f"GET /raw?key=a&min_version={version}&wait=500") for version in (*versions, NEWER))
        )
        assert len(server.harness.connections.tasks) == 1
        await asyncio.sleep(0.001)  # virtual time: all tasks wait
        assert [transport.count_responses(200) for transport in satisfied] == [1] * 20
        assert waiting.written == b""
        server.store.entries["a"] = Entry(NEWER, b"2")
        await server.wait_until_idle()
        assert waiting.written.endswith(b"\r\n2")


@pytest.mark.parametrize(
    "payload",
    [request("GET /kv/a"), request("POST /batch", batch_body(("a", b'"get"'), atomic=False), (HOST, TOKEN, JSON_TYPE))],
    ids=["read", "batch"],
)
async def test_a_hit_in_the_process_takes_one_iteration_of_the_event_loop(payload: bytes) -> None:
    """Also with a token. A client that pipelines gets one response in each iteration, so it cannot delay others."""
    async with open_server(in_process=True, auth__tokens=TOKENS) as server:
        fill(server, "a")
        server.cache.faults.call = AsyncMock(return_value=[server.cache.slot("a")])  # type: ignore[method-assign]  # it never waits
        (transport,) = server.send(payload * 3)
        for iteration in range(4):
            assert transport.count_responses(200) == iteration
            await asyncio.sleep(0)


@pytest.mark.parametrize("query", ["", f"?min_version={OLD}"])
@pytest.mark.parametrize("in_process", [False, True])
async def test_a_cache_that_is_not_trusted_is_compared_with_the_store(in_process: bool, query: str) -> None:
    """No shortcut breaks the bound on staleness."""
    async with open_server(in_process=in_process) as server:
        fill(server, "a")
        server.store.entries["a"] = Entry(NEWER, b"2")
        with patch.object(Invalidator, "trusts_cache", return_value=False):
            (transport,) = server.send(request(f"GET /kv/a{query}"))
            await server.wait_until_idle()
        assert transport.written.endswith(b"\r\n2")


@pytest.mark.parametrize("in_process", [False, True])
async def test_cached_values_count_for_the_limit_of_a_batch(in_process: bool) -> None:
    """The values that do not fit get an error."""
    body = batch_body(*((key, b'"get"') for key in "abc"), atomic=False)
    async with open_server(in_process=in_process, limits__page_bytes="50") as server:
        fill(server, *"abc", entry=Entry(OLD, b"1" * 20))
        (transport,) = server.send(request("POST /batch", body, (HOST, JSON_TYPE)))
        await server.wait_until_idle()
    results = json.loads(transport.written.partition(b"\r\n\r\n")[2])["data"]
    assert ["problem" in result for result in results] == [False, False, True]


async def test_a_read_survives_a_failing_cache_in_the_process() -> None:
    """The store serves it."""
    async with open_server(in_process=True) as server:
        fill(server, "a")
        server.cache.faults.always = "before"
        assert await server.statuses(request("GET /kv/a"), request(f"GET /kv/a?min_version={OLD}")) == [200, 200]


async def test_conditional_writes_are_grouped() -> None:
    """Each form needs one task and one commit, even with different conditions and idempotency keys."""
    async with open_server() as server:
        for form in range(3):
            fill(server, "a")
            payload = [
                put_forms(key, b"2", condition, f"Idempotency-Key: {form}-{number}")[form]
                for number, (key, condition) in enumerate(
                    [("a", f'If-Match: "{OLD}"'), (f"new{form}", "If-None-Match: *")] * 2 + [("a", "If-Match: *")]
                )
            ]
            transports = server.send(*payload)
            assert len(server.harness.connections.tasks) == 1
            await server.wait_until_idle()
            assert [int(transport.written.split()[1]) for transport in transports] == [200, 201, 412, 412, 200]
        assert server.store.faults.calls["transact"] == 3


async def test_an_unconditional_write_does_not_wait_for_a_conditional_one() -> None:
    """They arrive together, and differ in nothing else."""
    async with open_server() as server:
        server.store.faults.planned += ("hang",)
        conditional, other = server.send(put_forms("a", b"1", "If-Match: *")[1], put_forms("b", b"1")[1])
        assert len(server.harness.connections.tasks) == 2
        await asyncio.sleep(0.001)  # virtual time: all tasks wait
        assert sorted(len(transport.writes) for transport in (conditional, other)) == [0, 1]


@pytest.mark.parametrize("line", ["PUT /kv", "PATCH /kv", "POST /batch"])
async def test_a_condition_on_an_unknown_version_delays_no_request(line: str) -> None:
    """The cache would have pinned that version if it were queued. So each request of the group gets its response."""

    def build(key: str, version: Version) -> bytes:
        if line == "POST /batch":
            body = batch_body((key, b'"put","value":2,"if_match":"%s"' % version.encode()))
            return request(line, body, (HOST, JSON_TYPE))
        member = b"value" if line == "PUT /kv" else b"increment"
        return request(line, b'{"data":{"key":"%s","%s":2}}' % (key.encode(), member), (HOST, f'If-Match: "{version}"'))

    async with open_server(queue__backend="fake", worker__in_node="true") as server:
        fill(server, "a", "b")
        failing, other = server.send(build("a", NEWER), build("b", OLD))
        assert len(server.harness.connections.tasks) == 1
        await asyncio.sleep(0.001)  # virtual time: all tasks wait
        assert failing.count_responses(412) == 1
        assert other.count_responses(200) == 1
        await server.wait_until_idle()
        assert len(other.writes) == 1


async def test_patches_and_transactions_are_grouped() -> None:
    """Each kind needs one task and one commit, even with different idempotency keys."""
    forms = {
        "PATCH /kv": b'{"data":{"key":"a","increment":1}}',
        "POST /batch": batch_body(("a", b'"patch","increment":1')),
    }
    async with open_server() as server:
        for line, body in forms.items():
            server.send(*(request(line, body, (HOST, JSON_TYPE, f"Idempotency-Key: {line[:2]}{n}")) for n in range(20)))
            assert len(server.harness.connections.tasks) == 1
            await server.wait_until_idle()
        assert server.store.faults.calls["transact"] == 2
        assert server.store.entries["a"].value == b"40"


@pytest.mark.parametrize("fast_path", [False, True])
async def test_tokens_are_checked_for_every_operation(fast_path: bool) -> None:
    """A check needs `read`, a patch needs both scopes, and one forbidden key refuses a whole transaction."""
    put, check, increment = b'"put","value":1', b'"check","if_none_match":"*"', b'"patch","increment":1'
    cases = [("a", batch_body(("a", put), ("b", operation))) for operation in (put, check, increment, b'"get"')]
    cases += [("write", batch_body(("b", operation))) for operation in (check, increment, b'"get"')]
    cases += [("read", batch_body(("b", operation))) for operation in (put, increment, b'"delete"')]
    payload = [
        request("POST /batch", body, (HOST, JSON_TYPE, f"Authorization: Bearer {token}")) for token, body in cases
    ]
    for token in ("a", "read", "write"):
        headers = (HOST, "Content-Type: application/merge-patch+json", f"Authorization: Bearer {token}")
        payload += [request(line, b'{"data":{"key":"b","merge":1}}', headers) for line in ("PATCH /kv", "PATCH /kv/b")]
    async with open_server(fast_path=fast_path, auth__tokens=TOKENS) as server:
        assert await server.statuses(*payload) == [403] * len(payload)
        assert not server.store.entries


async def test_the_error_of_a_transaction_does_not_reach_another_batch() -> None:
    """That batch is applied, so it must not get the outcome "not-applied"."""
    bodies = [batch_body(("a", b'"put","value":1'), atomic=atomic) for atomic in (True, False)]
    async with open_server() as server:
        with patch.object(server.node.service.transactions, "run", side_effect=OverloadedError("full")):
            statuses = await server.statuses(*(request("POST /batch", body, (HOST, JSON_TYPE)) for body in bodies))
        assert statuses == [503, 200]


async def test_each_request_needs_its_own_token() -> None:
    """A valid token does not authorize the requests that arrive with it."""
    async with open_server(auth__tokens=TOKENS) as server:
        payload = [("b", "all"), ("b", "wrong"), ("b", "read"), ("a+", "a"), ("b", "a")]
        heads = [(key, (HOST, f"Authorization: Bearer {token}")) for key, token in payload]
        puts = [request(f"PUT /kv/{key}", b"1", headers) for key, headers in heads]
        puts += [
            request("PUT /kv", b'{"data":{"key":"%s","value":1}}' % key.encode(), headers) for key, headers in heads
        ]
        assert await server.statuses(*puts) == [200, 401, 403, 200, 403] * 2
        conditional_puts = [put.replace(b"\r\n", b"\r\nIf-Match: *\r\n", 1) for put in puts]
        assert await server.statuses(*conditional_puts) == [200, 401, 403, 200, 403] * 2
        gets = [request(f"GET /kv/{key}", None, headers) for key, headers in heads]
        assert await server.statuses(*gets) == [200, 401, 200, 200, 403]
        deletes = [request(form % key, None, headers) for form in DELETE_FORMS for key, headers in heads]
        assert await server.statuses(*deletes) == [200, 401, 403, 200, 403] * 3


@pytest.mark.parametrize(
    ("limit", "status"), [("concurrent_requests", 503), ("address_burst", 429), ("token_burst", 429)]
)
async def test_limits_count_each_request_of_a_group(limit: str, status: int) -> None:
    """Only those beyond the limit are refused."""
    settings: dict[str, Any] = {f"limits__{limit.replace('burst', 'rate_per_s')}": "0.001", f"limits__{limit}": "3"}
    async with open_server(auth__tokens=TOKENS, **settings) as server:
        assert Counter(await server.statuses(*[request("GET /kv/a")] * 5)) == {404: 3, status: 2}


@pytest.mark.parametrize("size", [1, 70_000])
async def test_a_cached_key_does_not_wait_for_the_store(size: int) -> None:
    """The other read of its group gets 503 at the deadline."""
    async with open_server() as server:
        server.cache.slots["cached"] = (Entry(OLD, bytes(size)), 2 * EPOCH_MS)
        server.store.faults.always = "hang"
        missing, cached = server.send(request("GET /kv/missing"), request("GET /kv/cached"))
        await asyncio.sleep(0.001)  # virtual time: all tasks wait
        assert cached.count_responses(200) == 1
        assert missing.written == b""
        await server.wait_until_idle()
        assert missing.count_responses(503) == 1


async def test_reads_are_served_part_by_part() -> None:
    """A store returns large values in parts. The first reader does not wait for the last part."""
    async with open_server() as server:
        server.store.max_get_results = 1
        server.store.faults.planned += (None, "hang")
        first, second = server.send(request("GET /kv/a"), request("GET /kv/b"))
        await asyncio.sleep(0.001)  # virtual time: all tasks wait
        assert first.count_responses(404) == 1
        assert second.written == b""


async def test_a_read_does_not_wait_for_the_lease_on_another_key() -> None:
    """Only the reader of that key waits for the holder."""
    async with open_server() as server:
        server.cache.slots["leased"] = (Lease("of another node"), 2 * EPOCH_MS)
        leased, other = server.send(request("GET /kv/leased"), request("GET /kv/other"))
        await asyncio.sleep(0.001)  # virtual time: all tasks wait
        assert other.count_responses(404) == 1
        assert leased.written == b""


async def test_a_key_that_is_read_twice_gets_one_response_for_each_request() -> None:
    """A second response would be taken for that of the next request.

    Here the cache fails between two parts of a group.
    """
    async with open_server(tuning=Tuning(cache=TierTuning(failures=1, batch=1, in_flight=1))) as server:
        await server.statuses(request("PUT /kv/a", b"1"))
        server.cache.faults.planned += (None, None, "before")
        assert await server.statuses(*(request(f"GET /kv/{key}") for key in "aba")) == [200, 404, 200]


async def test_a_bad_entry_harms_no_other_request() -> None:
    """Another program, or a node with a wrong clock, may have written it."""
    async with open_server() as server:
        server.store.entries["date"] = Entry(OLD, b"1", expires_at_ms=1 << 62)
        server.store.entries["type"] = Entry(OLD, b"1", "a/b\r\nset-cookie: x")
        server.store.entries["future"] = Entry(version_at(2 * EPOCH_MS), b"1")
        assert await server.statuses(request("PUT /kv/future", b"2"), request("PUT /kv/a", b"2")) == [503, 200]
        server.store.entries["version"] = Entry(Version(OLD + "\r\nset-cookie: x"), b"1")
        gets = [request(f"GET /kv/{key}") for key in ("date", "type", "version", "a")]
        assert await server.statuses(*gets) == [500, 500, 500, 200]


async def test_a_write_does_not_wait_for_the_second_try_of_another() -> None:
    """The other one has lost against a node whose clock is ahead."""
    async with open_server() as server:
        server.store.entries["hot"] = Entry(version_at(loop_ms() + 1000), b"1")
        hot, other = server.send(request("PUT /kv/hot", b"2"), request("PUT /kv/other", b"2"))
        await asyncio.sleep(0.001)  # virtual time: all tasks wait
        assert hot.count_responses(200) == 0
        assert other.count_responses(200) == 1
        await server.wait_until_idle()
        assert hot.count_responses(200) == 1
        assert other.count_responses(200) == 1


async def test_the_server_of_a_node_serves_all_forms_on_the_fast_path() -> None:
    """There is one task for each form, also with a tracer. The handlers would need one for each request."""
    async with open_app(TracerPlugin(fake_tracer(*[False] * 100)), tracing__exporter="fake") as (node, _):
        server = NodeServer(node, fake_plugins())
        forms = [
            request("GET /kv?key=a"),
            request("GET /kv/a"),
            request("PUT /kv", b"1"),
            request("PUT /kv/a?ttl=5", b"1"),
            request("GET /raw?key=a"),
            request(f"GET /raw?key=a&min_version={OLD}&wait=0"),
            request("PUT /raw?key=a&ttl=5&ack=stored", b"1"),
            *put_forms("a", b"1", "If-Match: *"),
            *(request(form % "a") for form in DELETE_FORMS),
            request("GET /kv/a", None, (HOST, NO_CACHE)),
        ]
        for payload in forms * 3:
            protocol = HttpProtocol(server.config, server.connections, {})
            protocol.connection_made(FakeTransport())
            protocol.data_received(payload)
        assert len(await asyncio.gather(*server.connections.tasks)) == len(forms)


async def test_a_late_body_is_left_to_the_handlers() -> None:
    """They refuse the request without waiting for the rest, or write all of it."""
    async with open_server(auth__tokens=TOKENS) as server:
        protocol, _ = server.harness.connect(request("GET /kv/a") + request("PUT /kv/a", b"123")[:-1])
        await server.wait_until_idle()
        (refused,) = server.send(request("PUT /kv/a", b"123", (HOST,))[:-1])
        server.harness.advance()
        protocol.data_received(b"3")
        await server.wait_until_idle()
        assert refused.count_responses(401) == 1
        assert server.store.entries["a"].value == b"123"


async def test_a_client_that_reads_no_responses_gets_no_more() -> None:
    """Its requests wait until it reads again."""
    async with open_server() as server:
        protocol, transport = server.harness.connect(request("GET /kv/a") * 3)
        protocol.pause_writing()
        await server.wait_until_idle()
        assert transport.count_responses(404) == 1
        protocol.resume_writing()
        await server.wait_until_idle()
        assert transport.count_responses(404) == 3


async def test_a_node_that_stops_responds_to_all_requests() -> None:
    """The connection ends with the response. A write that has to be cancelled has the outcome "unknown"."""
    async with open_server() as server:
        server.harness.connections.is_draining = True
        (drained,) = server.send(request("PUT /kv/a", b"1") * 2)
        await server.wait_until_idle()
        assert drained.count_responses(200) == 1
        assert CLOSE in drained.written
        assert drained.is_half_closed
        server.store.faults.always = "hang"
        transports = server.send(request("PUT /kv/a", b"1"), request("PUT /kv/b", b"1"))
        await server.harness.run()
        for task in server.harness.connections.tasks:
            task.cancel()
        await server.wait_until_idle()
        assert [b'"outcome":"unknown"' in transport.written for transport in transports] == [True, True]


async def test_a_browser_does_not_share_the_authorization_of_a_program() -> None:
    """Requests with the same password arrive together, and only those of programs are accepted."""
    password = (HOST, "Authorization: Basic OmFsbA==")  # ":all"
    browsers = ["Origin: https://other.example", "Sec-Fetch-Site: same-site", "User-Agent: Mozilla/5.0"]
    async with open_server(auth__tokens=TOKENS) as server:
        for line, body in (("PUT /kv/a", b"1"), ("GET /kv/a", None), ("POST /batch", batch_body(("a", b'"get"')))):
            payloads = [request(line, body, (*password, JSON_TYPE, header)) for header in ["Accept: */*", *browsers]]
            assert await server.statuses(*payloads) == [200, 401, 401, 401]
            assert await server.statuses(*reversed(payloads)) == [401, 401, 401, 200]


# --- traces -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("in_process", [False, True])
@pytest.mark.parametrize("fast_path", [False, True])
@pytest.mark.parametrize(
    ("header", "decisions", "is_sampled"),
    [
        (f"traceparent: {TRACEPARENT}", [], True),
        (f"traceparent: {TRACEPARENT[:-1]}3", [], True),
        (f"traceparent: {TRACEPARENT[:-1]}2", [], False),
        ("traceparent: x-01", [False], False),
        ("X-Empty:", [True], True),
        ("X-Empty:", [False], False),
    ],
)
async def test_only_a_sampled_request_gets_spans(
    header: str, decisions: list[bool], is_sampled: bool, fast_path: bool, in_process: bool
) -> None:
    """The caller decides, or else the tracer, which is asked once."""
    tracer = fake_tracer(*decisions)
    async with open_server(fast_path=fast_path, in_process=in_process, tracer=tracer) as server:
        fill(server, "a")
        assert await server.statuses(request("GET /kv/a", None, (HOST, header))) == [200]
    assert [call.args[0] for call in tracer.begin.call_args_list] == (["GET", "cache.read"] if is_sampled else [])
    assert tracer.sample_new_trace.call_count == len(decisions)


async def test_a_late_body_is_not_sampled_again() -> None:
    """A second draw would raise the rate."""
    tracer = fake_tracer(False, True)
    async with open_server(tracer=tracer) as server:
        protocol, transport = server.harness.connect(request("PUT /kv/a", b"123")[:-1])
        server.harness.advance()
        protocol.data_received(b"3")
        await server.wait_until_idle()
    assert transport.count_responses(200) == 1
    assert tracer.begin.call_count == 0


@pytest.mark.parametrize("fast_path", [False, True])
async def test_a_request_that_is_not_sampled_has_a_trace_id(log_lines: list[dict[str, Any]], fast_path: bool) -> None:
    """The line of a request and that of its write share it."""
    async with open_server(fast_path=fast_path, tracer=fake_tracer(False, False), log__requests="true") as server:
        log_lines.clear()  # the node has logged its start
        await server.statuses(request("PUT /kv/a", b"1"), request("PUT /kv/b", b"1"))
    assert list(Counter((line["key"], line["trace_id"]) for line in log_lines).values()) == [2, 2]
    assert len({line["trace_id"] for line in log_lines}) == 2
