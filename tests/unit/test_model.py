"""`evaluate_mutation`, as a table of every relation between the stored entry and the mutation."""

import pytest

from kvcore.model import (
    ZERO,
    ApplyResult,
    ApplyStatus,
    Entry,
    Limits,
    Mutation,
    Version,
    evaluate_mutation,
    successor,
)

NOW_MS = 1_000
V1, V2, V3, V4 = (Version(f"{n:024x}") for n in (1, 2, 3, 4))

STORED_ENTRIES = {
    "nothing": None,
    "a value": Entry(V2, b"value"),
    "a tombstone": Entry(V2),
    "an expired value": Entry(V2, b"value", expires_at_ms=NOW_MS),
    "a value that expires next": Entry(V2, b"value", expires_at_ms=NOW_MS + 1),
}
VERSIONS = {"older": V1, "same": V2, "newer": V3}
LIVE = ("a value", "a value that expires next")


@pytest.mark.parametrize("value", [b"new", None], ids=["put", "delete"])
@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("stored", STORED_ENTRIES)
def test_the_newest_version_wins(stored: str, version: str, value: bytes | None) -> None:
    """A mutation is applied only over an older version. A repeated one counts as applied."""
    result = evaluate_mutation(Mutation("key", Entry(VERSIONS[version], value)), STORED_ENTRIES[stored], NOW_MS)
    if stored != "nothing" and version == "older":
        assert result == ApplyResult(ApplyStatus.SUPERSEDED, V2)
    else:
        assert result == ApplyResult(ApplyStatus.APPLIED, VERSIONS[version])


@pytest.mark.parametrize("fences", [(), (V4,)], ids=["no fence", "fence"])
@pytest.mark.parametrize("stored", STORED_ENTRIES)
def test_a_probe_is_never_applied(stored: str, fences: tuple[Version, ...]) -> None:
    """It does not even create a missing key."""
    result = evaluate_mutation(Mutation("key", Entry(ZERO, b"probe")), STORED_ENTRIES[stored], NOW_MS, fences)
    assert result == ApplyResult(ApplyStatus.SUPERSEDED, ZERO if stored == "nothing" else V2)


@pytest.mark.parametrize("restored", [False, True])
@pytest.mark.parametrize("stored", STORED_ENTRIES)
def test_the_highest_fence_stops_an_older_write_from_creating_a_key(stored: str, restored: bool) -> None:
    """It stops neither a write to a key that exists, nor a restored entry."""
    mutation = Mutation("key", Entry(V3, b"new"), restored=restored)
    applied, fenced = (
        ApplyResult(ApplyStatus.APPLIED, V3),
        ApplyResult(ApplyStatus.SUPERSEDED, V4, stopped_by="prefix_fence"),
    )
    assert evaluate_mutation(mutation, STORED_ENTRIES[stored], NOW_MS, [V1]) == applied
    result = evaluate_mutation(mutation, STORED_ENTRIES[stored], NOW_MS, [V1, V4])
    assert result == (applied if restored or stored in LIVE else fenced)


def test_a_restored_entry_does_not_replace_a_later_write() -> None:
    """The later write sorts lower, because it has the base of the entry that it replaced."""
    later = Entry(successor(V1, V4), b"later")
    assert evaluate_mutation(Mutation("key", Entry(V3)), later, NOW_MS).status is ApplyStatus.APPLIED
    assert evaluate_mutation(Mutation("key", Entry(V3), restored=True), later, NOW_MS).status is ApplyStatus.SUPERSEDED


@pytest.mark.parametrize(
    ("key", "value", "reason"),
    [
        ("éé", b"123", ""),
        ("éé", None, ""),
        ("ééa", b"", "the key has 5 bytes; the limit is 4"),
        ("a", b"1234", "the value has 4 bytes; the limit is 3"),
    ],
)
def test_limits_count_bytes(key: str, value: bytes | None, reason: str) -> None:
    """A key or value may have exactly the size of the limit."""
    assert Limits(max_key_bytes=4, max_value_bytes=3).size_error(Mutation(key, Entry(V1, value))) == reason
