"""The YCSB core workloads (Cooper et al., "Benchmarking Cloud Serving Systems with YCSB", 2010)."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Iterator
from functools import cache
from itertools import accumulate, count
from random import Random
from typing import Final

from bench.data import make_key
from bench.load import Operation, send
from bench.systems import System

READ_SHARES: Final = {"A": 0.5, "B": 0.95, "C": 1.0, "F": 0.5, "D": 0.95}
"""In the order that YCSB recommends: D is last because it adds records."""
RECORD_BYTES: Final = 1000


class Zipfian:
    """Draws rank k, counted from 0, with a probability proportional to 1 / (k + 1) ** 0.99."""

    def __init__(self, ranks: int, random: Random) -> None:
        self._sums = list(accumulate(rank**-0.99 for rank in range(1, ranks + 1)))
        self._random = random

    def draw(self) -> int:
        return bisect(self._sums, self._random.random() * self._sums[-1])

    def grow(self) -> None:
        self._sums.append(self._sums[-1] + (len(self._sums) + 1) ** -0.99)


class Workloads:
    """Generates the operations for a system that has `records` keys."""

    def __init__(self, system: System, records: int) -> None:
        self._random = Random(1)
        self._ranks = Zipfian(records, self._random)
        self._keys = [make_key(number) for number in range(records)]
        self._random.shuffle(self._keys)  # spreads the popular keys over the key space
        self._unused = map(make_key, count(records))
        self._get, self._put = cache(system.get), cache(system.put)

    def operations(self, workload: str) -> Iterator[Operation]:
        while True:
            rank = self._ranks.draw()
            key = self._keys[-1 - rank if workload == "D" else rank]
            if self._random.random() < READ_SHARES[workload]:
                yield send(self._get(key))
            elif workload == "D":
                yield self._insert(next(self._unused))
            elif workload == "F":
                yield send(self._get(key), self._put(key))
            else:
                yield send(self._put(key))

    def _insert(self, key: str) -> Operation:
        """Insert a key. It becomes the most popular one when the write is acknowledged."""
        succeeded = yield from send(self._put(key))
        if succeeded:
            self._keys.append(key)
            self._ranks.grow()
        return succeeded
