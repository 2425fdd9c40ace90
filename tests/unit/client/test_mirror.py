"""The mirror of `AsyncClient` on a node in virtual time. `Client` shares its code, and tests/api has its own tests."""

import asyncio
import itertools
import logging
import random
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import httpx
import msgspec
import pytest

from kvcore.client import Retries
from kvcore.client._mirrors.items import MirrorItems, Update
from kvcore.errors import (
    CursorExpiredError,
    ForbiddenError,
    ResponseTooLargeError,
    SettingsError,
    UnavailableError,
    UnreadableValueError,
)
from kvcore.model import Entry, Mutation
from tests.support.fake_node import problem
from tests.support.fakes import loop_ms
from tests.support.virtual_node import VirtualNode, use_virtual_time_in_mirrors
from tests.unit.http.test_change_moments import repeating
from tests.unit.node.conftest import anyio_backend as anyio_backend  # virtual time


@dataclass
class Device:
    """A value of an application."""

    name: str

    def __post_init__(self):
        assert self.name, "no name"


@pytest.fixture
async def node(monkeypatch, request):
    """Yield a running node."""
    use_virtual_time_in_mirrors(monkeypatch)
    async with VirtualNode(worker_delay_s=getattr(request, "param", None)) as node:
        yield node


@pytest.fixture
async def client(node):
    """Yield a client of the node."""
    async with node.connect() as client:
        yield client


class Calls(list):
    """A callback that keeps its arguments."""

    def __call__(self, *arguments):
        """Keep a call."""
        self.append(arguments)


async def test_it_opens_with_a_snapshot_and_follows(node, client):
    """The callback gets joins, changes and leaves, but neither the first keys nor a renewal."""
    await node.write({"m/a": 1, "m/b": 2, "m/c": 3, "other": 0})
    calls = Calls()
    async with client.mirror("m/", type=int, on_change=calls) as mirror:
        before = mirror.copy()
        await node.write({"m/a": 1}, ttl_s=600)
        await node.write({"m/b": 5, "m/c": None, "m/d": 4, "m/never": None, "other": 1})
        await asyncio.sleep(0.2)

        request_count = len(node.requests)
        assert mirror == {"m/a": 1, "m/b": 5, "m/d": 4}
        assert (mirror["m/a"], mirror.get("m/c", 0), "m/c" in mirror, len(mirror)) == (1, 0, False, 3)
        assert len(node.requests) == request_count
        assert (type(before), before) == (frozendict, {"m/a": 1, "m/b": 2, "m/c": 3})
        assert calls == [("m/b", 2, 5), ("m/c", 3, None), ("m/d", None, 4)]

    with pytest.raises(RuntimeError, match="closed"):
        mirror.copy()


async def test_without_a_type_it_has_the_values_with_their_versions(node, client):
    """A renewal changes the version, but is still no change for the callback."""
    await client.put("a", b"\xff")
    calls = Calls()
    mirror = await client.mirror(on_change=calls)
    await client.put("a", b"\xff", ttl_s=60)
    await asyncio.sleep(0.2)
    assert (mirror["a"], calls) == (await client.get("a"), [])


@pytest.mark.parametrize("expire_cursors", [False, True])
async def test_after_a_restart_it_reports_only_what_differs(node, client, expire_cursors):
    """While the copy is old, reads raise an error with the cause, unless they accept a stale copy."""
    await node.write({"kept": 1, "changed": 1, "deleted": 1})
    calls = Calls()
    mirror = await client.mirror(type=int, on_change=calls)
    patient = await client.mirror(type=int, stale_if_error_s=20)

    restart = asyncio.create_task(node.restart(down_s=30, expire_cursors=expire_cursors))
    await asyncio.sleep(2)
    assert len(mirror) == 3
    await node.write({"changed": 2, "deleted": None, "created": 1})
    await asyncio.sleep(4)
    for read in (len, list, lambda _: mirror.copy(), lambda _: mirror["kept"], lambda _: mirror.get("kept")):
        with pytest.raises(UnavailableError, match=r"is \d s old: .*refused"):
            read(mirror)
    assert (patient["changed"], patient.age_s > 5) == (1, True)
    await asyncio.sleep(15)
    with pytest.raises(UnavailableError):
        patient.copy()

    await restart
    await asyncio.sleep(5)
    assert mirror == patient == {"kept": 1, "changed": 2, "created": 1}
    assert sorted(calls, key=str) == [("changed", 1, 2), ("created", None, 1), ("deleted", 1, None)]


async def test_a_delayed_response_does_not_make_the_copy_young(node, client):
    """Each response is six seconds on its way."""
    mirror = await client.mirror()
    node.delay_s = 6
    await asyncio.sleep(6)
    for _ in range(100):
        await asyncio.sleep(0.2)
        assert mirror.age_s >= 6


@pytest.mark.parametrize("has_queue", [False, True])
async def test_an_expired_key_leaves_within_two_seconds(node, client, monkeypatch, has_queue):
    """The store does not purge, so the feed reports nothing."""
    monkeypatch.setattr(node.node.service.backlog, "may_lag", has_queue)
    monkeypatch.setattr("kvcore.node.changes.watchers.StoredBacklog.get_time_ms", lambda *_: 0)
    monkeypatch.setattr(node.store, "_now_ms", lambda: 0)
    left_at_ms = {}
    await client.mirror(on_change=lambda key, _, new: new or left_at_ms.update({key: loop_ms()}))
    expiries_ms = {}
    for number in range(10):
        expiries_ms[f"{number}"] = loop_ms() + 3000 + 3370 * number
        await node.write({f"{number}": 1}, ttl_s=3 + 3.37 * number)
    await asyncio.sleep(40)
    assert [key for key, at_ms in expiries_ms.items() if not 0 <= left_at_ms[key] - at_ms < 1200] == []


async def test_a_key_that_is_renewed_in_time_never_leaves(node, client):
    """The copy is behind by more than the TTL, and then cut off."""

    async def renew(_):
        await node.write({"lease": 1}, ttl_s=1)
        await asyncio.sleep(0.4)

    calls = Calls()
    node.delay_s = 1.5
    async with repeating(renew):
        await asyncio.sleep(0)
        assert await client.snapshot(type=int) == {"lease": 1}
        mirror = await client.mirror(type=int, on_change=calls, stale_if_error_s=60)
        for step in range(100):
            node.is_cut_off = 30 < step < 70
            await asyncio.sleep(0.2)
            assert mirror == {"lease": 1}
    assert calls == []


async def test_a_slow_callback_gets_merged_changes(node, client):
    """The copy stays current, each key has its turn, and keys that have come and gone take no memory."""
    seen = {}

    async def handle(key, old, new):
        assert seen.get(key) == old
        seen[key] = new
        await asyncio.sleep(1)

    mirror = await client.mirror(type=int, on_change=handle)
    for number in range(1, 200):
        await node.write({"busy": number, "second": number, f"brief/{number}": 1, f"brief/{number - 1}": None})
        await asyncio.sleep(0.1)
        assert mirror["busy"] == number
        assert len(mirror._follower._differences) <= 4
    assert min(seen["busy"], seen["second"]) > 150

    await asyncio.sleep(5)
    assert {key: value for key, value in seen.items() if value} == mirror


@pytest.mark.parametrize("error", [ValueError, asyncio.CancelledError])
async def test_a_failing_callback_is_logged_once_and_called_again(node, client, caplog, error):
    """The copy is not affected."""
    keys = []

    def fail(key, *_):
        keys.append(key)
        raise error

    mirror = await client.mirror(type=int, on_change=fail)
    await node.write({"a": 1, "b": 1})
    await asyncio.sleep(1)
    assert keys == list(mirror) == ["a", "b"]
    assert [record.exc_info[0] for record in caplog.records if record.name == "kvcore.client"] == [error]


@pytest.mark.parametrize(
    ("entry", "error"),
    [
        ((b"1",), msgspec.ValidationError),
        ((b'{"name": ""}',), msgspec.ValidationError),
        ((b"\xff", "image/png"), msgspec.DecodeError),
        ((b"?", "@unknown:1 application/json"), UnreadableValueError),
    ],
)
async def test_an_invalid_value_stops_no_other_key(node, client, caplog, entry, error):
    """Its key looks neither deleted nor unchanged."""
    await node.write({"good": '{"name": "a"}', "bad": '{"name": "b"}'})
    calls = Calls()
    early = await client.mirror(type=Device, on_change=calls)
    await node.store.apply([Mutation("bad", Entry(node._clock.stamp(), *entry))])
    await asyncio.sleep(1)
    late = await client.mirror(type=Device)

    for mirror in (early, early.copy(), late):
        for read in (mirror.__getitem__, mirror.get):
            with pytest.raises(error, match="'bad'"):
                read("bad")
        with pytest.raises(KeyError):
            mirror["missing"]
        assert "bad" in mirror
        assert dict(mirror.items()) == {"good": Device("a")}
    assert list(early.errors) == ["bad"]
    assert "leaves out an invalid value" in caplog.text

    await node.write({"bad": '{"name": "c"}'})
    await asyncio.sleep(1)
    assert (early["bad"], early.errors, calls) == (Device("c"), {}, [("bad", Device("b"), Device("c"))])


async def test_a_snapshot_names_the_key_whose_value_does_not_match(node, client):
    """It has no way to leave the key out."""
    await node.write({"good": 1, "bad": '"text"'})
    assert await client.snapshot(type=Any) == {"bad": "text", "good": 1}
    with pytest.raises(msgspec.ValidationError, match="'bad'"):
        await client.snapshot(type=int)


async def test_a_prefix_that_is_too_large_gets_a_clear_error(node, client):
    """Only the present keys count. The mirror works again once the prefix has shrunk."""
    mirror = await client.mirror(max_bytes=10_000)
    for number in range(20):
        await node.write({f"{number}": b"1" * 3000, f"{number - 1}": None})
        await node.write({f"brief/{number}": b"1" * 1000}, ttl_s=0.5)
        await asyncio.sleep(2.5)
    assert list(mirror) == ["19"]

    await node.write({"large": b"1" * 9000})
    await asyncio.sleep(1)
    with pytest.raises(ResponseTooLargeError, match="raise `max_bytes`"):
        mirror.copy()
    with pytest.raises(ResponseTooLargeError):
        await client.mirror(max_bytes=10_000)

    await node.write({"large": None})
    await asyncio.sleep(61)
    assert list(mirror) == ["19"]


async def test_a_refused_token_ends_the_mirror(node, client, caplog):
    """`stale_if_error_s` does not keep the values readable."""
    mirror = await client.mirror(stale_if_error_s=3600)
    node.intercept = lambda _: problem(403, "forbidden")
    await asyncio.sleep(2)
    node.requests.clear()
    await asyncio.sleep(60)
    with pytest.raises(ForbiddenError):
        len(mirror)
    assert node.requests == []
    assert logging.ERROR in [record.levelno for record in caplog.records]


async def test_closing_the_client_ends_the_mirror(node):
    """No task is left."""
    async with node.connect() as client:
        mirror = await client.mirror(on_change=print)
    with pytest.raises(RuntimeError, match="closed"):
        mirror.copy()
    await asyncio.sleep(2)
    assert [task for task in asyncio.all_tasks() if "mirror" in task.get_name()] == []


async def test_a_busy_event_loop_does_not_multiply_a_pause(client, monkeypatch):
    """Each part of the pause takes three times as long as it should."""
    monkeypatch.setattr("time.monotonic", itertools.count(step=0.3).__next__)
    assert len(list(client._divide_pause(1))) == 4


async def test_mistakes_are_named_at_once(node, client):
    """So is a node that is down when the mirror opens."""
    with pytest.raises(RuntimeError, match="async with"):
        client.mirror().copy()
    with pytest.raises(TypeError):
        client.mirror(type=Device | Calls | list)
    with pytest.raises(TypeError, match="on_change"):
        client.mirror(on_change="print")
    with pytest.raises(SettingsError, match="max_bytes"):
        client.mirror(max_bytes=0)

    node.is_cut_off = True
    with pytest.raises(UnavailableError):
        await client.mirror()


async def test_a_long_listing_does_not_count_against_the_deadline(node):
    """Its four pages take longer than the deadline of a call."""
    await node.write(dict.fromkeys(map(str, range(3500)), 1))
    node.delay_s = 1
    async with node.connect(retries=Retries(deadline_s=2)) as client:
        assert len(await client.mirror()) == 3500


async def test_refresh_returns_with_the_own_write(node, client):
    """It does not wait for the poll that is on its way, and the callback still gets each change once."""
    calls = Calls()
    mirror = await client.mirror(type=int, on_change=calls)
    for number in range(20):
        await asyncio.sleep(0.07 * number)
        await client.put("own", number)
        started_at_ms = loop_ms()
        await asyncio.gather(mirror.refresh(), mirror.refresh())
        assert (mirror["own"], loop_ms() - started_at_ms < 50) == (number, True)

    await asyncio.sleep(2)
    assert calls == [("own", number - 1 if number else None, number) for number in range(20)]


@pytest.mark.parametrize("expire_cursors", [False, True])
async def test_refresh_works_although_the_poll_is_on_a_dead_connection(node, expire_cursors):
    """That is so after a freeze. The old response arrives in the end, and must not bring back the old value."""
    is_frozen, thawed = False, asyncio.Event()

    async def link(send, request):
        response = await send(request)
        if is_frozen and asyncio.current_task().get_name() == "kvcore-mirror":
            await thawed.wait()
        return response

    async with node.connect(link) as client, client.mirror(type=int) as mirror:
        is_frozen = True
        await node.write({"flag": 1, "brief": 1}, ttl_s=5)
        await asyncio.sleep(10)
        await node.restart(expire_cursors=expire_cursors)
        await node.write({"flag": 2})
        with pytest.raises(UnavailableError):
            mirror.copy()

        await mirror.refresh()
        thawed.set()
        for _ in range(100):
            assert mirror == {"flag": 2}
            await asyncio.sleep(0.001)


async def test_refresh_does_not_trust_a_request_from_before_its_call(node, client):
    """The response to that request arrives during the call."""
    mirror = await client.mirror(type=int)
    node.delay_s = 0.5
    for number in range(10):
        await node.write({"key": -1})
        await asyncio.sleep(0.2 + 0.1 * number)
        await node.write({"key": number})
        await mirror.refresh()
        assert mirror["key"] == number


async def test_refresh_raises_if_it_cannot_keep_its_promise(node, client):
    """That holds even if reads accept an old copy."""
    mirror = await client.mirror(stale_if_error_s=60)
    node.is_cut_off = True
    with pytest.raises(UnavailableError):
        await mirror.refresh()
    assert mirror == {}

    mirror.close()
    with pytest.raises(RuntimeError, match="closed"):
        await mirror.refresh()


async def test_refresh_ends_if_the_mirror_cannot_catch_up(node):
    """The rounds in the background keep overtaking it."""
    chance, has_more = random.Random(1), False

    async def link(send, request):
        page = (await send(request)).json()
        await node.write({"key": chance.randint(1, 9)})
        return await asyncio.sleep(chance.uniform(0.1, 0.4), httpx.Response(200, json=page | {"more": has_more}))

    async with node.connect(link) as client, client.mirror() as mirror:
        has_more = True
        with pytest.raises(UnavailableError, match="not caught up"):
            await asyncio.wait_for(mirror.refresh(), 70)


async def test_an_error_from_a_signal_is_not_blamed_on_a_value(node, client):
    """A time limit of Celery interrupts `refresh` while it decodes. The value is valid, and nobody writes it again."""
    errors = [TimeoutError("soft time limit")]

    @dataclass
    class Interrupted:
        name: str

        def __post_init__(self):
            if errors:
                raise errors.pop()

    async with client.mirror(type=Interrupted) as mirror:
        await node.write({"key": b'{"name": "a"}'})
        await mirror.refresh()
        assert not errors
        assert mirror["key"].name == "a"


async def test_an_interrupted_refresh_loses_no_change(node, client, monkeypatch):
    """A signal handler raises in the middle of the commit."""
    mirror = await client.mirror(type=int)
    await asyncio.sleep(0.1)
    node.delay_s = 0.5  # only for the poll that is on its way
    await node.write({"a": 1, "b": 2}, ttl_s=600)
    await asyncio.sleep(0.1)
    node.delay_s = 0

    with monkeypatch.context() as patch:
        patch.setattr(mirror._follower.copy, "_put", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            await mirror.refresh()
    await mirror.refresh()
    assert mirror == {"a": 1, "b": 2}


async def test_a_value_appears_once_the_node_can_read_it(node, client):
    """The repair changes neither its version nor the log. Another value stays damaged."""
    version = node._clock.stamp()
    unreadable = Entry(version, b"?", "@unknown:1 application/json")
    await node.store.apply([Mutation("repaired", unreadable), Mutation("damaged", unreadable)])
    calls = Calls()
    mirror = await client.mirror(type=int, on_change=calls)
    await asyncio.sleep(10)
    assert sorted(mirror.errors) == ["damaged", "repaired"]

    node.store._entries["repaired"] = Entry(version, b"7")
    await asyncio.sleep(6)
    assert (mirror, list(mirror.errors), calls) == ({"repaired": 7}, ["damaged"], [("repaired", None, 7)])


async def test_all_keys_are_copied_only_on_request(node, client):
    """Changes and reads of single keys copy nothing, and two requests without a change share their copy."""
    mirror = await client.mirror(type=int)
    await node.write({"a": 1})
    await mirror.refresh()
    assert (mirror["a"], mirror.get("b"), "b" in mirror, len(mirror), mirror.errors) == (1, None, False, 1, {})
    assert mirror._items._frozen is None
    assert mirror.copy() is mirror.copy()


def test_a_reader_finishes_a_commit_that_was_interrupted():
    """A fork or a signal comes after the first half. The reader gets all of the commit."""
    items = MirrorItems()
    items.apply(Update({"old": 1}, (), frozendict(), replaces_all=True))

    class Interrupting(list):
        def __iter__(self):
            self.__class__ = type("Plain", (list,), {})
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        items.apply(Update({"new": 2}, Interrupting(["old"]), frozendict(), replaces_all=False))
    assert (items.fast, items.has("old"), items.freeze()) == ({}, False, {"new": 2})


@pytest.mark.parametrize("node", [None, 0.05], indirect=True, ids=["no queue", "queue"])
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 40))])
async def test_each_copy_equals_the_store_after_some_commit(node, client, seed):
    """Hot keys, TTLs, the size of the pages, delays, restarts and refreshes are random.

    The callback arrives at the same keys.
    """
    chance = random.Random(seed)
    keys = [f"{number}" for number in range(chance.randint(3, 60))]
    limit = chance.choice([3, 10, 10_000])
    node.intercept = lambda request: setattr(request, "url", request.url.copy_merge_params({"limit": limit}))
    commits = []  # the time of each, and the value and expiry of each key after it

    async def commit(number):
        values = {key: chance.choice([None, 1, number]) for key in chance.sample(keys, chance.randint(1, 3))}
        values["commit"] = number
        ttl_s = chance.choice([None, 0.5, 2, 8])
        expiry_ms = loop_ms() + 1000 * (ttl_s or 1e9)
        state = (commits[-1][1] if commits else {}) | {key: (value, expiry_ms) for key, value in values.items()}
        commits.append((loop_ms(), state))
        version = node._clock.stamp()
        expiries = dict.fromkeys(values, ttl_s and int(expiry_ms)) | {"commit": None}
        state["commit"] = (number, float("inf"))
        await node.store.apply(
            [
                Mutation(key, Entry(version, value and b"%d" % value, expires_at_ms=expiries[key]))
                for key, value in values.items()
            ]
        )
        await asyncio.sleep(chance.choice([0.01, 0.05, 0.3]))

    def check(copy, age_s):
        at_ms, state = commits[copy["commit"] - 1]
        next_at_ms = commits[copy["commit"]][0] if copy["commit"] < len(commits) else loop_ms()
        assert next_at_ms >= loop_ms() - 1000 * age_s - 2, "the copy is older than it says"
        times_ms = [at_ms, *(expiry_ms for _, expiry_ms in state.values() if at_ms <= expiry_ms <= next_at_ms)]
        assert copy in [
            {key: value for key, (value, expiry_ms) in state.items() if value and time_ms < expiry_ms}
            for time_ms in times_ms
        ]

    def replay(key, old, new):
        assert replayed.get(key) == old
        replayed[key] = new

    copy_count = 0
    async with repeating(commit):
        await asyncio.sleep(1)
        mirror = await client.mirror(type=int, on_change=replay)
        replayed = dict(mirror.copy())
        for _ in range(300):
            await asyncio.sleep(0.1)
            if chance.random() < 0.02:
                node.delay_s = chance.choice([0, 0, 0.1, 1])
            if chance.random() < 0.005:
                await node.restart(down_s=chance.uniform(0, 8), expire_cursors=chance.random() < 0.5)
            if chance.random() < 0.05:
                commit_count = len(commits)
                with suppress(UnavailableError, CursorExpiredError):
                    await mirror.refresh()
                    assert mirror["commit"] >= commit_count
            if mirror.age_s <= 5:
                check(mirror.copy(), mirror.age_s)
                copy_count += 1

    node.delay_s = 0
    await asyncio.sleep(15)
    check(mirror.copy(), mirror.age_s)
    assert {key: value for key, value in replayed.items() if value} == mirror
    assert copy_count > 10
