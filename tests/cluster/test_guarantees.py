"""Races and faults that test one guarantee each, on real servers."""

import asyncio
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest

from deploy.servers import Database, PostgresServer, RabbitCluster, RedisServers, ServerProcess
from deploy.servers.nodes import running_node, running_worker
from deploy.servers.process import wait_until
from deploy.servers.production import production_settings
from tests.consistency.feed.database import Sql
from tests.consistency.servers.rounds import MAX_STALENESS_S
from tests.support.fixtures import required
from tests.support.links import LinkedTopology
from tests.support.topology import Topology

NO_CACHE = {"Cache-Control": "no-cache"}
CREATE = {"If-None-Match": "*"}
HIT = "kvcore; hit"
LONG_TIMEOUTS = {f"{name}deadline_s": "4" for name in ("cache.", "queue.", "store.", "limits.read_", "limits.write_")}
"""Timeouts for a machine whose cores are all busy."""


@pytest.fixture(scope="module")
def http() -> Iterator[httpx.Client]:
    """A client for any node."""
    with httpx.Client(timeout=60, trust_env=False) as client:
        yield client


@pytest.fixture
def key() -> str:
    """A new key, also used as a prefix."""
    return f"guarantees/{secrets.token_hex(8)}"


def wait_for(condition: Callable[[], bool], what: str) -> None:
    """Wait for a condition."""
    wait_until(condition, timeout_s=60, what=what)


def put_and_cache(http: httpx.Client, url: str, value: str = "old") -> str:
    """Store a value, wait until it is read from the cache, and return its ETag."""
    wait_for(lambda: http.put(f"{url}?ack=stored", json=value).status_code == 200, "the value is stored")
    wait_for(lambda: http.get(url).headers.get("cache-status") == HIT, "the value is cached")
    return http.get(url).headers["etag"]


def read_from_store(http: httpx.Client, url: str, write: httpx.Response) -> httpx.Response:
    """Read a key from the store, once that has the version of a write or a newer one."""
    return http.get(url, params={"min_version": write.json()["data"]["version"], "wait": 10_000}, headers=NO_CACHE)


def kill_workers(topology: Topology) -> None:
    """Make accepted writes wait in the queue."""
    for worker in topology.service.workers:
        worker.kill()


def drain(http: httpx.Client, topology: Topology) -> None:
    """Apply the queued writes after `kill_workers`. With a single worker, the probe cannot overtake them."""
    topology.service.workers[0].start()
    wait_for(lambda: http.get(f"{topology.urls[0]}/admin/queue/lag").is_success, "the queue is drained")


@pytest.mark.parametrize("races", [15, pytest.param(200, marks=pytest.mark.slow)])
@pytest.mark.parametrize("ack", ["accepted", "stored"])
def test_a_delete_that_races_a_conditional_write_is_not_lost(
    topology: Topology, http: httpx.Client, key: str, ack: str, races: int
) -> None:
    """The key is gone afterwards, whichever of the two came first."""
    with ThreadPoolExecutor(2) as pool:
        for number in range(races):
            url, other = (f"{node}/kv/{key}/{number}" for node in topology.urls)
            condition = {"If-Match": put_and_cache(http, url)}
            delete = pool.submit(http.delete, f"{url}?ack={ack}")
            renewal = pool.submit(http.put, (url, other)[number % 2], json="renewed", headers=condition)
            assert renewal.result().status_code in (200, 412)
            assert read_from_store(http, url, delete.result()).status_code == 404


def test_deleting_a_prefix_covers_a_write_that_was_just_accepted(
    topology: Topology, http: httpx.Client, key: str
) -> None:
    """The key is gone from the cache and the store, even if the listing ran before the worker."""
    writer, deleter = topology.urls
    for number in range(15):
        url = f"{writer}/kv/{key}/{number}/name"
        write = http.put(url, json="old")
        page = http.delete(f"{deleter}/keys", params={"prefix": f"{key}/{number}/", "ack": "stored"})
        assert write.status_code == 202
        assert page.json()["cursor"] is None
        assert http.get(url).status_code == 404
        assert read_from_store(http, url, write).status_code == 404


@pytest.mark.slow
@pytest.mark.parametrize("cache", ["kept", "cleared"])
def test_deleting_a_prefix_covers_writes_that_are_still_queued(
    linked: LinkedTopology, http: httpx.Client, key: str, cache: str
) -> None:
    """Earlier writes stay deleted when the workers return, and later writes and other prefixes are stored."""
    node = linked.urls[0]
    replaced, created, later, outside = (f"{node}/kv/{key}{end}" for end in ("/replaced", "/created", "/later", "0"))
    put_and_cache(http, replaced)
    kill_workers(linked)
    assert [http.put(url, json="queued").status_code for url in (replaced, created, outside)] == [202] * 3
    if cache == "cleared":
        http.post(f"{node}/admin/cache/clear", json={}).raise_for_status()
    assert http.delete(f"{linked.urls[1]}/keys", params={"prefix": f"{key}/", "ack": "stored"}).json()["cursor"] is None
    assert [http.get(url).status_code for url in (replaced, created)] == [404, 404]
    assert http.put(later, json="new").status_code == 202
    drain(http, linked)
    for headers in ({}, NO_CACHE):
        statuses = [http.get(url, headers=headers).status_code for url in (replaced, created, later, outside)]
        assert statuses == [404, 404, 200, 200]


@pytest.mark.slow
def test_a_delete_that_misses_the_cache_is_not_undone(linked: LinkedTopology, http: httpx.Client, key: str) -> None:
    """While the workers are behind, the old value leaves the cache, and a condition on it fails."""
    url, other = (f"{node}/kv/{key}" for node in linked.urls)
    condition = {"If-Match": put_and_cache(http, url)}
    kill_workers(linked)
    link = linked.links["node-1", "cache"]
    link.cut()
    http.get(f"{url}/slow")
    http.delete(url).raise_for_status()
    deleted_at = time.monotonic()
    link.heal(drop=True)
    assert http.get(url).status_code == 404
    assert http.put(other, json="renewed", headers=condition).status_code == 412
    assert_gone_in_time(http, other, since_s=deleted_at)
    drain(http, linked)
    assert http.get(url, headers=NO_CACHE).status_code == 404


@pytest.mark.slow
@pytest.mark.parametrize("end", [ServerProcess.kill, ServerProcess.stop])
def test_the_cache_is_repaired_if_a_node_ends_before_its_refresh(
    linked: LinkedTopology, http: httpx.Client, key: str, end: Callable[[ServerProcess], None]
) -> None:
    """The other node stops serving the deleted value, and serves the key from the cache again."""
    url, other = (f"{node}/kv/{key}" for node in linked.urls)
    put_and_cache(http, other)
    for tier in ("cache", "queue"):
        linked.links["node-1", tier].cut()
    wait_for(lambda: http.delete(f"{url}?ack=stored").status_code == 200, "the delete is stored")
    deleted_at = time.monotonic()
    end(linked.service.nodes[0])
    assert_gone_in_time(http, other, since_s=deleted_at)


@pytest.mark.slow
def test_the_cache_is_repaired_if_the_workers_are_cut_off_from_it(
    linked: LinkedTopology, http: httpx.Client, key: str
) -> None:
    """An old value that was cached while its delete was queued is dropped, although no worker can refresh it."""
    node = linked.urls[0]
    url = f"{node}/kv/{key}"
    put_and_cache(http, url)
    for worker in linked.service.workers:
        linked.links[worker.name, "cache"].cut()
        linked.links[worker.name, "store"].cut()
    delete = http.delete(url)
    linked.redis._command(linked.redis.current_master().port, "FLUSHALL")
    wait_for(lambda: http.get(url).headers["cache-status"] == HIT, "the key is cached again")
    assert http.get(url).json() == "old"
    for worker in linked.service.workers:
        linked.links[worker.name, "store"].heal()
    assert read_from_store(http, url, delete).status_code == 404
    assert_gone_in_time(http, url, since_s=time.monotonic())


@pytest.mark.slow
def test_a_rejected_write_leaves_the_cache_if_the_workers_are_cut_off_from_it(
    linked: LinkedTopology, http: httpx.Client, key: str
) -> None:
    """The change log has no record of such a write, so the worker passes its refresh to the nodes."""
    url = f"{linked.urls[0]}/kv/{key}/rejected"
    put_and_cache(http, f"{url}/warm")
    sql = Sql(linked.database, linked.database_name)
    asyncio.run(sql.execute("ALTER TABLE kvcore_entries ADD CONSTRAINT rejects CHECK (key NOT LIKE '%/rejected')"))
    for worker in linked.service.workers:
        linked.links[worker.name, "cache"].cut()
        linked.links[worker.name, "store"].cut()
    assert http.put(url, json="rejected").status_code == 202
    assert http.get(url).json() == "rejected"
    for worker in linked.service.workers:
        linked.links[worker.name, "store"].heal()
    wait_for(lambda: http.get(url).status_code == 404, "the rejected value is gone")


def assert_gone_in_time(http: httpx.Client, url: str, *, since_s: float) -> None:
    """Wait until the cache knows that a key is deleted. No read that begins after the bound may return its value."""

    def is_gone() -> bool:
        age_s = time.monotonic() - since_s
        response = http.get(url)
        assert response.status_code == 404 or age_s <= MAX_STALENESS_S
        return (response.status_code, response.headers["cache-status"]) == (404, HIT)

    wait_for(is_gone, "the cache has the deletion")


@pytest.mark.slow
def test_an_accepted_write_is_read_at_once_when_the_cache_is_full(
    linked: LinkedTopology, http: httpx.Client, key: str
) -> None:
    """A full Redis evicts leases first, so the node cannot count on caching the write."""
    node, other = linked.urls

    def fill(megabytes: int) -> None:
        for _ in range(megabytes):
            url = f"{other}/kv/{key}/old/{secrets.token_hex(8)}"
            http.put(f"{url}?ack=stored", content=b"x" * (1 << 20)).raise_for_status()

    def write_and_read(number: int) -> int:
        url = f"{node}/kv/{key}/new/{number}"
        http.put(url, json="new").raise_for_status()
        return http.get(url).status_code

    fill(100)  # all that Redis may use
    kill_workers(linked)
    link = linked.links["node-1", "queue"]
    link.cut()  # the writes wait with their leases, while Redis makes room for other values
    with ThreadPoolExecutor(16) as pool:
        statuses = pool.map(write_and_read, range(16))
        fill(5)
        link.heal()
        assert set(statuses) == {200}
    http.post(f"{node}/admin/cache/clear", json={}).raise_for_status()


@pytest.mark.slow
def test_a_refused_write_is_never_applied(
    redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster, database: Database, http: httpx.Client
) -> None:
    """Conditions are decided without workers and with a full queue, and a worker applies nothing that was refused."""
    settings = production_settings(redis_servers, rabbitmq_cluster, database, name="refusals")
    settings |= {"queue.rabbitmq.max_length": "10", **LONG_TIMEOUTS}
    with running_node(settings) as node:
        kv = f"{node.url}/kv"
        put_and_cache(http, f"{kv}/warm")
        wait_for(lambda: http.put(f"{kv}/warm", json="queued").status_code == 202, "the new queue takes writes")
        assert http.put(f"{kv}/lease", json="first", headers=CREATE).status_code == 201
        assert http.put(f"{kv}/lease", json="refused", headers=CREATE).status_code == 412
        assert http.delete(f"{kv}/lease?ack=stored").status_code == 200
        condition = {"If-Match": http.put(f"{kv}/order", json="first").headers["etag"]}
        writes = {number: http.put(f"{kv}/{number}", json="unconditional") for number in range(30)}
        refused = [number for number, write in writes.items() if write.json().get("outcome") == "not-applied"]
        assert refused, "the queue is not full"
        assert http.put(f"{kv}/order", json="second", headers=condition).status_code == 200
        with running_worker(settings):
            wait_for(lambda: http.get(f"{node.url}/admin/queue/lag").is_success, "the queue is drained")
        for headers in ({}, NO_CACHE):
            assert {http.get(f"{kv}/{name}", headers=headers).status_code for name in ("lease", *refused)} == {404}
            assert http.get(f"{kv}/order", headers=headers).json() == "second"


@pytest.mark.slow
def test_the_cache_follows_a_store_that_has_lost_writes_in_a_failover(
    redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster, http: httpx.Client
) -> None:
    """The lost value leaves the cache, and the key can be updated conditionally again."""
    with required(PostgresServer) as postgres:
        settings = production_settings(redis_servers, rabbitmq_cluster, postgres, name="failover")
        (server,) = postgres.nodes
        data, standby = server.folder / "data", server.folder / "standby"
        with running_node(settings | {"queue.backend": "none"}) as node:
            url = f"{node.url}/kv/counter"
            kept_etag = put_and_cache(http, url, "kept")
            server.stop()
            subprocess.run(["cp", "-a", data, standby], check=True)  # unlike copytree, it keeps the owner
            server.start()
            put_and_cache(http, url, "lost")
            server.kill()
            shutil.rmtree(data)
            standby.rename(data)
            (data / "standby.signal").touch()
            (data / "standby.signal").chmod(0o666)
            server.start()
            postgres.execute("SELECT pg_promote()")
            put_and_cache(http, f"{node.url}/kv/other")
            wait_until(
                lambda: http.get(url).headers.get("etag") == kept_etag, timeout_s=20, what="the lost value is gone"
            )
            assert http.put(url, json="next", headers={"If-Match": kept_etag}).status_code == 200
            assert http.get(url).json() == "next"


@pytest.mark.slow
def test_a_watcher_learns_of_an_expiry_within_seconds(topology: Topology, http: httpx.Client, key: str) -> None:
    """The change feed reports the key as deleted, although nobody reads it."""
    writer, watcher = topology.urls

    def poll(cursor: str, wait_s: int = 10) -> Any:
        return http.get(f"{watcher}/changes", params={"prefix": key, "after": cursor, "wait": wait_s}).json()

    start = poll("now", 0)
    http.put(f"{writer}/kv/{key}?ttl=3&ack=stored", json="brief").raise_for_status()
    written = poll(start["cursor"])
    expired = poll(written["cursor"])
    assert [(change["key"], change["deleted"]) for change in written["data"] + expired["data"]] == [
        (key, False),
        (key, True),
    ]
