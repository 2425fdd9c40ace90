"""Large values stay out of the queue and the cache, and out of the way of other writes."""

import asyncio
import gc
import sys
import time
from collections.abc import Sequence
from typing import Any

import pytest

from kvcore.backends.operations import ABSENT, TransactionRequest, Write
from kvcore.config.settings import CacheSettings, LimitSettings
from kvcore.errors import RequestError, UnavailableError, ValueTooLargeError, unwrap
from kvcore.model import LARGE_VALUE_BYTES, ApplyResult, Limits, Mutation
from kvcore.node.tiers.circuit_breaker import CircuitBreaker
from kvcore.node.tiers.tier import Tier
from tests.support.fake_cluster import FakeCluster, make_settings
from tests.support.fakes import FakeStore

SETTINGS = make_settings(limits=LimitSettings(max_value_bytes=32 << 20))


class RoomyStore(FakeStore):
    """A store that takes large values."""

    limits = Limits(max_key_bytes=100, max_value_bytes=32 << 20)


async def test_only_the_store_gets_a_large_value() -> None:
    """It replaces a cached value that is still queued, and no read puts it into the cache."""
    cluster = FakeCluster(settings=SETTINGS, store=RoomyStore())
    value = bytes(LARGE_VALUE_BYTES + 1)
    assert not (await cluster.service.put("key", value[1:], ack="accepted")).stored
    written = await cluster.service.put("key", value, ack="accepted")
    assert written.stored
    for _ in range(2):
        result = await cluster.service.get("key")
        assert (result.entry and result.entry.version) == written.version
        assert result.cache != "hit"
    assert await cluster.cache.read(["key"]) == [None]


@pytest.mark.parametrize("fields", [{}, {"condition": ABSENT}], ids=["unconditional", "conditional"])
async def test_a_small_write_does_not_wait_behind_large_ones(fields: dict[str, Any]) -> None:
    """Together they have more bytes than may wait for the store."""

    class SlowStore(RoomyStore):
        async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
            await asyncio.sleep(0.2 * sum(mutation.entry.is_large for mutation in mutations))
            return await super().apply(mutations)

        async def transact(self, transaction: Any, decide: Any) -> None:
            await asyncio.sleep(0.2 * sum(key.startswith("large") for key in transaction.keys))
            await super().transact(transaction, decide)

    service, value = FakeCluster(settings=SETTINGS, store=SlowStore()).service, bytes(32 << 20)
    large = [asyncio.create_task(service.put(f"large-{number}", value, **fields)) for number in range(6)]
    await asyncio.sleep(0.05)
    await service.put("small", b"1", ack="stored", **fields)
    assert not any(task.done() for task in large)
    await asyncio.gather(*large)


async def test_the_error_says_whether_a_setting_raises_the_limit() -> None:
    """A store can have a lower limit than the setting."""
    value = bytes((1 << 20) + 1)
    with pytest.raises(ValueTooLargeError, match=r"limits\.max_value_bytes"):
        await FakeCluster().service.put("key", value)
    with pytest.raises(ValueTooLargeError, match="limit of the store"):
        await FakeCluster(settings=SETTINGS).service.put("key", value)


@pytest.mark.parametrize("fields", [{}, {"condition": ABSENT}], ids=["unconditional", "conditional"])
async def test_large_writes_that_time_out_leave_the_store_open_to_others(fields: dict[str, Any]) -> None:
    """As many small writes would open the circuit breaker."""
    cluster = FakeCluster(settings=SETTINGS, store=RoomyStore())
    await cluster.service.get("large")
    cluster.store.faults.always = "hang"
    for invalidator in cluster.invalidators:
        invalidator.cancel()  # it calls the store too
    for _ in range(3):
        with pytest.raises(UnavailableError):
            await cluster.service.put("large", bytes(LARGE_VALUE_BYTES + 1), **fields)
    cluster.heal()
    assert (await cluster.service.put("small", b"1", ack="stored")).stored


async def test_a_deadline_that_passes_while_the_node_is_busy_opens_no_breaker() -> None:
    """The reply may have been there in time."""

    async def call(busy_s: float) -> None:
        time.sleep(busy_s)  # noqa: ASYNC251 - like copying a large value
        await asyncio.sleep(10)

    tier = Tier("cache", None, CacheSettings(backend="fake", deadline_s=0.01))
    for busy_s, state in ((0.15, "closed"), (0, "open")):
        with pytest.raises(UnavailableError):
            await tier.guarded("read", call)(busy_s)
        assert tier.breaker.state == state


def test_a_tier_that_hangs_opens_its_breaker_although_the_node_is_busy() -> None:
    """No call gets a response. With one in between, the breaker stays closed."""
    breaker = CircuitBreaker("the cache", failures=1, recovery_s=1)
    states = []
    for has_responses in (True, False):
        for _ in range(50):
            breaker.record_late_timeout()
            if has_responses:
                breaker.record_success()
        states.append(breaker.state.value)
    assert states == ["closed", "open"]


@pytest.mark.parametrize("key", ["", "\ud800"], ids=["empty", "surrogate"])
@pytest.mark.parametrize("kind", ["write", "conditional write", "transaction", "read"])
async def test_an_invalid_key_keeps_no_value_in_memory(kind: str, key: str) -> None:
    """The frames of its error must not form a cycle with the values of its call."""
    service = FakeCluster().service.batch
    value = bytes(1000)
    await service.write([Write("valid", value)], ack="stored")
    entry = unwrap((await service.read(["valid"], from_store=True))[0]).entry
    calls: dict[str, Any] = {
        "write": lambda: service.write([Write(key, value)]),
        "conditional write": lambda: service.write([Write(key, value, condition=ABSENT)]),
        "transaction": lambda: service.transact_many([TransactionRequest([Write(key, value)])]),
        "read": lambda: service.read([key, "valid"], from_store=True),
    }
    references = sys.getrefcount(value) + sys.getrefcount(entry)

    gc.disable()
    try:
        is_refused = isinstance((await calls[kind]())[0], RequestError)
        remaining_references = sys.getrefcount(value) + sys.getrefcount(entry)
    finally:
        gc.enable()

    assert is_refused
    assert remaining_references == references
