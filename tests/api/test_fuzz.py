"""Random requests over a socket: nothing that a client sends makes a node fail, hang or grow."""

import asyncio
import collections
import json
import os
import random
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import psutil
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from tests.api.calls import make_client, metric, put, request, statuses

REQUESTS = int(os.environ.get("FUZZ_REQUESTS", "2000"))
SEED = int(os.environ.get("FUZZ_SEED", "1"))
CLIENTS = 32
MAX_GROWTH_BYTES = 48 << 20
TIMEOUTS = {f"http.{name}_timeout_s": "1" for name in ("head", "body", "send")} | {"http.keep_alive_s": "1"}

KEYS = [*(f"fuzz/{number}" for number in range(50)), "fuzz/ü", "fuzz/%", "fuzz//", "fuzz/a b", "\0", "k" * 70_000]
VALUES: list[Any] = [None, -1.5e300, "ü😀\0", {"a": [1, {"b": None}]}, [[]] * 50, "v" * 2000, "v" * 80_000]
HEADERS = [b"If-Match: *", b"If-None-Match: *\r\nIdempotency-Key: a", b"Cache-Control: no-cache"]
BYTES = [b"", b"\r\n", b"\r\n\r\n", b"\0", b"%", b"\xff", b'"', b"\\ud800", b"[" * 70, b"1e999", b"/", b" ", b"-1"]
LINES = [b"Content-Length: 5\r\n", b"Transfer-Encoding: chunked\r\n", b"Upgrade: h2c\r\n", b"Expect: 100-continue\r\n"]


def random_request(rng: random.Random) -> bytes:
    """Return a request of any operation on keys, or of another one; a third of them is damaged."""
    key, value = rng.choice(KEYS), rng.choice(VALUES)
    path, header = quote(key, safe="").encode(), rng.choice(HEADERS)
    operations = [{"op": "put", "key": key, "value": value}, {"op": "get", "key": rng.choice(KEYS)}]
    payload = rng.choice(
        [
            request("PUT", b"/kv", json.dumps({"data": {"key": key, "value": value}}).encode()),
            request("PUT", b"/kv", json.dumps({"data": {"key": key, "value": value, "ttl": 1}}).encode(), header),
            request("GET", b"/kv?key=" + path),
            request("GET", b"/kv?wait=5&min_version=" + b"1" * 24 + b"&key=" + path, None, header),
            request("DELETE", b"/kv?key=" + path, None, header),
            request("PUT", b"/kv/" + path, rng.randbytes(rng.choice((0, 100, 5000))), b"Content-Type: image/png"),
            request("GET", b"/kv/" + path),
            request("GET", b"/keys?prefix=fuzz/&values=true&limit=" + rng.choice((b"0", b"10", b"1000"))),
            request("DELETE", b"/keys?limit=5&prefix=fuzz/1"),
            request(
                "POST", b"/batch", json.dumps({"operations": operations}).encode(), b"Content-Type: application/json"
            ),
            request(rng.choice(("GET", "HEAD", "OPTIONS")), rng.choice((b"/", b"/health", b"/metrics", b"//kv"))),
        ]
    )
    for _ in range(rng.choice((0, 0, 0, 0, 1, 3))):
        offset = rng.randrange(len(payload))
        payload = (
            payload[:offset]
            + rng.choice([*BYTES, *LINES, rng.randbytes(3)])
            + payload[offset + rng.choice((0, 1, 4, 40)) :]
        )
    return payload


async def run_connection(port: int, rng: random.Random, requests: int) -> list[int]:
    """Send requests on one connection, perhaps in parts or not to the end, and return the statuses."""
    wire = b"".join(random_request(rng) for _ in range(requests))
    ending = rng.choices(("close", "leave", "half", "stall"), (90, 5, 4, 1))[0]
    if ending == "close":
        wire += request("GET", b"/health/live", None, b"Connection: close")
    elif ending == "stall":
        wire = wire[: rng.randrange(len(wire))]
    split_at = rng.choice((0, 0, rng.randrange(len(wire) + 1)))
    received = b""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with suppress(ConnectionError):  # the node may close the connection at any time
        for part in (wire[:split_at], wire[split_at:]):
            writer.write(part)
            await writer.drain()
        if ending == "half":
            writer.write_eof()
    with suppress(ConnectionError):
        while ending != "leave" and (chunk := await reader.read(65_536)):
            received += chunk
    writer.close()
    assert 500 not in statuses(received), wire
    return statuses(received)


async def fuzz(port: int, rng: random.Random, requests: int) -> collections.Counter[int]:
    """Send requests from several clients at once, and count the statuses of the responses."""
    counts: collections.Counter[int] = collections.Counter()
    remaining = requests

    async def client() -> None:
        nonlocal remaining
        while remaining > 0:
            count = rng.choice((1, 1, 2, 3, 8))
            remaining -= count
            async with asyncio.timeout(60):  # every connection ends
                counts.update(await run_connection(port, rng, count))

    async with asyncio.TaskGroup() as clients:
        for _ in range(CLIENTS):
            clients.create_task(client())
    return counts


def resident_bytes(node: NodeProcess) -> int:
    """Return how much memory a node uses."""
    return psutil.Process(node.pid).memory_info().rss


@pytest.mark.timeout(1800)
@pytest.mark.slow
def test_random_requests_do_no_harm(tmp_path: Path) -> None:
    """No request gets 500, every connection ends, and afterwards the node is as it was before."""
    rng = random.Random(SEED)
    settings = {"store.sqlite.path": str(tmp_path / "kvcore.db")} | TIMEOUTS
    with running_node(settings) as node:

        def read_metric(name: str) -> float:
            # On a reused connection, the previous page of metrics can count as unread for another second.
            with make_client(node) as client:
                return metric(client, f"kvcore_http_{name}")

        lines = len(node.lines)
        baseline_bytes = read_metric("buffered_bytes")  # the request that reads it
        counts = asyncio.run(fuzz(node.port, rng, REQUESTS // 4))
        before = resident_bytes(node)
        counts += asyncio.run(fuzz(node.port, rng, REQUESTS - REQUESTS // 4))
        print(f"seed {SEED}: {REQUESTS} requests; responses {dict(sorted(counts.items()))}")
        assert {200, 400, 404, 412} <= set(counts)
        assert resident_bytes(node) - before < MAX_GROWTH_BYTES
        with make_client(node) as client:
            assert put(client, "after", 1).status_code == 200

        wait_until(lambda: read_metric("connections") == 1, timeout_s=60, what="all connections end")
        assert read_metric("buffered_bytes") == baseline_bytes
        assert read_metric("requests_in_progress") == 1
        assert node.lines[lines:] == []
