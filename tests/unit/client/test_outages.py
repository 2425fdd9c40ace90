"""What calls do while kvcore is down, in virtual time. `tests/api/test_outages.py` stops a real node."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from kvcore.client import AsyncClient, Retries
from kvcore.client._calls.responses import ReceivedResponse
from kvcore.client._calls.retry import Call
from kvcore.client._endpoint.endpoint import RESPONSE_TIMED_OUT, Endpoint
from kvcore.errors import AccessError, ConditionFailedError, SettingsError, UnavailableError
from tests.support.fake_node import (
    VERSION,
    AsyncFakeTransport,
    FakeNode,
    ScriptedResponse,
    changes_response,
    data_response,
    failed_result,
    problem,
    value_response,
    write_response,
)
from tests.unit.node.conftest import anyio_backend

__all__ = ("anyio_backend",)

NEWER = "1" + VERSION[1:]
QUIET = changes_response("1")
MISSING = problem(404, "key-not-found")
HANG = httpx.ReadTimeout("")
KILLED = httpx.ConnectError("connection refused")
UNAVAILABLE = problem(503, "unavailable", {"retry-after": "1"}, outcome="not-applied")
OUTAGES: dict[str, ScriptedResponse] = {
    "hung": HANG,
    "killed": KILLED,
    "503": UNAVAILABLE,
    "proxy": httpx.Response(502),
    "no route": httpx.Response(404, text="404 page not found"),
    "empty 200": httpx.Response(200),
}

Action = Callable[[AsyncClient], Awaitable[object]]


def now() -> float:
    """Return the virtual time."""
    return asyncio.get_running_loop().time()


@contextmanager
def takes_at_most(limit_s: float) -> Iterator[None]:
    """Check the virtual time of a block."""
    started_at = now()
    yield
    assert now() - started_at <= limit_s + 1e-6


class Scene:
    """A client and its transport. `feed` answers the polls, and `node` all other requests, each after a delay."""

    def __init__(self, **options: Any) -> None:
        self.feed = FakeNode()
        self.node = FakeNode()
        self.node_delay_s = 0.0
        self.recover()
        self.client = AsyncClient("http://node", transport=self._connect, clock=now, **options)

    def fail(self, response: ScriptedResponse) -> None:
        self.feed.respond_with(response)
        self.node.respond_with(response)

    def recover(self) -> None:
        self.feed.respond_with(QUIET)
        self.node.respond_with(value_response())

    async def begin_outage(self, response: ScriptedResponse = KILLED) -> None:
        """Fail until the near cache has no hits any more."""
        self.fail(response)
        await asyncio.sleep(5)

    def _connect(self, endpoint: Endpoint) -> Scene:
        self._endpoint = endpoint
        return self

    async def send(self, call: Call[object], timeout_s: float, deadline_s: float) -> ReceivedResponse:
        server = self.feed if call.is_long_poll else self.node
        delay_s = self.node_delay_s
        if call.is_long_poll:
            delay_s = 1 if "wait=1" in call.target else 0

        if server.responses[0] is HANG or delay_s > timeout_s:
            await asyncio.sleep(timeout_s)
            raise self._endpoint.response_error(RESPONSE_TIMED_OUT)

        response = await AsyncFakeTransport(server, self._endpoint).send(call, timeout_s, deadline_s)
        await asyncio.sleep(delay_s)
        return response

    async def close(self) -> None:
        pass


@pytest.fixture(autouse=True)
def _virtual_clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvcore.client._transport.dispatch.monotonic", now)
    for module in ("requests", "memory"):
        monkeypatch.setattr(f"kvcore.client._near_cache.{module}.time", SimpleNamespace(time=now))


@pytest.fixture
async def scene() -> AsyncIterator[Scene]:
    """Provide a client that knows the value of `p/a`, and that `p/unset` is missing."""
    scene = Scene(cache_prefixes=["p/"], stale_if_error_s=600)
    async with scene.client:
        scene.node.respond_with(MISSING, value_response())
        await scene.client.get("p/unset")
        await scene.client.get("p/a")
        yield scene


@pytest.mark.parametrize("outage", OUTAGES)
async def test_the_last_known_state_is_served(scene: Scene, outage: str, caplog: pytest.LogCaptureFixture) -> None:
    """The reads hardly wait, the application can tell, and the log has the beginning and the end."""
    await scene.begin_outage(OUTAGES[outage])
    with takes_at_most(20 + 2):
        for _ in range(20):
            assert await scene.client.get_json("p/a") == "v"
            assert await scene.client.get("p/unset") is None
            await asyncio.sleep(1)

    assert scene.client.near_cache_stats().stale_hits == 40
    assert (await scene.client.get_many(["p/a", "p/unset"]))["p/a"].is_stale

    scene.recover()
    await asyncio.sleep(6)
    assert not (await scene.client.get_many(["p/a"]))["p/a"].is_stale
    assert await scene.client.get_json("p/new") == "v"

    beginning, end = caplog.messages
    assert "may serve stale values" in beginning
    assert "works again" in end


@pytest.mark.parametrize("outage", OUTAGES)
async def test_a_key_without_a_fallback_raises_within_a_second(scene: Scene, outage: str) -> None:
    """This holds from the first moment of the outage."""
    scene.fail(OUTAGES[outage])
    for _ in range(15):
        with takes_at_most(1), pytest.raises(UnavailableError):
            await scene.client.get("p/new")
        await asyncio.sleep(1)


async def test_the_time_counts_from_the_last_poll(scene: Scene) -> None:
    """The follower confirms the entry for 300 s, and then ends, because nobody reads."""
    await asyncio.sleep(890)
    scene.fail(HANG)
    with takes_at_most(1):
        assert await scene.client.get_json("p/a") == "v"

    await asyncio.sleep(15)
    with pytest.raises(UnavailableError):
        await scene.client.get("p/a")


async def test_polls_after_a_gap_confirm_no_earlier_entry(scene: Scene) -> None:
    """The key may have changed in the gap. Failed refills leave the fallback in place until its time ends."""
    scene.feed.respond_with(problem(410, "cursor-expired"), QUIET)
    scene.node.respond_with(UNAVAILABLE)
    for _ in range(2):
        await asyncio.sleep(290)
        assert (await scene.client.get_many(["p/a"]))["p/a"].is_stale

    await asyncio.sleep(30)
    with pytest.raises(UnavailableError):
        await scene.client.get("p/a")


async def test_rare_hits_keep_all_fallbacks_confirmed(scene: Scene) -> None:
    """A flag that was read only at the start survives an outage much later."""
    for _ in range(14):
        await asyncio.sleep(70)
        await scene.client.get("p/a")

    await scene.begin_outage()
    assert await scene.client.get("p/unset") is None


async def test_one_failing_key_is_logged_once(scene: Scene, caplog: pytest.LogCaptureFixture) -> None:
    """The feed and the reads of other keys work meanwhile."""
    await asyncio.sleep(310)
    for number in range(10):
        scene.node.respond_with(UNAVAILABLE, UNAVAILABLE, value_response())
        await scene.client.get("p/a")
        await scene.client.get(f"p/{number}")
        await asyncio.sleep(1)
    assert len(caplog.messages) == 1


async def test_an_unchanged_key_keeps_its_fallback_and_shows_that_it_is_stale(scene: Scene) -> None:
    """Neither a failed condition nor `if_none_match` hides that."""
    value = await scene.client.get("p/a")
    scene.node.respond_with(problem(412, "condition-failed", version=VERSION))
    with pytest.raises(ConditionFailedError):
        await scene.client.put("p/a", 2, if_absent=True)

    await scene.begin_outage()
    value = await scene.client.get("p/a", if_none_match=value)
    assert value is not None
    assert value.is_stale


async def test_short_reads_wait_ten_seconds_in_all_for_a_queued_write(scene: Scene) -> None:
    """Only then does the client assume that the store has rejected the write."""
    scene.node.respond_with(
        write_response(NEWER, status=202),
        lambda read: problem(503, "version-not-reached") if "min_version" in read.url.params else value_response(),
    )
    await scene.client.put("p/a", 2)
    for _ in range(20):
        with pytest.raises(UnavailableError):
            await scene.client.get("p/a")
    assert await scene.client.get_json("p/a") == "v"


async def test_a_slow_503_does_not_stop_other_reads(scene: Scene) -> None:
    """The refill takes most of the second, so the timeout of the next request shows no outage."""
    await asyncio.sleep(310)
    scene.node.respond_with(UNAVAILABLE, value_response())
    scene.node_delay_s = 0.8
    await scene.client.get("p/a")
    assert await scene.client.with_time_budget(1, has_fallback=True).get_json("cached") == "v"


async def test_an_expired_key_is_not_served(scene: Scene) -> None:
    """Nor is its absence, because the expiry may have been moved."""
    response = value_response()
    response.headers["expires-at"] = datetime.fromtimestamp(now() + 3, UTC).isoformat()
    scene.node.respond_with(response)
    await scene.client.get("p/b")

    await scene.begin_outage()
    with pytest.raises(UnavailableError):
        await scene.client.get("p/b")


@pytest.mark.parametrize(
    ("action", "response"),
    [
        (lambda client: client.put("p/a", 2), write_response(NEWER)),
        (lambda client: client.put("p/a", 2), HANG),
        (lambda client: client.delete("p/a"), write_response(NEWER)),
        (lambda client: client.delete_prefix("p"), HANG),
        (lambda client: client.get("p/a", from_store=True), value_response(version=NEWER)),
        (lambda client: client.get("p/a", from_store=True), MISSING),
        (lambda client: client.get("p/new"), problem(403, "forbidden")),
        (lambda client: client.get("p/new", from_store=True), problem(403, "forbidden")),
        (lambda client: client.get("elsewhere"), problem(401, "unauthenticated")),
    ],
)
async def test_a_newer_state_or_a_refusal_ends_the_fallback(
    scene: Scene, action: Action, response: ScriptedResponse
) -> None:
    """A write with an unknown outcome counts too."""
    scene.node.respond_with(response)
    with suppress(AccessError, UnavailableError):
        await action(scene.client)

    await scene.begin_outage()
    with pytest.raises(UnavailableError):
        await scene.client.get("p/a")


@pytest.mark.parametrize("response", [changes_response("2", "p/a"), problem(401, "unauthenticated")], ids=str)
async def test_the_feed_ends_the_fallback(scene: Scene, response: httpx.Response) -> None:
    """The feed reports a change, or refuses the token."""
    scene.feed.respond_with(response)
    await asyncio.sleep(3)

    await scene.begin_outage()
    with pytest.raises(UnavailableError):
        await scene.client.get("p/a")


@pytest.mark.parametrize(
    "action",
    [
        lambda client: client.get("p/a", from_store=True),
        lambda client: client.get_many(["p/a"], from_store=True),
        lambda client: client.get("p/a", min_version=NEWER),
        lambda client: client.head("p/a"),
        lambda client: client.put("p/a", 2),
        lambda client: client.update("p/a", str.upper),
        lambda client: client.delete_prefix("p/"),
    ],
)
async def test_other_calls_fail_and_leave_the_fallback(scene: Scene, action: Action) -> None:
    """None of them has changed anything."""
    await scene.begin_outage()
    with pytest.raises(UnavailableError):
        await action(scene.client)
    assert await scene.client.get_json("p/a") == "v"


async def test_the_cache_of_the_node_comes_before_the_fallback(scene: Scene) -> None:
    """While only the store is down, each key comes from the best source, and that value becomes the fallback."""

    def serve_cached_key(request: httpx.Request) -> httpx.Response:
        cached = {"status": 200, "key": "p/b", "value": 2, "version": NEWER, "media_type": "application/json"}
        keys = [operation["key"] for operation in json.loads(request.content)["operations"]]
        return data_response([cached if key == "p/b" else failed_result(key, 503, "unavailable") for key in keys])

    await scene.begin_outage(UNAVAILABLE)
    scene.node.respond_with(serve_cached_key)
    values = await scene.client.get_many(["p/a", "p/b"])
    assert values["p/a"].is_stale
    assert not values["p/b"].is_stale

    scene.fail(KILLED)
    assert await scene.client.get_json("p/b") == 2


async def test_a_response_from_before_a_deletion_is_no_fallback(scene: Scene) -> None:
    """The deletion by prefix has overtaken the response."""
    await scene.begin_outage(UNAVAILABLE)
    scene.node.respond_with(value_response(), data_response({"deleted": 1}, cursor=None), KILLED)
    scene.node_delay_s = 0.5
    slow_read = asyncio.create_task(scene.client.get("p/a"))
    await asyncio.sleep(0.1)

    scene.node_delay_s = 0
    await scene.client.delete_prefix("p/")
    await slow_read
    with pytest.raises(UnavailableError):
        await scene.client.get("p/a")


async def test_calls_with_a_fallback_share_the_breakers(scene: Scene) -> None:
    """Only the first of them waits. A call without a fallback is still sent."""

    @scene.client.memoize(ttl_s=60, name="one")
    async def one() -> int:
        return 1

    await scene.begin_outage(HANG)
    with takes_at_most(1):
        assert await one() == 1
        assert await scene.client.get_json("p/a") == "v"
        with pytest.raises(UnavailableError, match="a moment ago"):
            await scene.client.with_time_budget(1, has_fallback=True).get("k")

    scene.node.respond_with(KILLED, value_response())
    assert await scene.client.get_json("k") == "v"


@pytest.mark.parametrize("status", [200, 204, 404, 408, 429])
async def test_a_proxy_without_a_node_opens_the_breaker(scene: Scene, status: int) -> None:
    """A missing key does not, although the response to HEAD has no body."""
    client = scene.client.with_time_budget(1, has_fallback=True)
    scene.node.respond_with(httpx.Response(404), MISSING)
    assert await client.head("k") is None
    assert await client.get("k") is None

    scene.node.respond_with(httpx.Response(status))
    with pytest.raises(UnavailableError):
        await client.get("k")
    with pytest.raises(UnavailableError, match=r"a moment ago.*is the URL right"):
        await client.get("k")


async def test_an_empty_200_for_joined_calls_opens_the_breaker(scene: Scene) -> None:
    """An empty value does not, because it has a version."""
    client = scene.client.with_time_budget(1, has_fallback=True)
    scene.node.respond_with(value_response(b"", media_type="text/plain"), httpx.Response(200))
    await client.get("empty")

    await asyncio.gather(client.get("a"), client.get("b"), return_exceptions=True)
    assert scene.node.last_request.url.path == "/batch"
    with pytest.raises(UnavailableError, match="a moment ago"):
        await client.get("c")


async def test_a_probe_passes_nested_budgets(scene: Scene) -> None:
    """The near cache has a budget of its own inside the caller's budget."""
    await scene.begin_outage()
    await scene.client.get("p/a")
    await asyncio.sleep(2)

    scene.node.respond_with(value_response(b"2", NEWER))
    assert await scene.client.with_time_budget(1, has_fallback=True).get_json("p/a") == 2


async def test_an_open_breaker_does_not_fail_a_new_key_while_the_feed_works(scene: Scene) -> None:
    """One slow response is no outage."""
    scene.node.respond_with(HANG)
    with pytest.raises(UnavailableError):
        await scene.client.with_time_budget(1, has_fallback=True).get("k")

    scene.recover()
    assert await scene.client.get_json("p/new") == "v"


async def test_a_503_does_not_stop_other_reads(scene: Scene) -> None:
    """This also holds if the 503 comes inside the batch of joined reads."""
    client = scene.client.with_time_budget(1, has_fallback=True)
    failures = data_response([failed_result(key, 503, "unavailable") for key in "ab"])
    scene.node.respond_with(failures, UNAVAILABLE, value_response())

    await asyncio.gather(client.get("a"), client.get("b"), return_exceptions=True)
    with pytest.raises(UnavailableError, match="unavailable!"):
        await client.get("c")
    assert await client.get_json("cached") == "v"


async def test_all_requests_of_a_memoized_call_share_one_second(scene: Scene) -> None:
    """The time of the function itself does not count."""

    @scene.client.memoize(ttl_s=60, name="slow")
    async def slow() -> int:
        return await asyncio.sleep(5, 1)

    scene.node.respond_with(MISSING, write_response())
    await slow()
    assert scene.node.last_request.content == b"1"

    scene.node.respond_with(MISSING, write_response())
    scene.node_delay_s = 0.9
    with takes_at_most(5 + 1):
        assert await slow() == 1


async def test_a_time_budget_covers_all_calls_and_keeps_their_outcomes(scene: Scene) -> None:
    """The first write was sent, and the second was not."""
    scene.fail(HANG)
    client = scene.client.with_time_budget(3)
    with takes_at_most(3):
        with pytest.raises(UnavailableError, match="no response") as first:
            await client.increment("k")
        with pytest.raises(UnavailableError) as second:
            await client.update("k", abs)

    assert first.value.outcome == "unknown"
    assert second.value.outcome == "not-applied"


async def test_without_the_option_a_near_read_fails_at_its_deadline() -> None:
    """The fill and the read from the node share that deadline."""
    scene = Scene(cache_prefixes=["p/"], retries=Retries(deadline_s=5))
    async with scene.client:
        await scene.client.get("p/a")
        scene.fail(HANG)
        for key in ("p/new", "p/a"):
            with takes_at_most(5), pytest.raises(UnavailableError):
                await scene.client.get(key)


@pytest.mark.parametrize("options", [{"stale_if_error_s": 60}, {"stale_if_error_s": -1, "cache_prefixes": [""]}])
def test_a_useless_option_is_refused(options: dict[str, Any]) -> None:
    """The application would otherwise rely on a fallback that it does not have."""
    with pytest.raises(SettingsError, match="stale_if_error_s"):
        AsyncClient("http://node", **options)
