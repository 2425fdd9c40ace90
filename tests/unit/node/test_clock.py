"""The hybrid logical clock: versions never repeat and never fall behind, whatever the wall clock does."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvcore.errors import ClockSkewError
from kvcore.model import ZERO, Version, is_version, version_at, version_ms
from kvcore.node.clock import HybridClock, latest_timestamp

MAX_AHEAD_MS = 10_000
START_MS = 1_700_000_000_000

JUMPS = st.tuples(st.just("jump"), st.integers(-3 * MAX_AHEAD_MS, 3 * MAX_AHEAD_MS))
OBSERVATIONS = st.tuples(st.just("observe"), st.integers(-2 * MAX_AHEAD_MS, 2 * MAX_AHEAD_MS))
STAMPS = st.tuples(st.just("stamp"), st.integers(1, 5))


@settings(max_examples=100, deadline=None)
@given(st.lists(st.one_of(JUMPS, OBSERVATIONS, STAMPS, STAMPS), max_size=20))
def test_versions_rise_whatever_the_wall_clock_does(steps: list[tuple[str, int]]) -> None:
    """Each stamp is above all versions stamped or seen, and within the bound; otherwise the clock refuses."""
    wall_ms, highest = START_MS, ZERO
    clock = HybridClock(max_ahead_ms=MAX_AHEAD_MS, now_ms=lambda: wall_ms)
    for step, number in steps:
        if step == "jump":
            wall_ms += number
        elif step == "observe":
            seen = Version(f"{wall_ms + number:012x}ffffffffffff")
            assert clock.is_ahead(seen) is (number > MAX_AHEAD_MS)
            if number > MAX_AHEAD_MS and seen > highest:
                with pytest.raises(ClockSkewError):
                    clock.observe(seen)
            else:
                clock.observe(seen)
                highest = max(highest, seen)
        elif version_ms(highest) > wall_ms + MAX_AHEAD_MS:
            with pytest.raises(ClockSkewError):
                clock.stamp()
        elif version_ms(highest) < wall_ms + MAX_AHEAD_MS:
            for _ in range(number):
                version = clock.stamp()
                assert is_version(version)
                assert version > highest
                assert wall_ms <= version_ms(version) <= wall_ms + MAX_AHEAD_MS
                highest = version


@pytest.mark.parametrize(
    ("text", "expected"),
    [("0" * 24, True), ("0123456789abcdef01234567", True), ("0" * 23, False), ("0" * 25, False), ("", False),
     ("0" * 23 + "A", False), ("0" * 23 + "g", False), ("0" * 23 + " ", False), ("\u0660" * 24, False)],
)  # fmt: skip
def test_a_version_is_24_lowercase_hex_digits(text: str, expected: bool) -> None:
    """Capitals, other digits and other lengths are not accepted."""
    assert is_version(text) is expected


def test_a_time_separates_earlier_stamps_from_later_ones() -> None:
    """`version_at` is below every version stamped from that millisecond on."""
    clock = HybridClock(max_ahead_ms=1000, now_ms=lambda: START_MS)
    assert version_at(START_MS) < clock.stamp() < version_at(START_MS + 1)
    assert version_at(-5) == ZERO


def test_a_clock_knows_its_own_versions() -> None:
    """Two nodes that start at the same time stamp different versions."""
    clock, other = (HybridClock(max_ahead_ms=1, now_ms=lambda: START_MS) for _ in range(2))
    version = clock.stamp()
    assert clock.is_own_version(version)
    assert not other.is_own_version(version)
    assert other.stamp() != version


def test_the_latest_timestamp_can_be_in_a_lower_version() -> None:
    """A conditional write keeps its old base, so the highest version need not have the latest timestamp."""
    assert latest_timestamp([version_at(5), Version(version_at(1) + version_at(9)), version_at(7)]) == version_at(9)
    assert latest_timestamp([]) == ZERO
