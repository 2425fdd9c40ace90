"""The expressions of alerts and dashboards name only metrics and labels that kvcore has."""

import asyncio
import json
import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import REGISTRY

from kvcore.node.metrics.families import Metrics
from kvcore.node.metrics.types import LabelValues
from tests.deploy.monitoring.expressions import expand_variables, parse_names
from tests.deploy.monitoring.monitoring import MONITORING, jobs, promtool, rules
from tests.unit.http.nodes import serve_node

TARGET_LABELS = {"job", "instance"}
"""Labels that Prometheus adds to every sample."""
TARGETS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    f"{file.stem}, {panel['title']}, {target['refId']}": (panel, target)
    for file in sorted(MONITORING.glob("dashboards/*.json"))
    for panel in json.loads(file.read_text(encoding="utf-8"))["panels"]
    for target in panel["targets"]
}
EXPRESSIONS = {rule.get("alert") or rule["record"]: rule["expr"] for rule in rules()}
EXPRESSIONS |= {name: target["expr"] for name, (_, target) in TARGETS.items()}


@cache
def get_operation_tags() -> dict[str, str]:
    """Return the tag of each operation in the OpenAPI document."""

    async def paths() -> dict[str, Any]:
        async with serve_node() as (_, client):
            path_items: dict[str, Any] = (await client.get("/docs/openapi.json")).json()["paths"]
            return path_items

    methods = [method for path in asyncio.run(paths()).values() for method in path.values()]
    return {method["operationId"]: method["tags"][0] for method in methods}


@pytest.fixture(scope="module")
def samples() -> dict[str, Mapping[str, LabelValues]]:
    """Provide the labels of each sample, with their values."""
    labels_by_sample: dict[str, Mapping[str, LabelValues]] = {"up": {}}
    for family in REGISTRY.collect():  # those of the process and of Python
        labels_by_sample |= {sample.name: dict.fromkeys(sample.labels, "any") for sample in family.samples}
    labels_by_sample |= {rule["record"]: {} for rule in rules() if "record" in rule}
    for name in ("rabbitmq_raft_term", "rabbitmq_raft_term_total"):  # tests/deploy/test_replicas.py reads them
        labels_by_sample[name] = {"vhost": "any", "queue": "any"}
    for metric in Metrics().list_metrics():
        labels = dict(metric.labels)
        if metric.name.startswith("kvcore_http_") and "operation" in labels:
            labels["operation"] = [*get_operation_tags(), "none"]
        if metric.type == "histogram":
            labels_by_sample |= {f"{metric.name}_bucket": {**labels, "le": "a number"}}
            labels_by_sample |= {f"{metric.name}_{suffix}": labels for suffix in ("count", "sum")}
        else:
            labels_by_sample[metric.name] = labels
    return labels_by_sample


@pytest.mark.parametrize("expression", EXPRESSIONS.values(), ids=EXPRESSIONS)
def test_an_expression_names_what_exists(expression: str, samples: dict[str, Mapping[str, LabelValues]]) -> None:
    """Each metric exists and has the labels that the expression uses, and these can have the values that it names."""
    names = parse_names(expression)
    assert names.metrics
    assert names.metrics <= samples.keys()
    assert names.groupings <= TARGET_LABELS.union(*(samples[name] for name in names.metrics))
    for matcher in names.matchers:
        values = jobs() if matcher.label == "job" else samples[matcher.metric].get(matcher.label)
        assert values is not None or matcher.label in TARGET_LABELS, matcher
        if values is None or isinstance(values, str):
            continue  # the values are not known here
        alternatives = matcher.value.split("|") if "~" in matcher.operator else [re.escape(matcher.value)]
        for alternative in alternatives:
            assert any(re.fullmatch(alternative, value) for value in values), matcher


@pytest.mark.parametrize(("panel", "target"), TARGETS.values(), ids=TARGETS)
def test_a_panel_shows_what_was_selected(panel: dict[str, Any], target: dict[str, Any]) -> None:
    """A panel asks the selected data source for the selected jobs and instances. Its legend has real labels."""
    assert panel["datasource"] == target["datasource"] == {"type": "prometheus", "uid": "${datasource}"}
    names = parse_names(target["expr"])
    for label in ("job", "instance"):
        assert {matcher.metric for matcher in names.matchers if matcher.label == label} == names.metrics
    if re.search(r"\b(sum|max)\b", target["expr"]):
        assert set(re.findall(r"{{(\w+)}}", target["legendFormat"])) <= names.groupings - {"le"}


def test_no_expression_adds_up_the_metrics_of_the_cluster() -> None:
    """Every node shows the same `kvcore_cluster_*`, so a sum would count everything once for each node."""
    assert [name for name, text in EXPRESSIONS.items() if re.search(r"\bsum\b.*kvcore_cluster_", text)] == []


@pytest.mark.parametrize("record", ["kvcore:operations:rate5m", "kvcore:failed_operations:rate5m"])
def test_failures_of_every_operation_count(record: str) -> None:
    """The ratio of failures is made of all operations for clients except watching, and none for operators."""
    (expression,) = [rule["expr"] for rule in rules() if rule.get("record") == record]
    (pattern,) = [matcher.value for matcher in parse_names(expression).matchers if matcher.label == "operation"]
    for_clients = {name for name, tag in get_operation_tags().items() if tag not in ("operations", "administration")}
    assert set(pattern.split("|")) == (for_clients - {"listChanges"}) | {"none"}


@pytest.mark.slow
def test_prometheus_accepts_the_configuration_and_every_expression(tmp_path: Path) -> None:
    """The configuration with its rules is valid, and so is each expression of a dashboard."""
    promtool("check", "config", MONITORING / "prometheus.yml")
    recording_rules = [
        {"record": f"recorded_{number}", "expr": expand_variables(expression)}
        for number, expression in enumerate(EXPRESSIONS.values())
    ]
    path = tmp_path / "dashboards.yml"  # JSON is YAML
    path.write_text(json.dumps({"groups": [{"name": "dashboards", "rules": recording_rules}]}), encoding="utf-8")
    promtool("check", "rules", path)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("path", sorted(MONITORING.glob("*_test.yml")), ids=lambda path: path.name)
def test_alerts_fire_when_they_should(path: Path) -> None:
    """Each alert fires, or stays silent, where its test says so."""
    promtool("test", "rules", path)
