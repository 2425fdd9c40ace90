"""Measures how long each replica takes to acknowledge a write, for `kvctl doctor`.

WAIT only counts the replicas. So while it waits, a second connection reads their offsets from INFO again and again. All
times are those of the master, and a delay ends at the last INFO that lacks the acknowledgement. So a doctor that is far
from the master can miss a slow replica, but blames no fast one.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Mapping
from statistics import median_low
from typing import Any, Final

from redis.asyncio import Redis

from kvcore_cache_redis.replicas import WAIT_TIMEOUT_MS
from kvcore_cache_redis.settings import Address

_Info = Mapping[str, Any]
_ROUNDS: Final = 5
_WRITE: Final = "redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[1], '') redis.call('DEL', KEYS[1])"
"""Leaves nothing behind. The first command lets the second work on a full server: see `lua/put.lua`."""


async def measure_delays_ms(master: Redis, unused_key: str) -> dict[Address, float]:
    """Return the median delay of each replica, or infinity if a write does not wait that long.

    Raises the errors of redis-py, also if the master forbids INFO or WAIT.
    """
    replicas = _read_offsets(await master.info())
    delays_ms: defaultdict[Address, list[float]] = defaultdict(list)
    for _ in range(_ROUNDS if replicas else 0):
        for replica, delay_ms in (await _measure_once(master, unused_key, len(replicas))).items():
            delays_ms[replica].append(delay_ms)
    return {replica: median_low(each) for replica, each in delays_ms.items()}


async def _measure_once(master: Redis, unused_key: str, replica_count: int) -> dict[Address, float]:
    pipeline: Any = master.pipeline(transaction=False)
    writing = asyncio.create_task(
        pipeline.eval(_WRITE, 1, unused_key).info().wait(replica_count, WAIT_TIMEOUT_MS).info().execute()
    )
    samples: list[_Info] = []
    try:
        while not writing.done():
            samples.append(await master.info())
            await asyncio.wait([writing], timeout=0.002)
    finally:
        writing.cancel()
        await asyncio.gather(writing, return_exceptions=True)
    _, start, acknowledged, end = writing.result()

    def lags(replica: Address, info: _Info) -> bool:
        return _read_offsets(info).get(replica, math.inf) < int(start["master_repl_offset"])

    def find_delay_ms(replica: Address) -> float:
        if acknowledged < replica_count and lags(replica, end):
            return math.inf
        lagged_until_us = max(
            info["server_time_usec"] for info in (start, *samples) if info is start or lags(replica, info)
        )
        return float(lagged_until_us - start["server_time_usec"]) / 1000

    return {replica: find_delay_ms(replica) for replica in _read_offsets(start)}


def _read_offsets(info: _Info) -> dict[Address, int]:
    """Return how far each replica has acknowledged. A backup with `redis-cli --rdb` has the port 0."""
    replicas = (info.get(f"slave{number}", {}) for number in range(info.get("connected_slaves", 0)))
    return {
        Address(each["ip"], each["port"]): each["offset"]
        for each in replicas
        if each.get("state") == "online" and each["port"] and "server_time_usec" in info
    }
