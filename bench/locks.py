"""The part of the benchmark that compares locks with those of etcd, over gRPC."""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager
from statistics import median
from typing import Final

import grpc

from bench.context import BenchContext
from bench.data import make_value
from bench.etcd import EtcdClient
from bench.measure import Sample, compare_cpu, precise_cpu_s, wait_until_idle
from bench.systems import Embedded, Etcd, System, start_available
from kvcore.client import AsyncClient

_TTL_S: Final = 30
_WAITERS: Final = 20
_HOLD_S: Final = (0.1, 0.15)
"""So long that all others wait again, and random, so that a release meets each phase of a server's timers."""
_HAND_OVERS: Final = 60
_HOLDERS: Final = 1000
_PERIOD_S: Final = _TTL_S / 3
"""The time between two renewals of etcd's client, and a multiple of kvcore's."""

_Lock = Callable[..., AbstractAsyncContextManager[object]]


def locks(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """The hand-over of a lock, and the cost of 1,000 holders, compared with etcd over gRPC."""
    node, etcd = Embedded(context, stack), Etcd(context, stack)
    if len(start_available([etcd, node])) < 2:
        return

    hand_overs, holders = (5, 20) if context.quick else (_HAND_OVERS, _HOLDERS)
    for run in runs:
        ours, theirs = (asyncio.run(_time_hand_over(system, hand_overs)) for system in (node, etcd))
        figures = {"time_ms": ours, "reference_time_ms": theirs, "time_ratio": ours / theirs}
        yield Sample(figures).with_labels(node, f"hand-over to one of {_WAITERS} waiters ÷ etcd (gRPC)", run)

        ours, theirs = (asyncio.run(_measure_holders(system, holders)) for system in (node, etcd))
        yield Sample(compare_cpu(ours, theirs)).with_labels(node, f"{holders:,} holders ÷ etcd (gRPC)", run)


@asynccontextmanager
async def _connect(system: System) -> AsyncIterator[_Lock]:
    if isinstance(system, Etcd):
        # Without the option, all channels would share one connection.
        async with grpc.aio.insecure_channel(system.server.address, [("grpc.use_local_subchannel_pool", 1)]) as channel:
            yield EtcdClient(channel).lock
    else:
        async with AsyncClient(system.url) as client:
            yield client.lock


async def _time_hand_over(system: System, count: int) -> float:
    """Return the median time in ms from the end of one holder's block to the start of the next."""
    times_s: list[float] = []
    released_at = 0.0

    async def contend() -> None:
        nonlocal released_at
        async with _connect(system) as lock:
            while len(times_s) <= count:
                async with lock("bench/lock", ttl_s=_TTL_S, keys={}):
                    if len(times_s) <= count:
                        times_s.append(time.perf_counter() - released_at)
                        await asyncio.sleep(random.uniform(*_HOLD_S))
                        released_at = time.perf_counter()
                await asyncio.sleep(_HOLD_S[0] / 2)  # so that a waiter gets the lock

    wait_until_idle(system)
    await asyncio.gather(*(contend() for _ in range(_WAITERS + 1)))
    return 1000 * median(times_s[1:])


async def _measure_holders(system: System, count: int) -> float:
    """Return the server's CPU time in µs for each holder and second, while the renewals are spread evenly."""
    period_s = _PERIOD_S * count / _HOLDERS
    async with _connect(system) as lock, AsyncExitStack() as held:
        started_at = time.perf_counter()
        for number in range(count):
            keys = {f"bench/{number}/{name}": make_value().encode() for name in "abc"}
            await held.enter_async_context(lock(f"bench/{number}/lock", ttl_s=_TTL_S, keys=keys))
            await asyncio.sleep(started_at + period_s * (number + 1) / count - time.perf_counter())

        before_s = precise_cpu_s(system.server)
        await asyncio.sleep(period_s)
        return (precise_cpu_s(system.server) - before_s) * 1e6 / count / period_s
