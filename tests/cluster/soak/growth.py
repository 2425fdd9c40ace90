"""Decides whether a resource has levelled off."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final, Literal, NamedTuple

Unit = Literal["MB", "descriptors"]

PERIODS: Final = 6
_RELATIVE_SLACK: Final = 0.05
_ABSOLUTE_SLACK: Final[dict[Unit, float]] = {"MB": 2.0, "descriptors": 5.0}


class Resource(NamedTuple):
    """What is sampled, such as the memory of a node."""

    name: str
    unit: Unit


def period_medians(samples: Sequence[float]) -> list[float]:
    """Return the median of each sixth of a run. A median ignores a short peak, and the phase of a sawtooth."""
    if len(samples) < PERIODS:
        raise ValueError(f"the test needs {PERIODS} samples: run for longer")
    count = len(samples)
    return [median(samples[n * count // PERIODS : (n + 1) * count // PERIODS]) for n in range(PERIODS)]


def grows(samples: Sequence[float], unit: Unit) -> bool:
    """Return True if the last sixth is clearly above the third and the fourth. The first third is the warm-up."""
    medians = period_medians(samples)
    level = max(medians[2:4])
    return medians[-1] - level > max(_ABSOLUTE_SLACK[unit], _RELATIVE_SLACK * level)


def format_table(samples: Mapping[Resource, Sequence[float]], minutes: float) -> str:
    """Return a line for each resource, with the median of each sixth, the peak, and whether it grows."""
    ends = "".join(f"{minutes * (n + 1) / PERIODS:8.1f}" for n in range(PERIODS))
    lines = [f"{'median until minute':28}{ends}{'peak':>8}"]
    for resource, values in samples.items():
        digits = 1 if resource.unit == "MB" else 0
        cells = "".join(f"{value:8.{digits}f}" for value in (*period_medians(values), max(values)))
        lines.append(f"{' '.join(resource):28}{cells}  {'GROWS' if grows(values, resource.unit) else 'level'}")
    return "\n".join(lines)
