"""The alerts: tested, described for the on-call engineer, and in step with the settings."""

import re

import pytest

from kvcore.config import describe
from kvcore.registry import load_plugins
from tests.deploy.monitoring.monitoring import MONITORING, alerts, read


@pytest.mark.parametrize("alert", alerts())
def test_an_alert_is_tested_and_described(alert: str) -> None:
    """Each alert has a test in which it fires, one in which it does not, and a section in docs/operate/alerts.md."""
    expected = [
        bool(check["exp_alerts"])
        for file in MONITORING.glob("*_test.yml")
        for test in read(file.name)["tests"]
        for check in test["alert_rule_test"]
        if check["alertname"] == alert
    ]
    assert set(expected) == {True, False}
    rule = alerts()[alert]
    assert rule["labels"]["severity"] in ("critical", "warning")
    assert rule["annotations"]["runbook_url"] == f"docs/operate/alerts.md#{alert.lower()}"
    runbook = (MONITORING.parents[1] / "docs/operate/alerts.md").read_text(encoding="utf-8")
    assert re.search(rf"^## {alert}$", runbook, re.MULTILINE)


@pytest.mark.parametrize(
    ("alert", "setting"),
    [
        ("KvcoreQueueNearlyFull", "queue.rabbitmq.max_length"),
        ("KvcoreClockAhead", "clock.max_ahead_s"),
        ("KvcoreInvalidationLag", "cache.max_staleness_s"),
    ],
)
def test_an_alert_fires_before_its_limit_is_reached(alert: str, setting: str) -> None:
    """The threshold is at most 80 % of the default of the setting that it warns about."""
    (limit,) = [candidate.default for candidate in describe(load_plugins()) if candidate.path == setting]
    *_, threshold = re.findall(r"> ([\d.e* ]+)$", alerts()[alert]["expr"])
    factor, _, number = threshold.rpartition("*")
    assert float(factor or 1) * float(number) <= 0.8 * limit
