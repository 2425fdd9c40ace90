"""The keys that a lock carries, on a node in virtual time. `Client` shares the code of `AsyncClient`."""

import asyncio
import itertools
import json
import random
from collections import defaultdict
from contextlib import AsyncExitStack, suppress
from types import SimpleNamespace

import httpx
import pytest

from kvcore.client import Retries
from kvcore.errors import (
    InvalidKeyError,
    LockLostError,
    RequestError,
    ResponseTooLargeError,
    UnavailableError,
    ValueTooLargeError,
)
from tests.support.fakes import loop_ms
from tests.support.virtual_node import VirtualNode, use_virtual_time_in_mirrors
from tests.unit.node.conftest import anyio_backend as anyio_backend  # virtual time

TTL_S = 3


@pytest.fixture
async def node(monkeypatch, request):
    """Yield a node. Waiters compare its expiries with the virtual time."""
    monkeypatch.setattr("kvcore.client._locks.state.time", SimpleNamespace(time=lambda: loop_ms() / 1000))
    use_virtual_time_in_mirrors(monkeypatch)
    limits = {"limits__max_value_bytes": "100000", "limits__page_bytes": "200000"}
    async with VirtualNode(worker_delay_s=getattr(request, "param", None), **limits) as node:
        yield node


@pytest.fixture
async def client(node):
    """Yield a client of the node."""
    async with node.connect() as client:
        yield client


async def read(client):
    """Return the values under w/."""
    return await client.snapshot("w/", type=object)


async def test_the_keys_come_stay_and_go_with_the_lock(client):
    """They have the values from the call, although the caller has changed its objects."""
    address = {"port": 80}
    unentered = client.lock("lock", keys={"w/address": address, "w/load": 0})
    address["port"] = 81
    async with unentered as lock:
        await asyncio.gather(lock.put("w/load", 7), *(lock.put(f"w/{number}", number) for number in range(3)))
        await asyncio.sleep(100)
        assert await read(client) == {"w/address": {"port": 80}, "w/load": 7, "w/0": 0, "w/1": 1, "w/2": 2}
        assert len({value.expires_at for value in (await client.snapshot()).values()}) == 1
    assert await client.snapshot() == {}

    with pytest.raises(RuntimeError, match="inside the block"):
        await lock.put("w/late", 1)


@pytest.mark.parametrize("loses_response", [False, True])
async def test_a_key_that_somebody_else_writes_leaves_the_lock(node, client, caplog, loses_response):
    """The holder keeps the lock, and neither undoes nor deletes that write. `put` takes a key back."""
    faults = []

    async def link(send, request):
        response = await send(request)
        if faults:
            raise faults.pop()
        return response

    keys = dict.fromkeys(("w/kept", "w/changed", "w/deleted", "w/taken back"), "holder")
    async with node.connect(link) as holder, holder.lock("lock", keys=keys) as lock:
        faults += [httpx.ReadError("lost")] * loses_response
        await asyncio.sleep(5.5)
        await client.put_many({"w/changed": "other", "w/taken back": "other"})
        await client.delete("w/deleted")
        await asyncio.sleep(100)
        await lock.put("w/taken back", "holder")
        assert await read(client) == {"w/kept": "holder", "w/changed": "other", "w/taken back": "holder"}
        await client.put("w/kept", "other, just before the release")

    assert await read(client) == {"w/changed": "other", "w/kept": "other, just before the release"}
    assert await client.get("lock") is None
    assert "no longer carries ['w/changed', 'w/deleted', 'w/taken back']" in caplog.text


async def test_a_deposed_holder_leaves_the_keys_of_its_successor(client):
    """It learns of the loss from its `put`."""
    async with AsyncExitStack() as stack:
        deposed = await stack.enter_async_context(client.lock("lock", keys={"w/leader": "same"}))
        await client.delete("lock")
        async with client.lock("lock", keys={"w/leader": "same"}):
            before = await client.snapshot()
            with pytest.raises(LockLostError, match="was changed"):
                await deposed.put("w/leader", "deposed")
            assert deposed.lost.is_set()
            with pytest.raises(LockLostError):
                await stack.aclose()
            assert await client.snapshot() == before


@pytest.mark.parametrize(
    ("keys", "error", "message"),
    [
        (dict.fromkeys(map(str, range(500)), 1), RequestError, "at most 499 keys"),
        ({"large": b"1" * 100_001}, ValueTooLargeError, "the key 'large': .*100000"),
        (dict.fromkeys("abc", b"1" * 90_000), ResponseTooLargeError, "200000 bytes"),
        ({"lock": 1}, RequestError, "its own key"),
        ({"\0": 1}, InvalidKeyError, "NUL"),
        ({"set": {1}}, RequestError, "the key 'set': .*JSON"),
    ],
)
async def test_refused_keys_leave_nothing_and_cost_no_lock(client, keys, error, message):
    """The refusal is the same for the first keys and for `put`."""
    with pytest.raises(error, match=message):
        await client.lock("lock", keys=keys).__aenter__()
    assert await client.snapshot() == {}

    *fitting, (last_key, last_value) = keys.items()
    async with client.lock("lock", keys=dict(fitting)) as lock:
        with pytest.raises(error, match=message):
            await lock.put(last_key, last_value)
        await asyncio.sleep(31)
        assert set(await client.snapshot()) == {"lock", *dict(fitting)}
    assert await client.snapshot() == {}


@pytest.mark.parametrize("loses_response", [False, True])
async def test_large_values_of_others_cost_no_lock(node, client, loses_response):
    """Together, they are more than a transaction may read."""
    faults = []

    async def link(send, request):
        response = await send(request)
        if faults:
            await client.put_many(dict.fromkeys("abcde", b"1" * 90_000))
            if faults.pop():
                raise httpx.ReadError("lost")
        return response

    async with node.connect(link) as holder, holder.lock("lock", keys=dict.fromkeys("abcdef", 1)) as lock:
        faults.append(loses_response)
        await asyncio.sleep(60)
        assert lock.carried_keys == {"f"}
    assert list(await client.snapshot()) == [*"abcde"]


@pytest.mark.parametrize("keys", [{}, {"key": 1}])
async def test_one_late_response_on_a_slow_link_costs_no_lock(node, keys):
    """The next renewal takes several requests, and each gets the time of an attempt."""
    delays_s = iter([0.6, 0.6, 1.2])

    async def link(send, request):
        response, delay_s = await send(request), next(delays_s, 0.6)
        await asyncio.sleep(min(delay_s, timeout_s := request.extensions["timeout"]["read"]))
        if delay_s > timeout_s:
            raise httpx.ReadTimeout("late")
        return response

    async with node.connect(link) as client, client.lock("lock", ttl_s=5, keys=keys) as lock:
        await asyncio.sleep(20)
        assert not lock.lost.is_set()


class Process:
    """The network and the clock of one holder. Its requests and responses can be lost or late."""

    def __init__(self, chance, late_requests):
        self.chance = chance
        self.late_requests = late_requests
        self.has_crashed = False
        self.paused_s = 0.0
        self.is_running = asyncio.Event()
        self.is_running.set()

    def read_clock(self):
        """Return a time that does not count the pauses, so that the holder does not notice them."""
        return asyncio.get_running_loop().time() - self.paused_s

    async def pause(self, duration_s):
        """Send and receive nothing for a while."""
        self.is_running.clear()
        try:
            for _ in range(int(duration_s * 10)):
                self.paused_s += await asyncio.sleep(0.1, 0.1)
        finally:
            self.is_running.set()

    async def link(self, send, request):
        """Send a request, with a random fault."""
        await self.is_running.wait()
        if self.has_crashed:
            raise httpx.ConnectError("crashed")

        fault = self.chance.choices(["none", "lost request", "late request", "lost response"], [12, 1, 2, 2])[0]
        await asyncio.sleep(self.chance.uniform(0, 0.05))
        if fault == "late request":
            delay_s = self.chance.choice([0.05, 0.3, 1, 2 * TTL_S]) * self.chance.random()
            self.late_requests.append(asyncio.create_task(self._send_late(send, request, delay_s)))
        elif fault != "lost request":
            response = await send(request)
            await asyncio.sleep(self.chance.choice([0, 0, 0.05, 0.4]))
            await self.is_running.wait()
            if fault == "none":
                return response
        raise httpx.ReadError(fault)

    @staticmethod
    async def _send_late(send, request, delay_s):
        await asyncio.sleep(delay_s)
        await send(request)


@pytest.mark.parametrize("node", [None, 0.05], indirect=True, ids=["no queue", "queue"])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 25))])
async def test_each_snapshot_has_the_keys_of_one_holder_or_none(node, client, monkeypatch, seed):  # noqa: C901 - one scenario
    """Holders contend, put keys, pause and crash. An intruder writes one of their keys, which then stays its own."""
    chance = random.Random(seed)
    monkeypatch.setattr("kvcore.client._calls.retry.random", chance)
    owners, late_requests, seen_owners = map(str, itertools.count()), [], set()
    acknowledged = defaultdict(dict)  # by holder: the lowest number that each of its keys can have

    def check(values, promised):
        if values.get("w/disputed") == "intruder":
            del values["w/disputed"]
        if values:
            holder = values.pop("w/lock", "nobody")  # a late request of an earlier try has the same owner
            owner = holder.partition("_")[0]
            seen_owners.add(owner)
            assert {each for each, _ in values.values()} == {owner}
            assert {"w/leader", f"w/{owner}/address"} <= values.keys()
            assert all(key in values and values[key][1] >= number for key, number in promised.get(holder, {}).items())

    def commit_and_check(commit, original=node.store._commit):
        before = node.store._entries.get("w/disputed")
        original(commit)
        live = {key: entry for key, entry in node.store._entries.items() if entry.is_live(loop_ms())}
        try:
            if before and before.value == b'"intruder"':
                assert "w/disputed" in live
            carried = [entry for entry in live.values() if entry.value != b'"intruder"' or entry.expires_at_ms]
            assert len({entry.expires_at_ms for entry in carried}) <= 1
            assert b'"intruder"' not in [entry.value for entry in carried]
            check({key: json.loads(entry.value) for key, entry in live.items()}, acknowledged)
        except AssertionError as error:  # the node would turn it into a 503
            failures.append(error)

    async def work(process, lock, owner):
        for number in range(1, chance.randint(1, 8)):
            key = chance.choice(["w/leader", "w/disputed", f"w/{owner}/{number}"])
            with suppress(UnavailableError):
                await lock.put(key, [owner, number])
                if key != "w/disputed":
                    acknowledged[lock.holder][key] = number
            await asyncio.sleep(chance.choice([0, 0.1, 0.5, 1]) * chance.random())
            if chance.random() < 0.1:
                await process.pause(chance.uniform(0, 2 * TTL_S))
        process.has_crashed = chance.random() < 0.3

    async def hold():
        while True:
            process, owner = Process(chance, late_requests), next(owners)
            keys = dict.fromkeys(["w/leader", "w/disputed", f"w/{owner}/address"], (owner, 0))
            with suppress(LockLostError, UnavailableError):
                async with (
                    node.connect(
                        process.link, clock=process.read_clock, retries=Retries(tries=chance.choice([1, 4]))
                    ) as own,
                    own.lock("w/lock", ttl_s=TTL_S, keys=keys, owner=owner) as lock,
                ):
                    await work(process, lock, owner)
            await asyncio.sleep(chance.random())

    failures = []
    node.store._commit = commit_and_check
    holders = [asyncio.create_task(hold()) for _ in range(3)]
    async with client.mirror("w/", type=object) as mirror:
        for _ in range(300):
            promised = {holder: dict(numbers) for holder, numbers in acknowledged.items()}
            check(await read(client), promised)
            check(dict(mirror.copy()), {})
            if chance.random() < 0.1:
                await client.put("w/disputed", "intruder")
            await asyncio.sleep(chance.uniform(0, 0.4))

    assert not any(holder.done() for holder in holders), [holder.exception() for holder in holders if holder.done()]
    for holder in holders:
        holder.cancel()
    await asyncio.gather(*holders, return_exceptions=True)
    await asyncio.gather(*late_requests)
    if failures:
        raise failures[0]
    assert len(seen_owners) >= 8
