"""The faults of the consistency run: those of the feed checker, partitions, and a cleared cache."""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from random import Random
from typing import Final

import httpx

from tests.cluster.fault_runner import Fault
from tests.consistency.feed.faults import FAULTS
from tests.support.links import Direction, LinkedTopology

MakeFault = Callable[[LinkedTopology], Fault]

_CUTS: Final = (
    *((f"{process} {tier}",) for process in ("node-1", "worker-1") for tier in ("cache", "queue", "store")),
    ("node-1 cache", "node-1 queue"),
    ("node-1 cache", "node-2 store"),
    ("node-1 cache", "worker-1 cache", "worker-2 cache"),
    # No process can run the invalidator.
    ("node-1 cache", "node-2 store", "worker-1 cache", "worker-2 cache"),
    ("node-1 cache", "worker-1 store", "worker-2 store"),
    ("worker-1 cache", "worker-2 cache"),
)


def partition(*cuts: str, direction: Direction = Direction.BOTH, ending: str = "delivered") -> MakeFault:
    """Return a fault that cuts links, such as "node-1 cache".

    In the end, what was held back is "delivered" late or "dropped". With "killed", the first process dies too.
    """

    def make_fault(topology: LinkedTopology) -> Fault:
        links = [topology.links[process, tier] for process, tier in map(str.split, cuts)]
        first = next(process for process in topology.service.processes if cuts[0].startswith(process.name))

        def inject() -> None:
            for link in links:
                link.cut(direction)

        def repair() -> None:
            if ending == "killed":
                first.kill()
            for link in links:
                link.heal(drop=ending != "delivered")

        return Fault(inject=inject, has_recovered=first.is_ready, repair=repair)

    make_fault.__name__ = f"cut {', '.join(cuts)} ({direction.name}, {ending})".lower()
    return make_fault


def cache_cleared_during_backlog(topology: LinkedTopology) -> Fault:
    """The cache loses accepted writes that the paused workers have not stored."""

    def inject() -> None:
        for worker in topology.service.workers:
            worker.pause()

    def clear() -> None:
        httpx.post(f"{topology.urls[0]}/admin/cache/clear", json={}, timeout=60, trust_env=False).raise_for_status()

    return Fault(inject=inject, has_recovered=topology.service.workers[0].is_ready, repair=clear)


def schedule[T: LinkedTopology](random: Random, more: Sequence[Callable[[T], Fault]]) -> Iterator[Callable[[T], Fault]]:
    """Yield all faults and `more` in a random order, again and again."""
    directions = (Direction.BOTH, Direction.REQUESTS, Direction.RESPONSES)
    while True:
        faults: list[Callable[[T], Fault]] = [*FAULTS, cache_cleared_during_backlog, *more]
        faults += [
            partition(*cuts, direction=direction, ending=random.choice(["delivered", "dropped", "killed"]))
            for cuts in _CUTS
            for direction in random.sample(directions, 2)
        ]
        yield from random.sample(faults, len(faults))


def mostly[T: LinkedTopology](random: Random, main: Sequence[Callable[[T], Fault]]) -> Iterator[Callable[[T], Fault]]:
    """Yield the `main` faults and two others in a random order, again and again."""
    others: Iterator[Callable[[T], Fault]] = schedule(random, ())
    while True:
        faults = [*main, *islice(others, 2)]
        yield from random.sample(faults, len(faults))
