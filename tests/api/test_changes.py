"""`/changes` on real nodes: event streams, tokens, restarts and restores."""

import json
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import httpx
import psutil
import pytest

from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from tests.api.calls import JSON, make_client, metric
from tests.api.test_auth import format_token_entry
from tests.support.kvctl import KVCTL
from tests.support.tokens import new_token

SMALL_BUDGET = {"profile": "memory", "limits.buffered_bytes": str(32 << 20), "http.send_timeout_s": "3"}
STREAM = {"Accept": "text/event-stream"}
RAW_STREAM = b"GET /changes?after=beginning&values=true HTTP/%s\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n"


@contextmanager
def stream(client: httpx.Client, headers: dict[str, str] | None = None, **query: Any) -> Iterator[Iterator[Any]]:
    """Yield the events of a stream: the members of their data, with `event` and `id`."""

    def events(lines: Iterator[str]) -> Iterator[Any]:
        while fields := dict(line.split(": ", 1) for line in iter(lambda: next(lines, ""), "")):
            yield {"event": "message"} | fields | json.loads(fields["data"])

    with client.stream("GET", "/changes", params=query, headers=STREAM | (headers or {})) as response:
        yield events(response.raise_for_status().iter_lines())


def test_a_stream_has_the_changes_of_its_prefix_and_resumes(client: httpx.Client, key: str) -> None:
    """An entry looks like one of `/keys`. `Last-Event-ID` overrides `after`."""
    with stream(client, prefix=key, values=True) as events:
        assert next(events)["event"] == "heartbeat"
        client.put(f"/kv/other/{key}?ack=stored", content="1")
        client.put(f"/kv/{key}?ttl=600", content='{\r\n\r\n"a": "b\\n\u2028"\n}', headers=JSON)
        change = next(event for event in events if event["event"] != "heartbeat")
    (item,) = client.get("/keys", params={"prefix": key, "values": True}).json()["data"]
    assert item.items() <= change.items()
    version = client.delete(f"/kv/{key}?ack=stored").json()["data"]["version"]
    with stream(client, {"Last-Event-ID": change["id"]}, prefix=key, after="now") as events:
        assert next(events).items() >= {"key": key, "version": version, "deleted": True}.items()
    assert client.head("/changes", headers=STREAM).status_code == 200


def test_a_stream_marks_the_end_of_each_transaction(client: httpx.Client, key: str) -> None:
    """The mark is a heartbeat whose `more` is false. It comes before any later change."""
    with stream(client, prefix=key) as events:
        next(events)
        operations = [{"op": "put", "key": f"{key}/{name}", "value": 1} for name in "ab"]
        client.post("/batch", json={"operations": operations, "atomic": True}).raise_for_status()
        assert next(event for event in events if event["event"] != "heartbeat")["key"] == f"{key}/a"
        client.put(f"/kv/{key}/later?ack=stored", content="1")
        assert next(events)["key"] == f"{key}/b"
        assert next(events).items() >= {"event": "heartbeat", "more": False}.items()


def test_a_token_limits_its_watchers(tmp_path: Path) -> None:
    """It limits their prefix and their number, and they end when it is revoked. Its cookie works nowhere else."""
    file, reader, writer = tmp_path / "tokens.toml", new_token(), new_token()
    writer_entry = format_token_entry("writer", writer, ["write"], [""])
    file.write_text(writer_entry + format_token_entry("reader", reader, ["read"], ["a/"]))
    cookie, writer_headers = {"Cookie": f"theme=dark; kvcore_token={reader}"}, {"Authorization": f"Bearer {writer}"}
    settings = {"profile": "memory", "auth.file": str(file), "limits.token_watchers": "1"}
    with running_node(settings) as node, make_client(node) as client:
        assert client.get("/changes?prefix=a/").status_code == 401
        assert client.get("/changes?prefix=a/", headers=writer_headers).status_code == 403
        assert client.get("/keys?prefix=a/", headers=cookie).status_code == 401
        for target in ("/changes", "/changes?prefix=a&after=beginning"):
            assert client.get(target, headers=cookie).status_code == 403
            assert client.get(target, headers=cookie | STREAM).status_code == 403
        with stream(client, cookie, prefix="a/"):
            assert client.get("/changes?prefix=a/", headers=cookie).status_code == 429
        wait_until(lambda: metric(client, "kvcore_watchers") == 0, timeout_s=5, what="the watcher is released")
        with stream(client, cookie, prefix="a/") as events:
            file.write_text(writer_entry)
            while (event := next(events))["event"] != "problem":
                client.put("/kv/a/1", content="1", headers=writer_headers)
            assert event["status"] == 401


@pytest.mark.slow
def test_watchers_leave_a_stopping_node_and_resume_after_a_restart(tmp_path: Path) -> None:
    """Streams and long polls end when the node begins to drain."""
    settings = {"store.sqlite.path": str(tmp_path / "kvcore.db"), "http.drain_s": "60"}
    with (
        running_node(settings) as node,
        make_client(node) as client,
        ThreadPoolExecutor() as threads,
        stream(client) as events,
    ):
        long_poll = threads.submit(client.get, "/changes?wait=60")
        wait_until(lambda: metric(client, "kvcore_watchers") == 2, timeout_s=10, what="both wait")
        node.signal(signal.SIGTERM)
        *_, heartbeat, last = events
        assert last["type"] == client.get("/changes").json()["type"] == "/problems/draining"
        assert long_poll.result(10).json() == {"data": [], "cursor": heartbeat["id"], "more": False, "time": ANY}
        client.put("/kv/late", content="1").raise_for_status()
    with running_node(settings) as node, make_client(node) as client, stream(client, after=heartbeat["id"]) as events:
        assert next(events)["key"] == "late"


@pytest.mark.slow
def test_plain_sockets_can_watch() -> None:
    """A client that half-closes gets its page. A stream in HTTP/1.0, as proxies ask for it, has no chunks."""
    with running_node({"profile": "memory"}) as node:
        with socket.create_connection(("127.0.0.1", node.port), timeout=20) as connection:
            connection.sendall(b"GET /changes HTTP/1.0\r\n\r\n")
            connection.shutdown(socket.SHUT_WR)
            assert b'"cursor"' in connection.recv(4096)
        with socket.create_connection(("127.0.0.1", node.port), timeout=20) as connection:
            connection.sendall(RAW_STREAM % b"1.0")
            head, _, body = connection.recv(4096).partition(b"\r\n\r\n")
            node.signal(signal.SIGTERM)
            body += b"".join(iter(lambda: connection.recv(4096), b""))
    assert b"chunked" not in head
    assert b"\r" not in body
    assert body.endswith(b"}\n\n")


@pytest.mark.slow
def test_a_hostile_watcher_blocks_neither_writes_nor_the_shutdown() -> None:
    """One sends without end, and another one does not read."""
    settings = {"profile": "memory", "limits.buffered_bytes": "8000000", "http.shutdown_s": "60"}
    with running_node(settings) as node, make_client(node) as client:

        def wait_for_buffered(size: int) -> None:
            wait_until(lambda: metric(client, "kvcore_http_buffered_bytes") > size, timeout_s=20, what="bytes are held")

        with socket.create_connection(("127.0.0.1", node.port), timeout=20) as connection:
            connection.sendall(RAW_STREAM[:-2] % b"1.1" + b"Content-Length: 7900000\r\n\r\n" + bytes(7_900_000))
            wait_until(lambda: metric(client, "kvcore_watchers") == 1, timeout_s=20, what="it watches")
            for n in range(12):
                client.put(f"/kv/{n}?ack=stored", content=bytes(1_000_000)).raise_for_status()
        with socket.create_connection(("127.0.0.1", node.port), timeout=20) as connection:
            connection.sendall(RAW_STREAM % b"1.1")
            wait_for_buffered(1_300_000)
            node.signal(signal.SIGTERM)
            assert node.wait(15) == 0
    assert "ERROR" not in node.log_tail()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["stream", "beginning", "long poll"])
def test_stuck_watchers_share_a_memory_budget(kind: str) -> None:
    """Each of them would hold a page of 2.7 MB. Once they time out, a watcher that resumes gets every change."""
    keys = [f"{n:02}" for n in range(20)]
    with running_node(SMALL_BUDGET) as node, make_client(node) as client, ExitStack() as stack:
        cursors = []
        for key in keys:
            cursors.append(client.get("/changes").json()["cursor"])
            client.put(f"/kv/{key}?ack=stored", content=bytes(1_000_000)).raise_for_status()
        memory = psutil.Process(node.pid).memory_info
        before_bytes = memory().rss
        for n in range(100):
            request = RAW_STREAM % b"1.1"
            if kind != "beginning":
                request = request.replace(b"beginning", cursors[n % 15].encode())
            if kind == "long poll":  # in case the buffers of the kernel take the first page
                request = request.replace(b"text/event-stream", b"*/*") * 3
            connection = stack.enter_context(socket.socket())
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            connection.connect(("127.0.0.1", node.port))
            connection.sendall(request)
            if kind == "beginning":  # watchers that begin together would share their pages, and never fill the budget
                connection.recv(1, socket.MSG_PEEK)
        refusals = 'kvcore_http_limited_total{limit="buffered-bytes"}'
        wait_until(lambda: metric(client, refusals) > 0, timeout_s=30, what="the budget is full")
        assert memory().rss - before_bytes < 100e6
        seen: list[str] = []
        cursor = cursors[0]

        def has_seen_all() -> bool:
            nonlocal cursor
            response = client.get("/changes", params={"after": cursor, "values": True})
            if response.status_code != 503:
                page = response.json()
                cursor = page["cursor"]
                seen.extend(change["key"] for change in page["data"])
            return len(seen) >= len(keys)

        wait_until(has_seen_all, timeout_s=60, what="the watcher has all changes", max_delay_s=0.1)
        assert seen == keys
        assert memory().rss - before_bytes < 100e6
        stack.close()
        wait_until(lambda: metric(client, "kvcore_http_buffered_bytes") < 8192, timeout_s=20, what="all memory is free")
    assert "ERROR" not in node.log_tail()


@pytest.mark.slow
def test_a_slow_watcher_is_not_taken_for_a_stuck_one() -> None:
    """It reads 650 KB per second while stuck watchers time out.

    The stuck watchers must not fill the memory budget, because the node would then end any stream of large values.
    """
    with running_node(SMALL_BUDGET) as node, make_client(node) as client, ExitStack() as stack:
        for n in range(8):
            client.put(f"/kv/{n}?ack=stored", content=bytes(900_000)).raise_for_status()

        def watch() -> socket.socket:
            connection = stack.enter_context(socket.socket())
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
            connection.settimeout(20)
            connection.connect(("127.0.0.1", node.port))
            connection.sendall(RAW_STREAM % b"1.1")
            return connection

        slow = watch()
        for number in range(180):  # more than the buffers of the kernel can hold
            if number % 30 == 0:
                watch()
            assert slow.recv(32768), f"disconnected at read {number}"
            time.sleep(0.05)  # sets the rate of reading
        assert metric(client, 'kvcore_http_limited_total{limit="send-timeout"}') > 0


def test_shortened_pages_have_every_change_once() -> None:
    """With the smallest budget, a page has one large change or a few small ones."""
    sizes = {f"{n:02}": 900_000 if n % 5 == 0 else 150_000 for n in range(12)}
    with (
        running_node({"profile": "memory", "limits.buffered_bytes": str(1 << 20)}) as node,
        make_client(node) as client,
    ):
        first_cursor = client.get("/changes").json()["cursor"]
        for key, size in sizes.items():
            client.put(f"/kv/{key}?ack=stored", content=bytes(size)).raise_for_status()
        for after in (first_cursor, "beginning"):
            pages = [client.get("/changes", params={"after": after, "values": True}).json()]
            while pages[-1]["more"]:
                pages.append(client.get("/changes", params={"after": pages[-1]["cursor"], "values": True}).json())
            assert [change["key"] for page in pages for change in page["data"]] == list(sizes)
            assert max(len(page["data"]) for page in pages) == 3
            with stream(client, after=after, values=True) as events:
                changes = islice((event for event in events if "key" in event), len(sizes))
                assert [(change["key"], change["size"]) for change in changes] == list(sizes.items())


@pytest.mark.slow
def test_cursors_expire_after_a_restore_and_after_the_retention(tmp_path: Path) -> None:
    """Streams get 410 too."""
    path = str(tmp_path / "kvcore.db")
    with running_node({"store.sqlite.path": path}) as node, make_client(node) as client:
        client.put("/kv/a", content="1")
        cursor = client.get("/changes").json()["cursor"]
    for command in ("backup", "restore"):
        subprocess.run([*KVCTL, "sqlite", command, f"{path}.copy", "--path", path], check=True)
    with (
        running_node({"store.sqlite.path": path, "store.retention_s": "0.2"}) as node,
        make_client(node) as client,
    ):
        assert client.get("/changes", headers=STREAM | {"Last-Event-ID": cursor}).status_code == 410
        cursor = client.get("/changes").json()["cursor"]
        client.put("/kv/a", content="2")
        wait_until(lambda: client.get(f"/changes?after={cursor}").status_code == 410, timeout_s=10, what="it expires")


@pytest.mark.slow
def test_an_idle_stream_outlasts_a_read_timeout_of_5_seconds(client: httpx.Client, key: str) -> None:
    """That is the default of httpx."""
    headers = {"Accept": "text/event-stream"}
    with client.stream("GET", "/changes", params={"prefix": key}, headers=headers, timeout=5) as response:
        heartbeats = (line for line in response.iter_lines() if line == "event: heartbeat")
        assert all(next(heartbeats) for _ in range(3))
