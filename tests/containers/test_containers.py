"""deploy/compose on a Docker engine: it starts, works while a container is down, and stops."""

import json
import re
import uuid

import httpx
import pytest

from deploy.servers.process import wait_until
from tests.containers.stack import Stack
from tests.support.installation import read_versions

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1800),  # the first test waits until the images are built and the containers run
]

_RECOVERY_TIMEOUT_S = 60.0
_REQUESTS = 5
_LIST_DISTRIBUTIONS = """python -c "
import importlib.metadata
for dist in importlib.metadata.distributions():
    print(dist.name, dist.version, sep='==')
" """


def test_the_printed_token_opens_every_page(stack: Stack, client: httpx.Client) -> None:
    """`./start.sh production` prints the address and a token for all that the console shows."""
    assert f"{stack.url}/docs" in stack.output
    for path in ("/", "/docs", "/keys", "/metrics", "/admin/config", "/admin/queue"):
        assert client.get(path).status_code == 200, path


def test_the_printed_commands_work(stack: Stack) -> None:
    """They can be pasted into a shell."""
    assert json.loads(stack.paste_commands())["data"]["value"] == "bar"
    secret, cluster, metrics = map(stack.paste, re.findall(r"(?m)^To show [a-z ]+: (.*)", stack.output))
    assert re.fullmatch("[0-9a-f]{48}", secret)
    assert "rabbitmq-3" in cluster
    assert "\nkvcore_cluster_worker_writes_per_second " in metrics


def test_metrics_need_a_token(stack: Stack) -> None:
    """On some engines, all clients look like this one to NGINX. Prometheus has a token that opens nothing else."""
    token = stack.check("docker compose run --rm setup cat /secrets/prometheus/prometheus_token")
    with httpx.Client(base_url=stack.url, trust_env=False) as client:
        assert {client.get(path).status_code for path in ("/metrics", "/metrics/cluster")} == {401}
        client.headers["Authorization"] = f"Bearer {token}"
        assert [client.get(path).status_code for path in ("/metrics", "/kv/foo")] == [200, 403]


def test_the_servers_fit_the_settings(stack: Stack) -> None:
    """Nodes have their names, Redis has its limit, and each queue has three replicas."""
    assert stack.run_in("api-2", "uname -n") == "api-2"
    limit = stack.run_in("redis-1", "REDISCLI_AUTH=$(cat /run/secrets/redis_password) redis-cli config get maxmemory")
    assert limit.split() == ["maxmemory", str(100 * 2**20)]
    queues = json.loads(stack.run_in("rabbitmq-1", "rabbitmqctl list_queues type members --formatter=json"))
    assert {len(queue["members"]) for queue in queues if queue["type"] == "quorum"} == {3}


def test_the_image_has_the_tested_versions(stack: Stack) -> None:
    """The image contains kvcore with its plugins, and all other distributions in the versions of constraints.txt."""
    tested = read_versions((stack.folder / "constraints.txt").read_text())
    installed = read_versions(stack.run_in("api-1", _LIST_DISTRIBUTIONS))
    assert {"kvcore", "redis", "aio-pika", "psycopg", "jinja2"} <= {name for name, _ in installed}
    assert {name for name, _ in installed - tested} == {"kvcore"}


def test_a_container_has_no_rights_and_no_tools(stack: Stack) -> None:
    """A node is not root, has no capability, writes only to /tmp, and contains no compiler, pip or tests."""
    assert stack.run_in("api-1", "id -u; id -g").split() == ["10001", "10001"]
    status = stack.run_in("api-1", "grep -E 'CapEff|NoNewPrivs' /proc/1/status").split()
    assert status == ["CapEff:", "0000000000000000", "NoNewPrivs:", "1"]
    paths = "/var/lib/kvcore/a /opt/kvcore/a /a"
    assert stack.run_in("api-1", f"(touch {paths}; ls {paths}) 2>/dev/null || true") == ""
    assert stack.run_in("api-1", "touch /tmp/a && ls /tmp/a") == "/tmp/a"  # noqa: S108 - in the container
    tools = "command -v gcc cc make git; ls -d /opt/kvcore/bin/pip* /source"
    tests = "find /opt/kvcore -path '*/site-packages/kvcore*/tests'"
    assert stack.run_in("api-1", f"({tools}; {tests}) 2>/dev/null || true") == ""


@pytest.mark.parametrize("service", ["api-1", "worker", "redis-1", "sentinel-1", "rabbitmq-1"])
def test_requests_succeed_while_a_container_is_down(stack: Stack, client: httpx.Client, service: str) -> None:
    """Reads never fail, and writes soon work again."""
    key = _write_with_retry(client)
    with stack.kill_temporarily(service):
        assert [_read(client, key) for _ in range(_REQUESTS)] == [200] * _REQUESTS
        _write_with_retry(client)
        assert all(_write(client) for _ in range(_REQUESTS))
    wait_until(
        lambda: client.get("/health").json()["status"] == "healthy",
        timeout_s=_RECOVERY_TIMEOUT_S,
        what="everything is healthy",
    )


def test_writes_are_accepted_while_the_database_is_down(stack: Stack, client: httpx.Client) -> None:
    """The queue accepts a write without the database. It is stored when the database is back."""
    key = str(uuid.uuid4())
    servers = ["postgresql"] if stack.database == "postgres" else ["cockroach-1", "cockroach-2", "cockroach-3"]
    with stack.kill_temporarily(*servers):
        response = client.put(f"/kv/{key}", content=b"kept")
        assert response.status_code == 202
    version = response.headers["ETag"].strip('"')

    def is_stored() -> bool:
        fresh = client.get(f"/kv/{key}", headers={"Cache-Control": "no-cache"}, params={"min_version": version})
        return fresh.content == b"kept"

    wait_until(is_stored, timeout_s=_RECOVERY_TIMEOUT_S, what="the write is in the store")


def test_kvcore_is_no_superuser_of_postgresql(stack: Stack) -> None:
    """The password of the nodes gives no special rights, and no other role has a password."""
    if stack.database != "postgres":
        pytest.skip("this is about PostgreSQL")

    query = "SELECT rolname, rolsuper OR rolcreaterole OR rolcreatedb FROM pg_authid WHERE rolpassword IS NOT NULL"
    assert stack.run_in("postgresql", f"psql -At --username=postgres -c '{query}'") == "kvcore|f"


def test_nginx_starts_while_a_node_is_down(stack: Stack, client: httpx.Client) -> None:
    """NGINX can restart while a node is down, and uses that node again when it is back."""
    key = _write_with_retry(client)
    with stack.kill_temporarily("api-2"):
        with stack.kill_temporarily("nginx"):
            pass
        assert [_read(client, key) for _ in range(_REQUESTS)] == [200] * _REQUESTS
    served_by = set()

    def all_serve() -> bool:
        served_by.add(client.get("/health").json()["node"])
        return len(served_by) == 3

    wait_until(all_serve, timeout_s=_RECOVERY_TIMEOUT_S, what="all three nodes serve requests")


def test_down_keeps_only_volumes(stack: Stack) -> None:
    """`./start.sh production down` removes containers and networks. The next start uses the same data and tokens."""
    with stack.client() as client:
        key = _write_with_retry(client)
    first_output = stack.output
    stack.check("./start.sh production down")
    label = "--quiet --filter label=com.docker.compose.project=kvcore-test"
    assert stack.check(f"docker ps --all {label}; docker network ls {label}") == ""
    stack.check("sed -i /KVCORE_DATABASE/d .env")  # the volumes say which database it is
    stack.start()
    assert stack.output == first_output
    with stack.client() as client:
        assert _read(client, key) == 200


def _write(client: httpx.Client) -> str | None:
    """Return the key of a value that was stored, or None if the write was refused."""
    key = str(uuid.uuid4())
    response = client.put(f"/kv/{key}", params={"ack": "stored"}, content=b"value")
    return key if response.status_code == 200 else None


def _write_with_retry(client: httpx.Client) -> str:
    """Return the key of a value, written as soon as the service allows it: it may still be busy with its start."""
    keys: list[str] = []

    def is_written() -> bool:
        keys.extend(filter(None, [_write(client)]))
        return bool(keys)

    wait_until(is_written, timeout_s=_RECOVERY_TIMEOUT_S, what="a value is written")
    return keys[0]


def _read(client: httpx.Client, key: str) -> int:
    return client.get(f"/kv/{key}").status_code
