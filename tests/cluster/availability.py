"""Measures how long each kind of operation was interrupted."""

from collections.abc import Iterable, Iterator
from enum import StrEnum
from itertools import pairwise

import msgspec

from tests.cluster.history import History, Read, Write, WriteStatus

WARM = "/warm/"
"""Part of the names of keys that were read into the cache before anything failed."""


class Service(StrEnum):
    """A kind of client operation."""

    WRITES = "writes"
    CONDITIONAL = "conditional"
    """Writes that have a condition."""
    READS = "reads"
    SESSION = "in sessions"
    """Reads that must not go back."""
    CACHED = "cached reads"
    """Reads of what was read before the fault, and is not written."""


class Availability(msgspec.Struct, frozen=True):
    """One service from a fault on: served and failed operations, and the longest time without a served one."""

    service: Service
    served: int
    failed: int
    gap_s: float


def get_service(operation: Write | Read) -> Service:
    """Return which service an operation belongs to."""
    if isinstance(operation, Write):
        return Service.WRITES if operation.expected is None else Service.CONDITIONAL
    if WARM in operation.key:
        return Service.CACHED
    return Service.SESSION if operation.in_session else Service.READS


def is_served(operation: Write | Read) -> bool:
    """Return True if an operation got a definite result. A failed condition counts as one."""
    if isinstance(operation, Write):
        return operation.status in (WriteStatus.ACKNOWLEDGED, WriteStatus.CONFLICT)
    return operation.state is not None


def availability(history: History, *, since_s: float) -> list[Availability]:
    """Return the availability of each service from `since_s` on, in the history's clock."""
    return list(_availability(history.operations, since_s))


def _availability(operations: list[Write | Read], since_s: float) -> Iterator[Availability]:
    end_s = max((operation.ended_at for operation in operations), default=since_s)
    for service in Service:
        requests = [
            operation for operation in operations if get_service(operation) is service and operation.ended_at >= since_s
        ]
        served = [operation.ended_at for operation in requests if is_served(operation)]
        yield Availability(service, len(served), len(requests) - len(served), _max_gap(served, since_s, end_s))


def _max_gap(timestamps: Iterable[float], since_s: float, until_s: float) -> float:
    return max(later - earlier for earlier, later in pairwise(sorted([since_s, *timestamps, max(since_s, until_s)])))
