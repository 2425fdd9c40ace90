"""The parts of the benchmark, in the order in which they run."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Final, NamedTuple

from bench import bulk, clients, comparison, locks, queueing, rates, resp, rivals, stores
from bench.context import BenchContext
from bench.interfaces.part import interfaces
from bench.measure import Sample


class Part(NamedTuple):
    """A part of the benchmark.

    Attributes:
        measure: Yields the samples of the given runs. Its docstring is the help text.
        runs: The default number of runs.
        seconds: The default length of each measurement, or 0 if the part does a fixed amount of work.
        axis: The name of the quantity that the part varies, which is `Sample.x`.
    """

    measure: Callable[[BenchContext, ExitStack, range], Iterator[Sample]]
    runs: int = 3
    seconds: int = 2
    axis: str = ""


PARTS: Final = {
    "bulk": Part(bulk.bulk, seconds=0),
    "locks": Part(locks.locks, seconds=0),
    "resp": Part(resp.resp),
    "rivals": Part(rivals.rivals),
    "clients": Part(clients.clients, seconds=1),
    "interfaces": Part(interfaces, seconds=0),
    "rates": Part(rates.rates, seconds=30),
    "systems": Part(comparison.systems),
    "queue": Part(queueing.queue, runs=1, axis="ms away"),
    "stores": Part(stores.stores, axis="keys"),
}
