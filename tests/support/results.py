"""Records each result as a line of JSON, from which scripts/run_tests.py shows the progress and the summary."""

import json
import os
from collections.abc import Sequence
from pathlib import Path

import pytest

from kvcore.testing.pytest_plugin import NOT_TESTED


def pytest_configure(config: pytest.Config) -> None:
    """Record the results if the script has named a folder for them."""
    if folder := os.environ.get("TEST_RESULTS"):
        config.pluginmanager.register(_Recorder(Path(folder, os.environ["TOX_ENV_NAME"])))


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    """Count a conformance test that does not apply apart, so that a skip for a missing server stands out."""
    return ("inapplicable", "-", "SKIPPED") if _is_inapplicable(report) else None


def _is_inapplicable(report: pytest.TestReport) -> bool:
    return report.skipped and NOT_TESTED in str(report.longrepr)


class _Recorder:
    def __init__(self, file: Path) -> None:
        self._file = file

    def pytest_deselected(self, items: Sequence[pytest.Item]) -> None:
        self._write(deselected=len(items))

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._write(selected=len(session.items))

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._write(test=report.nodeid, outcome="failed")

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._write(started=nodeid)  # a timeout ends pytest without a report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if _is_inapplicable(report):
            self._write(test=report.nodeid, outcome="inapplicable")
        elif report.skipped and isinstance(report.longrepr, tuple):
            _, _, reason = report.longrepr
            self._write(test=report.nodeid, outcome="skipped", reason=reason.removeprefix("Skipped: "))
        elif report.failed:
            self._write(test=report.nodeid, outcome="failed", traceback=report.longreprtext)
        elif report.when == "call":
            self._write(test=report.nodeid, outcome=report.outcome)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        # With -k, some environments can be empty. The script fails if all are.
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def _write(self, **record: object) -> None:
        with self._file.open("a") as file:
            file.write(json.dumps(record) + "\n")
