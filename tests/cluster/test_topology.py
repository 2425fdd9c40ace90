"""Ordinary use of the production topology, through NGINX and through each node."""

import asyncio
import json
import secrets
import subprocess
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import islice
from pathlib import Path
from typing import Any

import httpx
import psycopg
import pytest

from deploy.servers.process import wait_until
from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import require
from kvcore.backends.operations import ReadResult
from kvcore.backends.queue import QueueAdministration
from kvcore.client import Client
from kvcore.config import resolve
from kvcore.model import RESERVED_PREFIX, Entry, Mutation
from kvcore.node.clock import HybridClock
from kvcore.node.logs import hash_key
from kvcore.node.runtime import open_node
from kvcore.node.tiers.bisection import PROBE
from kvcore.registry import load_plugins
from kvcore.testing.samples import make_key_of_size
from kvcore.testing.waiting import eventually
from kvcore_queue_rabbitmq.publisher import pack
from kvcore_store_cockroach.store import PgwireStore
from tests.support.fixtures import require_tool
from tests.support.kvctl import kvctl
from tests.support.topology import Topology

TRACEPARENT = f"00-{'a1' * 16}-{'b2' * 8}-01"


@pytest.fixture(scope="module")
def proxy(topology: Topology) -> Iterator[httpx.Client]:
    """A client of NGINX."""
    with httpx.Client(base_url=topology.proxy.url, timeout=60) as client:
        yield client


@pytest.fixture(scope="module")
def nodes(topology: Topology) -> Iterator[list[httpx.Client]]:
    """A client of each node."""
    clients = [httpx.Client(base_url=url, timeout=60) for url in topology.urls]
    yield clients
    for client in clients:
        client.close()


@pytest.fixture
def key() -> str:
    """A new key."""
    return f"key/{secrets.token_hex(8)}"


def test_the_store_is_named_after_its_server(proxy: httpx.Client) -> None:
    """The profile production defaults to cockroach, which must not label PostgreSQL."""
    store = proxy.get("/health").json()["components"]["store"]
    assert store["server"].lower().startswith(store["backend"])


def test_the_documented_curl_commands_work(topology: Topology) -> None:
    """A value is accepted, read, deleted, and then missing."""
    require_tool("curl")
    url = f"{topology.proxy.url}/kv"

    def curl(*arguments: str) -> tuple[int, Any]:
        command = ["curl", "-sS", "-w", "\n%{http_code}", *arguments]
        body, _, status = subprocess.run(command, capture_output=True, text=True, check=True).stdout.rpartition("\n")
        return int(status), json.loads(body)

    assert curl("-X", "PUT", url, "-d", '{"data": {"key": "exemplo", "value": "valor123"}}')[0] == 202
    assert curl(f"{url}?key=exemplo") == (200, {"data": {"value": "valor123"}})
    assert curl("-X", "DELETE", f"{url}?key=exemplo")[0] == 202
    assert curl(f"{url}?key=exemplo")[0] == 404


@pytest.mark.parametrize("size", [65_536, 1 << 20])
def test_large_values_are_read_in_both_forms(proxy: httpx.Client, key: str, size: int) -> None:
    """A value written in an envelope is read as it is, and the other way round."""
    value = "v" * (size - 2)
    assert proxy.put("/kv", params={"ack": "stored"}, json={"data": {"key": key, "value": value}}).status_code == 200
    assert proxy.get(f"/kv/{key}").json() == value
    content = secrets.token_bytes(size)
    response = proxy.put(f"/kv/{key}", content=content, headers={"Content-Type": "application/octet-stream"})
    assert response.status_code == 202
    assert proxy.get(f"/kv/{key}").content == content


def test_an_accepted_write_is_read_at_once_on_every_node(nodes: list[httpx.Client], key: str) -> None:
    """No client has to wait until the worker has stored a write."""
    for number in range(50):
        writer, reader = nodes[number % 2], nodes[(number + 1) % 2]
        assert writer.put(f"/kv/{key}", json=number).status_code == 202
        assert reader.get(f"/kv/{key}").json() == number


def test_a_deleted_key_does_not_come_back(nodes: list[httpx.Client], key: str) -> None:
    """Neither the cache nor the store shows a deleted value, even while older writes are still on their way."""
    for number in range(20):
        nodes[0].put(f"/kv/{key}", json=number)
    version = nodes[1].delete(f"/kv/{key}").json()["data"]["version"]
    for node in nodes:
        assert node.get(f"/kv/{key}").status_code == 404
        stored = node.get(
            f"/kv/{key}", params={"min_version": version, "wait": 10_000}, headers={"Cache-Control": "no-cache"}
        )
        assert stored.status_code == 404


def test_one_of_many_conditional_writes_wins(nodes: list[httpx.Client], key: str) -> None:
    """A condition on a version holds once, whichever node is asked."""
    version = nodes[0].put(f"/kv/{key}", params={"ack": "stored"}, json=0).headers["etag"]
    statuses = [node.put(f"/kv/{key}", headers={"If-Match": version}, json=1).status_code for node in nodes * 3]
    assert sorted(statuses) == [200, *[412] * 5]


def test_a_repeated_request_gets_its_first_response(nodes: list[httpx.Client], key: str) -> None:
    """With the same Idempotency-Key a write happens once, even if it is repeated on another node."""
    headers = {"If-None-Match": "*", "Idempotency-Key": secrets.token_hex(8)}
    first, retry = (node.put(f"/kv/{key}", headers=headers, json=1) for node in nodes)
    assert first.status_code == 201
    assert retry.status_code == 201
    assert first.headers["etag"] == retry.headers["etag"]


def test_batches_and_listings_pass_nginx(proxy: httpx.Client, key: str) -> None:
    """Several operations return their results in order, and stored keys are listed."""
    puts = [{"op": "put", "key": f"{key}/{number}", "value": number} for number in range(5)]
    response = proxy.post("/batch", params={"ack": "stored"}, json={"operations": [*puts, {"op": "get", "key": key}]})
    assert [result["status"] for result in response.json()["data"]] == [200, 200, 200, 200, 200, 404]
    page = proxy.get("/keys", params={"prefix": f"{key}/", "limit": 3}).json()
    assert [line["key"] for line in page["data"]] == [f"{key}/{number}" for number in range(3)]


def test_a_value_expires_on_every_tier(proxy: httpx.Client, key: str) -> None:
    """After its TTL a value is neither in the cache nor in the store."""
    assert proxy.put(f"/kv/{key}", params={"ttl": 1, "ack": "stored"}, json=1).is_success

    def is_gone_from(headers: dict[str, str]) -> bool:
        return proxy.get(f"/kv/{key}", headers=headers).status_code == 404

    wait_until(lambda: is_gone_from({}), timeout_s=60, what="the value is gone from the cache")
    wait_until(
        lambda: is_gone_from({"Cache-Control": "no-cache"}), timeout_s=60, what="the value is gone from the store"
    )


def test_a_key_that_the_store_cannot_take_is_refused(proxy: httpx.Client) -> None:
    """A node names the limit of its store; a key of that length works."""
    max_key_bytes = proxy.get("/health").json()["limits"]["max_key_bytes"]
    assert proxy.put("/kv?ack=stored", json={"data": {"key": "k" * max_key_bytes, "value": 1}}).status_code == 200
    too_long = proxy.put("/kv", json={"data": {"key": "k" * (max_key_bytes + 1), "value": 1}})
    assert too_long.json()["type"] == "/problems/key-too-long"


@pytest.mark.slow
def test_keys_of_64_kib_work_in_every_feature(topology: Topology, key: str) -> None:
    """The keys differ only in their last byte, and take three times their size in a URL."""
    prefix = f"history/{key}/"
    stem = make_key_of_size(prefix, 65_535)
    keys = [stem + tail for tail in "abcde"]
    with Client(topology.proxy.url) as client:
        cursor = client.changes(prefix).cursor
        versions = [client.put(each, 1).version for each in keys]  # through the queue
        assert sorted(change.key for change in islice(client.watch(prefix, after=cursor), 5)) == keys
        assert sorted(change.key for change in islice(client.watch(stem, after="beginning"), 5)) == keys

        assert [item.key for item in client.keys(prefix, page_size=2)] == keys
        assert [item.key for item in client.keys(stem, page_size=2, reverse=True)] == keys[::-1]

        client.put(keys[0], 2, if_match=versions[0])
        client.revert(keys[0], versions[0])

        deletion = client.delete_prefix(stem)
        assert list(client.keys(prefix)) == []
        assert deletion.deletion_id
        assert client.undo(deletion.deletion_id).restored == 5
        for from_store in (False, True):
            values = [client.get(each, from_store=from_store) for each in keys]
            assert [value and value.json() for value in values] == [1] * 5


def test_every_node_is_healthy_and_takes_part(topology: Topology, proxy: httpx.Client) -> None:
    """NGINX spreads requests over all nodes, and each finds its three servers."""
    seen: set[str] = set()

    def all_have_responded() -> bool:
        health = proxy.get("/health").json()
        assert health["status"] == "healthy"
        assert health["components"].keys() == {"cache", "queue", "store"}
        seen.add(health["node"])
        return len(seen) == len(topology.urls)

    wait_until(all_have_responded, timeout_s=60, what="each node has responded")


# --- one request in all logs ------------------------------------------------------------------------------------------


def wait_for_log_line(logs: Sequence[Path], **members: object) -> dict[str, Any]:
    """Wait until one of these logs has a JSON line with these members, and return it."""
    matches: list[dict[str, Any]] = []

    def has_match() -> bool:
        lines = (text for log in logs for text in log.read_text().splitlines() if text.startswith("{"))
        matches[:] = [line for line in map(json.loads, lines) if members.items() <= line.items()]
        return bool(matches)

    wait_until(has_match, timeout_s=60, what=f"a line with {members}")
    return matches[0]


def test_a_write_is_followed_from_nginx_to_the_worker(topology: Topology, proxy: httpx.Client) -> None:
    """The logs of NGINX, the node and the worker share a trace id, and none of them shows the key."""
    key = 'customer:7 \r\n{"level":"forged"}'
    request_id = proxy.delete("/kv", params={"key": key, "ack": "accepted"}).headers["x-request-id"]
    nginx_line = wait_for_log_line([topology.proxy.access_log], request_id=request_id)

    # Name the loggers, because other lines can have these ids too, such as "the cache works again" after a fault.
    node_logs = [node.log for node in topology.service.nodes]
    node_line = wait_for_log_line(node_logs, request_id=request_id, logger="kvcore.http.monitor")
    worker_logs = [worker.log for worker in topology.service.workers]
    worker_line = wait_for_log_line(worker_logs, trace_id=nginx_line["trace_id"], logger="kvcore.node.writes.apply")

    assert nginx_line["trace_id"] == node_line["trace_id"] == request_id
    assert node_line["key"] == worker_line["key"] == hash_key(key)
    logs = [topology.proxy.access_log, *(process.log for process in topology.service.processes)]
    assert [log for log in logs if "customer" in log.read_text()] == []


@pytest.mark.parametrize(("sent", "is_used"), [(TRACEPARENT, True), (f"{TRACEPARENT}-more", False), ('"}{"', False)])
def test_a_valid_trace_of_the_caller_is_continued(
    topology: Topology, proxy: httpx.Client, sent: str, is_used: bool
) -> None:
    """A caller may name the trace. NGINX starts a new one if the header is malformed."""
    request_id = proxy.get("/kv/traced", headers={"traceparent": sent}).headers["x-request-id"]
    expected = "a1" * 16 if is_used else request_id
    assert wait_for_log_line([topology.proxy.access_log], request_id=request_id)["trace_id"] == expected


# --- what only the core sees ------------------------------------------------------------------------------------------


async def test_a_thousand_readers_of_a_missing_key_cost_one_read_of_the_database(
    topology: Topology, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Readers on two nodes that miss a key wait for the one that holds the lease."""
    requested_keys: list[str] = []
    get = PgwireStore.get

    async def recording_get(store: PgwireStore, keys: Sequence[str]) -> Sequence[Entry | None]:
        # A slow health check reads too, and so does the check of what the store depends on.
        requested_keys.extend(each for each in keys if each != PROBE.key and each < RESERVED_PREFIX)
        return await get(store, keys)

    monkeypatch.setattr(PgwireStore, "get", recording_get)
    monkeypatch.setattr("kvcore.node.reads._FILL_WAIT_S", 60.0)  # however slow the store is
    plugins = load_plugins()
    resolved = resolve(plugins, file=topology.service.config, environment={})
    async with open_node(resolved, plugins) as first_node, open_node(resolved, plugins) as second_node:
        await asyncio.gather(first_node.service.read(["warm"]), second_node.service.read(["warm"]))
        requested_keys.clear()
        results = await asyncio.gather(
            *((first_node, second_node)[number % 2].service.read([key]) for number in range(1000))
        )
    assert results == [[ReadResult(None, "miss")]] * 1000
    assert requested_keys == [key]


async def test_a_mutation_that_the_store_refuses_is_moved_to_the_dead_letters(topology: Topology, key: str) -> None:
    """The rest of its batch is applied, and a replay works once the cause is gone."""
    clock = HybridClock(max_ahead_ms=1000)
    batch = [Mutation(f"{key}/{number}", Entry(clock.stamp(), b"%d" % number)) for number in range(50)]
    poison = batch[25]
    constraint = f"CHECK (key <> '{poison.key}')"
    async with topology.queue() as queue, _database(topology) as database:
        letters: QueueAdministration = require(queue, Capability.ADMINISTRATION)
        await database.execute(f"ALTER TABLE kvcore_entries ADD CONSTRAINT no_poison {constraint}")
        try:
            await queue.publish("writes", batch)
            (letter,) = await eventually(lambda: letters.dead_letters(10), what="there is a dead letter")
        finally:
            await database.execute("ALTER TABLE kvcore_entries DROP CONSTRAINT no_poison")
        assert letter.mutation == poison
        assert "no_poison" in letter.reason
        with Client(topology.urls[0]) as client:
            others = [mutation for mutation in batch if mutation is not poison]
            assert all(client.get(other.key, min_version=other.version, wait_s=10) is not None for other in others)
            assert client.get(poison.key) is None
            assert client.admin.replay([letter.id]) == 1
            assert client.get(poison.key, min_version=poison.version, wait_s=10) is not None


@pytest.mark.slow
async def test_a_replay_of_all_reaches_the_letters_behind_those_that_stay(topology: Topology, key: str) -> None:
    """The database still refuses more than a thousand. The queue has the first letters twice, as after a crash."""
    clock = HybridClock(max_ahead_ms=1000)
    keys = [*(f"{key}/bad/{number}" for number in range(1100)), f"{key}/good"]
    letters = [(name, pack([Mutation(name, Entry(clock.stamp(), b"1"))]), "for a test") for name in keys]
    url = ("--url", topology.urls[0])
    async with topology.queue() as queue, _database(topology) as database:
        for start in (0, *range(0, len(letters), 200)):
            await queue.session.publisher.dead_letter(letters[start : start + 200])
        await database.execute(f"ALTER TABLE kvcore_entries ADD CONSTRAINT no_bad CHECK (key NOT LIKE '{key}/bad/%')")
        try:
            result = await asyncio.to_thread(kvctl, "dead-letters", "replay", "--all", *url)
        finally:
            await database.execute("ALTER TABLE kvcore_entries DROP CONSTRAINT no_bad")

    assert result.exit_code == 1, result.stderr
    *lines, summary = result.stdout.splitlines()
    assert summary == "replayed 1, refused 1100"
    assert sum("no_bad" in line for line in lines) == 1100
    assert len(lines) == 1101
    with Client(topology.urls[0]) as client:
        assert [item.key for item in client.keys(key)] == [f"{key}/good"]
        assert kvctl("dead-letters", "replay", "--all", *url).stdout.endswith("\nreplayed 1100\n")
        assert len(list(client.keys(key))) == len(keys)
        assert client.admin.dead_letters() == []


@asynccontextmanager
async def _database(topology: Topology) -> AsyncIterator[psycopg.AsyncConnection]:
    """Connect to the database of the nodes."""
    database = topology.database
    async with await psycopg.AsyncConnection.connect(
        host=database.nodes[0].host,
        port=database.nodes[0].port,
        user=database.user,
        password=database.password,
        dbname=topology.database_name,
        autocommit=True,
    ) as connection:
        yield connection
