"""Checks what clients saw against a register per key, by values and real time. It knows nothing of kvcore.

The operations on a key must have one order in which each read returns the last value written, and each condition has
the result that its client saw. A refused write is not in this order. A write with an unknown outcome is anywhere after
its start, or nowhere. An operation comes after all that ended before it began (linearizability), with only these
exceptions:

1. With faults, no-cache reads, conditions and snapshots may miss an accepted write that is at most `skew_s` away,
   because a node that waits for the workers compares the times of their writes with its own clock.
2. An accepted write may change places with an operation that is at most `skew_s` away. If the key stays cached, it may
   not change places with a write.
3. A cached read may be ahead of later reads and conditions, and of unconditional writes that begin within `skew_s`.
4. Without faults, a cached read may miss writes that were not acknowledged when it began. With faults, it may miss
   whatever was not known to be stored `max_staleness_s` before. An unconfirmed read may miss anything.
5. A deletion by prefix skips a key that another delete has just removed from the store. So cached reads may miss it
   until that delete is acknowledged too.

To record a history:

* Start with keys that do not exist, take all times from one clock, and put each value only once.
* Record all attempts with one idempotency key as one write, and a deletion by prefix as a delete of each key.
* Record a transaction key by key. Its reads are snapshots. A write that depends on the old value, such as a patch, has
  at least the condition "any", which always holds.
* Record a listing with `listing_as_reads`.
* Leave out reads that failed. End with a final read of each key, when the queue is empty.
* Move on to new keys after about 10,000 operations on each, since the memory grows with the square of that number.
"""

import math
import operator
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, islice
from typing import Literal

Result = Literal["ok", "condition-failed", "not-applied", "unknown"]
Condition = Literal["match", "present", "absent", "any"]
ReadMode = Literal["no-cache", "store", "cached", "unconfirmed", "snapshot", "final"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Write:
    """A put, or a delete if `value` is None. Times are in seconds.

    `accepted` is True for an unconditional write that only asked to be queued. `if_match` is the ETag of the condition
    "match", and `etag` that of the response. An ETag is only a name for a value. `note` is shown in violations.
    """

    key: str
    start: float
    end: float
    value: Hashable
    result: Result = "ok"
    accepted: bool = False
    by_prefix: bool = False
    condition: Condition | None = None
    if_match: str | None = None
    etag: str | None = None
    note: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Read:
    """A read.

    `value` is None if the key did not exist. A "final" read is a no-cache read after the queue has drained. A "store"
    read bypasses kvcore, so it may miss accepted writes.
    """

    key: str
    start: float
    end: float
    value: Hashable
    mode: ReadMode = "no-cache"
    etag: str | None = None
    note: str = ""


Operation = Write | Read


def listing_as_reads(
    listed: Mapping[str, tuple[Hashable, str]], keys: Iterable[str], *, start: float, end: float, note: str
) -> list[Read]:
    """Return a no-cache read of each of `keys`, given the value and ETag of each key that a listing has returned."""
    found = {key: listed.get(key, (None, None)) for key in keys}
    return [
        Read(key=key, start=start, end=end, value=value, etag=etag, note=note) for key, (value, etag) in found.items()
    ]


@dataclass(frozen=True, slots=True)
class CheckResult:
    """At most one violation per key, and the longest staleness of a cached read that the history proves."""

    violations: list[str]
    longest_staleness_s: float


def check(
    history: Iterable[Operation],
    *,
    faults: bool,
    max_staleness_s: float = 5.0,
    skew_s: float = 0.001,
    stays_cached: bool = False,
) -> CheckResult:
    """Check a history.

    Args:
        history: The operations, in any order.
        faults: Whether anything was slow, unreachable, killed or evicted.
        max_staleness_s: The bound for cached reads with faults.
        skew_s: The largest difference between two clocks, plus their resolution of one millisecond.
        stays_cached: Whether the cache had an entry for every key all the time.
    """
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in sorted(history, key=lambda operation: operation.start):
        by_key[operation.key].append(operation)
    violations = []
    for key, operations in by_key.items():
        violation = _find_impossible_value(operations)
        if violation is None:
            violation = _Search(operations, faults, max_staleness_s, skew_s, stays_cached).violation()
        if violation is not None:
            violations.append(f"{key}: {violation}")
    return CheckResult(
        violations, max((_measure_staleness(operations, skew_s) for operations in by_key.values()), default=0.0)
    )


def _get_kind(operation: Operation) -> str:
    if isinstance(operation, Read):
        return operation.mode
    if operation.result == "condition-failed":
        return "failed"
    return "conditional" if operation.condition else "accepted" if operation.accepted else "stored"


def _is_unknown(operation: Operation) -> bool:
    return isinstance(operation, Write) and operation.result == "unknown"


def _get_end(operation: Operation) -> float:
    return math.inf if _is_unknown(operation) else operation.end


def _possible_writes(operations: Iterable[Operation]) -> list[Write]:
    return [write for write in operations if isinstance(write, Write) and write.result in ("ok", "unknown")]


def _find_impossible_value(operations: Sequence[Operation]) -> str | None:
    puts: dict[Hashable, Write] = {}
    for write in _possible_writes(operations):
        if write.value is not None and puts.setdefault(write.value, write) is not write:
            raise ValueError(f"{write.value!r} was put twice: use a new value for each write")
    values_by_etag: dict[str, Hashable] = {}
    for operation in operations:
        if operation.value is None:
            continue
        if isinstance(operation, Read) and operation.value not in puts:
            return f"a value was read that was refused or never sent: {operation}"
        if (
            _has_etag_and_value(operation)
            and values_by_etag.setdefault(str(operation.etag), operation.value) != operation.value
        ):
            return f"one ETag names two values: {operation}"
    return None


def _has_etag_and_value(operation: Operation) -> bool:
    may_have_succeeded = isinstance(operation, Read) or operation.result in ("ok", "unknown")
    return may_have_succeeded and operation.etag is not None and operation.value is not None


def _iter_bits(bits: int) -> Iterator[int]:
    while bits:
        lowest = bits & -bits
        yield lowest.bit_length() - 1
        bits ^= lowest


_MAX_STATES = 2000
_OBSERVERS = ("no-cache", "store", "snapshot", "failed", "final", "cached", "unconfirmed")

_State = tuple[int, int]
"""The operations that still need a place, and the index of the last write."""


class _Search:
    """A breadth-first search for an order of the operations on one key. Sets of operations are bits of an integer.

    A write is optional if its outcome is unknown and nobody read its value. It gets a place only where another
    operation needs it, so that many unknown outcomes do not multiply the states.
    """

    def __init__(
        self, operations: Sequence[Operation], faults: bool, max_staleness_s: float, skew_s: float, stays_cached: bool
    ) -> None:
        self.operations: list[Operation] = [Write(key="", start=-math.inf, end=-math.inf, value=None, note="initial")]
        self.operations += [item for item in operations if isinstance(item, Read) or item.result != "not-applied"]
        self.values_by_etag = {
            operation.etag: operation.value for operation in operations if _has_etag_and_value(operation)
        }
        self.kinds: dict[str, int] = defaultdict(int)
        self.readers_by_value: dict[Hashable, int] = defaultdict(int)  # the operations that must find a value
        for index, operation in enumerate(self.operations):
            self.kinds[_get_kind(operation)] |= 1 << index
            if isinstance(operation, Read):
                self.readers_by_value[operation.value] |= 1 << index
            elif operation.result == "ok" and operation.if_match in self.values_by_etag:
                self.readers_by_value[self.values_by_etag[operation.if_match]] |= 1 << index
        # Optional writes that differ only in their times, by the value that they must find.
        self.equivalent_writes: dict[Hashable, dict[Hashable, list[int]]] = defaultdict(dict)
        self.optional = 0
        self.is_exhaustive = self.hit_state_limit = False
        for index, write in enumerate(self.operations):
            if (
                isinstance(write, Write)
                and _is_unknown(write)
                and (write.value is None or not self.readers_by_value[write.value])
            ):
                self.optional |= 1 << index
                effect = write.value is None, write.condition, write.accepted
                self.equivalent_writes[self.values_by_etag.get(write.if_match)].setdefault(effect, []).append(index)
        self.before = self._predecessors(faults, max_staleness_s, skew_s, stays_cached)

    def _predecessors(self, faults: bool, max_staleness_s: float, skew_s: float, stays_cached: bool) -> list[int]:
        stored = self._ended_before("stored", "conditional")
        linearizable = self._ended_before("stored", "conditional", "failed", "snapshot", "no-cache", "store", "final")
        accepted = self._ended_before("accepted")
        cached = self._ended_before("cached", "unconfirmed")
        visible = self._ended_before("stored", "conditional", "accepted", end=self._visible_at)
        write_skew_s = 0.0 if stays_cached else skew_s

        def predecessors(kind: str, start: float) -> int:
            """Return what must come before an operation. These are the rules at the top of this file."""
            before_unconditional = accepted(start - write_skew_s) | cached(start - skew_s)
            match kind:
                case "stored":
                    return linearizable(start) | before_unconditional
                case "accepted":
                    return linearizable(start - skew_s) | stored(start - write_skew_s) | before_unconditional
                case "conditional" | "failed" | "snapshot" | "no-cache":
                    return linearizable(start) | accepted(start - skew_s if faults else start)
                case "store":
                    return linearizable(start)
                case "final":
                    return linearizable(start) | accepted(start)
                case "unconfirmed" if faults:
                    return 0
                case _:
                    return linearizable(start - max_staleness_s) | (0 if faults else visible(start))

        return [predecessors(_get_kind(operation), operation.start) for operation in self.operations]

    def _visible_at(self, write: Operation) -> float:
        """Return the time from which cached reads must see a write, without faults."""
        if not (isinstance(write, Write) and write.by_prefix):
            return _get_end(write)
        others = _possible_writes(self.operations)
        return max(_get_end(other) for other in others if other.value is None and other.start <= write.end)

    def _ended_before(self, *kinds: str, end: Callable[[Operation], float] = _get_end) -> Callable[[float], int]:
        """Return a function for the operations of some kinds that ended before a time."""
        ends = sorted((end(item), index) for index, item in enumerate(self.operations) if _get_kind(item) in kinds)
        sets = list(accumulate((1 << index for _, index in ends), operator.or_, initial=0))
        return lambda time: sets[bisect_left(ends, (time, 0))]

    def violation(self) -> str | None:
        """Return a description of where every order fails, or None."""
        # The cheap searches come first. Their limits can miss an order, but never invent one.
        todo = last = 0
        for max_choices, self.is_exhaustive in ((1, False), (8, False), (64, True)):
            todo, last = self._search(max_choices)
            if not todo:
                return None
        remaining = sorted((self.operations[index] for index in _iter_bits(todo)), key=_get_end)[:8]
        if (value := self.operations[last].value) is not None:
            readers = [self.operations[index] for index in _iter_bits(todo & self.readers_by_value[value])]
            remaining += [reader for reader in readers[-2:] if reader not in remaining]
        status = (
            "too many orders to try, and none continues after" if self.hit_state_limit else "no order continues after"
        )
        return "\n  ".join([status, str(self.operations[last]), "with", *map(str, remaining)])

    def _search(self, max_choices: int) -> _State:
        required = ((1 << len(self.operations)) - 2) & ~self.optional
        state = (self._place_observers(required, 0), 0)
        # By the number of operations left: the states, each with its choices of optional writes that are still unused.
        levels = {state[0].bit_count(): {state: {self.optional}}}
        while levels and 0 not in levels:
            level = levels.pop(max(levels))
            self.hit_state_limit |= len(level) > _MAX_STATES
            for state, choices in islice(level.items(), _MAX_STATES):
                selected: list[int] = []
                for unused in sorted(choices, key=lambda bits: (-bits.bit_count(), bits)):
                    if len(selected) < max_choices and all(unused & ~other for other in selected):
                        selected.append(unused)
                        for next_state, rest in self._next_states(*state, unused):
                            levels.setdefault(next_state[0].bit_count(), {}).setdefault(next_state, set()).add(rest)
        return (0, 0) if levels else state

    def _next_states(self, todo: int, last: int, unused: int, depth: int = 0) -> Iterator[tuple[_State, int]]:
        """Yield the states after one more required operation. `depth` counts the optional writes just placed."""
        value = self.operations[last].value
        pending_readers = 0 if value is None else todo & self.readers_by_value[value]
        writes = ("conditional", "accepted", "stored")
        for index in self._deduplicate(self._ready(todo, todo, writes[:1] if depth or pending_readers else writes)):
            if not pending_readers & ~(1 << index) and self._is_consistent(index, last):
                yield (self._place_observers(todo ^ (1 << index), index), index), unused
        if pending_readers or not unused or depth == 2:
            return
        for index in self._optional_candidates(todo, last, unused):
            if (rest := self._place_observers(todo, index)) != todo:
                yield (rest, index), unused ^ (1 << index)
            elif (self.operations[index].value is None) != (value is None):
                yield from self._next_states(todo, index, unused ^ (1 << index), depth + 1)

    def _deduplicate(self, writes: Iterable[int]) -> Iterable[int]:
        """Of the unconditional deletes, and of such puts that nobody read, return only the one that ended first."""
        first: dict[Hashable, int] = {}
        for index in sorted(writes, key=lambda index: self.operations[index].end):
            kind, value = _get_kind(self.operations[index]), self.operations[index].value
            is_distinct = (
                self.is_exhaustive or kind == "conditional" or (value is not None and self.readers_by_value[value])
            )
            first.setdefault(index if is_distinct else (kind, value is None), index)
        return first.values()

    def _optional_candidates(self, todo: int, last: int, unused: int) -> list[int]:
        """Return the optional writes to try.

        Of equivalent ones, take the latest: an earlier one fits wherever it does.
        """
        candidates = todo & (self.readers_by_value[None] | self.kinds["failed"] | self.kinds["conditional"])
        ready = self._ready(candidates, todo, ("conditional", *_OBSERVERS))
        ends = {_get_end(self.operations[index]) for index in ready if not self._is_consistent(index, last)}
        indexes: set[int] = set()
        for value in {None, self.operations[last].value} if ends else ():
            for group in self.equivalent_writes[value].values():
                if not self._is_consistent(group[0], last):
                    continue
                count = bisect_left(group, True, key=lambda index: bool(self.before[index] & todo))
                for end in ends:
                    started_count = bisect_right(group, end, hi=count, key=lambda index: self.operations[index].start)
                    indexes.update(
                        islice((index for index in reversed(group[:started_count]) if unused >> index & 1), 1)
                    )
        return sorted(indexes)

    def _ready(self, candidates: int, todo: int, kinds: Sequence[str]) -> Iterator[int]:
        for kind in kinds:
            for index in _iter_bits(candidates & self.kinds[kind]):
                if self.before[index] & todo:
                    break  # later operations of this kind have the same predecessors, and more
                yield index

    def _place_observers(self, todo: int, last: int) -> int:
        """Place all reads and failed conditions that fit now. They change nothing, so waiting never helps."""
        observers = self.readers_by_value[self.operations[last].value] | self.kinds["failed"]
        while True:
            ready = self._ready(todo & observers, todo, _OBSERVERS)
            if not (placed := sum(1 << index for index in ready if self._is_consistent(index, last))):
                return todo
            todo ^= placed

    def _is_consistent(self, index: int, last: int) -> bool:
        """Return True if a register with the write `last` gives an operation its result."""
        operation, last_write = self.operations[index], self.operations[last]
        if isinstance(operation, Read):
            is_consistent = operation.value == last_write.value
        elif operation.condition is None:
            return True
        else:
            holds = operation.condition == "any" or (last_write.value is None) == (operation.condition == "absent")
            if operation.condition == "match":
                holds = holds and self.values_by_etag.get(operation.if_match) == last_write.value
            is_consistent = holds != (operation.result == "condition-failed")
        return is_consistent and last_write.start <= _get_end(operation)


def _measure_staleness(operations: Sequence[Operation], skew_s: float) -> float:
    """Return the longest time from proof that a newer value was stored to a cached read of an older one."""
    proofs = [
        operation
        for operation in operations
        if _get_kind(operation) in ("stored", "conditional", "snapshot", "no-cache", "store", "final")
        and (isinstance(operation, Read) or operation.result == "ok")
    ]
    starts = [proof.start for proof in proofs]
    first_seen_at = {
        proof.value: proof.end for proof in sorted(proofs, key=_get_end, reverse=True) if proof.value is not None
    }
    writes = _possible_writes(operations)
    unconditional = [write for write in writes if write.condition is None]
    unconditional_starts = [write.start for write in unconditional]

    def stored_at(write: Write) -> float:
        return first_seen_at.get(write.value, math.inf if _get_kind(write) == "accepted" else _get_end(write))

    first_stored = list(accumulate(map(stored_at, reversed(unconditional)), min, initial=math.inf))[::-1]

    def replaced_at(write: Write) -> float:
        time = first_stored[bisect_right(unconditional_starts, _get_end(write) + skew_s)]
        for index in range(bisect_right(starts, stored_at(write)), len(proofs)):
            if starts[index] > time:
                break
            if proofs[index].value != write.value:
                time = min(time, proofs[index].end)
        return time

    puts = {write.value: replaced_at(write) for write in writes if write.value is not None}
    deletes = [write for write in writes if write.value is None]
    delete_starts = [write.start for write in deletes]
    # A read of nothing may have seen any delete that had begun.
    absent_until = list(
        accumulate(map(replaced_at, deletes), max, initial=min(first_seen_at.values(), default=math.inf))
    )
    max_staleness_s = 0.0
    for read in operations:
        if _get_kind(read) == "cached":
            absent = absent_until[bisect_right(delete_starts, read.end)]
            max_staleness_s = max(
                max_staleness_s, read.start - (absent if read.value is None else puts.get(read.value, math.inf))
            )
    return max_staleness_s
