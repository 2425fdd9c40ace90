"""A short soak test. `python -m tests.cluster.soak` runs a long one."""

import asyncio
import socket
from contextlib import ExitStack
from random import Random

import pytest

from tests.cluster.soak.report import Report
from tests.cluster.soak.run import soak
from tests.cluster.soak.targets import embedded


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
