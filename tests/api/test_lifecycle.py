"""Starting, stopping and restarting a node."""

import os
import signal
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from tests.api.calls import delete, get, make_client, metric, parse_problem, put
from tests.api.writers import run_writers
from tests.support.kvctl import KVCTL

IN_PROGRESS = "kvcore_http_requests_in_progress"


@pytest.mark.slow
def test_nothing_is_lost_or_repeated_after_a_restart(tmp_path: Path) -> None:
    """Stopped or killed, a node keeps its data and the responses to idempotent writes, and never repeats a version."""
    settings = {"store.sqlite.path": str(tmp_path / "kvcore.db")}
    idempotent_headers = {"If-None-Match": "*", "Idempotency-Key": "a"}
    etags: list[str] = []
    first = ""
    for stop_method in ("stop", "kill", "stop"):
        with running_node(settings) as node, make_client(node) as client:
            if etags:
                assert get(client, "key").headers["etag"] == etags[-1]
            created = put(client, "once", 1, idempotent_headers)
            first = first or created.text
            assert (created.status_code, created.text) == (201, first)
            responses = [put(client, "key", 1), delete(client, "key"), put(client, "key", 2)]
            etags += [response.headers["etag"] for response in responses]
            assert parse_problem(put(client, "key", 3, {"If-Match": etags[0]})) == (412, "condition-failed")
            getattr(node, stop_method)()
    assert etags == sorted(set(etags))


def test_a_node_that_has_lost_its_database_refuses_writes_and_serves_reads(tmp_path: Path) -> None:
    """It is not ready, and however many writes it refuses, its data can be saved."""
    path = tmp_path / "kv.db"
    with running_node({"store.sqlite.path": str(path)}) as node, make_client(node) as client:
        assert put(client, "key", 1).status_code == 200
        assert client.get("/health/ready").status_code == 200
        for file in tmp_path.iterdir():
            file.unlink()
        assert {put(client, "key", 2).status_code for _ in range(20)} == {503}
        assert client.get("/health/ready").status_code == 503
        listing = client.get("/keys", params={"values": "true"})
        assert listing.status_code == 200, listing.text
        assert "key" in listing.text


@pytest.mark.slow
def test_a_draining_node_serves_until_a_second_signal() -> None:
    """After Ctrl-C it is not ready, and closes connections with their responses. A second signal ends an upload."""
    with (
        running_node({"profile": "memory", "http.drain_s": "3600", "http.shutdown_s": "3600"}) as node,
        make_client(node) as client,
        socket.create_connection(("127.0.0.1", node.port)) as stalled,
    ):
        stalled.sendall(b"PUT /kv HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 100\r\n\r\n{")
        wait_until(lambda: metric(client, IN_PROGRESS) == 2, timeout_s=60, what="the upload begins")
        assert "connection" not in client.get("/health/ready").headers
        node.signal(signal.SIGINT)
        wait_until(lambda: "connection" in client.get("/health/live").headers, timeout_s=60, what="the node drains")
        responses = [put(client, "late", 1), client.get("/nothing"), client.get("/health/ready")]
        assert [response.status_code for response in responses] == [200, 404, 503]
        assert [response.headers["connection"] for response in responses] == ["close"] * 3
        assert responses[-1].headers["retry-after"]
        node.signal(signal.SIGTERM)
        assert node.wait(60) == 0
        with pytest.raises(httpx.ConnectError):
            client.get("/health/live")
        assert b"outcome" in stalled.recv(10_000)
        assert "Traceback" not in "".join(node.lines)


@pytest.mark.slow
def test_a_node_that_stops_loses_no_request() -> None:
    """Every request on an established connection gets a response, even one that waits; new connections are refused."""
    responses: list[httpx.Response] = []
    with running_node({"profile": "memory", "http.drain_s": "0.3"}) as node, make_client(node) as client:
        query = {"min_version": put(client, "a", 1).json()["data"]["version"], "wait": 3000}
        reader = threading.Thread(target=lambda: responses.append(get(client, "b", **query)))
        reader.start()
        with make_client(node) as other:
            wait_until(lambda: metric(other, IN_PROGRESS) == 2, timeout_s=60, what="the read begins")
        with run_writers(node.port) as writers:
            writers.wait_for(100)
            node.signal(signal.SIGTERM)
            assert node.wait(60) == 0
            writers.wait()
        reader.join()
        assert "Traceback" not in "".join(node.lines)
    assert writers.lost == []
    assert parse_problem(responses[0]) == (503, "version-not-reached")


@pytest.mark.slow
def test_sighup_reloads_files_and_keeps_requests(tmp_path: Path) -> None:
    """The log names the files that are in use now, and those that are not."""
    password, url = tmp_path / "password", tmp_path / "url"
    password.write_text("first-password")
    url.write_text("redis://127.0.0.1:1")
    settings = {"cache.backend": "redis", "cache.redis.url_file": str(url), "cache.redis.password_file": str(password)}
    with running_node(settings) as node, socket.create_connection(("127.0.0.1", node.port)) as upload:
        upload.sendall(b"PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n1")
        password.write_text("second-password")
        url.write_text("redis://127.0.0.1:2")
        node.signal(signal.SIGHUP)
        line = f"SIGHUP: reloaded {password}; could not use {url}"
        wait_until(lambda: line in "".join(node.lines), timeout_s=60, what="the reload")
        upload.sendall(b"2")
        assert upload.recv(100).startswith(b"HTTP/1.1 200")


@pytest.mark.slow
@pytest.mark.parametrize("waits_for", ["its settings", "its store"])
def test_sigterm_ends_a_node_that_is_starting(waits_for: str, tmp_path: Path) -> None:
    """It exits with 0. SIGHUP does not end it."""
    os.mkfifo(config := tmp_path / "kvcore.toml")
    with socket.create_server(("127.0.0.1", 0)) as database:
        url = f"postgres://127.0.0.1:{database.getsockname()[1]}/kvcore?connect_timeout=60"
        command = [*KVCTL, "serve", "--port=0", f"--store={url}", f"--config={config}"]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process, ExitStack() as stack:
            stack.callback(process.kill)
            pipe = stack.enter_context(config.open("w"))  # returns when the node reads it
            if waits_for == "its store":
                pipe.close()
                database.settimeout(60)
                stack.enter_context(database.accept()[0])
            process.send_signal(signal.SIGHUP)
            process.terminate()
            _, log = process.communicate(timeout=60)
    assert process.returncode == 0, log
    assert "Traceback" not in log, log
    assert "is ready" not in log, log


def test_a_failed_start_leaves_the_garbage_collector_little_to_do() -> None:
    """On a busy machine, collecting the objects of all imports takes longer than a process may need for its exit."""
    program = "import atexit, gc, kvcore.cli; atexit.register(lambda: print(len(gc.get_objects()))); kvcore.cli.main()"
    with socket.create_server(("127.0.0.1", 0)) as taken:
        command = [sys.executable, "-c", program, "serve", f"--port={taken.getsockname()[1]}"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    assert "in use" in result.stderr
    assert int(result.stdout) < 10_000
