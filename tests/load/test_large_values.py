"""With only `limits.max_value_bytes` raised, values of that size work on every route and with every client."""

import asyncio
import json
import os
import subprocess
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count, islice
from pathlib import Path
from typing import Final

import httpx
import pytest

from deploy.local.topology import Topology
from deploy.servers.nodes import running_node
from kvcore.client import AsyncClient, Client, Get, Put, Retries, Value, Written
from kvcore.errors import ValueTooLargeError
from kvcore.model import JSON
from tests.support.fixtures import require_tool, required
from tests.support.kvctl import kvctl
from tests.support.typescript import install_client, run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

SIZE: Final = 32 << 20
BINARY: Final = "application/octet-stream"
NO_RETRIES: Final = Retries(tries=1, try_timeout_s=30)
"""The node's own deadlines decide."""
TYPESCRIPT: Final = """
import assert from "node:assert/strict";
import { Client } from "kvcore";
const client = new Client(process.argv[2]);
const { cursor } = await client.changes();
const { bytes } = await client.get("large/binary");
await client.put("typescript", bytes);
await client.transaction([{ op: "put", key: "typescript", value: bytes }]);
const { changes } = await client.changes("typescript", { after: cursor, values: true });
assert.equal(Buffer.compare(changes[0].value.bytes, bytes), 0);
const [json] = await client.getMany(["large/json"]);
assert.equal(Buffer.compare(json.bytes, (await client.get("large/json")).bytes), 0);
"""


def build_json(unit: str) -> bytes:
    """Return an object of exactly `SIZE` bytes, with an array of this item."""
    item = f"{unit},".encode()
    start = b'{"n":1,"items":[' + item * ((SIZE - 100) // len(item)) + b'"'
    return start.ljust(SIZE - 3, b"x") + b'"]}'


def has(value: object, data: bytes) -> bool:
    """Compare a value outside an assertion, for which pytest would print the difference."""
    return isinstance(value, Value) and value.data == data


def list_breaker_transitions(node_urls: Sequence[str]) -> list[str]:
    """Return how often the circuit breakers have changed, as lines of the metrics."""
    lines = [line for url in node_urls for line in httpx.get(f"{url}/metrics").text.splitlines()]
    return [line for line in lines if line.startswith("kvcore_breaker_transitions_total")]


@contextmanager
def small_requests_succeed(url: str, node_urls: Sequence[str]) -> Iterator[None]:
    """Send small requests without retries during the block. None may fail, and no circuit breaker may open."""
    stop, transitions = threading.Event(), list_breaker_transitions(node_urls)

    def send() -> None:
        with Client(url, retries=NO_RETRIES) as client:
            for number in count():
                client.put("small/accepted", number)
                client.put("small/stored", number, ack="stored")
                client.increment("small/counter")
                assert client.get("small/accepted") is not None
                assert client.get("small/stored", from_store=True) is not None
                if stop.wait(0.05):
                    return

    with ThreadPoolExecutor(1) as pool:
        sender = pool.submit(send)
        try:
            yield
        finally:
            stop.set()
        sender.result()
    assert list_breaker_transitions(node_urls) == transitions


def check_writes(url: str, values: dict[str, tuple[bytes, str]]) -> None:
    """Write values in every way, and read them back."""
    binary, document = values["large/binary"][0], values["large/json"][0]
    with Client(url, retries=NO_RETRIES) as client, httpx.Client(base_url=url, timeout=30) as http:
        client.put("large/binary", b"cached before")
        with ThreadPoolExecutor(len(values)) as pool:
            list(pool.map(lambda key: client.put(key, values[key][0], media_type=values[key][1]), values))
        assert all(has(client.get(key), data) for key, (data, _) in values.items())
        assert all(has(value, values[key][0]) for key, value in client.get_many(values).items())

        assert http.put("/kv", content=b'{"data":{"key":"k","value":%b}}' % document).status_code == 200
        assert len(http.get("/kv", params={"key": "k"}).content) > SIZE
        merged = client.merge("k", {"n": 2})
        assert has(merged, document.replace(b"1", b"2", 1))
        client.put("k", binary, if_match=merged.version)
        (written,) = client.batch([Put("k", binary[::-1])], ack="stored")
        assert isinstance(written, Written)
        _, read = client.transaction([Put("k", binary, if_match=written.version), Get("k")])
        assert has(read, binary)
        assert has(client.expire("k", 600), binary)
        with pytest.raises(ValueTooLargeError, match=r"limits\.max_value_bytes"):
            client.put("k", binary + b"x")
        with pytest.raises(ValueTooLargeError, match=r"limits\.batch_bytes"):
            client.transaction([Put("a", binary), Put("b", binary)])

    async def use_async_client() -> bool:
        async with AsyncClient(url) as client:
            await client.put("async", binary, if_absent=True)
            return has(await client.get("async"), binary)

    assert asyncio.run(use_async_client())


def check_watching(url: str, cursor: str, values: dict[str, tuple[bytes, str]]) -> None:
    """Read the values from a listing, from pages of changes, and from an event stream."""
    with Client(url) as client:
        assert [has(item.value, values[item.key][0]) for item in client.keys("large/", values=True)] == [True] * 3
        changes = islice(client.watch("large/", after=cursor, values=True), len(values))
        assert all(has(change.value, values[change.key][0]) for change in changes)
    query = {"prefix": "large/json", "after": cursor, "values": "true"}
    with httpx.stream("GET", f"{url}/changes", params=query, headers={"Accept": "text/event-stream"}) as response:
        event = next(line for line in response.iter_lines() if "large/json" in line[:1000])
    is_same = json.loads(event.removeprefix("data: "))["value"] == json.loads(values["large/json"][0])
    assert is_same


def check_programs(url: str, values: dict[str, tuple[bytes, str]], folder: Path) -> None:
    """Use curl and kvctl, and export and import the values."""
    binary, file, export = values["large/binary"][0], folder / "value", folder / "export.jsonl"
    file.write_bytes(binary)
    subprocess.run([require_tool("curl"), "-fsS", "--noproxy", "*", "-T", file, f"{url}/raw?key=curl"], check=True)
    assert kvctl("put", "kvctl", "--file", file, "--url", url).exit_code == 0
    assert all(kvctl("get", key, "--url", url).stdout_bytes == binary for key in ("curl", "kvctl"))
    assert kvctl("export", "--prefix", "large/", "--output", export, "--url", url).exit_code == 0
    assert kvctl("import", export, "--prefix", "new/", "--url", url).exit_code == 0
    assert kvctl("import", export, "--prefix", "restored/", "--keep-versions", "--url", url).exit_code == 0
    with Client(url) as client:
        for prefix in ("new/", "restored/"):
            assert all(has(client.get(prefix + key), data) for key, (data, _) in values.items())


def check_everything(url: str, node_urls: Sequence[str], folder: Path) -> None:
    """Use the largest values while other requests go on."""
    values = {
        "large/binary": (os.urandom(SIZE), BINARY),
        "large/json": (build_json('{"id":12345,"name":"\\"a\\"\\\\","text":"\u2028%s"}' % ("é" * 40)), JSON),
        "large/text": (b'\x01"\\\n' * (SIZE // 4), "text/plain"),
    }
    application = folder / "application"
    application.mkdir()
    (application / "package.json").write_text("{}")
    (application / "large.mjs").write_text(TYPESCRIPT)
    install_client(application)
    with Client(url) as client:
        cursor = client.changes().cursor
    with small_requests_succeed(url, node_urls):
        check_writes(url, values)
        check_watching(url, cursor, values)
        check_programs(url, values, folder)
        run(f"node large.mjs {url}", application)


def test_the_largest_values_work_on_sqlite(tmp_path: Path) -> None:
    """The node has no other setting."""
    settings = {"store.sqlite.path": str(tmp_path / "kvcore.db"), "limits.max_value_bytes": str(SIZE)}
    with running_node(settings) as node:
        check_everything(node.url, [node.url], tmp_path)


@pytest.mark.servers
def test_the_largest_values_work_on_the_production_topology(tmp_path: Path) -> None:
    """NGINX follows the setting, and Redis and RabbitMQ keep their limits."""
    with required(lambda: Topology(nodes=2, workers=1, settings={"limits.max_value_bytes": SIZE})) as topology:
        if topology.database.kind != "postgresql":
            pytest.skip("CockroachDB takes values of 4 MiB")
        check_everything(topology.proxy.url, topology.service.urls, tmp_path)
