"""deploy/compose on a Docker engine: it starts, works while a container is down, and stops."""

from __future__ import annotations

import json
import subprocess
import uuid
from pathlib import Path

import httpx
import pytest

from deploy.servers.process import wait_until
from tests.compose.stack import Stack

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1800),  # the first test waits until the images are built and the containers run
]

_RECOVERS_WITHIN_S = 60.0
_REQUESTS = 5
_LIST_DISTRIBUTIONS = """python -c "
import importlib.metadata, json
print(json.dumps({one.name.lower().replace('_', '-'): one.version for one in importlib.metadata.distributions()}))
" """


def test_the_printed_token_opens_every_page(stack: Stack, client: httpx.Client) -> None:
    """`./start.sh production` prints the address and a token for all that the console shows."""
    assert f"{stack.url}/docs" in stack.said
    for path in ("/", "/docs", "/keys", "/metrics", "/admin/config", "/admin/queue"):
        assert client.get(path).status_code == 200, path


def test_the_image_has_the_tested_versions(stack: Stack) -> None:
    """The image contains kvcore with its plugins, and all other distributions in the versions of constraints.txt."""
    lines = (Path(__file__).parents[2] / "constraints.txt").read_text().splitlines()
    constraints = dict(line.lower().replace("_", "-").split("==") for line in lines if "==" in line)
    found: dict[str, str] = json.loads(stack.run_in("api-1", _LIST_DISTRIBUTIONS))
    own = {name for name in found if name.startswith("kvcore")}
    assert {"kvcore", "kvcore-cache-redis", "kvcore-queue-rabbitmq", "kvcore-store-cockroach"} <= own
    others = found.keys() - own - {"async-timeout"}  # only Python 3.11 needs it
    assert {name: found[name] for name in others} == {name: constraints.get(name) for name in others}


def test_a_container_has_no_rights_and_no_tools(stack: Stack) -> None:
    """A node is not root, has no capability, writes only to /tmp, and contains no compiler, pip or tests."""
    assert stack.run_in("api-1", "id -u; id -g").split() == ["10001", "10001"]
    status = stack.run_in("api-1", "grep -E 'CapEff|NoNewPrivs' /proc/1/status").split()
    assert status == ["CapEff:", "0000000000000000", "NoNewPrivs:", "1"]
    written = "/var/lib/kvcore/a /opt/kvcore/a /a"
    assert stack.run_in("api-1", f"(touch {written}; ls {written}) 2>/dev/null || true") == ""
    assert stack.run_in("api-1", "touch /tmp/a && ls /tmp/a") == "/tmp/a"  # noqa: S108 - in the container
    tools = "command -v gcc cc make git; ls -d /opt/kvcore/bin/pip* /source"
    tests = "find /opt/kvcore -path '*/site-packages/kvcore*/tests'"
    assert stack.run_in("api-1", f"({tools}; {tests}) 2>/dev/null || true") == ""


@pytest.mark.parametrize("service", ["api-1", "worker", "redis-1", "sentinel-1", "rabbitmq-1"])
def test_requests_succeed_while_a_container_is_down(stack: Stack, client: httpx.Client, service: str) -> None:
    """Reads never fail, and writes soon work again."""
    key = _write_soon(client)
    with stack.killed(service):
        assert [_read(client, key) for _ in range(_REQUESTS)] == [200] * _REQUESTS
        _write_soon(client)
        assert all(_write(client) for _ in range(_REQUESTS))
    wait_until(
        lambda: client.get("/health").json()["status"] == "healthy",
        within_s=_RECOVERS_WITHIN_S,
        what="everything is healthy",
    )


def test_writes_are_accepted_while_the_database_is_down(stack: Stack, client: httpx.Client) -> None:
    """The queue accepts a write without the database. It is stored when the database is back."""
    key = str(uuid.uuid4())
    servers = ["postgresql"] if stack.database == "postgres" else ["cockroach-1", "cockroach-2", "cockroach-3"]
    with stack.killed(*servers):
        answer = client.put(f"/kv/{key}", content=b"kept")
        assert answer.status_code == 202
    version = answer.headers["ETag"].strip('"')

    def is_stored() -> bool:
        fresh = client.get(f"/kv/{key}", headers={"Cache-Control": "no-cache"}, params={"min_version": version})
        return fresh.content == b"kept"

    wait_until(is_stored, within_s=_RECOVERS_WITHIN_S, what="the write is in the store")


def test_nginx_starts_while_a_node_is_down(stack: Stack, client: httpx.Client) -> None:
    """NGINX can restart while a node is down, and uses that node again when it is back."""
    key = _write_soon(client)
    with stack.killed("api-2"):
        with stack.killed("nginx"):
            pass
        assert [_read(client, key) for _ in range(_REQUESTS)] == [200] * _REQUESTS
    served_by = set()

    def all_serve() -> bool:
        served_by.add(client.get("/health").json()["node"])
        return len(served_by) == 3

    wait_until(all_serve, within_s=_RECOVERS_WITHIN_S, what="all three nodes serve requests")


def test_down_keeps_only_volumes(stack: Stack) -> None:
    """`./start.sh production down` removes containers and networks. The next start uses the same data and tokens."""
    with stack.client() as client:
        key = _write_soon(client)
    printed = stack.said
    ended = stack.production("down")
    assert ended.returncode == 0, ended.stderr
    assert (stack.remains("ps --all"), stack.remains("network ls")) == ([], [])
    assert stack.remains("volume ls")
    stack.start()
    assert stack.said == printed
    with stack.client() as client:
        assert _read(client, key) == 200


def test_tls(stack: Stack) -> None:
    """With docker-compose.tls.yml the smoke test verifies the certificate, and plain HTTP is redirected."""
    stack.secrets.mkdir()
    certificate, key = stack.secrets / "tls_certificate", stack.secrets / "tls_key"
    form = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2"
    names = ["-subj", f"/CN={stack.tls_name}", "-addext", f"subjectAltName=DNS:{stack.tls_name}"]
    subprocess.run([*form.split(), *names, "-out", certificate, "-keyout", key], check=True, capture_output=True)
    try:
        started = stack.production(tls=True)
        assert started.returncode == 0, started.stderr[-4000:]
        assert f"{stack.tls_url}/docs" in started.stdout
        with stack.client() as client:
            assert client.get("/docs").headers["Location"].startswith("https://")
    finally:
        stack.start()


def _write(client: httpx.Client) -> str | None:
    """Return the key of a value that was stored, or None if the write was refused."""
    key = str(uuid.uuid4())
    answer = client.put(f"/kv/{key}", params={"ack": "stored"}, content=b"value")
    return key if answer.status_code == 200 else None


def _write_soon(client: httpx.Client) -> str:
    """Return the key of a value, written as soon as the service allows it: it may still be busy with its start."""
    keys: list[str] = []

    def is_written() -> bool:
        keys.extend(filter(None, [_write(client)]))
        return bool(keys)

    wait_until(is_written, within_s=_RECOVERS_WITHIN_S, what="a value is written")
    return keys[0]


def _read(client: httpx.Client, key: str) -> int:
    return client.get(f"/kv/{key}").status_code
