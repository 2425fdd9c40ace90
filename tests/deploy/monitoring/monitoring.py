"""The files in deploy/monitoring: alerts and dashboards."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any, Final

import yaml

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
