"""The parts of the benchmark, in the order in which they run."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Final, NamedTuple

from bench import bulk, changes, clients, comparisons, queueing, rates, reads, rivals, stores, transactions
from bench.context import BenchContext
from bench.measure import Sample
from bench.results import Goal


class Part(NamedTuple):
    """A measurement, and how to report it.

    Attributes:
        measure: Yields the samples of the given runs. Its docstring is the help text.
        runs: The default number of runs. Figures on the page about performance need three.
        axis: The name of the quantity that the part varies, which is `x` of its samples.
        chart: The figures to draw.
        tables: If some samples share no figure with others: one figure for each table.
    """

    measure: Callable[[BenchContext, ExitStack, range], Iterator[Sample]]
    runs: int = 1
    goals: Sequence[Goal] = ()
    axis: str = ""
    chart: Sequence[str] = ()
    tables: Sequence[str] = ()


_RATE_AND_COST: Final = ("per_s", "cpu_us")
PARTS: Final = {
    # The first parts start without backends, which use the CPU even while they are idle.
    "reads": Part(reads.reads, 3, reads.GOALS),
    "rivals": Part(rivals.rivals, 3, rivals.GOALS),
    "rates": Part(rates.rates, 3, rates.GOALS),
    "bulk": Part(bulk.bulk, 3),
    "systems": Part(comparisons.systems, 3, chart=(*_RATE_AND_COST, "p99_ms")),
    "ycsb": Part(comparisons.ycsb, chart=["per_s"]),
    "connections": Part(comparisons.connections, axis="connections", chart=_RATE_AND_COST),
    "writes": Part(comparisons.writes, axis="connections"),
    "queue": Part(queueing.queue, axis="ms away", tables=("per_s", "success_percent")),
    "transactions": Part(transactions.transactions),
    "clients": Part(clients.clients, 3, clients.GOALS),
    "near-cache": Part(clients.near_cache, 3, clients.NEAR_CACHE_GOALS),
    "stores": Part(stores.stores, 3, stores.GOALS, axis="keys", chart=_RATE_AND_COST),
    "changes": Part(changes.changes, tables=("keys_per_s", "p50_ms", "cpu_percent")),
    # This is last, because it leaves the backends with much to clean up.
    "values": Part(comparisons.values, axis="value bytes", chart=_RATE_AND_COST),
}
