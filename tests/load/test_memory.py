"""The peak memory of a node with default settings, while 1,000 clients send requests to one route and read nothing.

`./test.sh -e load -- -rP` prints the peaks. All floods hit the same node, whose cache is full. So a peak includes
what the allocator has kept of earlier floods.

Run nothing else meanwhile. The node needs a whole core to work through a flood within `RECOVERY_S`.
"""

import json
import os
import re
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.client import Client
from kvcore.http.server.system import raise_file_limit
from tests.api.calls import make_client, metric

pytestmark = [pytest.mark.slow, pytest.mark.linux]  # the peak is in /proc

MAX_MIB = 512
CLIENTS = 1000
SEND_S = 2.0
"""Clients send for this long at most. A node stops reading from those that wait."""
RECOVERY_S = 20.0
"""Shorter than `http.send_timeout_s`, so it is not that timeout which lets a small request through."""
REFUSAL_S = 23.0
"""During a flood, a long batch may wait 14 seconds for its turn and then 7.5 seconds for memory before it gets 503."""
VALUE_BYTES = 1_000_000
NESTED = b'{"a":[%s[]],"b":1}' % (b"[[[[[[[[]]]]]]]]," * (VALUE_BYTES // 20))
"""Decoded, it takes 40 times its size."""
VERSION = "0" * 11 + "1" + "0" * 12
DELETION_ID = "d" * 24
"""Stands for the id of the node's deletion."""
PLUGIN = """
from litestar import Request, get, post
from litestar.response import Stream
from kvcore.hookspecs import hookimpl
from kvcore.plugin import Service

@get("/plugin/bytes", include_in_schema=False)
async def large() -> bytes:
    return b"x" * 2_000_000

@get("/plugin/stream", include_in_schema=False)
async def stream() -> Stream:
    async def parts():
        for _ in range(4):
            yield b"x" * 1_000_000
    return Stream(parts())

@get("/plugin/values", include_in_schema=False)
async def values(service: Service) -> bytes:
    results = await service.read([f"raw/{n}" for n in range(8)], from_store=True)
    for result in results:
        if isinstance(result, Exception):
            raise result
    return b"".join(result.entry.value for result in results)

@post("/plugin/upload", include_in_schema=False)
async def upload(request: Request) -> int:
    return len(await request.body())

@hookimpl
def kvcore_routes(settings):
    return [large, stream, values, upload]
"""


class Flood(NamedTuple):
    """What each client sends, `repeat` times. `{n}` in the target is a number from 0 to 7."""

    line: str
    body: Any = None
    headers: str = ""
    repeat: int = 1

    def encode(self, number: int) -> bytes:
        """Return the request of a client."""
        body = self.body if isinstance(self.body, bytes | None) else json.dumps(self.body).encode()
        head = f"{self.line.replace('{n}', str(number % 8))} HTTP/1.1\r\nHost: localhost\r\n{self.headers}"
        if body is not None and "Content-Type" not in head:
            head += "Content-Type: application/json\r\n"
        if body is not None and "chunked" not in head:
            head += f"Content-Length: {len(body)}\r\n"
        return head.encode() + b"\r\n" + (body or b"")


def small(line: str, body: Any = None) -> Flood:
    """Return a flood of a route with small responses. Only pipelining makes them add up."""
    return Flood(line, body, repeat=5)


def batch(operations: list[dict[str, Any]], headers: str = "", **members: Any) -> Flood:
    """Return a flood of batches."""
    return Flood("POST /batch", {"operations": operations, **members}, headers)


BINARY = "Content-Type: application/octet-stream\r\n"
NO_CACHE = "Cache-Control: no-cache\r\n"
HANDLER = "X-Twice: 1\r\nX-Twice: 2\r\n"  # the fast path leaves such a request to the handlers
EVENTS = "Accept: text/event-stream\r\n"
GETS = [{"op": "get", "key": f"raw/{n}"} for n in range(8)]
RENEWALS = [{"op": "patch", "key": f"raw/{n}", "ttl": None} for n in range(8)]
FLOODS = {
    "getValue": Flood("GET /kv?key=json/{n}", repeat=3),
    "getRawValue": Flood("GET /kv/raw/{n}", repeat=3),
    "getRawValue: from the store": Flood("GET /kv/raw/{n}", headers=NO_CACHE),
    "getRawValue: min_version": Flood(f"GET /kv/raw/{{n}}?min_version={VERSION}"),
    "getRawValue: 60 kB, pipelined": Flood("GET /kv/medium", repeat=20),
    "getRawValue: long heads": Flood("GET /kv/raw/{n}", headers=f"X-Long: {'x' * 250_000}\r\n"),
    "getRawValueByQuery": Flood("GET /raw?key=raw/{n}", headers="Range: bytes=1-\r\n"),
    "putValue": Flood("PUT /kv", b'{"data":{"key":"put","value":%s}}' % NESTED),
    "putValue: a repeated member": Flood("PUT /kv", b'{"data":{"key":"put","value":%s,"b":2}}}' % NESTED[:-1]),
    "putRawValue": Flood("PUT /kv/put/{n}", bytes(VALUE_BYTES), BINARY),
    "putRawValue: 32 kB, pipelined": Flood("PUT /kv/put/{n}", bytes(32_000), BINARY, repeat=10),
    "putRawValue: chunked": Flood(
        "PUT /kv/put/{n}", b"f4240\r\n%s\r\n0\r\n\r\n" % bytes(1_000_000), BINARY + "Transfer-Encoding: chunked\r\n"
    ),
    "putRawValueByQuery": Flood("PUT /raw?key=put/{n}", NESTED),
    "patchValue": Flood("PATCH /kv", {"data": {"key": "json/0", "ttl": None}}),
    "patchRawValue": Flood("PATCH /kv/json/{n}", {"n": 1}, "Content-Type: application/merge-patch+json\r\n"),
    "deleteValue": small("DELETE /kv?key=gone"),
    "deleteRawValue": Flood("DELETE /kv/" + "k" * 65_000),
    "deleteRawValueByQuery": small("DELETE /raw?key=gone"),
    "runBatch: gets": batch(GETS),
    "runBatch: gets from the store": batch(GETS, NO_CACHE + HANDLER),
    "runBatch: transaction": batch(GETS, atomic=True),
    "runBatch: transaction in a handler": batch(GETS, HANDLER, atomic=True),
    "runBatch: patches": batch(RENEWALS),
    "runBatch: many operations": batch([{"op": "get", "key": str(n)} for n in range(1000)]),
    "runBatch: 8 MB of puts": batch([{"op": "put", "key": f"put/{n}", "value": "x" * 999_000} for n in range(8)]),
    "runBatch: too many operations": batch([{"op": "get", "key": "ab"}] * 290_000),
    "runBatch: nested values": Flood(
        "POST /batch",
        b'{"operations":[{"op":"put","key":"a","value":%s},{"op":"put","key":"b","value":%s}]}' % (NESTED, NESTED),
    ),
    "listKeys: values": Flood("GET /keys?prefix=raw/&values=true"),
    "listKeys: long keys": Flood("GET /keys?prefix=long/&limit=1000"),
    "listKeys: folder": Flood("GET /keys?prefix=long/&limit=1000&delimiter=/"),
    "deleteKeys": small("DELETE /keys?prefix=gone/"),
    "listVersions": small("GET /history?key=raw/0"),
    "getVersion": Flood(f"GET /history/value?key=kept&version={VERSION}"),
    "revertKey": Flood("POST /history/revert", {"key": "kept", "version": VERSION}, "If-None-Match: *\r\n"),
    "listDeletions": small("GET /deletions"),
    "getDeletion": small(f"GET /deletions/{DELETION_ID}"),
    "undoDeletion": Flood("POST /undo", {"id": DELETION_ID, "dry_run": True}),
    "eraseHistory": small("DELETE /admin/history?prefix=gone/"),
    "listChanges: stream": Flood("GET /changes?prefix=raw/&after=beginning&values=true", headers=EVENTS),
    "listChanges: pages": Flood("GET /changes?prefix=raw/&after=beginning&values=true"),
    "restoreEntries": Flood(
        "POST /admin/restore",
        {"entries": [{"key": f"put/{n}", "value": "x" * 999_000, "version": VERSION} for n in range(8)]},
    ),
    "getConfig": Flood("GET /admin/config"),
    "getPlugins": small("GET /admin/plugins"),
    "getCluster": small("GET /admin/cluster"),
    "listTokens": small("GET /admin/tokens"),
    "createToken": Flood("POST /admin/tokens", {"name": "a", "scopes": ["read"], "prefixes": ["x" * 5000] * 100}),
    "revokeToken": small("DELETE /admin/tokens?name=a"),
    "resetTokens": Flood("POST /admin/tokens/reset", {}),
    "purgeStore": Flood("POST /admin/purge", {}),
    "getQueueStats": small("GET /admin/queue"),
    "measureLag": small("GET /admin/queue/lag"),
    "listDeadLetters": small("GET /admin/dead-letters"),
    "getDeadLetter": small("GET /admin/dead-letters/a"),
    "replayDeadLetters": Flood("POST /admin/dead-letters/replay", {"ids": ["x" * 500] * 1000}),
    "discardDeadLetters": Flood("POST /admin/dead-letters/discard", {"ids": ["ab"] * 1_300_000}),
    "getHealth": small("GET /health"),
    "getLiveness": Flood("GET /health/live", headers="".join(f"h{n}: xy\r\n" for n in range(98)), repeat=20),
    "getReadiness": small("GET /health/ready"),
    "getMetrics": small("GET /metrics"),
    "getClusterMetrics": small("GET /metrics/cluster"),
    "getCaller": small("GET /whoami"),
    "getCacheStats": small("GET /cache/stats"),
    "console": small("GET /"),
    "docs: OpenAPI document": Flood("GET /docs/openapi.json", repeat=2),
    "docs: script": Flood("GET /docs/assets/swagger-ui-bundle.js"),
    "plugin: bytes": Flood("GET /plugin/bytes"),
    "plugin: stream": Flood("GET /plugin/stream"),
    "plugin: values": Flood("GET /plugin/values"),
    "plugin: upload": Flood("POST /plugin/upload", bytes(8_000_000), BINARY),
    "deleteKeys: long keys": Flood("DELETE /keys?prefix=wide/&limit=1"),  # late, because it fills the history
    "clearCache": Flood("POST /admin/cache/clear", {}),  # last: the others need a full cache
}
"""By the operation of the OpenAPI document, or another name for the routes that it does not have."""
SMALL_REQUESTS = (Flood("PUT /kv/small", bytes(1000), BINARY), Flood("GET /kv/small"))
MIXED = (
    "getRawValue: long heads",
    "getLiveness",
    "putValue",
    "putRawValueByQuery",
    "runBatch: transaction",
    "runBatch: too many operations",
    "runBatch: nested values",
    "listKeys: values",
    "listChanges: stream",
    "docs: script",
    "plugin: bytes",
)


@pytest.fixture(scope="module")
def full_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """Provide a node with default settings, a plugin, large values, long keys, and a full cache."""
    folder = tmp_path_factory.mktemp("plugin")
    (info := folder / "large_routes-1.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: large-routes\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[kvcore.plugins]\nlarge-routes = large_routes\n")
    (folder / "large_routes.py").write_text(PLUGIN)
    assert raise_file_limit(2 * CLIENTS) == 2 * CLIENTS
    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
            node = stack.enter_context(running_node({}))
        client = stack.enter_context(Client(node.url))
        for n in range(100):
            client.put(f"filler/{n}", bytes(VALUE_BYTES))
            client.put(f"long/{n:02}{'k' * 20_000}", b"1")
        for n in range(40):  # one emoji makes Python use four bytes for each character of the key
            client.put(f"wide/{n:02}\N{GRINNING FACE}{'k' * 65_000}", b"1")
        for n in range(8):
            client.put(f"raw/{n}", bytes(VALUE_BYTES))
            client.put(f"json/{n}", {"text": "x" * (VALUE_BYTES - 100)})
        client.put("medium", bytes(60_000))
        for n in range(2):
            client.put(f"deleted/{n}", bytes(VALUE_BYTES - 1000))
        client.delete_prefix("deleted/")
        kept = {"key": "kept", "value": "x" * (VALUE_BYTES - 2), "version": VERSION}
        stack.enter_context(make_client(node)).post("/admin/restore", json={"entries": [kept]}).raise_for_status()
        yield node


def send_without_reading(node: NodeProcess, stack: ExitStack, payloads: list[bytes]) -> None:
    """Open the connections, and send the payloads on them in turn."""
    unsent = {}
    for number in range(CLIENTS):
        connection = stack.enter_context(socket.socket())
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 128 << 10)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)  # as on Ethernet; loopback buffers far more
        connection.connect(("127.0.0.1", node.port))
        connection.setblocking(False)
        unsent[connection] = memoryview(payloads[number % len(payloads)])
    with make_client(node) as client:  # a busy node accepts connections slowly, which would spread the flood
        wait_until(lambda: metric(client, "kvcore_http_connections") > CLIENTS, timeout_s=30, what="all are accepted")
    deadline_at = time.monotonic() + SEND_S
    while unsent and time.monotonic() < deadline_at:
        for connection, data in list(unsent.items()):
            try:
                unsent[connection] = data[connection.send(data) :]
            except BlockingIOError:
                continue
            except OSError:  # the node has closed it
                unsent[connection] = data[:0]
        unsent = {connection: data for connection, data in unsent.items() if data}
        time.sleep(0.02)  # leaves the processor to the node


def is_served(node: NodeProcess, request: bytes, timeout_s: float = RECOVERY_S) -> bool:
    """Send a request as an honest client. Return False if it has to try again."""
    with (
        socket.create_connection(("127.0.0.1", node.port), timeout=timeout_s) as connection,
        suppress(ConnectionError, HTTPException),
        HTTPResponse(connection) as response,
    ):
        connection.sendall(request)
        response.begin()
        body = response.read(VALUE_BYTES) if EVENTS.encode() in request else response.read()
        if response.status == 503:
            assert response.headers["Retry-After"]
        else:
            assert response.status < 300 or response.status in (400, 412, 413, 501), body
        return response.status != 503 and b'"status":503' not in body
    return False


def is_idle(client: httpx.Client) -> bool:
    """Return True if the node holds nothing but this request."""
    return 0 < metric(client, "kvcore_http_buffered_bytes") < 8192


def check_flood(node: NodeProcess, name: str, floods: list[Flood]) -> None:
    """Flood a node, and check its peak memory, that it serves small requests, and that all memory comes back."""
    status = Path(f"/proc/{node.pid}/status")
    status.with_name("clear_refs").write_text("5")  # resets the peak
    with make_client(node) as client:
        page = client.get("/deletions").json()
    ids = DELETION_ID.encode(), page["data"][0]["id"].encode()
    payloads = [flood.encode(number).replace(*ids) * flood.repeat for number in range(8) for flood in floods]
    with ExitStack() as stack:
        send_without_reading(node, stack, payloads)
        started_at, request = time.monotonic(), floods[0].encode(0).replace(*ids)
        wait_until(
            lambda: all(is_served(node, flood.encode(0)) for flood in SMALL_REQUESTS),
            timeout_s=RECOVERY_S,  # the flood can take all of `limits.concurrent_requests` for a while
            what="small requests are served",
        )
        served_s = time.monotonic() - started_at
        is_served(node, request, REFUSAL_S)
    with make_client(node) as client:
        wait_until(lambda: is_idle(client), timeout_s=60, what="all memory is free")
    assert is_served(node, request)
    peak_mib = int(re.findall(r"VmHWM:\s*(\d+)", status.read_text())[0]) // 1024
    print(f"{name}: {peak_mib} MiB at the peak; small requests were served after {served_s:.1f} s")
    assert peak_mib <= MAX_MIB
    assert "ERROR" not in node.log_tail()


def test_every_route_has_a_flood(full_node: NodeProcess) -> None:
    """A new route needs a line in the table."""
    with make_client(full_node) as client:
        paths = client.get("/docs/openapi.json").json()["paths"]
    operations = {operation["operationId"] for path in paths.values() for operation in path.values()}
    missing = operations - {name.partition(":")[0] for name in FLOODS}
    assert not missing


def test_floods_of_many_routes_at_once_stay_within_the_memory(full_node: NodeProcess) -> None:
    """Bodies, values, heads and unread responses fill the budget together."""
    check_flood(full_node, "many routes", [FLOODS[name] for name in MIXED])


@pytest.mark.parametrize("name", FLOODS)
def test_a_flood_of_one_route_stays_within_the_memory(full_node: NodeProcess, name: str) -> None:
    """Small requests are served meanwhile. An honest client of the same route is served, or told to try again."""
    check_flood(full_node, name, [FLOODS[name]])


@pytest.mark.parametrize("form", ["raw", "json", "chunked", "batch"])
def test_64_clients_with_values_of_1_mib_get_no_error(full_node: NodeProcess, form: str) -> None:
    """They never retry. They begin together, so at first all of them write, and then reads and writes mix."""
    size_bytes = 1 << 20
    value = "x" * (size_bytes - 2)  # its quotes count

    def run_client(number: int) -> set[int]:
        key, statuses = f"busy/{number}", set[int]()
        requests: dict[str, list[tuple[str, str, Any]]] = {
            "raw": [("PUT", f"/kv/{key}", f'"{value}"'), ("GET", f"/kv/{key}", None)],
            "json": [
                ("PUT", "/kv", json.dumps({"data": {"key": key, "value": value}})),
                ("GET", f"/kv?key={key}", None),
            ],
            "chunked": [("PUT", f"/kv/{key}", [f'"{value}"'.encode()]), ("GET", f"/kv/{key}", None)],
            "batch": [
                ("POST", "/batch", json.dumps({"operations": [operation | {"key": key}]}))
                for operation in ({"op": "put", "value": value}, {"op": "get"})
            ],
        }
        with closing(HTTPConnection("127.0.0.1", full_node.port, timeout=60)) as connection:
            for method, target, body in requests[form] * 4:
                connection.request(method, target, body, {"Content-Type": "application/json"})
                response = connection.getresponse()
                statuses.add(503 if b'"status":503' in response.read() else response.status)
        return statuses

    with ThreadPoolExecutor(64) as pool:
        assert set().union(*pool.map(run_client, range(64))) == {200}
