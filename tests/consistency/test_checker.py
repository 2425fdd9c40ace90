"""The checker accepts what is promised, and nothing else."""

import random
from dataclasses import replace
from typing import Any

import pytest

from tests.consistency.checker import Operation, Read, ReadMode, Write, check


def put(value: str | None, start: float, end: float | None = None, **fields: Any) -> Write:
    """Return a write whose ETag is its value."""
    if "if_match" in fields:
        fields["condition"] = "match"
    return Write(key="k", value=value, start=start, end=end or start + 0.5, etag=value, **fields)


def get(value: str | None, start: float, mode: ReadMode = "no-cache") -> Read:
    """Return a read that takes half a second."""
    return Read(key="k", value=value, start=start, end=start + 0.5, mode=mode, etag=value)


FAILED = "condition-failed"
QUEUED = put("b", 1, accepted=True)

# Each history begins with a stored put of "a" at time 0.
ALWAYS_VALID: dict[str, list[Operation]] = {
    "concurrent writes in either order": [put("b", 1, 3), put("c", 2, 4), get("b", 5)],
    "unknown write happens late": [put("b", 1, result="unknown"), put("c", 2), get("c", 3), get("b", 4)],
    "unknown write never happens": [put(None, 1, result="unknown"), get("a", 2, "final")],
    "unknown write explains a 412": [put("b", 1, result="unknown"), put("c", 2, if_match="a", result=FAILED)],
    "unknown write explains a match": [put("b", 1, result="unknown"), put("c", 2, if_match="b")],
    "unknown delete explains a create": [put(None, 1, result="unknown"), put("c", 2, condition="absent")],
    "the store lacks a queued write": [QUEUED, get("b", 2, "cached"), get("a", 3, "store"), get("b", 4, "final")],
    "cached reads disagree during a write": [put("b", 1, 5), get("b", 2, "cached"), get("a", 3, "cached")],
    "prefix deletion during a delete": [put(None, 1, 5), put(None, 2, by_prefix=True), get("a", 3, "cached")],
}
VALID_WITH_FAULTS: dict[str, list[Operation]] = {
    "stale after a prefix deletion": [put(None, 2, by_prefix=True), get("a", 3, "cached")],
    "briefly stale": [put("b", 1), get("a", 6, "cached")],
    "unconfirmed": [put("b", 1), get("a", 60, "unconfirmed")],
    "cached read misses a queued write": [QUEUED, get("a", 60, "cached")],
}
NEVER_VALID: dict[str, list[Operation]] = {
    "stale no-cache read": [put("b", 1), get("a", 2)],
    "no-cache read misses a queued write": [QUEUED, get("a", 3), get("b", 4, "final")],
    "snapshot misses a queued write": [QUEUED, get("a", 2, "snapshot")],
    "patch misses a queued write": [QUEUED, put("c", 2, condition="any"), get("b", 3, "final")],
    "condition misses a queued write": [QUEUED, put("c", 2, if_match="a"), get("b", 3, "final")],
    "stale snapshot": [put("b", 1, condition="any"), get("a", 2, "snapshot")],
    "snapshot is ahead of the store": [QUEUED, get("b", 2, "snapshot"), get("a", 3)],
    "no-cache reads disagree": [put("b", 1, 5), get("b", 2), get("a", 3)],
    "value from the future": [get("b", 1, "unconfirmed"), put("b", 2, condition="present")],
    "delete from the future": [get(None, 10, "cached"), put(None, 11, condition="present")],
    "delete loses to a condition": [put(None, 1, 3), put("b", 1, 3, if_match="a"), get("b", 4)],
    "two winners": [put("b", 1, if_match="a"), put("c", 1, if_match="a")],
    "412 without a reason": [put("b", 1, if_match="a", result=FAILED)],
    "create of an existing key": [put("b", 1, condition="absent")],
    "update of a missing key": [put(None, 1), put("b", 2, condition="present")],
    "412 is applied": [put("b", 1, condition="absent", result=FAILED), get("b", 2, "unconfirmed")],
    "refused delete is applied": [put(None, 1, result="not-applied"), get(None, 2)],
    "unknown delete happens twice": [put(None, 1, result="unknown"), get(None, 2), put("b", 3), get(None, 4)],
    "two winners after an unknown write": [
        put("b", 1, result="unknown"),
        put("c", 2, if_match="b"),
        put("d", 3, if_match="b"),
    ],
    "unknown write ignores its condition": [put("b", 1, condition="absent", result="unknown"), get("b", 2)],
    "accepted write is lost": [QUEUED, get("a", 2, "final")],
    "accepted write is lost to a condition": [QUEUED, put("c", 2, if_match="a"), get("c", 3, "final")],
    "accepted write outlives a delete": [QUEUED, put(None, 2), get("b", 3)],
    "accepted writes change places": [QUEUED, put("c", 2, accepted=True), get("b", 3, "final")],
    "stale for too long": [put(None, 1), get("a", 7, "cached")],
    "missing for too long": [get(None, 6, "cached")],
    "stale after a worker has stored": [QUEUED, get("b", 2), get("a", 8, "cached")],
    "one ETag for two values": [replace(put("b", 1), etag="a")],
}
HISTORIES = ALWAYS_VALID | VALID_WITH_FAULTS | NEVER_VALID


@pytest.mark.parametrize("faults", [False, True])
@pytest.mark.parametrize("name", HISTORIES)
def test_handmade_history(name: str, faults: bool) -> None:
    """Each history passes in exactly the modes that allow it."""
    violations = check([put("a", 0), *HISTORIES[name]], faults=faults).violations
    assert (not violations) == (name in ALWAYS_VALID or (faults and name in VALID_WITH_FAULTS)), violations


@pytest.mark.parametrize("accepted", ["a", "b", "neither"])
def test_clock_skew(accepted: str) -> None:
    """Two writes may change places only if one is accepted, they are within the skew, and the key is not cached."""
    history: list[Operation] = [put("a", 0, accepted=accepted == "a"), put("b", 1, accepted=accepted == "b")]
    history.append(get("a", 5, "final"))
    assert bool(check(history, faults=False, skew_s=0.6).violations) == (accepted == "neither")
    assert check(history, faults=False, skew_s=0.4).violations
    assert check(history, faults=False, skew_s=0.6, stays_cached=True).violations


@pytest.mark.parametrize(("value", "staleness_s"), [(None, 3.5), ("a", 2.5), ("b", 0)])
def test_longest_staleness(value: str | None, staleness_s: float) -> None:
    """Staleness counts from the first newer write, and leaves out unconfirmed reads."""
    history: list[Operation] = [put("a", 0), put("b", 1), get(value, 4, "cached"), get("a", 9, "unconfirmed")]
    assert check(history, faults=True).longest_staleness_s == staleness_s


def register_history(seed: int, length: int) -> list[Operation]:
    """Return overlapping operations on a real register. A third of the writes have an unknown outcome."""
    rng = random.Random(seed)
    history: list[Operation] = []
    current = None
    for now in range(length):
        start, end = now - rng.uniform(0, 3), now + rng.uniform(0, 3)
        if rng.random() < 0.4:
            history.append(Read(key="k", start=start, end=end, value=current))
            continue
        condition = rng.choice([None, None, "present", "absent"])
        holds = condition is None or (current is None) == (condition == "absent")
        write = put(rng.choice([None, str(now)]), start, end, condition=condition, result="ok" if holds else FAILED)
        if rng.random() < 1 / 3:
            write = replace(write, result="unknown", start=start - 20, end=start - 19)
            holds = holds and rng.random() < 0.5
        history.append(write)
        current = write.value if holds else current
    return history


def test_many_unknown_outcomes() -> None:
    """A long history with dozens of unknown outcomes passes, and a stale read at its end does not."""
    history = register_history(0, 300)
    assert not check(history, faults=True).violations
    assert check([*history, put("a", 600), put("b", 601), get("a", 602)], faults=True).violations
