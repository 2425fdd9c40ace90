"""No failover of Redis loses an update or hides an accepted write, although workers hold writes, hang or are gone."""

import itertools
import time
from contextlib import contextmanager, suppress

import pytest

from deploy.servers import ServerError
from deploy.servers.process import wait_until
from kvcore.client import Client
from kvcore.errors import UnavailableError
from tests.consistency.machines.sales import IMPATIENT, PATIENT, Sales

pytestmark = [pytest.mark.slow, pytest.mark.servers, pytest.mark.timeout(300)]


@pytest.fixture
def sales(machines):
    return Sales(*machines.service.urls[:2])


@contextmanager
def hanging_worker(machines, sales):
    """Let a worker hold writes without replying. RabbitMQ takes them back after 10 to 15 s."""
    worker = machines.service.workers[0]
    worker.pause()
    sales.wait_for_puts(10)
    yield
    worker.resume()


def stop_workers(machines):
    for worker in machines.service.workers:
        worker.stop()


def list_replicas(redis):
    master = redis.current_master()
    return [server for server in (redis.master, *redis.replicas) if server is not master]


@contextmanager
def new_generation(machines):
    """At the end of the block, wait until the nodes use a new generation of the cache."""
    previous = machines.read_record("id")
    yield

    def is_usable():
        return machines.read_record("id") not in (previous, None) and machines.read_record("new") == "0"

    wait_until(is_usable, timeout_s=60, what="a new generation")


def force_failover(redis):
    wait_until(
        lambda: redis.ask_sentinel(redis.sentinels[0].port, "SENTINEL", "FAILOVER", redis.master_name),
        timeout_s=60,
        what="Sentinel begins a failover",
    )


def assert_plain_reads_find(url, keys, value):
    """No worker runs, so only the inherited pins can show the writes."""
    with Client(url, retries=PATIENT) as client:

        def find_missing():
            found = {key for part in itertools.batched(keys, 50, strict=False) for key in client.get_many(part)}
            return set(keys) - found

        with suppress(ServerError):
            wait_until(lambda: not find_missing(), timeout_s=5, what="the writes")
        assert find_missing() == set()
        assert client.get(keys[-1]).json() == value


def test_a_manual_failover_under_load_loses_no_update(machines, sales):
    """The former master goes on for a moment, and a worker that hangs gets some of those writes."""
    with sales.running():
        with new_generation(machines):
            force_failover(machines.redis)
            machines.service.workers[0].pause()
        sales.wait_for_puts(500)
        machines.service.workers[0].resume()
    sales.assert_nothing_is_lost()


def test_a_manual_failover_hides_no_write_of_its_last_second(machines, sales):
    """Only the replica that is not promoted acknowledges these writes."""
    stop_workers(machines)
    with sales.running(sells=False), new_generation(machines):
        force_failover(machines.redis)
    assert_plain_reads_find(machines.service.urls[2], sales.stocked, 100)


def test_a_failover_brings_no_deleted_key_back(machines):
    with Client(machines.service.urls[0], retries=PATIENT) as client:
        client.put("session", "ada", ack="stored")
        stop_workers(machines)
        assert not client.delete("session").stored

        with new_generation(machines):
            machines.redis.current_master().kill()
        wait_until(lambda: client.get("session") is None, timeout_s=5, what="the end of the session")


def test_three_failovers_in_a_row_lose_no_update(machines, sales):
    """A worker hangs during each, and each former master comes back empty."""
    with sales.running():
        for _ in range(3):
            with hanging_worker(machines, sales):
                with new_generation(machines):
                    machines.redis.current_master().kill()
                sales.wait_for_puts(300)
            machines.redis.restore()
    sales.assert_nothing_is_lost()


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("fault", ["lags", "is cut off"])
def test_a_replica_that_is_behind_loses_no_update(machines, sales, fault, count):
    """No put fails because of it. If both replicas are behind, one of them is promoted."""
    redis = machines.redis
    replicas = list_replicas(redis)[:count]
    with sales.running(), Client(machines.service.urls[2], retries=IMPATIENT) as client:
        for replica in replicas:
            if fault == "lags":
                replica.pause()
            else:
                redis._command(replica.port, "CONFIG", "SET", "masterauth", "wrong")
                redis._command(replica.port, "CLIENT", "KILL", "TYPE", "master")
        for number in range(20):
            client.put(f"key/{number}", 1)

        with hanging_worker(machines, sales):
            with new_generation(machines):
                redis.current_master().kill()
                for replica in replicas:
                    replica.resume()
                    redis._command(replica.port, "CONFIG", "SET", "masterauth", redis.password)
            sales.wait_for_puts(300)
    sales.assert_nothing_is_lost()


def test_a_master_that_restarts_from_an_old_snapshot_loses_no_update(machines, sales):
    """It is back before the Sentinels notice, and INFO looks as after a promotion."""
    master = machines.redis.current_master()
    with sales.running():
        machines.redis._command(master.port, "SAVE")
        with hanging_worker(machines, sales):
            with new_generation(machines):
                master.kill()
                master.start()
            (master.folder / "dump.rdb").unlink()
            sales.wait_for_puts(500)
    sales.assert_nothing_is_lost()


@pytest.mark.parametrize(("count", "size_bytes"), [(60_000, 10), (1600, 64 << 10)], ids=["many pins", "100 MB"])
def test_a_node_dies_while_it_stores_a_large_inheritance(machines, count, size_bytes):
    """Another node goes on. Plain reads see the last keys before their pages are stored, and no pin stays behind."""
    redis, (first, second, third) = machines.redis, machines.service.nodes
    keys, value = [f"large/{number:05}" for number in range(count)], "x" * size_bytes
    stop_workers(machines)
    third.stop()
    with Client(first.url, retries=PATIENT) as client:
        for part in itertools.batched(keys, min(1000, (1 << 19) // size_bytes), strict=False):
            client.put_many(dict.fromkeys(part, value))
    index = machines.find_index()

    def count_pins():
        return redis._command(redis.current_master().port, "ZCARD", index)

    pinned = count_pins()
    assert pinned > 0.7 * count  # the nodes have stored the writes that did not fit

    second.pause()
    with new_generation(machines):
        redis.current_master().kill()
    wait_until(lambda: count_pins() < pinned, timeout_s=60, what="the first page")
    first.kill()
    assert count_pins() > 1, "the node has finished before it died"

    second.resume()
    assert_plain_reads_find(second.url, keys[pinned - 100 : pinned], value)
    wait_until(lambda: count_pins() <= 1, timeout_s=120, what="the last page")  # only the mark
    assert_plain_reads_find(second.url, keys, value)

    machines.service.workers[0].start()
    wait_until(lambda: count_pins() == 0, timeout_s=120, what="the end of the gap")
    with Client(second.url, retries=PATIENT) as client:
        assert sum(1 for _ in client.keys("large/")) == count


def test_restarts_of_another_worker_do_not_prolong_the_outage(machines):
    """A machine dies, and RabbitMQ goes on counting its worker."""
    lost = machines.choose("master")
    first, second = (machine for machine in machines.all if machine is not lost)
    sales = Sales(first.node.url, second.node.url)
    with sales.running():
        lost.worker.pause()
        sales.wait_for_puts(10)
        lost.fail("kill")

        sold_count, deadline_at = len(sales.sold), time.monotonic() + 60
        while len(sales.sold) < sold_count + 100:
            assert time.monotonic() < deadline_at
            first.worker.restart()
    machines.restore()
    sales.assert_nothing_is_lost()


def test_a_slow_worker_behind_a_cut_between_two_brokers_loses_no_update(machines):
    """Its broker still reaches the queue's leader, so it keeps its writes for any time. But its replies get lost."""
    rabbit, leader = machines.rabbit, machines.choose("leader")
    near, far = (machine for machine in machines.all if machine is not leader)
    near_name, far_name = (rabbit.names[rabbit.nodes.index(machine.broker)] for machine in (near, far))
    for process in (near.worker, leader.worker, far.node, leader.node, near.node):
        process.stop()
    near.node._command.append(f'--set=queue.rabbitmq.hosts=["{near.broker.address}"]')
    near.node.start()

    with Client(near.node.url, retries=PATIENT) as client:
        client.put("stock", 10, ack="stored")
        rabbit._run_ctl(
            near_name, "eval", f"erlang:set_cookie('{far_name}', cut), erlang:disconnect_node('{far_name}')."
        )
        try:
            far.worker.pause()
            wait_until(lambda: is_queued(client), timeout_s=60, what="a queued put")
            machines.redis.current_master().kill()
            assert client.increment("stock", -1).json() == 99
        finally:
            far.worker.resume()
            repair = f"erlang:set_cookie('{far_name}', erlang:get_cookie()), net_adm:ping('{far_name}')."
            rabbit._run_ctl(near_name, "eval", repair)

        machines.restore()
        client.admin.lag()
        assert client.get_json("stock", from_store=True) == 99


def is_queued(client):
    with suppress(UnavailableError):
        return not client.put("stock", 100).stored
    return False
