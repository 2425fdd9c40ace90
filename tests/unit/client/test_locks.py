"""When a lock is renewed and lost, in virtual time. `tests/api` has its tests on real nodes."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from functools import partial

import httpx
import pytest

from kvcore.client import AsyncClient
from kvcore.errors import LockLostError, LockTimeoutError, UnavailableError
from tests.support.fake_node import (
    PAGE_TIME,
    VERSION,
    AsyncFakeTransport,
    FakeNode,
    changes_response,
    data_response,
    failed_result,
    problem,
    stored_result,
)
from tests.unit.node.conftest import anyio_backend

__all__ = ("anyio_backend",)


def committed(version=VERSION):
    """Return a response that suits an acquisition, a renewal and a release."""
    result = stored_result(version=version) | {"value": "holder", "media_type": "application/json"}
    return data_response([result, result])


COMMITTED = committed()
TAKEN = problem(412, "condition-failed")
DOWN = problem(503, "unavailable", outcome="not-applied")


def now() -> float:
    """Return the virtual time."""
    return asyncio.get_running_loop().time()


@pytest.fixture
async def client(node: FakeNode) -> AsyncIterator[AsyncClient]:
    """Provide a client whose change feed reports nothing, and whose other requests go to the node."""

    async def respond(request: httpx.Request) -> httpx.Response:
        if request.url.path != "/changes":
            return node(request)
        await asyncio.sleep(int(request.url.params["wait"]))
        return changes_response("1")

    async with AsyncClient("http://node", transport=partial(AsyncFakeTransport, respond), clock=now) as client:
        yield client


async def test_a_lock_is_renewed_after_each_sixth_of_its_ttl(node: FakeNode, client: AsyncClient) -> None:
    """Each renewal and the release check the holder, and expect the last version. The fencing token stays."""
    node.respond_with(COMMITTED, committed("f" * 24))
    async with client.lock("k", ttl_s=30) as lock:
        await asyncio.sleep(41)
        assert lock.fencing_token == VERSION
        assert lock.remaining_s() == pytest.approx(23)

    first, *renewals, release = (json.loads(request.content)["operations"] for request in node.requests)
    check = {"op": "check", "key": "k", "value": lock.holder}
    assert first[0] == {"op": "put", "key": "k", "value": lock.holder, "ttl": 30, "if_none_match": "*"}
    versions = [VERSION, *["f" * 24] * 7]
    assert renewals == [[check, {"op": "patch", "key": "k", "ttl": 30, "if_match": each}] for each in versions]
    assert release == [check, {"op": "delete", "key": "k", "if_match": "f" * 24}]


@pytest.mark.parametrize(("response", "warnings"), [(COMMITTED, 0), (DOWN, 1), (problem(403, "forbidden"), 1)])
async def test_a_failed_release_is_logged(node, client, caplog, response, warnings):
    """Otherwise nothing explains why the others wait although the block has ended."""
    node.respond_with(COMMITTED, response)
    async with client.lock("k"):
        pass
    assert caplog.text.count("The lock 'k' may stay until it expires") == warnings


async def test_a_lock_survives_a_short_outage(node: FakeNode, client: AsyncClient) -> None:
    """A failed renewal is soon repeated. A release that fails leaves the key to expire."""
    node.respond_with(COMMITTED, *[DOWN] * 5, COMMITTED)
    async with client.lock("k", ttl_s=30) as lock:
        await asyncio.sleep(60)
        node.respond_with(DOWN)
    assert not lock.lost.is_set()


@pytest.mark.parametrize(
    ("response", "lost_after_s", "reason"),
    [(TAKEN, 5, "was changed"), (problem(403, "forbidden"), 5, "refused"), (DOWN, 24, "in time")],
)
async def test_a_holder_learns_of_a_loss_before_the_expiry(
    node: FakeNode, client: AsyncClient, response: httpx.Response, lost_after_s: int, reason: str
) -> None:
    """A refused renewal is a loss at once. An outage leaves the holder a fifth of the TTL to stop."""
    node.respond_with(COMMITTED, response)
    started_at = now()
    async with AsyncExitStack() as stack:
        lock = await stack.enter_async_context(client.lock("k", ttl_s=30))
        await asyncio.wait_for(lock.lost.wait(), 60)
        assert now() - started_at == pytest.approx(lost_after_s)
        assert lock.remaining_s() == 0
        with pytest.raises(LockLostError, match=reason):
            await stack.aclose()


async def test_a_loss_does_not_hide_the_error_of_the_block(node: FakeNode, client: AsyncClient) -> None:
    """The application handles its own error."""
    node.respond_with(COMMITTED, TAKEN)
    with pytest.raises(ZeroDivisionError):
        async with client.lock("k"):
            raise ZeroDivisionError


async def test_a_waiter_sleeps_until_the_expiry_or_its_timeout(node: FakeNode, client: AsyncClient) -> None:
    """It needs no change from the feed."""
    expires_at = (datetime.now(UTC) + timedelta(seconds=600)).isoformat()
    value = {"value": "other", "version": VERSION, "media_type": "application/json", "expires_at": expires_at}
    held = data_response([{"status": 200, "key": "k", **value}])
    started_at = now()

    node.respond_with(TAKEN, held)
    with pytest.raises(LockTimeoutError):
        await client.lock("k", timeout_s=50).__aenter__()
    assert now() - started_at == pytest.approx(50, abs=1)

    node.respond_with(TAKEN, held, data_response([failed_result("k", 404, "key-not-found")]), COMMITTED)
    async with client.lock("k", timeout_s=3600):
        assert now() - started_at == pytest.approx(650, abs=30)


async def test_only_a_waiter_outlasts_an_outage(node: FakeNode, client: AsyncClient) -> None:
    """If the first request fails, the URL may be wrong, and that must not look like a busy lock."""
    outage = [*[DOWN] * 10, data_response([failed_result("k", 404, "key-not-found")]), COMMITTED]
    node.respond_with(*outage)
    with pytest.raises(UnavailableError):
        await client.lock("k").__aenter__()

    node.respond_with(TAKEN, *outage)
    async with client.lock("k") as lock:
        assert lock.fencing_token == VERSION


@pytest.mark.parametrize("kind", ["refuses", "refuses slowly", "drops"])
@pytest.mark.parametrize("ttl_s", [None, 15, 300])
async def test_a_lock_outlasts_an_outage_of_half_its_ttl_whenever_that_begins(kind, ttl_s):
    """A request that is dropped just before the end of the outage never gets a response."""
    outage_s, options = (15, {}) if ttl_s is None else (ttl_s / 2, {"ttl_s": ttl_s})
    began_at = float("inf")

    class Transport(AsyncFakeTransport):
        async def send(self, call, timeout_s, deadline_s):
            is_outage = began_at <= now() < began_at + outage_s
            delay_s = {"refuses": 0, "refuses slowly": 1.5, "drops": float("inf")}[kind] if is_outage else 0.1
            await asyncio.sleep(min(delay_s, timeout_s))
            if delay_s > timeout_s:
                raise self._endpoint.response_error("no response in time")
            self._handler.respond_with(DOWN if is_outage else COMMITTED)
            return await super().send(call, timeout_s, deadline_s)

    async with AsyncClient("http://node", transport=partial(Transport, FakeNode()), clock=now) as client:
        for step in range(21):
            async with client.lock("k", **options) as lock:
                began_at = now() + outage_s / 3 * step / 20 - 0.11
                await asyncio.sleep(3 * outage_s)
                assert not lock.lost.is_set(), step


async def test_a_waiter_does_not_read_the_key_for_each_renewal(node, monkeypatch):
    """The holder renews ten times and then crashes. The waiter does not need the feed's late report of the expiry."""
    monkeypatch.setattr(time, "time", now)
    started_at = now()

    def describe_key(renewed_at):
        expires_at = datetime.fromtimestamp(renewed_at + 30, UTC).isoformat()
        return {"key": "k", "version": VERSION, "media_type": "application/json", "expires_at": expires_at}

    async def respond(request):
        if request.url.path != "/changes":
            return node(request)

        wait_s = int(request.url.params["wait"])
        is_renewed = wait_s and now() < started_at + 49
        await asyncio.sleep(5 if is_renewed else wait_s)
        changes = [describe_key(now()) | {"deleted": False, "size": 1, "cursor": "1"}] if is_renewed else []
        return data_response(changes, cursor="1", more=False, time=PAGE_TIME)

    held = data_response([{"status": 200, "value": "other", **describe_key(now())}])
    node.respond_with(TAKEN, held, data_response([failed_result("k", 404, "key-not-found")]), COMMITTED)
    client = AsyncClient("http://node", transport=partial(AsyncFakeTransport, respond), clock=now)
    async with client, client.lock("k"):
        assert now() - started_at == pytest.approx(50 + 30, abs=1)
