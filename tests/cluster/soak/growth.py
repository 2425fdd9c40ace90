"""Decides whether a resource has levelled off."""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final, Literal, NamedTuple

Unit = Literal["MB", "descriptors"]

MB: Final = 1e6
PERIODS: Final = 6
EARLY: Final = 1
LEVEL: Final = 3
LAST: Final = 5
"""Indexes of periods. In a run of 30 minutes, these are minutes 5 to 10, 15 to 20, and 25 to 30."""

_RELATIVE_SLACK: Final = 0.05
_ABSOLUTE_SLACK: Final[dict[Unit, float]] = {"MB": 2.0, "descriptors": 5.0}


class Resource(NamedTuple):
    """What is sampled, such as the memory of a node. It may grow up to `limit`, at which its server reuses it."""

    name: str
    unit: Unit
    limit: float = 0


def split_periods[T](samples: Sequence[T]) -> list[Sequence[T]]:
    """Return the sixths of a run."""
    count = len(samples)
    return [samples[n * count // PERIODS : (n + 1) * count // PERIODS] for n in range(PERIODS)]


def period_medians(samples: Sequence[float]) -> list[float]:
    """Return the median of each period. A median ignores a short peak, and the phase of a sawtooth."""
    return [median(period) for period in split_periods(samples)]


def grows(samples: Sequence[float], unit: Unit, limit: float = 0) -> bool:
    """Return True if the last period is clearly above the period `LEVEL`, and above the limit."""
    medians = period_medians(samples)
    level = max(medians[LEVEL], limit)
    return medians[LAST] - level > max(_ABSOLUTE_SLACK[unit], _RELATIVE_SLACK * level)


def format_row(name: str, values: Sequence[float], digits: int = 1) -> str:
    """Return a line of the table."""
    return f"{name:36}" + "".join(f"{value:9.{digits}f}" for value in values)


def format_resources(samples: Mapping[Resource, Sequence[float]]) -> list[str]:
    """Return a line for each resource, with the median of each period, the peak, and whether it grows."""
    lines = []
    for (name, unit, limit), values in samples.items():
        status = "level"
        if grows(values, unit):
            status = "GROWS" if grows(values, unit, limit) else f"grows within its limit of {limit:.0f}"
        row = format_row(f"{name}, {unit}", period_medians(values), 1 if unit == "MB" else 0)
        lines.append(f"{row}  peak {max(values):.0f}, {status}")
    return lines
