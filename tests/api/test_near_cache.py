"""The near cache on real nodes. `tests/consistency/simulation/near_cache.py` checks it under faults."""

import asyncio
import multiprocessing
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.ports import free_port
from deploy.servers.process import wait_until
from kvcore.client import AsyncClient, Client, NearCacheStats
from kvcore.client._near_cache import requests
from kvcore.contrib.django import KvcoreCache
from kvcore.contrib.litestar import KvcoreStore
from kvcore.errors import (
    ConditionFailedError,
    SettingsError,
    UnauthenticatedError,
    VersionNotReachedError,
)
from tests.api.calls import Endpoint
from tests.api.test_auth import format_token_entry
from tests.support.intercepting_proxy import Forward, hide_changes, intercepting_proxy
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
    assert near.near_cache_stats().hits == before.hits
    assert near.near_cache_stats().misses == before.misses
    assert before.is_following
    assert other.near_cache_stats() == NearCacheStats()


@pytest.fixture
def deaf(node: Endpoint, key: str) -> Iterator[Client]:
    """Provide a client whose follower gets no changes, so that only its own calls can drop an entry."""
    with intercepting_proxy(node.url, hide_changes) as url, Client(url, cache_prefixes=[key]) as client:
        yield client


def test_it_sees_its_own_writes_while_they_are_queued(deaf: Client, key: str) -> None:
    """`test_client_writes.py` covers every kind of write, on a node without a queue."""
    writes: list[tuple[Callable[[], object], object]] = [
        (partial(deaf.put, key, 2), 2),
        (partial(deaf.delete, key), None),
        (partial(deaf.put_many, {key: 2}), 2),
        (partial(deaf.delete_many, [key]), None),
        (partial(deaf.delete_prefix, key[:-1]), None),
    ]
    for write, expected in writes:
        deaf.put(key, 1, ack="stored")
        wait_for_hit(deaf, key, 1)
        write()
        assert read(deaf, key) == expected


def test_it_never_goes_back_behind_another_read(deaf: Client, other: Client, key: str) -> None:
    """A failed condition counts too, so that a loop of reads and conditional writes makes progress."""
    first = other.put(key, 1, ack="stored").version
    wait_for_hit(deaf, key, 1)
    other.put(key, 2, ack="stored")
    with pytest.raises(ConditionFailedError):
        deaf.put(key, 0, if_match=first)
    assert read(deaf, key) == 2
    bypasses: list[Callable[[str], object]] = [partial(deaf.get, from_store=True), deaf.head]
    for number, bypass in enumerate(bypasses, start=3):
        other.put(key, number, ack="stored")
        bypass(key)
        assert read(deaf, key) == number
    value = deaf.get(key, min_version=other.put(key, 5).version)
    assert value is not None
    assert value.json() == read(deaf, key) == 5
    assert deaf.get(key, if_none_match=value.version) == value.version


@pytest.mark.parametrize("method", ["watch", "changes", "page"])
def test_it_never_goes_back_behind_a_page(deaf: Client, other: Client, key: str, method: str) -> None:
    """A watcher that reads the changed key must get the new value, even if the follower is slower."""
    other.put(key, 1, ack="stored")
    wait_for_hit(deaf, key, 1)
    cursor = other.changes(key).cursor
    other.put(key, 2, ack="stored")
    if method == "watch":
        next(deaf.watch(key, after=cursor))
    elif method == "changes":
        deaf.changes(key, after=cursor, wait_s=20)
    else:
        deaf.page(key)
    assert read(deaf, key) == 2


def test_it_stays_within_its_size(node: Endpoint, other: Client, key: str) -> None:
    """A key that is read often stays, and a value that is too large is served but not kept."""
    values = {f"{key}/{number}": "x" * 1000 for number in range(40)}
    other.put_many(values | {key: "x" * 20_000, f"{key}/hot": 1}, ack="stored")
    with Client(node.url, cache_prefixes=[key], cache_max_bytes=10_000) as near:
        wait_for_hit(near, f"{key}/hot", 1)
        misses = near.near_cache_stats().misses
        for name, value in values.items():
            assert read(near, name) == value
            assert read(near, f"{key}/hot") == 1
        assert len(read(near, key)) == 20_000
        assert near.near_cache_stats().misses == misses + len(values) + 1
        assert list(near.get_many([*values, "elsewhere/missing"])) == list(values)
        assert 5000 < near.near_cache_stats().size_bytes <= 10_000


def test_threads_share_a_request(embedded: NodeProcess, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes the first reads of a new client."""
    monkeypatch.setattr(requests, "_FIRST_POLL_WAIT_S", 30)  # for a busy machine
    paths = []

    def record(request: httpx.Request, forward: Forward) -> httpx.Response:
        paths.append(request.url.path)
        return forward()

    with (
        intercepting_proxy(embedded.url, record) as url,
        Client(url, cache_prefixes=[key]) as near,
        ThreadPoolExecutor(32) as pool,
    ):
        assert list(pool.map(near.get, [key] * 32)) == [None] * 32
    assert [path for path in paths if path != "/changes"] == ["/raw"]


async def test_tasks_share_a_request(embedded: NodeProcess, key: str) -> None:
    """If the task that sends it is cancelled, the others go on. Closing the client ends its follower."""
    reads, may_respond = [], threading.Event()

    def hold(request: httpx.Request, forward: Forward) -> httpx.Response:
        if request.url.params.get("key") == key + "/":
            reads.append(request)
            may_respond.wait(20)
        return forward()

    with intercepting_proxy(embedded.url, hold) as url:
        async with AsyncClient(url, cache_prefixes=[key]) as near:
            await near.get(key)
            while not near.near_cache_stats().is_following:
                await asyncio.sleep(0.01)  # a condition without an event
            tasks = []
            for _ in range(5):
                tasks.append(asyncio.create_task(near.get(key + "/")))
                while near.near_cache_stats().misses <= len(tasks) or not reads:
                    await asyncio.sleep(0.001)  # until the task waits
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
    monkeypatch.setattr("kvcore.client._near_cache.memory.FRESH_S", 600)  # so that only a follower can drop the entry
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


def test_a_closed_client_does_not_warn(embedded: NodeProcess, key: str, caplog: pytest.LogCaptureFixture) -> None:
    """Its last poll fails if the node stops next."""
    is_waiting, is_closed, before = threading.Event(), threading.Event(), set(threading.enumerate())

    def fail_later(request: httpx.Request, forward: Forward) -> httpx.Response | None:
        if request.url.params.get("wait", "0") == "0":
            return forward()
        is_waiting.set()
        is_closed.wait(20)
        return None

    with intercepting_proxy(embedded.url, fail_later) as url:
        with Client(url, cache_prefixes=[key]) as near:
            near.get(key)
            assert is_waiting.wait(20)
            (follower,) = (
                thread for thread in set(threading.enumerate()) - before if thread.name == "kvcore-near-cache"
            )
        is_closed.set()
        follower.join()
    assert not [record for record in caplog.records if record.name != "httpx"]  # the proxy uses httpx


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
    monkeypatch.setattr("kvcore.client._near_cache.memory.time", type("Later", (), {"time": lambda: time.time() + 5}))
    assert not near.near_cache_stats().is_following


@pytest.mark.slow
def test_the_follower_ends(embedded: NodeProcess, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """It ends when nobody reads, and with its client. A closed client serves nothing."""
    wait_until(lambda: not count_followers(), timeout_s=20, what="the followers of other tests end")
    with Client(embedded.url, cache_prefixes=[key, key + "/nested"]) as near:
        wait_for_hit(near, key, None)
        assert count_followers() == 1
        with monkeypatch.context() as patch:
            patch.setattr(requests, "MAX_AGE_S", 0)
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
