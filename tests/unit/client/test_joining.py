"""Concurrent calls share a batch, and each keeps its own result, error, deadline and retries."""

import asyncio
import json
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import httpx
import pytest

from kvcore.client import AsyncClient, Client, Retries
from kvcore.client._transport.request_queue import Waiter
from kvcore.errors import RateLimitedError, RequestError, UnavailableError
from kvcore.testing.waiting import eventually
from tests.support.fake_node import (
    VERSION,
    AsyncFakeTransport,
    FakeNode,
    FakeTransport,
    data_response,
    failed_result,
    problem,
    stored_result,
    value_response,
    write_response,
)

QUICK = Retries(initial_delay_s=0.001, max_delay_s=0.001)


def get_keys(request: httpx.Request) -> list[str]:
    """Return the keys of a batch or of a single request."""
    if request.url.path == "/batch":
        return [operation["key"] for operation in json.loads(request.content)["operations"]]
    return [request.url.params.get("key") or json.loads(request.content)["data"]["key"]]


def echo(request: httpx.Request) -> httpx.Response:
    """Respond that each write is stored, and that each key has its name as its value."""
    if request.url.path != "/batch":
        return value_response(json.dumps(*get_keys(request)).encode()) if request.method == "GET" else write_response()
    return data_response(
        [
            {"status": 200, "key": key, "version": VERSION, "media_type": "application/json", "value": key}
            if operation["op"] == "get"
            else stored_result(key)
            for key, operation in zip(get_keys(request), json.loads(request.content)["operations"], strict=True)
        ]
    )


def connect(handler: Callable[[httpx.Request], Any], retries: Retries = QUICK, **options: Any) -> AsyncClient:
    """Return a client whose requests go to a function."""
    return AsyncClient("http://node", transport=partial(AsyncFakeTransport, handler), retries=retries, **options)


async def gather(*calls: Awaitable[Any]) -> list[Any]:
    """Return the result or the error of each call."""
    return await asyncio.gather(*calls, return_exceptions=True)


class HeldNode:
    """Keeps the keys of each request, and responds only once it is released."""

    def __init__(self) -> None:
        self.requests: list[list[str]] = []
        self.has_request, self.is_released = asyncio.Event(), asyncio.Event()

    async def __call__(self, request: httpx.Request) -> httpx.Response:
        """Handle a request."""
        self.requests.append(get_keys(request))
        self.has_request.set()
        await self.is_released.wait()
        return echo(request)


async def test_only_calls_of_one_kind_share_a_batch(node: FakeNode) -> None:
    """Reads of a key share an operation. Writes of a key, large values and a single call have their own requests."""
    node.respond_with(echo)
    client = connect(node)
    results = await gather(
        *(client.get(key) for key in "aba"),
        *(client.get(key, from_store=True) for key in "cd"),
        *(client.put(key, 1) for key in "efe"),
        *(client.put(key, 1, ack="stored") for key in "gh"),
        *(client.put(key, 1, if_absent=True) for key in "ij"),
        *(client.put(key, bytes(100_000)) for key in "kl"),
    )
    assert [value.json() for value in results[:5]] == list("abacd")
    assert [written.version for written in results[5:]] == [VERSION] * 9
    requests = {"".join(get_keys(request)): request for request in node.requests}
    assert sorted(requests) == ["ab", "cd", "e", "ef", "gh", "ij", "k", "l"]
    assert requests["e"].method == "PUT"
    assert requests["gh"].url.query == b"ack=stored"
    assert requests["cd"].headers["cache-control"] == "no-cache"
    assert "cache-control" not in requests["ab"].headers


async def test_increments_of_one_key_share_a_batch_within_its_limit(node: FakeNode) -> None:
    """Any other write of that key starts the next batch."""
    node.respond_with(problem(429, "rate-limited"))
    client = connect(node, Retries(tries=1))
    await gather(*(client.increment("a") for _ in range(253)), client.expire("a", 5), client.increment("a"))
    assert sorted(len(get_keys(request)) for request in node.requests) == [1, 1, 3, 250]


@pytest.mark.parametrize("failure", [httpx.ReadError("reset"), httpx.Response(200), httpx.Response(408)], ids=repr)
async def test_each_call_follows_its_own_retry_rules(node: FakeNode, failure: httpx.Response | Exception) -> None:
    """After a lost response, only the writes that are safe to repeat are sent again, with the same idempotency key."""
    node.respond_with(failure, echo)
    client = connect(node)
    safe, unsafe = await gather(
        client.put("a", 1, if_absent=True), client.put("b", 1, if_absent=True, idempotency_key=False)
    )
    assert safe.version == VERSION
    assert unsafe.outcome == "unknown"
    batch, retry = node.requests
    assert json.loads(batch.content)["operations"][0]["idempotency_key"] == retry.headers["idempotency-key"]


async def test_only_the_failed_operation_is_retried(node: FakeNode) -> None:
    """Its outcome covers the attempt in the batch."""
    unknown = failed_result("b", 503, "unavailable", outcome="unknown")
    node.respond_with(data_response([stored_result("a"), unknown]), problem(503, "overloaded", outcome="not-applied"))
    client = connect(node)
    stored, failed = await gather(client.put("a", 1), client.put("b", 1))
    assert stored.version == VERSION
    assert failed.outcome == "unknown"
    assert list(map(get_keys, node.requests)) == [["a", "b"], ["b"], ["b"], ["b"]]


@pytest.mark.parametrize("refusal", [problem(400, "invalid-request"), httpx.Response(403, text="no POST")], ids=repr)
async def test_a_refused_batch_fails_no_other_call(node: FakeNode, refusal: httpx.Response) -> None:
    """The calls are sent alone, and that does not count as a retry."""
    node.respond_with(lambda request: refusal if "bad" in get_keys(request) else echo(request))
    client = connect(node, Retries(tries=1))
    good, bad = await gather(client.put("good", 1), client.put("bad", 1))
    assert good.version == VERSION
    assert type(bad) is RequestError


async def test_a_rate_limit_does_not_multiply_the_requests(node: FakeNode) -> None:
    """Each call gets an error of its own."""
    node.respond_with(problem(429, "rate-limited"))
    client = connect(node, Retries(tries=1))
    first, second = await gather(client.get("a"), client.get("b"))
    assert type(first) is RateLimitedError
    assert type(second) is RateLimitedError
    assert len(node.requests) == 1
    assert first is not second


async def test_batches_shrink_to_the_limit_of_the_node(node: FakeNode) -> None:
    """No call fails on the way."""
    too_many = problem(413, "too-many-operations")
    node.respond_with(lambda request: too_many if len(get_keys(request)) > 10 else echo(request))
    client, keys = connect(node, Retries(tries=1)), [str(number) for number in range(40)]
    for _ in range(3):
        node.requests.clear()
        assert [value.json() for value in await gather(*map(client.get, keys))] == keys
    assert len(node.requests) == 4


async def test_a_read_that_is_too_old_waits_alone(node: FakeNode) -> None:
    """A batch cannot wait for a version."""
    node.respond_with(echo)
    client = connect(node)
    await gather(client.get("a", min_version=VERSION), client.get("b", min_version="f" * 24))
    assert list(map(get_keys, node.requests)) == [["a", "b"], ["b"]]
    assert node.last_request.url.params["min_version"] == "f" * 24


async def test_cancelling_a_call_affects_no_other() -> None:
    """A write that is cancelled before its request starts is never sent."""
    node = HeldNode()
    client = connect(node, max_connections=1)
    first, second = (asyncio.create_task(client.put(key, 1)) for key in "ab")
    await node.has_request.wait()
    unsent, last = (asyncio.create_task(client.put(key, 1)) for key in "cd")
    await asyncio.sleep(0)
    first.cancel()
    unsent.cancel()
    node.is_released.set()
    assert [written.version for written in await gather(second, last)] == [VERSION] * 2
    assert node.requests == [["a", "b"], ["d"]]


async def test_a_write_waits_for_the_batch_of_a_cancelled_write_of_its_key() -> None:
    """The node may still apply the cancelled one. Reads and other keys do not wait."""
    node = HeldNode()
    client = connect(lambda request: echo(request) if get_keys(request) == ["c"] else node(request))
    cancelled, other = (asyncio.create_task(client.put(key, 1)) for key in "ab")
    await node.has_request.wait()
    cancelled.cancel()
    await gather(cancelled)
    later = asyncio.gather(client.put("a", 2), client.put("a", bytes(100_000)))
    assert await client.get("c")
    await client.put("c", 1)
    assert node.requests == [["a", "b"]]
    node.is_released.set()
    await asyncio.gather(other, later)
    assert node.requests == [["a", "b"], ["a"], ["a"]]


@pytest.mark.parametrize("keys", ["a", "ab"])
async def test_a_request_without_callers_frees_its_connection(keys: str) -> None:
    """Otherwise a few requests that hang would stop the client."""
    node = HeldNode()
    client = connect(lambda request: node(request) if "a" in get_keys(request) else echo(request), max_connections=1)
    calls = asyncio.gather(*map(client.get, keys))
    await node.has_request.wait()
    calls.cancel()
    await gather(calls)
    async with asyncio.timeout(20):
        assert await client.get("c")


async def test_a_call_that_waits_for_a_connection_keeps_its_deadline() -> None:
    """It has changed nothing. The calls whose request has started may have."""
    node = HeldNode()
    client = connect(node, Retries(tries=1, deadline_s=0.05), max_connections=1)
    blocker = asyncio.create_task(client.head("x"))
    await node.has_request.wait()
    (unsent,) = await gather(client.put("a", 1))
    blocker.cancel()
    await gather(blocker)
    sent = await gather(client.put("b", 1), client.put("c", 1))
    assert [error.outcome for error in (unsent, *sent)] == ["not-applied", "unknown", "unknown"]
    assert node.requests == [["x"], ["b", "c"]]


@pytest.mark.parametrize("interrupts", [False, True])
async def test_threads_that_wait_for_a_connection_share_a_batch(interrupts: bool) -> None:
    """If the thread that sends it is interrupted, the others read alone, even without retries."""
    requests: list[list[str]] = []
    is_released = threading.Event()

    def handle(request: httpx.Request) -> httpx.Response:
        requests.append(get_keys(request))
        assert is_released.wait(60)
        if interrupts and len(requests) == 2:
            raise KeyboardInterrupt
        return echo(request)

    client = Client(
        "http://node", transport=partial(FakeTransport, handle), retries=Retries(tries=1), max_connections=1
    )
    with ThreadPoolExecutor(4) as pool:
        futures = {key: pool.submit(client.get, key) for key in "abcd"}
        await eventually(
            lambda: asyncio.sleep(0, len(client._connections.get()._waiters) == 4), what="all threads wait"
        )
        is_released.set()
    values = {key: future.result() for key, future in futures.items() if not future.exception()}
    assert len(values) == 4 - interrupts
    assert list(map(len, requests[:2])) == [1, 3]
    assert all(value and value.json() == key for key, value in values.items())


def test_a_thread_that_waits_for_a_connection_keeps_its_deadline() -> None:
    """Its write is never sent."""
    requests: list[httpx.Request] = []
    has_request, is_released = threading.Event(), threading.Event()

    def handle(request: httpx.Request) -> httpx.Response:
        requests.append(request)
        has_request.set()
        assert is_released.wait(60)
        return echo(request)

    retries = Retries(deadline_s=0.05)
    client = Client("http://node", transport=partial(FakeTransport, handle), retries=retries, max_connections=1)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(client.get, "a")
        assert has_request.wait(60)
        with pytest.raises(UnavailableError, match="busy") as raised:
            client.put("b", 1)
        is_released.set()
    assert client.get("c")
    assert raised.value.outcome == "not-applied"
    assert list(map(get_keys, requests)) == [["a"], ["c"]]


def test_a_group_without_a_sender_frees_its_connection(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C can come after a thread has taken a group, and before it has chosen the sender."""
    node.respond_with(echo)
    client = Client(
        "http://node", transport=partial(FakeTransport, node), retries=Retries(deadline_s=5), max_connections=1
    )
    queue = client._connections.get()._queue
    add = queue.add

    def add_with_another_thread(waiter: Waiter) -> None:
        add(waiter)
        add(Waiter(waiter.attempt, waiter.deadline_at, Future()))

    def interrupt(_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(queue, "add", add_with_another_thread)
        patch.setattr("kvcore.client._transport.dispatch._get_deadline", interrupt)
        with pytest.raises(KeyboardInterrupt):
            client.get("a")
    assert client.get("b")
