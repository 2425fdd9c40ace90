"""Stored tokens on three nodes with real servers."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import httpx
import pytest

from deploy.servers import Database, RabbitCluster, RedisServers, Service
from deploy.servers.group import ServerGroup
from deploy.servers.process import wait_until
from deploy.servers.production import connection_settings, migrate
from tests.support.tokens import bearer, new_token, write_token_file
from tests.support.topology import LONG_DEADLINES, SETTINGS

pytestmark = pytest.mark.slow

OPERATOR = new_token()


@pytest.fixture(scope="module")
def service(
    redis_servers: RedisServers,
    rabbitmq_cluster: RabbitCluster,
    database: Database,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Service]:
    """Provide three nodes and a worker."""
    file = write_token_file(tmp_path_factory.mktemp("tokens"), operator=OPERATOR)
    servers = connection_settings(
        redis_servers, rabbitmq_cluster, database, name="tokens", database_name=database.create_database()
    )
    service = Service({**servers, **SETTINGS, **LONG_DEADLINES, "auth.file": str(file)}, nodes=3, workers=1)
    migrate(service.config)
    with service:
        yield service


@pytest.fixture
def http(service: Service) -> Iterator[httpx.Client]:
    """Provide a client with the operator's token, once all nodes are healthy."""
    service.wait_until_healthy()
    with httpx.Client(headers=bearer(OPERATOR), timeout=30, trust_env=False) as http:
        yield http


@contextmanager
def outage(servers: ServerGroup) -> Iterator[None]:
    """Kill all servers of a group for a block."""
    try:
        for process in servers.processes:
            process.kill()
        yield
    finally:
        servers.restore()


def create(http: httpx.Client, url: str, name: str) -> str:
    """Create a token that may read, and return it."""
    response = http.post(f"{url}/admin/tokens", json={"name": name, "scopes": ["read"]})
    return str(response.raise_for_status().json()["data"]["token"])


def wait_for_status(http: httpx.Client, service: Service, token: str, status: int) -> float:
    """Return the seconds until all nodes respond to a token with this status."""
    started_at = time.monotonic()
    wait_until(
        lambda: all(http.get(f"{url}/whoami", headers=bearer(token)).status_code == status for url in service.urls),
        timeout_s=30,
        what=f"all nodes respond with {status}",
    )
    return time.monotonic() - started_at


def check_changes_spread(http: httpx.Client, service: Service) -> None:
    """Create and revoke a token on each node, while the token has an idle stream on another node."""
    for number, url in enumerate(service.urls):
        token = create(http, url, "shop")
        works_s = wait_for_status(http, service, token, 200)

        headers = bearer(token) | {"Accept": "text/event-stream"}
        with http.stream("GET", f"{service.urls[number - 1]}/changes", headers=headers) as stream:
            http.delete(f"{url}/admin/tokens?name=shop").raise_for_status()
            revoked_at = time.monotonic()
            wait_for_status(http, service, token, 401)
            assert b"/problems/unauthenticated" in stream.read()
            fails_s = time.monotonic() - revoked_at

        print(f"works after {works_s:.2f} s, fails after {fails_s:.2f} s")
        assert works_s < 2
        assert fails_s < 2


def test_a_change_reaches_all_nodes_within_two_seconds(http: httpx.Client, service: Service) -> None:
    """Open streams end in that time too."""
    check_changes_spread(http, service)


def test_concurrent_creations_lose_no_token(http: httpx.Client, service: Service) -> None:
    """None needs a retry."""
    with ThreadPoolExecutor(50) as pool:
        tokens = list(pool.map(lambda number: create(http, service.urls[number % 3], f"team-{number}"), range(50)))

    for token in tokens:
        wait_for_status(http, service, token, 200)


def test_known_tokens_read_cached_keys_without_the_database(
    http: httpx.Client, service: Service, database: Database
) -> None:
    """Unknown tokens are still refused."""
    token = create(http, service.urls[0], "reader")
    wait_for_status(http, service, token, 200)
    key_url = f"{service.urls[0]}/kv/cached"
    http.put(f"{key_url}?ack=stored", content="tea").raise_for_status()
    wait_until(lambda: "hit" in http.get(key_url).headers["cache-status"], timeout_s=30, what="the key is cached")

    with outage(database):
        for url in service.urls:
            assert "cannot read" in http.get(f"{url}/admin/tokens").json()["detail"]
            assert http.get(f"{url}/kv/cached", headers=bearer(token)).text == "tea"
            assert http.get(f"{url}/kv/cached", headers=bearer(new_token())).status_code == 401


def test_changes_need_no_cache(http: httpx.Client, service: Service, redis_servers: RedisServers) -> None:
    """They are as fast while Redis is down."""
    with outage(redis_servers):
        check_changes_spread(http, service)
