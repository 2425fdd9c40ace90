"""A table of how long each fault interrupted each service."""

import pytest

from tests.cluster.availability import Service
from tests.cluster.fault_runner import FaultReport

_FAULT_REPORTS = pytest.StashKey[list[FaultReport]]()


@pytest.fixture
def fault_reports(pytestconfig: pytest.Config) -> list[FaultReport]:
    """The rows of the table."""
    return pytestconfig.stash.setdefault(_FAULT_REPORTS, [])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Print the table."""
    if fault_reports := config.stash.get(_FAULT_REPORTS, []):
        terminalreporter.write_sep("=", "longest time without service, in s (failed requests)")
        terminalreporter.write_line(f"{'fault':36}{'server':>8}" + "".join(f"{service:>14}" for service in Service))
        for report in fault_reports:
            figures = "".join(f"{f'{stats.gap_s:.2f} ({stats.failed})':>14}" for stats in report.services)
            terminalreporter.write_line(f"{report.fault:36}{report.server_downtime_s:8.2f}{figures}")
