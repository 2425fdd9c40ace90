"""An alert fires for its own cause, also without traffic, and only while that cause lasts."""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from pathlib import Path
from typing import Final

import pytest
import yaml

from tests.deploy.monitoring.expressions import expand_variables
from tests.deploy.monitoring.monitoring import MONITORING, promtool

pytestmark = pytest.mark.slow

Series = dict[str, str]
"""The values of each series in the notation of promtool, one for each minute."""

STATES: Final = yaml.safe_load(Path(__file__).with_name("recorded_states.yml").read_text(encoding="utf-8"))
TARGET_LABELS: Final = {
    "Compose": {
        "node": 'job="kvcore-node", instance="node-1:8000"',
        "worker": 'job="kvcore-worker", instance="172.18.0.9:8001"',
    },
    "Kubernetes": {
        "node": 'job="kvcore-node", instance="10.0.0.1:8000", namespace="kvcore", pod="kvcore-node-a", container="kvcore"',
        "worker": 'job="kvcore-worker", instance="10.0.0.2:8001", namespace="kvcore", pod="kvcore-worker-b", container="kvcore"',
    },
}
NODE: Final = TARGET_LABELS["Compose"]["node"]


def assert_query(
    folder: Path,
    series: Series,
    query: str,
    expected: Mapping[int, Mapping[str, int]],
    rules: Path = MONITORING / "alerts.yml",
) -> None:
    """Check the result of a query, as values by labels, at each minute in `expected`."""
    checks = [
        {
            "expr": query,
            "eval_time": f"{minute}m",
            "exp_samples": [{"labels": labels, "value": value} for labels, value in samples.items()],
        }
        for minute, samples in expected.items()
    ]
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}

    path = folder / "test.yml"  # JSON is YAML
    path.write_text(json.dumps({"rule_files": [str(rules)], "tests": [test]}), encoding="utf-8")
    promtool("test", "rules", path)


def assert_firing(
    folder: Path, series: Series, expected: Mapping[int, Iterable[str]], rules: Path = MONITORING / "alerts.yml"
) -> None:
    """Check that exactly these alerts fire at each minute in `expected`."""
    samples = {minute: {f'{{alertname="{name}"}}': 1 for name in names} for minute, names in expected.items()}
    assert_query(folder, series, 'group by (alertname) (ALERTS{alertstate="firing"})', samples, rules)


# --- the states of a real stack ---------------------------------------------------------------------------------------


def replay(state: str, platform: str = "Compose", roles: Iterable[str] = ("node", "worker")) -> Series:
    """Return the series that Prometheus gets if a recorded state lasts for three hours."""
    series = {}
    for role in roles:
        values = STATES["healthy, idle"][role] | STATES[state].get(role, {})
        if not values["up"]:
            values = {"up": 0}

        for selector, value in values.items():
            name, _, labels = selector.removesuffix("}").partition("{")
            if value is not None:
                notation = "NaN " * 181 if value == "NaN" else f"{value}x180"
                series[f"{name}{{{TARGET_LABELS[platform][role]}, {labels}}}"] = notation.strip()
    return series


ALERTS_BY_STATE: Final = {
    "healthy, idle": [],
    "healthy, busy": [],
    "workers stopped, idle": ["KvcoreNoWorker", "KvcoreWorkerDown"],
    "workers stopped, busy": ["KvcoreNoWorker", "KvcoreWorkerDown"],
    "cache killed, idle": ["KvcoreCacheDown"],
    "cache killed, busy": ["KvcoreCacheDown"],
    "cache frozen, idle": ["KvcoreCacheDown"],
    "store killed, idle": ["KvcoreStoreDown"],
    "store killed, busy": ["KvcoreStoreDown", "KvcoreLagOldest"],
    "store frozen, idle": ["KvcoreStoreDown"],
    "store frozen, busy": ["KvcoreStoreDown", "KvcoreLagOldest"],
    "restarted without a store, idle": ["KvcoreStoreDown", "KvcoreNotReady"],
    "two brokers killed, idle": ["KvcoreQueueDown"],
    "two brokers killed, busy": ["KvcoreQueueDown", "KvcoreWritesPastQueue"],
    "all brokers killed, idle": ["KvcoreQueueDown"],
    "all brokers killed, busy": ["KvcoreQueueDown", "KvcoreWritesPastQueue"],
    "all brokers frozen, idle": ["KvcoreQueueDown"],
    "all brokers frozen, busy": ["KvcoreQueueDown", "KvcoreWritesPastQueue"],
}


@pytest.mark.parametrize("platform", TARGET_LABELS)
@pytest.mark.parametrize("state", STATES)
def test_an_outage_raises_its_own_alerts(state: str, platform: str, tmp_path: Path) -> None:
    """Each recorded state raises the alerts for its cause and no others, with the labels of each platform."""
    assert_firing(tmp_path, replay(state, platform), {15: ALERTS_BY_STATE[state]})


@pytest.mark.parametrize(
    ("state", "expected"), [("healthy, idle", []), ("workers stopped, idle", ["KvcoreNoWorker"])], ids=["run", "gone"]
)
def test_nodes_tell_whether_workers_run(state: str, expected: list[str], tmp_path: Path) -> None:
    """If Prometheus has no worker among its targets, it pages only if the nodes see no worker either."""
    assert_firing(tmp_path, replay(state, roles=["node"]), {15: expected})


@pytest.mark.parametrize(
    ("state", "workers"),
    [("healthy, idle", {"{}": 2}), ("workers stopped, idle", {"{}": 0}), ("all brokers killed, idle", {})],
)
def test_the_dashboard_counts_workers(state: str, workers: dict[str, int], tmp_path: Path) -> None:
    """The dashboard shows the number of workers, even if that is 0, but none while the queue cannot count them."""
    panels = json.loads((MONITORING / "dashboards/kvcore-workers.json").read_text(encoding="utf-8"))["panels"]
    (query,) = [panel["targets"][0]["expr"] for panel in panels if panel["title"] == "Workers on the queue"]

    assert_query(tmp_path, replay(state), expand_variables(query), {5: workers})


def test_other_jobs_raise_no_alert(tmp_path: Path) -> None:
    """The exporter of a server is not taken for a process of kvcore, whatever the name of its job."""
    labels = '{job="kvcore-postgres", instance="db:9187"}'
    exporter = {f"up{labels}": "1x30", f"process_resident_memory_bytes{labels}": "4000000000x30"}

    assert_firing(tmp_path, replay("healthy, idle") | exporter, {30: []})


# --- faults that end --------------------------------------------------------------------------------------------------


def count(per_minute: int, during: Callable[[int], bool] = lambda _: True) -> str:
    """Return three hours of a counter that grows in the chosen minutes."""
    return " ".join(map(str, accumulate(per_minute if during(minute) else 0 for minute in range(181))))


def make_fault(alert: str, during: Callable[[int], bool]) -> Series:
    """Return the series of a node that has the cause of an alert in the chosen minutes."""
    always, in_fault, otherwise = count(600), count(600, during), count(600, lambda minute: not during(minute))

    def slow(histogram: str, labels: str = "") -> Series:
        buckets = {"0.1": otherwise, "60.0": always, "+Inf": always}
        series = {f'{histogram}_bucket{{{NODE}, le="{le}", {labels}}}': values for le, values in buckets.items()}
        return series | {f"{histogram}_count{{{NODE}, {labels}}}": always}

    requests = f'kvcore_http_request_duration_seconds_count{{{NODE}, operation="getValue"'
    calls = f'kvcore_backend_call_duration_seconds_count{{{NODE}, tier="store", operation="get"'
    failing = {f'{requests}, status="200"}}': otherwise, f'{requests}, status="503"}}': in_fault}
    faults = {
        "KvcoreRequestsFailing": failing,
        "KvcoreRequestsFailingForHours": failing,
        "KvcoreRequestsFailingForDays": failing,
        "KvcoreSlow": slow("kvcore_http_request_duration_seconds", 'operation="getValue"'),
        "KvcoreChangesLate": slow("kvcore_change_delay_seconds"),
        "KvcoreLagHigh": slow("kvcore_lag_seconds"),
        "KvcoreAtLimit": {f'kvcore_http_limited_total{{{NODE}, limit="connections"}}': in_fault},
        "KvcoreRateLimited": {f'kvcore_http_limited_total{{{NODE}, limit="token-rate"}}': in_fault},
        "KvcoreCacheRepairs": {f"kvcore_cache_repairs_total{{{NODE}}}": in_fault},
        "KvcoreBackendErrors": {f'{calls}, outcome="ok"}}': otherwise, f'{calls}, outcome="timeout"}}': in_fault},
        "KvcoreQueueGrowing": {f'kvcore_queue_messages{{{NODE}, channel="writes", state="waiting"}}': in_fault},
        "KvcoreWritesPastQueue": {f"kvcore_writes_queue_bypassed_total{{{NODE}}}": in_fault},
        "KvcoreRefreshesDeferred": {f"kvcore_refreshes_deferred_total{{{NODE}}}": in_fault},
    }
    return faults[alert]


def has_fired(alert: str, within: str) -> str:
    """Return a query whose result is 1 if an alert has fired within the last time, such as "3h"."""
    return f'group(max_over_time(ALERTS{{alertname="{alert}", alertstate="firing"}}[{within}]))'


SHORT_FAULT_MINUTES: Final = {
    "KvcoreRequestsFailing": 1,
    "KvcoreRequestsFailingForHours": 10,
    "KvcoreRequestsFailingForDays": 50,
    "KvcoreSlow": 8,
    "KvcoreChangesLate": 8,
    "KvcoreLagHigh": 8,
    "KvcoreAtLimit": 3,
    "KvcoreRateLimited": 13,
    "KvcoreCacheRepairs": 13,
    "KvcoreBackendErrors": 8,
    "KvcoreQueueGrowing": 8,
    "KvcoreWritesPastQueue": 3,
    "KvcoreRefreshesDeferred": 8,
}
"""For each alert about a rate, a fault that ends shortly before the alert is due."""


@pytest.mark.parametrize(("alert", "minutes"), SHORT_FAULT_MINUTES.items())
def test_an_alert_does_not_begin_after_its_cause(alert: str, minutes: int, tmp_path: Path) -> None:
    """A fault that ends before its alert is due does not raise that alert later."""
    series = make_fault(alert, lambda minute: 20 < minute <= 20 + minutes)

    assert_query(tmp_path, series, has_fired(alert, "3h"), {180: {}})


@pytest.mark.parametrize("alert", SHORT_FAULT_MINUTES)
def test_an_alert_ends_with_its_cause(alert: str, tmp_path: Path) -> None:
    """The alert for a long fault ends two minutes after the fault, or five if its summary says so."""
    series = make_fault(alert, lambda minute: 20 < minute <= 100)
    ends_at = 105 if alert.startswith("KvcoreRequestsFailingFor") else 102

    assert_query(tmp_path, series, has_fired(alert, "30s"), {100: {"{}": 1}, ends_at: {}})


@pytest.mark.parametrize("alert", ["KvcoreRequestsFailingForHours", "KvcoreRequestsFailingForDays"])
def test_failures_in_bursts_raise_an_alert(alert: str, tmp_path: Path) -> None:
    """Requests that fail for one minute in twenty raise the alerts about lasting failures."""
    series = make_fault(alert, lambda minute: minute % 20 == 10)

    assert_query(tmp_path, series, has_fired(alert, "30s"), {110: {"{}": 1}})


def test_a_missed_scrape_does_not_reset_an_alert(tmp_path: Path) -> None:
    """At the longest interval that the guide allows, an alert keeps firing although every fifth scrape fails."""
    guide = (MONITORING / "README.md").read_text(encoding="utf-8")
    (interval_s,) = map(int, re.findall(r"Scrape at least every (\d+) seconds", guide))
    samples = ["stale" if scrape % 5 == 4 else str(600 * scrape) for scrape in range(1800 // interval_s)]

    # Each sample lies between two evaluations, as in a real server.
    series = {
        "series": f'kvcore_http_limited_total{{{NODE}, limit="connections"}}',
        "values": "_ " + " _ ".join(samples),
    }
    query = 'count(ALERTS{alertname="KvcoreAtLimit", alertstate="firing"})'
    checks = [{"expr": query, "eval_time": f"{minute}m", "exp_samples": [{"value": 1}]} for minute in range(15, 30)]
    test = {"interval": f"{interval_s * 500}ms", "input_series": [series], "promql_expr_test": checks}
    content = {"rule_files": [str(MONITORING / "alerts.yml")], "evaluation_interval": f"{interval_s}s", "tests": [test]}

    path = tmp_path / "test.yml"
    path.write_text(json.dumps(content), encoding="utf-8")
    promtool("test", "rules", path)


def test_a_repaired_token_file_ends_its_alert(tmp_path: Path) -> None:
    """The alert about a broken file of tokens ends as soon as the file is repaired."""
    file = {f"kvcore_auth_file_errors_total{{{NODE}}}": "0x4 1x10", f"kvcore_broken_files{{{NODE}}}": "0x4 1 1 0x8"}

    assert_firing(tmp_path, replay("healthy, idle") | file, {6: ["KvcoreAuthFileBroken"], 7: []})


def test_the_first_crash_of_a_plugin_raises_an_alert(tmp_path: Path) -> None:
    """A crash counts although its counter appears only with the crash, and the alert ends as for other tasks."""
    crash = {f'kvcore_task_crashes_total{{{NODE}, task="plugin audit"}}': "_x5 1x30"}

    assert_firing(tmp_path, replay("healthy, idle") | crash, {4: [], 5: ["KvcoreTaskCrashed"], 21: []})


# --- the rules for Kubernetes -----------------------------------------------------------------------------------------


def backup(namespace: str, values: str) -> Series:
    """Return the time of the last backup in a namespace."""
    return {f'kube_cronjob_status_last_successful_time{{namespace="{namespace}", cronjob="kvcore-backup"}}': values}


def autoscaler(*, minimum: int, current: int, maximum: int) -> Series:
    """Return the numbers of replicas of an autoscaler."""
    labels = '{namespace="kvcore", horizontalpodautoscaler="kvcore-node"}'
    replicas = {"spec_min": minimum, "status_current": current, "spec_max": maximum}
    return {f"kube_horizontalpodautoscaler_{name}_replicas{labels}": f"{n}x400" for name, n in replicas.items()}


FRESH_BACKUP: Final = backup("kvcore", "0x400")
FAILED_MIGRATION: Final = {'kube_job_failed{namespace="kvcore", job_name="kvcore-migrate", condition="true"}': "1x400"}


@pytest.mark.parametrize(
    ("series", "expected"),
    [
        pytest.param(FRESH_BACKUP | autoscaler(minimum=3, current=11, maximum=12), [], id="healthy"),
        pytest.param({}, ["KvcoreBackupMissing"], id="no backup"),
        pytest.param(FRESH_BACKUP | backup("other", "-86400x400"), ["KvcoreBackupMissing"], id="one old backup"),
        pytest.param(FRESH_BACKUP | FAILED_MIGRATION, ["KvcoreMigrationFailed"], id="failed migration"),
        pytest.param(FRESH_BACKUP | autoscaler(minimum=3, current=3, maximum=3), [], id="fixed size"),
        pytest.param(
            FRESH_BACKUP | autoscaler(minimum=3, current=12, maximum=12), ["KvcoreAutoscalerAtMaximum"], id="maximum"
        ),
    ],
)
def test_the_rules_for_kubernetes(series: Series, expected: list[str], tmp_path: Path) -> None:
    """Each alert about the objects of Kubernetes fires for its own cause, in any namespace."""
    resource = yaml.safe_load((MONITORING.parent / "kubernetes/monitoring/alerts.yaml").read_text(encoding="utf-8"))
    rules = tmp_path / "rules.yml"
    rules.write_text(json.dumps(resource["spec"]), encoding="utf-8")

    assert_firing(tmp_path, series, {370: expected}, rules)
