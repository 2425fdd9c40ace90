"""A short soak test, and how it detects growth."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random

import pytest

from tests.cluster.soak.growth import Unit, grows
from tests.cluster.soak.run import embedded, soak

MINUTES = 8
"""The memory of a node rises for the first 15,000 operations."""


@pytest.mark.slow
@pytest.mark.timeout(MINUTES * 60 + 120)
def test_an_embedded_node_levels_off() -> None:
    """PostgreSQL needs a longer run, because it vacuums once a minute."""
    with embedded(MINUTES) as target:
        report = asyncio.run(soak(target, MINUTES, 50, Random(1)))
    assert not report.problems, report.table


@pytest.mark.parametrize(
    ("value_at", "unit", "is_leak"),
    [
        pytest.param(lambda minute: 80 + minute / 2, "MB", True, id="half a megabyte per minute"),
        pytest.param(lambda minute: 120 + 0.7 * minute, "MB", True, id="0.7 MB per minute in a larger node"),
        pytest.param(lambda minute: 80 + 20 * (minute // 8), "MB", True, id="steps"),
        pytest.param(lambda minute: 80 + 3 * max(0, minute - 22), "MB", True, id="a late leak"),
        pytest.param(lambda minute: 80 + minute + 30 * (minute % 1), "MB", True, id="a leak below a sawtooth"),
        pytest.param(lambda minute: 40 + minute, "descriptors", True, id="a descriptor per minute"),
        pytest.param(lambda minute: 80 + 10 * min(minute, 10), "MB", False, id="a warm-up"),
        pytest.param(lambda minute: 80 + 30 * (minute % 1), "MB", False, id="a sawtooth"),
        pytest.param(lambda minute: 500 if minute > 29 else 80, "MB", False, id="a peak at the end"),
    ],
)
def test_a_leak_counts_as_growth(value_at: Callable[[float], float], unit: Unit, is_leak: bool) -> None:
    """The samples cover 30 minutes."""
    assert grows([value_at(number / 6) for number in range(180)], unit) == is_leak
