"""The files in deploy/monitoring: alerts and dashboards."""

import subprocess
from functools import cache
from pathlib import Path
from typing import Any, Final

import yaml

from tests.support.fixtures import require_tool

MONITORING: Final = Path(__file__).parents[3] / "deploy" / "monitoring"


@cache
def read(name: str) -> Any:
    """Return the content of a YAML file."""
    return yaml.safe_load((MONITORING / name).read_text(encoding="utf-8"))


def rules() -> list[dict[str, Any]]:
    """Return all rules: those with an "alert", and those with a "record"."""
    return [rule for group in read("alerts.yml")["groups"] for rule in group["rules"]]


def alerts() -> dict[str, dict[str, Any]]:
    """Return the alerts by name."""
    return {rule["alert"]: rule for rule in rules() if "alert" in rule}


def jobs() -> set[str]:
    """Return the names of the jobs that Prometheus scrapes."""
    return {job["job_name"] for job in read("prometheus.yml")["scrape_configs"]}


def promtool(*arguments: str | Path) -> None:
    """Run promtool, which must find no error."""
    executable = require_tool("promtool")
    result = subprocess.run([executable, *arguments], check=False, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
