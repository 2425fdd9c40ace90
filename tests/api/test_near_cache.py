"""The near cache on real nodes. `tests/consistency/simulation/near_cache.py` checks it under faults."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.ports import free_port
from deploy.servers.process import wait_until
from kvcore.client import AsyncClient, Client, Delete, Increment, NearCacheStats, Put, _near_cache
from kvcore.client._aiohttp import AiohttpTransport
from kvcore.client._near_memory import NearMemory
from kvcore.client._urllib3 import Urllib3Transport
from kvcore.contrib.django import KvcoreCache
from kvcore.contrib.litestar import KvcoreStore
from kvcore.errors import (
    ConditionFailedError,
    SettingsError,
    UnauthenticatedError,
    UnavailableError,
    VersionNotReachedError,
)
from tests.api.calls import Endpoint
from tests.api.test_auth import format_token_entry
from tests.support.poison_node import PoisonNode
from tests.support.tokens import new_token


@pytest.fixture
def near(node: Endpoint, key: str) -> Iterator[Client]:
    """Provide a client that caches the keys of the test."""
    with Client(node.url, cache_prefixes=[key]) as client:
        yield client


@pytest.fixture
def other(node: Endpoint) -> Iterator[Client]:
    """Provide a client without a near cache."""
    with Client(node.url) as client:
        yield client


def read(client: Client, key: str) -> Any:
    """Return the JSON of a key, or None."""
    value = client.get(key)
    return value and value.json()


def wait_for_hit(client: Client, key: str, expected: object) -> None:
    """Wait until a value is served from memory."""

    def is_hit() -> bool:
        hits = client.near_cache_stats().hits
        return bool(read(client, key) == expected and client.near_cache_stats().hits > hits)

    wait_until(is_hit, timeout_s=20, what=f"{expected!r} is a hit")


def count_followers() -> int:
    """Return the number of threads that follow a feed."""
    return sum(thread.name == "kvcore-near-cache" for thread in threading.enumerate())


def test_it_follows_the_writes_of_others(near: Client, other: Client, key: str) -> None:
    """Values and misses are served from memory, and other keys are not."""
    wait_for_hit(near, key, None)
    other.put(key, 1)
    wait_for_hit(near, key, 1)
    other.delete(key)
    wait_for_hit(near, key, None)
    before = near.near_cache_stats()
    assert near.get("elsewhere") is near.get(key, from_store=True) is None
    assert (near.near_cache_stats().hits, near.near_cache_stats().misses) == (before.hits, before.misses)
    assert before.is_following
    assert other.near_cache_stats() == NearCacheStats()


WRITES: dict[str, tuple[Callable[[Client, str], object], object]] = {
    "put": (lambda client, key: client.put(key, 2), 2),
    "delete": (lambda client, key: client.delete(key), None),
    "increment": (lambda client, key: client.increment(key), 2),
    "put_many": (lambda client, key: client.put_many({key: 2, "elsewhere/a": 0}), 2),
    "delete_many": (lambda client, key: client.delete_many([key]), None),
    "batch": (lambda client, key: client.batch(map(Increment, [key])), 2),
    "transaction": (lambda client, key: client.transaction([Delete(key), Put(key, 2)]), 2),
    "delete_prefix": (lambda client, key: client.delete_prefix(key[:-1]), None),
    "session": (lambda client, key: client.session().put(key, 2), 2),
}


@pytest.fixture
def without_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the feed report nothing, so that only the client's own calls can drop an entry."""
    monkeypatch.setattr("kvcore.client._near_memory.NearMemory._apply_change", lambda *_: None)


@pytest.mark.usefixtures("without_changes")
@pytest.mark.parametrize("write", WRITES)
def test_it_sees_its_own_writes_at_once(near: Client, key: str, write: str) -> None:
    """This holds for each way to write."""
    near.put(key, 1, ack="stored")
    wait_for_hit(near, key, 1)
    call, expected = WRITES[write]
    call(near, key)
    assert read(near, key) == expected


@pytest.mark.usefixtures("without_changes")
def test_it_never_goes_back_behind_another_read(near: Client, other: Client, key: str) -> None:
    """A failed condition counts too, so that a loop of reads and conditional writes makes progress."""
    first = other.put(key, 1, ack="stored").version
    wait_for_hit(near, key, 1)
    other.put(key, 2, ack="stored")
    with pytest.raises(ConditionFailedError):
        near.put(key, 0, if_match=first)
    assert read(near, key) == 2
    bypasses: list[Callable[[str], object]] = [partial(near.get, from_store=True), near.head]
    for number, bypass in enumerate(bypasses, start=3):
        other.put(key, number, ack="stored")
        bypass(key)
        assert read(near, key) == number
    value = near.get(key, min_version=other.put(key, 5).version)
    assert value is not None
    assert value.json() == read(near, key) == 5
    assert near.get(key, if_none_match=value.version) == value.version


@pytest.mark.parametrize("method", ["watch", "changes", "page"])
def test_it_never_goes_back_behind_a_page(
    near: Client, other: Client, key: str, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A watcher that reads the changed key must get the new value, even if the follower is slower."""
    apply_page = NearMemory.apply_page
    monkeypatch.setattr(
        NearMemory, "apply_page", lambda self, feed, page, *at: apply_page(self, feed, replace(page, changes=[]), *at)
    )
    other.put(key, 1, ack="stored")
    wait_for_hit(near, key, 1)
    cursor = other.changes(key).cursor
    other.put(key, 2, ack="stored")
    if method == "watch":
        next(near.watch(key, after=cursor))
    elif method == "changes":
        near.changes(key, after=cursor, wait_s=20)
    else:
        near.page(key)
    assert read(near, key) == 2


def test_it_stays_within_its_size(node: Endpoint, other: Client, key: str) -> None:
    """A key that is read often stays, and a value that is too large is served but not kept."""
    values = {f"{key}/{number}": "x" * 1000 for number in range(40)}
    other.put_many(values | {key: "x" * 20_000, f"{key}/hot": 1}, ack="stored")
    with Client(node.url, cache_prefixes=[key], cache_max_bytes=10_000) as near:
        wait_for_hit(near, f"{key}/hot", 1)
        misses = near.near_cache_stats().misses
        for name, value in values.items():
            assert (read(near, name), read(near, f"{key}/hot")) == (value, 1)
        assert len(read(near, key)) == 20_000
        assert near.near_cache_stats().misses == misses + len(values) + 1
        assert list(near.get_many([*values, "elsewhere/missing"])) == list(values)
        assert 5000 < near.near_cache_stats().size_bytes <= 10_000


def test_threads_share_a_request(embedded: NodeProcess, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes the first reads of a new client."""
    monkeypatch.setattr(_near_cache, "_FIRST_POLL_WAIT_S", 30)  # for a busy machine
    reads, send = [], Urllib3Transport.send

    def record(transport: Any, call: Any, *limits: float) -> Any:
        reads.extend([] if call.is_long_poll else [call])
        return send(transport, call, *limits)

    monkeypatch.setattr(Urllib3Transport, "send", record)
    with Client(embedded.url, cache_prefixes=[key]) as near, ThreadPoolExecutor(32) as pool:
        assert list(pool.map(near.get, [key] * 32)) == [None] * 32
    assert len(reads) == 1


async def test_tasks_share_a_request(embedded: NodeProcess, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the task that sends it is cancelled, the others go on. Closing the client ends its follower."""
    reads, send, may_respond = [], AiohttpTransport.send, asyncio.Event()

    async def record(transport: Any, call: Any, *limits: float) -> Any:
        if key + "/" in call.target:
            reads.append(call)
            await may_respond.wait()
        return await send(transport, call, *limits)

    monkeypatch.setattr(AiohttpTransport, "send", record)
    async with AsyncClient(embedded.url, cache_prefixes=[key]) as near:
        await near.get(key)
        while not near.near_cache_stats().is_following:
            await asyncio.sleep(0.01)  # a condition without an event
        tasks = []
        for _ in range(5):
            tasks.append(asyncio.create_task(near.get(key + "/")))
            while near.near_cache_stats().misses <= len(tasks) or not reads:
                await asyncio.sleep(0)  # until the task waits
        assert len(reads) == 1
        tasks[0].cancel()
        may_respond.set()
        assert await asyncio.wait_for(asyncio.gather(*tasks[1:]), 5) == [None] * 4
    assert not [task for task in asyncio.all_tasks() if task.get_name() == "kvcore-near-cache"]


async def test_a_loop_of_hits_lets_other_tasks_run(embedded: NodeProcess, key: str) -> None:
    """Otherwise the follower could not tell it of a change."""
    async with AsyncClient(embedded.url, cache_prefixes=[key]) as near:
        while not near.near_cache_stats().hits:
            await near.get(key)
        misses, task = near.near_cache_stats().misses, asyncio.create_task(asyncio.sleep(0))
        while not task.done():
            await near.get(key)
        assert near.near_cache_stats().misses == misses


def test_event_loops_take_turns(embedded: NodeProcess, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each new loop follows the feed, and sees what happened in between."""
    monkeypatch.setattr("kvcore.client._near_memory.FRESH_S", 600)  # so that only a follower can drop the entry
    near = AsyncClient(embedded.url, cache_prefixes=[key])

    async def wait_for(expected: int) -> None:
        async with asyncio.timeout(20):
            while (value := await near.get(key)) is None or value.json() != expected:
                pass

    with Client(embedded.url) as other:
        for number in range(3):
            other.put(key, number)
            asyncio.run(wait_for(number))
    asyncio.run(near.close())


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # a closed loop cannot close its sockets
@pytest.mark.parametrize("running_s", [0, 0.2])  # the longer time ends during a long poll
def test_a_loop_that_never_runs_again_logs_nothing(
    embedded: NodeProcess, key: str, caplog: pytest.LogCaptureFixture, running_s: float
) -> None:
    """Its follower is still pending when it is deleted."""
    near = AsyncClient(embedded.url, cache_prefixes=[key])
    with closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(near.get(key))
        loop.run_until_complete(asyncio.sleep(running_s))  # the follower goes on meanwhile
    asyncio.run(near.close())
    del near, loop
    gc.collect()
    assert not caplog.records


def test_a_closed_client_does_not_warn(
    embedded: NodeProcess, key: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Its last poll fails if the node stops next."""
    pollers, is_closed, send = [], threading.Event(), Urllib3Transport.send

    def fail_later(transport: Any, call: Any, *limits: float) -> Any:
        if not (call.is_long_poll and call.wait_s):
            return send(transport, call, *limits)
        pollers.append(threading.current_thread())
        is_closed.wait(20)
        raise UnavailableError("the node has stopped")

    monkeypatch.setattr(Urllib3Transport, "send", fail_later)
    with Client(embedded.url, cache_prefixes=[key]) as near:
        near.get(key)
        wait_until(lambda: bool(pollers), timeout_s=20, what="a poll waits")
    is_closed.set()
    pollers[-1].join()
    assert not caplog.records


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_forked_process_follows_the_feed_itself(near: Client, other: Client, key: str) -> None:
    """It has none of the entries of its parent, whose follower it lacks."""
    wait_for_hit(near, key, None)

    def child() -> None:
        assert near.near_cache_stats() == NearCacheStats()
        other.put(key, 1, ack="stored")
        assert read(near, key) == 1
        other.put(key, 2)
        wait_for_hit(near, key, 2)

    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join()
    assert process.exitcode == 0
    wait_for_hit(near, key, 2)


def test_a_machine_that_has_slept_asks_the_node(near: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The monotonic clock does not count that time."""
    wait_for_hit(near, key, None)
    monkeypatch.setattr("kvcore.client._near_memory.time", type("Later", (), {"time": lambda: time.time() + 5}))
    assert not near.near_cache_stats().is_following


@pytest.mark.slow
def test_the_follower_ends(embedded: NodeProcess, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """It ends when nobody reads, and with its client. A closed client serves nothing."""
    wait_until(lambda: not count_followers(), timeout_s=20, what="the followers of other tests end")
    with Client(embedded.url, cache_prefixes=[key, key + "/nested"]) as near:
        wait_for_hit(near, key, None)
        assert count_followers() == 1
        with monkeypatch.context() as patch:
            patch.setattr(_near_cache, "MAX_AGE_S", 0)
            wait_until(lambda: not count_followers(), timeout_s=20, what="the follower ends")
        assert near.near_cache_stats().keys == 0
        wait_for_hit(near, key, None)
    with pytest.raises(RuntimeError, match="closed"):
        near.get(key)
    wait_until(lambda: not count_followers(), timeout_s=20, what="the follower ends")


def test_a_rejected_write_is_reported_once(queue_node: PoisonNode, key: str) -> None:
    """The client cannot tell it from a write that is still queued, so it does not go back in silence."""
    with Client(queue_node.url, cache_prefixes=[key]) as near:
        near.put(key, "stored", ack="stored")
        version = queue_node.put_and_reject(near, key, "rejected", "refused")
        near.admin.discard([letter.id for letter in near.admin.dead_letters(1000) if letter.version == version])
        near.admin.clear_cache()
        with pytest.raises(VersionNotReachedError):
            near.get(key, wait_s=0)
        wait_for_hit(near, key, "stored")


@pytest.mark.slow
def test_a_store_that_has_lost_its_data(key: str) -> None:
    """The feed responds with 410, and the versions that the client has seen are gone."""
    with (
        running_node({"profile": "memory", "http.port": str(free_port())}) as node,
        Client(node.url, cache_prefixes=[key]) as near,
    ):
        near.put(key, 1, ack="stored")
        wait_for_hit(near, key, 1)
        node.restart()
        wait_for_hit(near, key, None)


@pytest.mark.slow
def test_a_revoked_token(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A token for the prefix is enough. Without it, nothing is served."""
    token, file = new_token(), tmp_path / "tokens.toml"
    kept = format_token_entry("admin", new_token(), scopes=["admin"], prefixes=[""])
    file.write_text(kept + format_token_entry("app", token, scopes=["read"], prefixes=["a/"]))
    with (
        running_node({"profile": "memory", "auth.file": str(file)}) as node,
        Client(node.url, token=token, cache_prefixes=["a/"]) as near,
    ):
        wait_for_hit(near, "a/1", None)
        file.write_text(kept)
        wait_until(lambda: not near.near_cache_stats().keys, timeout_s=20, what="the entries are dropped")
        with pytest.raises(UnauthenticatedError):
            near.get("a/1")
        wait_until(lambda: "does not accept the token" in caplog.text, timeout_s=20, what="a warning is logged")


def test_invalid_options() -> None:
    """A single string would be taken for its characters."""
    with pytest.raises(TypeError, match="must be a list"):
        Client(cache_prefixes="config/")
    with pytest.raises(SettingsError, match="cache_max_bytes"):
        Client(cache_prefixes=[""], cache_max_bytes=0)


def test_the_django_option(embedded: NodeProcess) -> None:
    """Its prefixes are those of Django's keys."""
    cache = KvcoreCache(embedded.url, {"KEY_PREFIX": "near", "OPTIONS": {"cache_prefixes": ["config/"]}})
    cache.set_many({"config/a": [1], "other": 2})
    wait_until(lambda: cache.get("config/a") == [1] and cache.near_cache_stats().hits > 0, timeout_s=20, what="a hit")
    cache.get("config/a").append(2)  # each read gets its own object
    assert cache.get_many(["config/a", "other"]) == {"config/a": [1], "other": 2}
    assert cache.near_cache_stats().keys == 1
    cache.clear()
    assert cache.get("config/a") is None
    cache._client.close()


async def test_the_litestar_option(embedded: NodeProcess) -> None:
    """A prefix names keys, or a child namespace."""
    store = KvcoreStore(embedded.url, namespace="near", cache_prefixes=["pages/"])
    async with store:
        while not store.near_cache_stats().is_following:  # although one of its two feeds is not in use
            await store.with_namespace("pages").get("a")
        while store.near_cache_stats().keys < 2:
            for child, name in ((store.with_namespace("pages"), "a"), (store, "pages/a"), (store, "other")):
                await child.get(name)
        assert store.near_cache_stats().keys == 2
