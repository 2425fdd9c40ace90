"""Conditional writes are linearizable in every order of their steps, and are not without any one of their rules.

The model has one key, clocks that agree, and a cache that loses only what `put_and_update` writes. The check uses
values and time, not versions.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import pytest

from kvcore.backends.operations import ABSENT, Condition
from kvcore.model import ApplyStatus, Entry, Mutation, Version, evaluate_mutation, successor, version_at

FIRST = Entry(version_at(1), b"first")


@dataclass(frozen=True)
class Rules:
    """How a node runs a conditional write, which is a transaction. Tests change one field to break a rule."""

    version: Callable[[Version, Version], Version] = successor
    locks: bool = True
    stores_cached: bool = True
    waits_for_lost: bool = True
    is_queued: bool = False


class Operation(NamedTuple):
    """What a client saw: the values that would explain its response, and what it wrote, if anything."""

    start: int
    end: int
    allows: Callable[[bytes | None], bool] = lambda _: True
    written: Entry | None = None


class System:
    """The store and the cache. Each writer is a generator that yields between its steps."""

    def __init__(self, rules: Rules) -> None:
        self.rules = rules
        self.now = 1
        self.stored = self.cached = FIRST
        self.lost: Entry | None = None  # only the queue has it
        self.history: list[Operation] = []

    def apply(self, entry: Entry) -> None:
        """Send an unconditional write to the store: the newest version wins."""
        if evaluate_mutation(Mutation("key", entry), self.stored, 0).status is ApplyStatus.APPLIED:
            self._commit(entry)

    def _commit(self, entry: Entry) -> None:
        self.stored = entry
        self.cached = max(self.cached, entry, key=lambda entry: entry.version)

    def read(self) -> Entry:
        """Read the key for a client."""
        entry = self.cached
        self.history.append(Operation(self.now, self.now, lambda value: value == entry.value))
        return entry

    def delete(self) -> Iterator[str]:
        """Delete with `ack=stored`."""
        start, entry = self.now, Entry(version_at(self.now))
        yield "stamped"
        self.apply(entry)
        self.history.append(Operation(start, self.now, written=entry))

    def put(self) -> Iterator[str]:
        """Write with `ack=accepted`. A worker gets the message twice."""
        self.cached = entry = Entry(version_at(self.now), b"%d" % self.now)
        self.history.append(Operation(self.now, self.now, written=entry))
        yield "accepted"
        self.apply(entry)
        yield "stored"
        self.apply(entry)

    def update(self) -> Iterator[str]:
        """Read the key, then write it if it is unchanged."""
        seen = self.read()
        yield "read"
        yield from self._write_if(Condition(seen.version) if seen.value else ABSENT, seen.value)

    def put_and_update(self) -> Iterator[str]:
        """Write with `ack=accepted`, which the cache loses at once. Then write the key if it has that version."""
        self.lost = entry = Entry(version_at(self.now), b"%d" % self.now)
        self.history.append(Operation(self.now, self.now, written=entry))
        yield "accepted"
        yield from self._write_if(Condition(entry.version), entry.value)
        self.apply(entry)

    def create(self) -> Iterator[str]:
        """Write the key if it does not exist."""
        return self._write_if(ABSENT, None)

    def _write_if(self, condition: Condition, expected_value: bytes | None) -> Iterator[str]:
        start, cached = self.now, self.cached
        yield "reserved"
        is_cached_ahead = self.rules.stores_cached and cached.version > self.stored.version
        is_expected_ahead = self.rules.waits_for_lost and (condition.version or "") > self.stored.version
        if is_cached_ahead or is_expected_ahead:
            if is_cached_ahead:
                self.apply(self.cached)
            if self.lost and self.lost.version == condition.version:
                self.apply(self.lost)  # a worker does this while the request waits
            yield "deferred"
        snapshot = self.stored
        if not self.rules.locks:
            yield "has its snapshot"
        entry = Entry(self.rules.version(snapshot.version, version_at(self.now)), b"%d" % self.now)
        if holds := condition.holds(snapshot if snapshot.value else None):
            self._commit(entry)
        self.history.append(
            Operation(start, self.now, lambda value: (value == expected_value) == holds, entry if holds else None)
        )
        if self.rules.is_queued:
            yield "acknowledged"
            if condition.holds(self.stored if self.stored.value else None):  # the queue delivers it again
                self.apply(entry)

    def expire(self) -> Iterator[str]:
        """Let the value expire. Its tombstone keeps the version."""
        self.stored = self.cached = Entry(self.cached.version)
        self.history.append(Operation(self.now, self.now, written=self.stored))
        yield from ()


Writer = Callable[[System], Iterator[str]]


def is_linearizable(history: Sequence[Operation], value: bytes | None = FIRST.value) -> bool:
    """Return True if a serial order that respects real time explains all responses."""
    return not history or any(
        is_linearizable([*history[:index], *history[index + 1 :]], first.written.value if first.written else value)
        for index, first in enumerate(history)
        if first.allows(value) and all(other.end >= first.start for other in history)
    )


def find_violation(writers: Sequence[Writer], rules: Rules) -> list[str] | None:
    """Try every order of the writers' steps. Return the steps of one that is not linearizable."""
    orders: list[tuple[int, ...]] = [()]
    while orders:
        order, system, trace = orders.pop(), System(rules), []
        running = {number: writer(system) for number, writer in enumerate(writers)}
        for number in order:
            system.now += 1
            step = next(running[number], "done")
            trace.append(f"{writers[number].__name__} {number}: {step}")
            if step == "done":
                del running[number]
        orders += [(*order, number) for number in running]
        if not running:
            system.now += 1
            system.read()
            if not is_linearizable(system.history):
                return trace
    return None


RACES: dict[str, Sequence[Writer]] = {
    "two updates and a delete": (System.update, System.update, System.delete),
    "an update and two unconditional writes": (System.update, System.put, System.delete),
    "a creation and two unconditional writes": (System.create, System.put, System.delete),
    "an update of a lost write, and a delete": (System.put_and_update, System.delete),
    "two creations and an expiry": (System.create, System.create, System.expire),
}
BROKEN_RULES = {
    "it sorts directly after what it replaces": ("two updates and a delete", Rules(version=lambda _, stamp: stamp)),
    "it decides and commits under one lock": ("two updates and a delete", Rules(locks=False)),
    "it waits for a version that the cache has lost": (
        "an update of a lost write, and a delete",
        Rules(waits_for_lost=False),
    ),
    "it first stores the cached entry": ("an update and two unconditional writes", Rules(stores_cached=False)),
    "it does not use the queue": ("two creations and an expiry", Rules(is_queued=True)),
}


@pytest.mark.parametrize("race", RACES)
def test_conditional_writes_are_linearizable(race: str) -> None:
    """No write is lost, and a refused write never happens."""
    assert find_violation(RACES[race], Rules()) is None


@pytest.mark.parametrize("name", BROKEN_RULES)
def test_each_rule_of_a_conditional_write_is_needed(name: str) -> None:
    """Without it, no serial order explains what the clients saw."""
    race, rules = BROKEN_RULES[name]
    assert find_violation(RACES[race], rules) is not None
