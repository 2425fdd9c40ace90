"""`evaluate_mutation`, as a table of every relation between the stored entry and the mutation."""

from __future__ import annotations

import itertools

import pytest

from kvcore.model import PRESENT, ZERO, ApplyResult, ApplyStatus, Entry, Mutation, Version, evaluate_mutation, is_final

NOW_MS = 1_000
V1, V2, V3, V4 = (Version(f"{n:024x}") for n in (1, 2, 3, 4))

STORED_ENTRIES = {
    "nothing": None,
    "a value": Entry(V2, b"value"),
    "a tombstone": Entry(V2),
    "an expired value": Entry(V2, b"value", expires_at_ms=NOW_MS),
    "a value that expires next": Entry(V2, b"value", expires_at_ms=NOW_MS + 1),
}
EXPECTED = {"none": None, "zero": ZERO, "present": PRESENT, "older": V1, "stored": V2, "newer": V4}
VERSIONS = {"older": V1, "same": V2, "newer": V3}


@pytest.mark.parametrize(("stored", "expected", "version"), [*itertools.product(STORED_ENTRIES, EXPECTED, VERSIONS)])
def test_a_store_decides_as_the_table_says(stored: str, expected: str, version: str) -> None:
    """A mutation is applied only over an older version, and only if its condition holds; a repeated one counts as applied."""
    stored_version = ZERO if stored == "nothing" else V2
    live = stored in ("a value", "a value that expires next")
    holds = {"none": True, "zero": not live, "present": live, "older": False, "stored": live, "newer": False}[expected]
    if stored != "nothing" and version == "same":
        result = ApplyResult(ApplyStatus.APPLIED, stored_version, live)
    elif not holds:
        result = ApplyResult(ApplyStatus.CONFLICT, stored_version, live)
    elif stored != "nothing" and version == "older":
        result = ApplyResult(ApplyStatus.SUPERSEDED, stored_version, live)
    else:
        result = ApplyResult(ApplyStatus.APPLIED, VERSIONS[version], exists=True)
    assert (
        evaluate_mutation(
            Mutation("key", Entry(VERSIONS[version], b"new"), EXPECTED[expected]), STORED_ENTRIES[stored], NOW_MS
        )
        == result
    )


@pytest.mark.parametrize(
    ("entry", "exists"),
    [(Entry(V3), False), (Entry(V3, b""), True), (Entry(V3, b"x", expires_at_ms=NOW_MS), False)],
    ids=["delete", "empty value", "expired on arrival"],
)
def test_an_applied_mutation_tells_whether_the_key_exists_now(entry: Entry, exists: bool) -> None:
    """A deleted key does not exist; a key with an empty value does."""
    assert evaluate_mutation(Mutation("key", entry), STORED_ENTRIES["a value"], NOW_MS) == ApplyResult(
        ApplyStatus.APPLIED, V3, exists
    )


@pytest.mark.parametrize(
    ("expected", "status", "version", "final"),
    [
        (ZERO, ApplyStatus.APPLIED, V2, True),
        (ZERO, ApplyStatus.CONFLICT, V2, True),
        (PRESENT, ApplyStatus.CONFLICT, ZERO, True),
        (V2, ApplyStatus.CONFLICT, V3, True),
        (V2, ApplyStatus.CONFLICT, V2, True),  # it has expired
        (V2, ApplyStatus.CONFLICT, V1, False),
        (V2, ApplyStatus.CONFLICT, ZERO, False),
        (V1, ApplyStatus.SUPERSEDED, V3, False),
        (V1, ApplyStatus.REJECTED, V1, False),
        (V1, ApplyStatus.UNKNOWN, V3, False),
    ],
)
def test_which_results_are_final(expected: Version, status: ApplyStatus, version: Version, final: bool) -> None:
    """A store remembers applied requests, and conflicts with a version that is not older than the expected one."""
    assert is_final(Mutation("key", Entry(V2), expected), ApplyResult(status, version)) is final
