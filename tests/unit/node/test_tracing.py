"""Traces: which request the work on the tiers belongs to, and what the log says of each write."""

import asyncio
import json
import logging
from collections.abc import Sequence
from typing import Any
from unittest.mock import Mock

import pytest

from kvcore.backends.tracer import (
    EMPTY_CONTEXT,
    REQUEST_CONTEXT,
    RequestContext,
    merge_contexts,
    parse_traceparent,
    start_span,
)
from kvcore.config.settings import LogSettings, StoreSettings
from kvcore.model import ApplyResult, Mutation
from kvcore.node.logs import LineHandler, hash_key
from kvcore.node.tiers.tier import Tier
from tests.support.fake_cluster import FakeCluster, make_settings
from tests.support.fakes import FakeStore

FIRST_TRACE = f"00-{'a1' * 16}-{'b2' * 8}-01"
SECOND_TRACE = f"00-{'c3' * 16}-{'d4' * 8}-00"


async def put_with_traces(
    cluster: FakeCluster, key: str, *traceparents: str, value: bytes = b"value", **options: Any
) -> None:
    """Write a key for a request with these traces."""

    async def put() -> None:
        REQUEST_CONTEXT.set(RequestContext(f"request of {key}", traceparents))
        await cluster.service.put(key, value, **options)

    await asyncio.create_task(put())


def record_traces(cluster: FakeCluster) -> list[tuple[str, ...]]:
    """Return a list that will receive the traces of each call that applies mutations to the store."""
    recorded: list[tuple[str, ...]] = []
    apply = cluster.store.apply

    async def recording_apply(mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        recorded.append(REQUEST_CONTEXT.get().traceparents)
        return await apply(mutations)

    cluster.store.apply = recording_apply  # type: ignore[method-assign]  # used by services and workers that are made from now on
    cluster.service = cluster.node()
    return recorded


def key_log_lines(caplog: pytest.LogCaptureFixture) -> list[dict[str, Any]]:
    """Return the lines of the log about keys."""
    parsed = [json.loads(LineHandler(2, is_json=True).format(record)) for record in caplog.records]
    return [line for line in parsed if "key" in line]


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        (FIRST_TRACE, FIRST_TRACE),
        (SECOND_TRACE, SECOND_TRACE),
        (f"01-{FIRST_TRACE[3:]}", FIRST_TRACE),
        (f"cc-{FIRST_TRACE[3:]}-what-comes-later", FIRST_TRACE),
        (f"{FIRST_TRACE}-what-comes-later", ""),
        (f"{FIRST_TRACE} ", ""),
        (f"{FIRST_TRACE}\n", ""),
        (f"ff-{FIRST_TRACE[3:]}", ""),
        (FIRST_TRACE.upper(), ""),
        (FIRST_TRACE[:-1], ""),
        (f"00-{'0' * 32}-{'b2' * 8}-01", ""),
        (f"00-{'a1' * 16}-{'0' * 16}-01", ""),
        ("", ""),
    ],
)
def test_only_a_valid_traceparent_is_passed_on(header: str, expected: str) -> None:
    """Later versions of https://www.w3.org/TR/trace-context/ are passed on as the version that is known here."""
    assert parse_traceparent(header.encode()) == expected


def test_a_bulk_call_belongs_to_all_its_requests() -> None:
    """It has the context of its only request, or else up to 32 different traces."""
    first, second = RequestContext("1", (FIRST_TRACE,)), RequestContext("2", (SECOND_TRACE,))
    assert merge_contexts([first, first]) is first
    assert merge_contexts([first, second, RequestContext("3", (FIRST_TRACE,)), RequestContext("4")]) == RequestContext(
        "", (FIRST_TRACE, SECOND_TRACE)
    )
    assert merge_contexts([second, first]).traceparent == FIRST_TRACE  # the sampled one, or it would lose its span
    assert merge_contexts([]) == EMPTY_CONTEXT
    contexts = [RequestContext("", (f"00-{number:032x}-{number:016x}-01",)) for number in range(1, 100)]
    assert merge_contexts(contexts).traceparents == tuple(context.traceparent for context in contexts[:32])


async def test_a_trace_goes_through_the_queue_to_the_store() -> None:
    """A delivery belongs to the traces of all its writes, and leaves nothing to the next one."""
    cluster = FakeCluster()
    recorded = record_traces(cluster)
    await asyncio.gather(
        put_with_traces(cluster, "a", FIRST_TRACE),
        put_with_traces(cluster, "b"),
        put_with_traces(cluster, "c", SECOND_TRACE),
    )
    async with cluster.run_worker():
        await cluster.wait_until_drained()
        await put_with_traces(cluster, "d")
        await cluster.wait_until_drained()
    assert recorded == [(FIRST_TRACE, SECOND_TRACE), ()]


async def test_a_bulk_call_is_a_span_of_all_its_requests() -> None:
    """A call that belongs to no sampled trace makes no span."""
    tracer = Mock()
    tier = Tier("store", FakeStore(), StoreSettings(backend="fake"), tracer=tracer)
    get = tier.batcher(tier.guarded("get", tier.backend.get), size_of=len)

    async def read(*traceparents: str) -> None:
        REQUEST_CONTEXT.set(RequestContext("", traceparents))
        await get.send(["key"])

    await asyncio.gather(read())
    await asyncio.gather(read(SECOND_TRACE))
    tracer.begin.assert_not_called()
    await asyncio.gather(read(FIRST_TRACE), read(SECOND_TRACE))
    (call,) = tracer.begin.call_args_list
    assert call.args[:3] == ("store.get", "client", (FIRST_TRACE, SECOND_TRACE))


@pytest.mark.parametrize("error", [ValueError("x"), asyncio.CancelledError()], ids=["an error", "cancelled"])
def test_a_span_ends_with_the_error_that_ended_the_work(error: BaseException) -> None:
    """The span is the parent of the work in it, and the context is restored afterwards."""
    tracer = Mock()
    tracer.begin.return_value.traceparent = SECOND_TRACE
    recorded: list[RequestContext] = []

    def fail() -> None:
        with start_span(tracer, "work", "client", RequestContext("r", (FIRST_TRACE,)), {}):
            recorded.append(REQUEST_CONTEXT.get())
            raise error

    with pytest.raises(type(error)):
        fail()
    assert recorded == [RequestContext("r", (SECOND_TRACE,))]
    tracer.begin.assert_called_once_with("work", "client", (FIRST_TRACE,), {})
    tracer.begin.return_value.end.assert_called_once_with({}, type(error).__name__)
    assert REQUEST_CONTEXT.get() is EMPTY_CONTEXT


@pytest.mark.parametrize("with_queue", [True, False], ids=["by a worker", "directly"])
async def test_each_write_has_a_line_if_log_requests_is_set(caplog: pytest.LogCaptureFixture, with_queue: bool) -> None:
    """The line has the apply status, the version, the key and the trace of the write."""
    caplog.set_level(logging.INFO)
    cluster = FakeCluster(with_queue=with_queue, settings=make_settings(log=LogSettings(requests=True)))
    async with cluster.run_worker():
        await asyncio.gather(
            put_with_traces(cluster, "a", FIRST_TRACE, ack="stored"),
            put_with_traces(cluster, "b", SECOND_TRACE, ack="stored"),
        )
    logged = {(line["key"], line["trace_id"], line["version"], line["apply_status"]) for line in key_log_lines(caplog)}
    versions = {key: entry.version for key, entry in cluster.store.entries.items()}
    assert logged == {
        (hash_key("a"), "a1" * 16, versions["a"], "applied"),
        (hash_key("b"), "c3" * 16, versions["b"], "applied"),
    }


async def test_a_write_that_the_store_rejects_always_has_a_line(caplog: pytest.LogCaptureFixture) -> None:
    """The line has the key and the trace of this write. Others in the same delivery have none by default."""
    caplog.set_level(logging.INFO)
    cluster = FakeCluster()
    cluster.store.rejected_values.add(b"poison")
    await asyncio.gather(
        put_with_traces(cluster, "good", FIRST_TRACE), put_with_traces(cluster, "bad", SECOND_TRACE, value=b"poison")
    )
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    (line,) = key_log_lines(caplog)
    assert line["level"] == "error"
    assert line["key"] == hash_key("bad")
    assert line["trace_id"] == "c3" * 16
