"""The expressions of alerts and dashboards name only metrics and labels that kvcore has."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import REGISTRY

from deploy.servers.group import find_executable
from kvcore.node.counting import Values
from kvcore.node.metrics import Metrics
from tests.docs.monitoring.expressions import named, without_variables
from tests.docs.monitoring.monitoring import MONITORING, jobs, rules
from tests.fixtures import required
from tests.unit.http.nodes import serving

ADDED = {"job", "instance"}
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
def tags_of_operations() -> dict[str, str]:
    """Return the tag of each operation in the OpenAPI document."""

    async def paths() -> dict[str, Any]:
        async with serving() as (_, client):
            found: dict[str, Any] = (await client.get("/docs/openapi.json")).json()["paths"]
            return found

    methods = [method for path in asyncio.run(paths()).values() for method in path.values()]
    return {method["operationId"]: method["tags"][0] for method in methods}


@pytest.fixture(scope="module")
def samples() -> dict[str, Mapping[str, Values]]:
    """Give the labels of each sample, with their values."""
    known: dict[str, Mapping[str, Values]] = {"up": {}}
    for family in REGISTRY.collect():  # those of the process and of Python
        known |= {sample.name: dict.fromkeys(sample.labels, "any") for sample in family.samples}
    known |= {rule["record"]: {} for rule in rules() if "record" in rule}
    for metric in Metrics().described():
        labels = dict(metric.labels)
        if metric.name.startswith("kvcore_http_") and "operation" in labels:
            labels["operation"] = [*tags_of_operations(), "none"]
        if metric.type == "histogram":
            known |= {f"{metric.name}_bucket": {**labels, "le": "a number"}}
            known |= {f"{metric.name}_{ending}": labels for ending in ("count", "sum")}
        else:
            known[metric.name] = labels
    return known


@pytest.mark.parametrize("expression", EXPRESSIONS.values(), ids=EXPRESSIONS)
def test_an_expression_names_what_exists(expression: str, samples: dict[str, Mapping[str, Values]]) -> None:
    """Each metric exists and has the labels that the expression uses, and these can have the values that it names."""
    found = named(expression)
    assert found.metrics
    assert found.metrics <= samples.keys()
    assert found.groupings <= ADDED.union(*(samples[name] for name in found.metrics))
    for matcher in found.matchers:
        values = jobs() if matcher.label == "job" else samples[matcher.metric].get(matcher.label)
        assert values is not None or matcher.label in ADDED, matcher
        if values is None or isinstance(values, str):
            continue  # the values are not known here
        alternatives = matcher.value.split("|") if "~" in matcher.operator else [re.escape(matcher.value)]
        for alternative in alternatives:
            assert any(re.fullmatch(alternative, value) for value in values), matcher


@pytest.mark.parametrize(("panel", "target"), TARGETS.values(), ids=TARGETS)
def test_a_panel_shows_what_was_selected(panel: dict[str, Any], target: dict[str, Any]) -> None:
    """A panel asks the selected data source for the selected jobs and instances, and its legend shows existing labels."""
    assert panel["datasource"] == target["datasource"] == {"type": "prometheus", "uid": "${datasource}"}
    found = named(target["expr"])
    for label in ("job", "instance"):
        assert {matcher.metric for matcher in found.matchers if matcher.label == label} == found.metrics
    if re.search(r"\b(sum|max)\b", target["expr"]):
        assert set(re.findall(r"{{(\w+)}}", target["legendFormat"])) <= found.groupings - {"le"}


@pytest.mark.parametrize("record", ["kvcore:operations:rate5m", "kvcore:failed_operations:rate5m"])
def test_failures_of_every_operation_count(record: str) -> None:
    """The ratio of failures is made of all operations for clients except watching, and none for operators."""
    (expression,) = [rule["expr"] for rule in rules() if rule.get("record") == record]
    (asked,) = [matcher.value for matcher in named(expression).matchers if matcher.label == "operation"]
    for_clients = {name for name, tag in tags_of_operations().items() if tag not in ("operations", "administration")}
    assert set(asked.split("|")) == (for_clients - {"listChanges"}) | {"none"}


def promtool(*arguments: str | Path) -> None:
    """Run promtool, which must find no fault."""
    executable = required(lambda: find_executable("promtool", package="prometheus"))
    done = subprocess.run([executable, *arguments], check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_prometheus_accepts_the_configuration_and_every_expression(tmp_path: Path) -> None:
    """The configuration with its rules is valid, and so is each expression of a dashboard."""
    promtool("check", "config", MONITORING / "prometheus.yml")
    recorded = [
        {"record": f"recorded_{number}", "expr": without_variables(expression)}
        for number, expression in enumerate(EXPRESSIONS.values())
    ]
    path = tmp_path / "dashboards.yml"  # JSON is YAML
    path.write_text(json.dumps({"groups": [{"name": "dashboards", "rules": recorded}]}), encoding="utf-8")
    promtool("check", "rules", path)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("path", sorted(MONITORING.glob("*_test.yml")), ids=lambda path: path.name)
def test_alerts_fire_when_they_should(path: Path) -> None:
    """Each alert fires, or stays silent, where its test says so."""
    promtool("test", "rules", path)
