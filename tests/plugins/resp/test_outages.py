"""A short outage of the store is a pause for Redis clients. `tests/cluster/test_resp_faults.py` has real servers."""

import asyncio
import socket
from functools import partial
from itertools import chain
from typing import Any

import httpx
import pytest

from deploy.servers.process import wait_until
from kvcore.errors import (
    BackendError,
    DamagedStoreError,
    DiskFullError,
    OverloadedError,
    RateLimitedError,
    UnavailableError,
)
from kvcore.node.commits.committer import Committer
from kvcore_resp.outage import Outage, PausingRequester
from tests.api.calls import metric
from tests.plugins.resp.wire import Connect, Wire, Words, on_fake_store, pack, with_settings
from tests.support.fakes import FakeStore, Fault
from tests.support.virtual_time import VirtualTimeLoop

DOWN = UnavailableError("down", outcome="not-applied")
WORK: list[tuple[list[Words], Any]] = [
    ([("GET", "unseen")], "$-1"),
    ([("MGET", "old", "other")], [b"1", "$-1"]),
    ([("SET", "a", 1)], "+OK"),
    ([("INCR", "b")] * 3, 3),
    ([("MSET", *range(40))], "+OK"),
    ([("WATCH", "c"), ("MULTI",), ("INCR", "c"), ("EXEC",)], [1]),
    ([("MULTI",), ("INCR", "d"), ("EXEC",)], [1]),
    ([("KEYS", "old*")], [b"old"]),
    ([("SELECT", 1), ("FLUSHDB",)], "+OK"),
]


def count_pauses(monkeypatch: pytest.MonkeyPatch) -> list[PausingRequester]:
    """Return a list that gets the client of each call that fails."""
    requesters: list[PausingRequester] = []
    pause = Outage._pause

    async def record(
        outage: Outage, error: UnavailableError, requester: PausingRequester, *rest: Any, **options: Any
    ) -> bool:
        requesters.append(requester)
        return await pause(outage, error, requester, *rest, **options)

    monkeypatch.setattr(Outage, "_pause", record)
    return requesters


@with_settings(store={"backend": "fake", "deadline_s": 0.3})
@pytest.mark.parametrize("fault", ["before", "hang"])
def test_commands_wait_for_the_store_and_take_effect_once(
    connect: Connect, redis: Wire, store: FakeStore, fault: Fault, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A transaction that has timed out before it saw its keys was not applied, so it is repeated too."""
    work = WORK if fault == "before" else WORK[:-1]  # the fence of `FLUSHDB` has a deadline of several seconds
    redis("SET", "old", 1)
    clients = [connect("root") for _ in work]
    paused = count_pauses(monkeypatch)

    store.faults.always = fault
    for client, (commands, _) in zip(clients, work, strict=True):
        client.socket.sendall(b"".join(pack(*words) for words in commands))
    wait_until(lambda: len(set(paused)) == len(work), timeout_s=8, what="all clients wait")
    store.faults.heal()

    for client, (commands, last_reply) in zip(clients, work, strict=True):
        assert [client.read() for _ in commands][-1] == last_reply, commands


@on_fake_store
def test_a_write_with_an_unknown_outcome_is_not_repeated(
    redis: Wire, store: FakeStore, caplog: pytest.LogCaptureFixture
) -> None:
    """Its prefix is one that clients neither hide nor repeat."""
    store.faults.always = "after"
    replies = redis.pipeline(("INCR", "a"), ("INCR", "a"))
    store.faults.heal()

    assert replies == ["-UNCERTAIN the connection was lost; the write may have been applied"] * 2
    assert redis("INCR", "a") == 3
    assert caplog.text.count("UNCERTAIN") == 1


@on_fake_store
def test_reads_in_a_lost_commit_are_repeated(redis: Wire, store: FakeStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction that only reads can share its commit with the writes of others."""
    commit = Committer.commit
    errors = [UnavailableError("the connection was lost")]

    async def lose_first(*arguments: Any, **options: Any) -> Any:
        result = await commit(*arguments, **options)
        if errors:
            raise errors.pop()
        return result

    monkeypatch.setattr(Committer, "commit", lose_first)
    assert redis.pipeline(("MULTI",), ("GET", "a"), ("PING",), ("EXEC",))[-1] == ["$-1", "+PONG"]
    assert not errors


@with_settings(store={"backend": "fake"}, plugins={"resp": {"outage_wait_s": 0}})
def test_without_the_wait_commands_fail_at_once(redis: Wire, store: FakeStore) -> None:
    """Cached keys stay readable, also in a pipeline with other keys."""
    redis.pipeline(("SET", "cached", 1), ("GET", "cached"))

    store.faults.always = "before"
    assert redis("INCR", "a") == "-TRYAGAIN the server is down; nothing was changed"
    missed, cached = redis.pipeline(("GET", "b"), ("GET", "cached"))
    assert missed.startswith("-TRYAGAIN")
    assert cached == b"1"


@with_settings(store={"backend": "fake"}, plugins={"resp": {"outage_wait_s": 600}})
@pytest.mark.parametrize("ending", ["leaves", "revoked"])
def test_a_waiting_write_is_dropped_with_its_client(
    connect: Connect, redis: Wire, http: httpx.Client, ending: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does not take effect when the store is back."""
    created = http.post("/admin/tokens", json={"name": "app", "scopes": ["write"]})
    client = connect(created.json()["data"]["token"])
    paused = count_pauses(monkeypatch)

    monkeypatch.setattr("kvcore.node.commits.committer.Committer.commit", lambda *_, **__: _raise(DOWN))
    client.socket.sendall(pack("SET", "a", 1))
    wait_until(lambda: bool(paused), timeout_s=8, what="the write waits")

    if ending == "leaves":
        client.socket.shutdown(socket.SHUT_WR)
        assert client.read().startswith("-TRYAGAIN")
    else:
        http.delete("/admin/tokens", params={"name": "app"}).raise_for_status()
    while client.read():
        pass

    wait_until(lambda: metric(http, "kvcore_resp_connections") == 1, timeout_s=8, what="the connection is gone")
    assert paused[0].is_gone  # the service drops the writes of such a client

    monkeypatch.undo()
    assert redis("SETNX", "a", 2) == 1


async def _raise(error: Exception) -> None:
    raise error


def test_the_wait_ends_ten_seconds_after_the_outage_began() -> None:
    """Later failures of the same outage do not wait. After five seconds without a failure, a new outage can begin."""

    async def measure_waits() -> list[float]:
        outage, loop, waits = Outage(10), asyncio.get_running_loop(), []
        for idle_s in (0, 4.9, 4.9, 5.1):
            await asyncio.sleep(idle_s)
            started_at = loop.time()
            with pytest.raises(UnavailableError):
                await outage.repeat(lambda: _raise(DOWN), PausingRequester())
            waits.append(round(loop.time() - started_at, 2))
        return waits

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        assert runner.run(measure_waits()) == [9.99, 0, 0, 9.99]


@pytest.mark.parametrize(("writes", "count"), [(True, 8), (False, 2)])
def test_only_a_repeated_write_ends_an_outage(count: int, *, writes: bool) -> None:
    """The store is down for the first second of every five."""

    async def count_successes() -> int:
        outage, loop = Outage(10), asyncio.get_running_loop()
        started_at = loop.time()

        async def call() -> None:
            if (loop.time() - started_at) % 5 < 1:
                raise DOWN

        for number in range(8):
            await asyncio.sleep(started_at + 5 * number + 0.001 - loop.time())
            try:
                await outage.repeat(call, PausingRequester(), has_written=lambda: writes)
            except UnavailableError:
                return number
        return 8

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        assert runner.run(count_successes()) == count


def test_no_attempt_begins_later_than_the_setting_after_the_first_failure() -> None:
    """Other calls end one outage after another. The command makes a second call, as an `EVALSHA` may."""

    async def find_last_attempt() -> float:
        outage, loop, requester = Outage(10), asyncio.get_running_loop(), PausingRequester()
        attempts = []

        async def fail() -> None:
            attempts.append(loop.time())
            await outage.repeat(partial(asyncio.sleep, 0), PausingRequester(), DOWN, has_written=lambda: True)
            if len(attempts) != 5:
                raise DOWN

        await outage.repeat(fail, requester)
        with pytest.raises(UnavailableError):
            await asyncio.wait_for(outage.repeat(fail, requester), 60)
        assert requester.first_failed_at is not None
        return attempts[-1] - requester.first_failed_at

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        assert 9 < runner.run(find_last_attempt()) <= 10


def test_a_late_failure_of_an_ended_outage_does_not_shorten_the_next_pause() -> None:
    """A read has hung since before the write that ended the outage."""

    async def measure_wait() -> float:
        outage, loop = Outage(10), asyncio.get_running_loop()
        errors = [DOWN]

        async def read() -> None:
            if errors:
                await asyncio.sleep(1)
                raise errors.pop()

        write = outage.repeat(partial(asyncio.sleep, 0), PausingRequester(), DOWN, has_written=lambda: True)
        await asyncio.gather(outage.repeat(read, PausingRequester()), write)
        await asyncio.sleep(3)

        started_at = loop.time()
        with pytest.raises(UnavailableError):
            await outage.repeat(lambda: _raise(DOWN), PausingRequester())
        return loop.time() - started_at

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        assert runner.run(measure_wait()) == pytest.approx(9.99)


def test_slow_attempts_do_not_prolong_the_wait() -> None:
    """Each of them takes longer than the time that ends an outage."""

    async def time_out() -> None:
        await asyncio.sleep(6)
        raise DOWN

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        with pytest.raises(UnavailableError):
            runner.run(asyncio.wait_for(Outage(10).repeat(time_out, PausingRequester()), 30))
        assert runner.get_loop().time() < 20


@pytest.mark.parametrize("kind", [RateLimitedError, OverloadedError, DiskFullError, DamagedStoreError, BackendError])
async def test_other_causes_never_wait(kind: type[UnavailableError]) -> None:
    """Waiting would not help, or would add to the load."""
    assert not await Outage(10)._pause(kind("no", outcome="not-applied"), PausingRequester(), 0, is_retry=False)


@with_settings(store={"backend": "fake"})
@pytest.mark.parametrize("in_multi", [False, True])
def test_a_large_write_is_committed_apart_from_small_ones(
    redis: Wire, monkeypatch: pytest.MonkeyPatch, *, in_multi: bool
) -> None:
    """Otherwise it would delay small writes, and its timeouts would open their circuit breaker."""
    are_heavy = []
    commit = Committer.commit

    async def record(*arguments: Any, is_heavy: bool = False, **options: Any) -> Any:
        are_heavy.append(is_heavy)
        return await commit(*arguments, is_heavy=is_heavy, **options)

    monkeypatch.setattr(Committer, "commit", record)
    pairs: list[Words] = [(f"key-{number}", bytes(1 << 20)) for number in range(5)]
    if in_multi:
        commands: list[Words] = [("MULTI",), *(("SET", *pair) for pair in pairs), ("EXEC",)]
    else:
        commands = [("MSET", *chain.from_iterable(pairs))]

    for words in [*commands, ("SET", "small", 1)]:
        redis(*words)

    assert are_heavy == [True, False]
