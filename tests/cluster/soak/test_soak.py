"""A short soak test, and how a run is evaluated."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import ExitStack
from random import Random

import pytest

from kvcore.client import AsyncClient
from tests.cluster.soak.growth import Resource, Unit, grows
from tests.cluster.soak.load import Interval
from tests.cluster.soak.operations import Operations
from tests.cluster.soak.report import Report
from tests.cluster.soak.run import soak
from tests.cluster.soak.targets import STORE, embedded
from tests.cluster.soak.watchers import Watchers

MINUTES = [number / 6 for number in range(180)]
"""When a run of 30 minutes takes its samples."""


@pytest.mark.slow
def test_a_short_run_has_right_results_and_finds_a_leak() -> None:
    """Nothing can level off in seconds. The leak is of connections, which stay open in the node."""

    async def run() -> Report:
        running = asyncio.create_task(soak(target, 9, 200, Random(1)))
        while not (await asyncio.wait([running], timeout=0.1))[0]:
            connections.enter_context(socket.create_connection((node.host, node.port)))
        return running.result()

    with embedded() as target, ExitStack() as connections:
        (node,) = target.processes
        report = asyncio.run(run())
        report.tables = target.list_tables()
    assert not report.faults, report.format()
    assert {"increment", "take_locks", "compete", "marker", "stuck watchers", "delete_prefix"} <= set(report.counts)
    assert sum(interval.changes for interval in report.intervals) > 0
    assert "node files (descriptors) grows" in report.find_problems(), report.format()


@pytest.mark.slow
async def test_wrong_results_are_found() -> None:
    """Another client changes what the load has written."""
    with embedded() as target:
        async with AsyncClient(target.urls[0]) as client:
            watchers = Watchers(target.urls, Random(1), cycle_s=1)
            operations = Operations([client], target.urls, watchers, Random(1), rate_per_s=100)
            await operations.increment(client, 2)
            await operations.create_or_delete_items(client, 2)
            await operations.marker(client)
            await operations.lock(client, "lock")
            assert not await operations.compare_with_store() + operations.problems

            await client.increment("counter/0", -1)
            await client.increment("counter/1")
            await client.delete("item/0000000000")
            await client.put("item/other", 1)
            operations.record_fencing_token("lock", "0" * 24)
            assert len(await operations.compare_with_store()) == 4
            assert len(operations.problems) == 1
            assert len(watchers.find_missed()) == 2


def build_report(
    *,
    rate_at: Callable[[float], float] = lambda _: 2000,
    changes_per_s: int = 1600,
    slowest_at: Callable[[float], float] = lambda _: 0.2,
    median_at: Callable[[float], float] = lambda _: 0.05,
    store_at: Callable[[float], float] = lambda minute: 40 * min(minute, 12),
) -> Report:
    """Return a run of 30 minutes. The functions take the minute."""
    report = Report("test", 1800, 2000, samples={STORE: [store_at(minute) for minute in MINUTES]})
    for minute in MINUTES:
        interval = Interval(succeeded=round(10 * rate_at(minute)), changes=10 * changes_per_s)
        interval.latencies_s["get"].extend([median_at(minute)] * 49 + [slowest_at(minute)])
        report.intervals.append(interval)
    return report


def test_a_level_run_passes_and_gives_its_size() -> None:
    """The store grows until it reaches the horizon."""
    report = build_report(median_at=lambda minute: 0.05 if minute < 10 else 0.06)
    assert not report.find_problems()
    assert "at most 0.48 GB" in report.format()


@pytest.mark.parametrize(
    ("report", "word"),
    [
        (build_report(store_at=lambda minute: 40 * minute), "disk"),
        (build_report(changes_per_s=1000), "horizon"),
        (build_report(rate_at=lambda minute: 0 if minute < 1 else 2000), "the run achieved"),
        (build_report(rate_at=lambda minute: 2000 if minute < 29 else 1800), "the last period achieved"),
        (build_report(median_at=lambda minute: 0.05 if minute < 10 else 0.065), "median"),
        (build_report(slowest_at=lambda minute: 0.2 if minute < 25 else 0.26), "p99"),
    ],
)
def test_each_rule_fails_a_run(report: Report, word: str) -> None:
    """Each of these runs breaks one rule."""
    (problem,) = report.find_problems()
    assert word in problem


def test_a_log_may_grow_until_its_limit() -> None:
    """A server reuses its write-ahead log only from a certain size."""
    report = build_report()
    report.samples |= {Resource("small", "MB", limit=100): MINUTES, Resource("large", "MB", limit=10): MINUTES}
    assert report.find_problems() == ["large (MB) grows"]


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
    assert grows([value_at(minute) for minute in MINUTES], unit) == is_leak
