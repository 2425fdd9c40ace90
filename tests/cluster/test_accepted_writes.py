"""On real servers, requests see the accepted writes, and no update is lost to one."""

import itertools
import json
import secrets
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from random import Random

import pytest

from deploy.servers.process import wait_until
from kvcore.client import Client
from kvcore.errors import KvcoreError, UnavailableError
from tests.support.kvctl import kvctl


@pytest.fixture
def prefix():
    return f"accepted/{secrets.token_hex(4)}/"


@pytest.fixture
def clients(topology):
    """A client for each node, once the cache can say what is queued."""
    with Client(topology.urls[0]) as first, Client(topology.urls[1]) as second:
        wait_until(lambda: read_index(topology)[:1] == ["\0"], timeout_s=60, what="the cache has no gap")
        yield first, second


def ask_redis(topology, *command):
    return topology.redis._command(topology.redis.current_master().port, *command)


def read_index(topology):
    """Return the members of all indexes of pinned entries, with their marks."""
    indexes = ask_redis(topology, "KEYS", f"{topology.name}:*!pinned")
    return [member for index in indexes for member in ask_redis(topology, "ZRANGE", index, "0", "-1")]


@contextmanager
def paused_workers(topology):
    with ExitStack() as stack:
        for worker in topology.service.workers:
            worker.pause()
            stack.callback(worker.resume)
        yield


def test_a_listing_and_a_read_in_a_lock_see_the_previous_write(clients, prefix):
    """All servers are healthy, so the workers lag by some milliseconds."""
    for number, client in zip(range(1, 11), itertools.cycle(clients)):
        with client.lock(f"{prefix}lock"):
            assert client.get_json(f"{prefix}invoice", default=0, from_store=True) == number - 1
            assert not client.put(f"{prefix}invoice", number).stored

        client.put(f"{prefix}cart/{number}", 1)
        assert [listed.key for listed in client.keys(f"{prefix}cart/")] == [f"{prefix}cart/{number}"]
        client.delete(f"{prefix}cart/{number}")


def test_commands_see_accepted_writes_while_the_workers_stand_still(topology, clients, prefix):
    """An export takes several pages of the backlog."""
    client, url = clients[0], topology.urls[1]
    with paused_workers(topology):
        keys = client.put_many({f"{prefix}old/{number:04}": number for number in range(1500)})
        client.delete(f"{prefix}old/0000")
        export = kvctl("export", "--prefix", prefix, "--url", url)
        assert [json.loads(line)["key"] for line in export.stdout.splitlines() if '"key"' in line] == list(keys)[1:]

        client.put(f"{prefix}draft/a", 1)
        assert kvctl("mv", "--prefix", f"{prefix}draft/", f"{prefix}final/", "--url", url).exit_code == 0
        assert list(client.get_many([f"{prefix}draft/a", f"{prefix}final/a"])) == [f"{prefix}final/a"]

        version = client.put(f"{prefix}motd", 1).version
        assert [kept.version for kept in clients[1].history(f"{prefix}motd").versions] == [version]

        client.put(f"{prefix}flags/sale", True)
        assert [change.key for change in clients[1].changes(f"{prefix}flags/", after="beginning").changes] == [
            f"{prefix}flags/sale"
        ]


@pytest.mark.slow
def test_watchers_follow_while_the_workers_stand_still(topology, clients, prefix):
    """A near cache gets each write. A key that is put again before it expires is never reported as deleted."""
    writer, watcher = clients
    writer.put(f"{prefix}sale", 1, ttl_s=2, ack="stored")
    cursor = watcher.changes(prefix).cursor

    with paused_workers(topology), Client(topology.urls[1], cache_prefixes=[prefix]) as near:
        writer.put(f"{prefix}sale", 2, ttl_s=600)
        assert near.get_json(f"{prefix}sale") == 2
        wait_until(lambda: near.near_cache_stats().is_following, timeout_s=20, what="the near cache follows")

        near.get(f"{prefix}flag")
        writer.put(f"{prefix}flag", True)
        wait_until(lambda: near.get_json(f"{prefix}flag"), timeout_s=20, what="the near cache has the write")

        time.sleep(3)  # until the first value has expired, and a purge has run
        assert [change.key for change in watcher.changes(prefix, after=cursor).changes if change.deleted] == []


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["cache clear", "FLUSHALL", "failover"])
def test_no_decrement_is_lost_to_an_earlier_put(fault_topology, clients, prefix, loss):
    """If Redis has lost the put, the decrement is refused until the workers are back."""
    client, key = clients[0], f"{prefix}stock"
    client.put(key, 10, ack="stored")

    with paused_workers(fault_topology):
        assert not client.put(key, 100).stored
        if loss == "cache clear":
            client.admin.clear_cache()
            assert client.increment(key, 0).json() == 100
        else:
            if loss == "failover":
                fault_topology.redis.current_master().kill()
            else:
                ask_redis(fault_topology, "FLUSHALL")
            with pytest.raises(UnavailableError, match="the workers") as caught:
                client.with_time_budget(8).increment(key, -1)
            assert caught.value.outcome == "not-applied"

    assert client.increment(key, -1).json() == 99


@pytest.mark.slow
def test_a_node_that_cannot_reach_redis_loses_no_decrement(linked, prefix):
    """The other node accepts each put just before."""
    with Client(linked.urls[0]) as cut_off, Client(linked.urls[1]) as other:
        linked.links["node-1", "cache"].cut()
        for number in range(20):
            assert not other.put(f"{prefix}{number}", 100).stored
            assert cut_off.increment(f"{prefix}{number}", -1).json() == 99


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("minutes", [0.5, pytest.param(10, marks=pytest.mark.nightly)])
def test_no_entry_stays_pinned_after_kills(fault_topology, prefix, seed, minutes):
    """Nodes, workers and the master of Redis die under load. Afterwards, every cached entry has a TTL."""
    random, service, is_over = Random(seed), fault_topology.service, threading.Event()

    def write(number):
        count = 0
        with Client(fault_topology.proxy.url) as client:
            while not is_over.is_set():
                with suppress(KvcoreError):
                    client.put_many({f"{prefix}{(count + n) % 5000}": number for n in range(10)})
                    client.delete(f"{prefix}{count % 5000}")
                    count += 11
        return count

    victims = itertools.cycle(
        (
            lambda: random.choice(service.nodes),
            lambda: random.choice(service.workers),
            fault_topology.redis.current_master,
        )
    )
    with ThreadPoolExecutor(4) as pool:
        counts, end_at, kills = pool.map(write, range(4)), time.monotonic() + 60 * minutes, 0
        try:
            while time.monotonic() < end_at:
                time.sleep(random.uniform(1, 3))  # lets the load run between the kills
                next(victims)().kill()
                kills += 1
                fault_topology.restore()
        finally:
            is_over.set()
    print(f"{sum(counts)} writes, {kills} kills")

    def has_no_pin():
        slots = ask_redis(fault_topology, "KEYS", f"{fault_topology.name}:*:{prefix}*")
        return read_index(fault_topology) == ["\0"] and all(
            ask_redis(fault_topology, "PTTL", slot) != -1 for slot in slots
        )

    wait_until(has_no_pin, timeout_s=90, what="no entry is pinned")
