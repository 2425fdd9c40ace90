"""When the near cache serves a value from memory, in virtual time. `tests/api` has its tests on real nodes."""

import asyncio
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace

import httpx
import pytest

from kvcore.client import AsyncClient
from tests.support.fake_node import VERSION, AsyncFakeTransport, FakeNode, changes_response, problem, value_response
from tests.unit.node.conftest import anyio_backend

__all__ = ("anyio_backend",)

QUIET = changes_response("1")


class Scene:
    """A client that caches `p/`. `feed` answers its polls, and `store` its other requests, each after a delay."""

    def __init__(self) -> None:
        self.feed, self.store = FakeNode(), FakeNode()
        self.feed.respond_with(QUIET)
        self.store.respond_with(value_response())
        self.feed_delay_s, self.store_delay_s = 0.25, 0.0

        transport, clock = partial(AsyncFakeTransport, self._respond), asyncio.get_running_loop().time
        self.client = AsyncClient("http://node", cache_prefixes=["p/"], transport=transport, clock=clock)

    async def _respond(self, request: httpx.Request) -> httpx.Response:
        is_poll = request.url.path == "/changes"
        response = self.feed(request) if is_poll else self.store(request)
        await asyncio.sleep(self.feed_delay_s if is_poll else self.store_delay_s)
        return response

    async def is_hit(self, key: str = "p/a", *, after_s: float = 0) -> bool:
        """Wait, read a key, and return True if that took no request."""
        await asyncio.sleep(after_s)
        requests = len(self.store.requests)
        await self.client.get(key)
        return len(self.store.requests) == requests


@pytest.fixture
async def scene() -> AsyncIterator[Scene]:
    """Provide a client that has `p/a` in memory."""
    scene = Scene()
    async with scene.client:
        assert [await scene.is_hit(), await scene.is_hit()] == [False, True]
        yield scene


async def test_a_value_from_the_store_stays_while_the_feed_is_quiet(scene: Scene) -> None:
    """A value from the node's cache could be stale already, and no change would drop it."""
    assert await scene.is_hit(after_s=10)
    assert scene.store.last_request.headers["cache-control"] == "no-cache"
    assert dict(scene.feed.last_request.url.params) == {"prefix": "p/", "after": "1", "wait": "1"}


@pytest.mark.parametrize(
    "response", [changes_response("2", "p/other", more=True), problem(503, "unavailable")], ids=["behind", "down"]
)
async def test_nothing_is_served_until_the_feed_has_caught_up(scene: Scene, response: httpx.Response) -> None:
    """A page with `more` does not prove that a key is unchanged. No value may be more than 5 s out of date."""
    scene.feed.respond_with(response)
    assert not await scene.is_hit(after_s=5)
    assert not scene.client.near_cache_stats().is_following
    assert scene.feed.last_request.url.params["wait"] == "0"

    scene.feed.respond_with(QUIET)
    assert await scene.is_hit(after_s=3)


async def test_a_late_poll_proves_nothing(scene: Scene) -> None:
    """A proxy may have delayed the response, so its age counts from the request."""
    scene.feed_delay_s = 5
    assert not await scene.is_hit(after_s=6)


@pytest.mark.parametrize("response", [problem(410, "cursor-expired"), problem(403, "forbidden")], ids=str)
async def test_a_gap_or_a_refusal_drops_all_values(scene: Scene, response: httpx.Response) -> None:
    """The feed then starts again from now."""
    scene.feed.respond_with(response, QUIET)
    await asyncio.sleep(1)
    assert scene.client.near_cache_stats().keys == 0

    assert [await scene.is_hit(after_s=11), await scene.is_hit()] == [False, True]
    assert [poll.url.params["after"] for poll in scene.feed.requests].count("now") == 2


async def test_a_delete_with_the_version_of_the_value_drops_it(scene: Scene) -> None:
    """That is how the feed reports an expiry. Other keys stay."""
    await scene.client.get("p/b")
    scene.feed.respond_with(changes_response("2", "p/a"), QUIET)
    assert [await scene.is_hit(after_s=1), await scene.is_hit("p/b")] == [False, True]


async def test_a_value_that_changes_while_it_is_read_is_not_kept(scene: Scene) -> None:
    """No later change would drop it."""
    scene.store.respond_with(value_response(version="0" * 23 + "1"), problem(404, "key-not-found"))
    scene.feed.respond_with(changes_response("2", "p/b"), QUIET)
    scene.store_delay_s = 1
    await scene.client.get("p/b")
    assert await scene.client.get("p/b") is None


async def test_a_read_from_the_node_asks_for_the_last_seen_version(scene: Scene) -> None:
    """While the feed is down, the node's cache must not take the client back in time."""
    scene.feed.respond_with(problem(503, "unavailable"))
    assert not await scene.is_hit(after_s=5)
    assert scene.store.last_request.url.params["min_version"] == VERSION


@pytest.mark.parametrize(("ttl_s", "kept_s"), [(10, 10), (3600, 300)])
async def test_a_value_is_kept_until_it_expires_and_at_most_five_minutes(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, ttl_s: int, kept_s: int
) -> None:
    """Neither limit needs a change from the feed."""
    started_at = now = time.time()
    for module in ("requests", "memory"):
        monkeypatch.setattr(f"kvcore.client._near_cache.{module}.time", SimpleNamespace(time=lambda: now))
    response = value_response()
    response.headers["expires-at"] = datetime.fromtimestamp(now + ttl_s, UTC).isoformat()
    scene.store.respond_with(response)
    await scene.is_hit("p/b", after_s=1)

    now = started_at + kept_s - 1
    assert await scene.is_hit("p/b", after_s=1)
    now = started_at + kept_s + 1
    assert not await scene.is_hit("p/b", after_s=1)


async def test_the_follower_ends_when_nobody_reads(scene: Scene) -> None:
    """Its values go with it, and the next read starts another follower."""
    scene.feed_delay_s = 2
    await asyncio.sleep(305)
    assert scene.client.near_cache_stats().keys == 0

    scene.feed_delay_s = 0.25
    assert [await scene.is_hit(), await scene.is_hit()] == [False, True]
