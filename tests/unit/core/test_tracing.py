"""Traces: which request the work on the tiers belongs to, and what the log says of each write."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Sequence
from typing import Any
from unittest.mock import Mock

import pytest

from kvcore.config.settings import LogSettings, StoreSettings
from kvcore.logs import LineHandler, hashed
from kvcore.model import Mutation, Outcome
from kvcore.node.tiers import Tier
from kvcore.tracing import NO_ORIGIN, ORIGIN, Origin, joined, span_of, traceparent_in
from tests.unit.core.fakes import FakeStore
from tests.unit.core.stage import Stage, settings_of

FIRST = f"00-{'a1' * 16}-{'b2' * 8}-01"
SECOND = f"00-{'c3' * 16}-{'d4' * 8}-00"


async def put_for(stage: Stage, key: str, *traceparents: str, value: bytes = b"value", **how: Any) -> None:
    """Write a key for a request with these traces."""

    async def put() -> None:
        ORIGIN.set(Origin(f"request of {key}", traceparents))
        await stage.service.put(key, value, **how)

    await asyncio.create_task(put())


def traces_in(stage: Stage) -> list[tuple[str, ...]]:
    """Return a list that will receive the traces of each call that applies mutations to the store."""
    seen: list[tuple[str, ...]] = []
    apply = stage.store.apply

    async def watched(mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        seen.append(ORIGIN.get().traceparents)
        return await apply(mutations)

    stage.store.apply = watched  # type: ignore[method-assign]  # used by services and workers that are made from now on
    stage.service = stage.node()
    return seen


def lines(caplog: pytest.LogCaptureFixture) -> list[dict[str, Any]]:
    """Return the lines of the log about keys."""
    read = [json.loads(LineHandler(2, is_json=True).format(record)) for record in caplog.records]
    return [line for line in read if "key" in line]


@pytest.mark.parametrize(
    ("given", "passed_on"),
    [
        (FIRST, FIRST),
        (SECOND, SECOND),
        (f"01-{FIRST[3:]}", FIRST),
        (f"cc-{FIRST[3:]}-what-comes-later", FIRST),
        (f"{FIRST}-what-comes-later", ""),
        (f"{FIRST} ", ""),
        (f"{FIRST}\n", ""),
        (f"ff-{FIRST[3:]}", ""),
        (FIRST.upper(), ""),
        (FIRST[:-1], ""),
        (f"00-{'0' * 32}-{'b2' * 8}-01", ""),
        (f"00-{'a1' * 16}-{'0' * 16}-01", ""),
        ("", ""),
    ],
)
def test_only_a_valid_traceparent_is_passed_on(given: str, passed_on: str) -> None:
    """Later versions of https://www.w3.org/TR/trace-context/ are passed on as the version that is known here."""
    assert traceparent_in(given.encode()) == passed_on


def test_a_bulk_call_belongs_to_all_its_requests() -> None:
    """It has the origin of its only request, or else up to 32 different traces."""
    one, other = Origin("1", (FIRST,)), Origin("2", (SECOND,))
    assert joined([one, one]) is one
    assert joined([one, other, Origin("3", (FIRST,)), Origin("4")]) == Origin("", (FIRST, SECOND))
    assert joined([]) == NO_ORIGIN
    many = [Origin("", (f"00-{number:032x}-{number:016x}-01",)) for number in range(1, 100)]
    assert joined(many).traceparents == tuple(origin.traceparent for origin in many[:32])


async def test_a_trace_goes_through_the_queue_to_the_store() -> None:
    """A delivery belongs to the traces of all its writes, and leaves nothing to the next one."""
    stage = Stage()
    seen = traces_in(stage)
    await asyncio.gather(put_for(stage, "a", FIRST), put_for(stage, "b"), put_for(stage, "c", SECOND))
    async with stage.working():
        await stage.drained()
        await put_for(stage, "d")
        await stage.drained()
    assert seen == [(FIRST, SECOND), ()]


async def test_a_bulk_call_is_a_span_of_all_its_requests() -> None:
    """A call that belongs to no trace makes no span."""
    tracer = Mock()
    tier = Tier("store", FakeStore(), StoreSettings(backend="fake"), tracer=tracer)
    get = tier.batcher(tier.guarded("get", tier.backend.get), weigh=len)

    async def ask(*traceparents: str) -> None:
        ORIGIN.set(Origin("", traceparents))
        await get("key")

    await asyncio.gather(ask())
    tracer.begin.assert_not_called()
    await asyncio.gather(ask(FIRST), ask(SECOND))
    (call,) = tracer.begin.call_args_list
    assert call.args[:3] == ("store.get", "client", (FIRST, SECOND))


@pytest.mark.parametrize("error", [ValueError("x"), asyncio.CancelledError()], ids=["an error", "cancelled"])
def test_a_span_ends_with_the_error_that_ended_the_work(error: BaseException) -> None:
    """The span is the parent of the work in it, and the origin is restored afterwards."""
    tracer = Mock()
    tracer.begin.return_value.traceparent = SECOND
    seen: list[Origin] = []

    def fail() -> None:
        with span_of(tracer, "work", "client", Origin("r", (FIRST,)), {}):
            seen.append(ORIGIN.get())
            raise error

    with pytest.raises(type(error)):
        fail()
    assert seen == [Origin("r", (SECOND,))]
    tracer.begin.assert_called_once_with("work", "client", (FIRST,), {})
    tracer.begin.return_value.end.assert_called_once_with({}, type(error).__name__)
    assert ORIGIN.get() is NO_ORIGIN


@pytest.mark.parametrize("with_queue", [True, False], ids=["by a worker", "directly"])
async def test_each_write_has_a_line_if_log_requests_is_set(caplog: pytest.LogCaptureFixture, with_queue: bool) -> None:
    """The line has the verdict, the version, the key and the trace of the write."""
    caplog.set_level(logging.INFO)
    stage = Stage(with_queue=with_queue, settings=settings_of(log=LogSettings(requests=True)))
    async with stage.working():
        await asyncio.gather(put_for(stage, "a", FIRST, ack="stored"), put_for(stage, "b", SECOND, ack="stored"))
    told = {(line["key"], line["trace_id"], line["version"], line["verdict"]) for line in lines(caplog)}
    versions = {key: entry.version for key, entry in stage.store.entries.items()}
    assert told == {
        (hashed("a"), "a1" * 16, versions["a"], "applied"),
        (hashed("b"), "c3" * 16, versions["b"], "applied"),
    }


async def test_a_write_that_the_store_rejects_always_has_a_line(caplog: pytest.LogCaptureFixture) -> None:
    """The line has the key and the trace of this write. Others in the same delivery have none by default."""
    caplog.set_level(logging.INFO)
    stage = Stage()
    stage.store.poison.add(b"poison")
    await asyncio.gather(put_for(stage, "good", FIRST), put_for(stage, "bad", SECOND, value=b"poison"))
    async with stage.working():
        await stage.drained()
    (line,) = lines(caplog)
    assert (line["level"], line["key"], line["trace_id"]) == ("error", hashed("bad"), "c3" * 16)
