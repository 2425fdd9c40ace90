"""The mirror of `Client` on a real node: threads, forks and outages. tests/unit/client has the rules of all mirrors."""

import asyncio
import os
import socket
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import pytest

from deploy.servers.nodes import running_node
from deploy.servers.ports import free_port
from deploy.servers.process import wait_until
from kvcore.client import AsyncClient, Client, Increment, Retries
from kvcore.errors import UnavailableError


def count_threads():
    """Return how many threads the mirrors have."""
    return sum(thread.name.startswith("kvcore-mirror") for thread in threading.enumerate())


def test_a_blocked_callback_does_not_hold_up_the_copy(embedded, key):
    """It then gets the changes of each key as one, whatever it has raised. Closing the client ends both threads."""
    calls, may_return = SimpleQueue(), threading.Event()

    def block(*change):
        calls.put(change)
        may_return.wait(30)
        raise SystemExit

    with Client(embedded.url) as client:
        mirror = client.mirror(key, type=int, on_change=block)
        client.put(key, 1)
        assert calls.get(timeout=10) == (key, None, 1)
        for number in (2, 3):
            client.put(key, number)
            wait_until(lambda: mirror[key] == number, timeout_s=10, what="the change")  # noqa: B023 - called at once
        may_return.set()
        assert calls.get(timeout=10) == (key, 1, 3)

    with pytest.raises(RuntimeError, match="closed"):
        mirror[key]
    wait_until(lambda: not count_threads(), timeout_s=10, what="the threads end")


def test_readers_in_many_threads_see_no_part_of_a_transaction(embedded, key):
    """A loop over the mirror sees one moment too."""
    accounts = [f"{key}/{number}" for number in range(200)]
    with Client(embedded.url) as client, ThreadPoolExecutor() as pool:
        client.put_many(dict.fromkeys(accounts, 0))
        with client.mirror(f"{key}/", type=int) as mirror:

            def read():
                totals = set()
                while mirror[accounts[0]] > -20:
                    totals |= {sum(mirror.values()), sum(mirror.copy().values())}
                    time.sleep(0.001)  # leaves the GIL to the follower and the writer
                return totals

            readers = [pool.submit(read) for _ in range(3)]
            for account in accounts[-20:]:
                client.transaction([Increment(accounts[0], -1), Increment(account, 1)])
            assert [reader.result(20) for reader in readers] == [{0}] * 3


def test_a_forked_process_follows_by_itself(embedded, key):
    """Its first read comes an hour later by its clock, and must neither fail nor give the inherited value."""
    offsets_s, calls = [], SimpleQueue()
    with Client(embedded.url, clock=lambda: time.monotonic() + sum(offsets_s)) as client:
        client.put(key, 1)
        mirror = client.mirror(key, type=int, on_change=lambda *change: calls.put(change), stale_if_error_s=7200)
        with warnings.catch_warnings(action="ignore"):  # that this process has threads
            pid = os.fork()
        if not pid:
            try:
                client.put(key, 2)
                offsets_s.append(3600)
                assert mirror[key] == 2
                client.put(key, 3)
                assert [calls.get(timeout=10) for _ in range(2)] == [(key, 1, 2), (key, 2, 3)]
                client.close()
                os._exit(0)
            finally:
                os._exit(1)

        assert os.waitpid(pid, 0)[1] == 0
        client.put(key, 4)
        wait_until(lambda: mirror[key] == 4, timeout_s=10, what="the parent still follows")


def test_the_first_read_after_a_stop_of_the_process_works(embedded, key):
    """The clock jumps while a poll is on its way."""
    offsets_s = []
    with Client(embedded.url, clock=lambda: time.monotonic() + sum(offsets_s)) as client, client.mirror(key) as mirror:
        for number in range(2):
            wait_until(lambda: client._connections.get().transport._polling, timeout_s=10, what="a poll")
            offsets_s.append(10)
            client.put(key, number)
            mirror._check_again_at = 0  # the wall clock has not jumped
            assert mirror[key].json() == number


def test_an_async_mirror_outlasts_its_event_loop(embedded, key):
    """It follows again in the loop that reads it next."""
    client = AsyncClient(embedded.url)

    async def open_mirror():
        return await client.mirror(key, type=int)

    async def write_and_wait():
        async with client, asyncio.timeout(10):
            await client.put(key, 1)
            while key not in mirror:
                await asyncio.sleep(0.01)

    mirror = asyncio.run(open_mirror())
    asyncio.run(write_and_wait())


def test_the_sync_mirror_refuses_an_async_callback(embedded):
    """Nothing would await it."""
    with Client(embedded.url) as client, pytest.raises(TypeError, match="AsyncClient"):
        client.mirror(on_change=asyncio.sleep)


@pytest.mark.parametrize("node_state", ["quiet", "hung", "down"])
def test_close_ends_a_watch_in_another_thread(embedded, node_state):
    """The watch would otherwise wait for a minute, in a poll or in a pause."""
    errors = []
    retries = Retries(try_timeout_s=60, initial_delay_s=120, max_delay_s=120)
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor() as pool:
        port = {"quiet": embedded.port, "hung": silent.getsockname()[1], "down": free_port()}[node_state]
        client = Client(f"http://127.0.0.1:{port}", retries=retries)
        watch = pool.submit(list, client.watch("quiet/", wait_s=60, on_retry=errors.append))
        polls = client._connections.get().transport._polling
        wait_until(lambda: polls or errors, timeout_s=10, what="the watch waits")
        client.close()
        assert watch.result(10) == []

    assert len(errors) == (node_state == "down")
    with pytest.raises(RuntimeError, match="closed"):
        next(client.watch())


async def test_close_ends_a_watch_in_another_task(embedded):
    """`on_retry` is not told of an outage."""
    errors = []
    client = AsyncClient(embedded.url)
    pages = client.watch_pages("quiet/", wait_s=60, on_retry=errors.append)
    await anext(pages)
    waiting = asyncio.ensure_future(anext(pages, None))
    await client.health()
    await client.close()
    assert (await asyncio.wait_for(waiting, 10), errors) == (None, [])


@pytest.mark.slow
def test_a_mirror_and_a_near_cache_outlast_a_crash(tmp_path):
    """Both have the newest values, although nobody has read them since they changed."""
    with (
        running_node({"store.sqlite.path": str(tmp_path / "kvcore.db"), "http.port": str(free_port())}) as node,
        Client(node.url) as admin,
        Client(node.url, cache_prefixes=["flags/"], stale_if_error_s=3600) as client,
    ):
        keys = [f"flags/{name}" for name in ("changed", "deleted", "created", "own")]
        admin.put_many({key: 1 for key in keys if key != "flags/created"})
        wait_until(lambda: client.get_many(keys) and client.near_cache_stats().hits, timeout_s=10, what="hits")
        strict = client.mirror("flags/", type=int)
        patient = admin.mirror("flags/", type=int, stale_if_error_s=3600)

        admin.put_many({"flags/changed": 2, "flags/created": 2})
        admin.delete("flags/deleted")
        client.put("flags/own", 2)
        expected = {"flags/changed": 2, "flags/created": 2, "flags/own": 2}
        wait_until(lambda: strict == patient == expected, timeout_s=10, what="the changes")
        wait_until(lambda: client.near_cache_stats().keys == 4, timeout_s=10, what="the near cache has all keys")

        node.kill()
        wait_until(lambda: strict.age_s > 5, timeout_s=10, what="the copy is old")
        with pytest.raises(UnavailableError):
            strict.copy()
        assert patient == {key: value.json() for key, value in client.get_many(keys).items()} == expected

        node.start()
        admin.put("flags/later", 3)
        wait_until(lambda: strict.age_s < 5 and "flags/later" in strict, timeout_s=10, what="the recovery")
