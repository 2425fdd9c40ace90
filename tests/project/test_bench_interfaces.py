"""The part of the benchmark that times every feature through every interface."""

from contextlib import ExitStack

import pytest

from bench.interfaces.jobs import list_cases, time_job
from bench.interfaces.libraries import PlainHttp, PythonClient
from bench.interfaces.part import build_rows
from bench.measure import Sample
from bench.results import Result
from deploy.servers import ServerError
from deploy.servers.nodes import running_node


def test_a_cell_divides_the_times_of_one_run() -> None:
    """A feature that an interface lacks has no figure."""
    times_ms = {"HTTP": (1, 2, 4), "kvctl": (100, 100, 100), "etcdctl": (10, 10, 20)}
    samples = [
        Sample({"time_ms": time_ms}, system=name, case="get", run=run)
        for name, series in times_ms.items()
        for run, time_ms in enumerate(series)
    ]
    header, row = build_rows(Result("interfaces", "1.0.0", "", quick=False, skipped=[], samples=samples))
    cells = dict(zip(header, row, strict=True))
    assert cells["kvctl ÷ HTTP"] == "50 (25–100)"
    assert cells["kvctl ÷ etcdctl"] == "10 (5.0–10)"
    assert cells["kvctl ÷ redis-cli"] == "–"


@pytest.mark.slow
def test_only_finished_work_gets_a_time() -> None:
    """Plain HTTP does every case, and an interface that does nothing passes none."""
    with running_node({}) as node, ExitStack() as stack:
        http, store = PlainHttp(stack, node.port), PythonClient(stack, node.url)
        for case in list_cases(many_keys=1100):
            assert time_job(getattr(http, case.method), store, case) > 0
            with pytest.raises(ServerError, match=f"0 of {case.keys} keys"):
                time_job(lambda _: 0, store, case)
