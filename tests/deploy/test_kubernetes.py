"""deploy/kubernetes: Kubernetes and the operators accept the resources, and kvcore accepts the settings."""

import base64
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import jsonschema  # type: ignore[import-untyped]  # it has no types
import pytest
import yaml

from kvcore.config import resolve
from kvcore.registry import load_plugins
from tests.deploy.packages import MODELS, fetch_schema
from tests.support.fixtures import require_tool

Resource = dict[str, Any]

ROOT: Final = Path(__file__).parents[2]
OVERLAYS: Final = ("production", "trial")
MIN_VERSION: Final = "1.30"
"""The oldest Kubernetes that docs/deploy/kubernetes.md names."""


@pytest.fixture(scope="module", params=OVERLAYS)
def overlay(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[Resource]:
    """Provide the resources of an installation."""
    return render(request.param, tmp_path_factory.mktemp("overlay"))


def render(name: str, folder: Path, more_lines: str = "") -> list[Resource]:
    """Build an overlay with its secrets and more lines, and add the gateway and the monitoring."""
    copy = folder / "kubernetes"
    shutil.copytree(ROOT / "deploy/kubernetes", copy, ignore=shutil.ignore_patterns("secrets"))
    secrets = copy / "overlays/production/secrets"
    secrets.mkdir()
    for secret in ("redis", "rabbitmq", "database", "database-ca.crt", "backup-token"):
        (secrets / secret).write_text("secret", encoding="utf-8")
    (secrets / "tokens.toml").write_text("tokens = []", encoding="utf-8")
    with (copy / "overlays" / name / "kustomization.yaml").open("a", encoding="utf-8") as kustomization:
        kustomization.write(more_lines)
    kubectl = require_tool("kubectl")
    command = [kubectl, "kustomize", str(copy / "overlays" / name)]
    text = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout
    additions = [*copy.glob("gateway/*.yaml"), *copy.glob("monitoring/*.yaml")]
    return [*yaml.safe_load_all(text), *(yaml.safe_load(file.read_bytes()) for file in additions)]


def is_custom(resource: Resource) -> bool:
    """Return True if an operator defines this kind of resource."""
    return resource["apiVersion"].partition("/")[0] in MODELS


def pods(resources: list[Resource]) -> Iterator[Resource]:
    """Yield the labels and the specification of each pod."""
    for resource in resources:
        if resource["kind"] == "Pod":
            yield resource
        elif "template" in resource.get("spec", {}):
            yield resource["spec"]["template"]


@pytest.mark.slow
def test_kubernetes_accepts_the_resources(overlay: list[Resource], tmp_path: Path) -> None:
    """Each resource has only fields that the oldest and the newest Kubernetes know."""
    check_schemas(overlay, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", OVERLAYS)
def test_the_component_opens_a_port_for_redis_clients(name: str, tmp_path: Path) -> None:
    """With the line of the guide, the Service and the network policy lead to the port on which the nodes listen."""
    (line,) = re.findall(r"(?m)^components: .*", (ROOT / "docs/deploy/kubernetes.md").read_text(encoding="utf-8"))
    resources = render(name, tmp_path, line)
    check_schemas(resources, tmp_path)
    specs = {(item["kind"], item["metadata"]["name"]): item["spec"] for item in resources if "spec" in item}

    (node,) = specs["Deployment", "kvcore-node"]["template"]["spec"]["containers"]
    assert {"name": "KVCORE_PLUGINS__RESP__PORT", "value": "6380"} in node["env"]
    assert {port["name"]: port["containerPort"] for port in node["ports"]} == {"http": 8000, "resp": 6380}

    service_ports = {port["port"]: port["targetPort"] for port in specs["Service", "kvcore"]["ports"]}
    assert service_ports == {80: "http", 6380: "resp"}

    (rule,) = (rule for rule in specs["NetworkPolicy", "kvcore"]["ingress"] if {"port": "resp"} in rule["ports"])
    assert rule["from"] == [{"namespaceSelector": {"matchLabels": {"kvcore-client": "true"}}}]


def check_schemas(overlay: list[Resource], tmp_path: Path) -> None:
    """Validate the resources that Kubernetes itself defines."""
    file = tmp_path / "all.yaml"
    file.write_text(yaml.safe_dump_all(resource for resource in overlay if not is_custom(resource)), encoding="utf-8")
    for version in (["-k", MIN_VERSION], []):
        command = [sys.executable, "-m", "kubernetes_validate", "--strict", "--quiet", "--no-warn", *version, str(file)]
        result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=250)
        assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.slow
def test_operators_accept_the_resources(tmp_path: Path) -> None:
    """Custom resources, and the alerts for the Prometheus Operator, have only fields of their published schemas."""
    page = (ROOT / "docs/deploy/kubernetes.md").read_text(encoding="utf-8")
    ((script,),) = [re.findall(r"^ *(\{ printf .*alerts\.yml; \}) \| kubectl", page, re.MULTILINE)]
    alerts = subprocess.run(["sh", "-ec", script], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    resources = [*filter(is_custom, render("production", tmp_path)), yaml.safe_load(alerts)]
    assert {resource["kind"] for resource in resources} == {"Gateway", "HTTPRoute", "PodMonitor", "PrometheusRule"}
    for number, resource in enumerate(resources):
        schema = fetch_schema(resource["apiVersion"], resource["kind"], tmp_path / str(number))
        forbid_unknown_fields(schema)
        jsonschema.validate(resource, schema)


def forbid_unknown_fields(schema: object) -> None:
    """Make a schema strict, as Kubernetes is with `kubectl apply --validate=strict`."""
    if isinstance(schema, dict):
        if isinstance(schema.get("properties"), dict):
            schema.setdefault("additionalProperties", False)
        for inner in schema.values():
            forbid_unknown_fields(inner)


@pytest.mark.slow
def test_pods_get_valid_settings(overlay: list[Resource], tmp_path: Path) -> None:
    """The settings in the Secret are valid, and a process listens on the port of its pod, and has time to stop."""
    (secret,) = (item for item in overlay if "kvcore.toml" in item.get("data", {}))
    for name, data in secret["data"].items():
        text = base64.b64decode(data).decode().replace("/etc/kvcore/", f"{tmp_path}/")
        (tmp_path / name).write_text(text, encoding="utf-8")
    settings = resolve(load_plugins(), file=tmp_path / "kvcore.toml", environment={}).settings
    assert settings.store.backend == "postgres"
    expected = {
        "serve": (settings.http.port, settings.http.drain_s + settings.http.shutdown_s),
        "worker": (settings.worker.port, settings.worker.shutdown_s),
    }
    pod_specs = [pod["spec"] for pod in pods(overlay) if pod["spec"]["containers"][0].get("args", [""])[0] in expected]
    assert len(pod_specs) == 2
    for pod in pod_specs:
        (container,) = pod["containers"]
        port, shutdown_s = expected[container["args"][0]]
        assert [item["containerPort"] for item in container["ports"]] == [port]
        assert pod["terminationGracePeriodSeconds"] > shutdown_s


@pytest.mark.slow
def test_no_pod_starves_and_a_rollout_keeps_the_old_pods(overlay: list[Resource]) -> None:
    """Every container requests CPU and memory, and an old pod stops only when its successor is ready."""
    for pod in pods(overlay):
        assert all(item["resources"]["requests"].keys() == {"cpu", "memory"} for item in pod["spec"]["containers"])
    strategies = [item["spec"]["strategy"] for item in overlay if item["kind"] == "Deployment"]
    assert [strategy["rollingUpdate"]["maxUnavailable"] for strategy in strategies] == [0, 0]


def test_the_settings_for_the_operators_are_valid(tmp_path: Path) -> None:
    """A node accepts the settings for the servers of the operators."""
    for name in ("redis", "rabbitmq", "database"):
        (tmp_path / name).write_text("secret", encoding="utf-8")
    text = (ROOT / "deploy/kubernetes/servers/kvcore.toml").read_text(encoding="utf-8")
    file = tmp_path / "kvcore.toml"
    file.write_text(text.replace("/etc/kvcore/", f"{tmp_path}/"), encoding="utf-8")
    assert resolve(load_plugins(), file=file, environment={}).settings.store.backend == "cockroach"


@pytest.mark.slow
def test_selectors_match_pods(overlay: list[Resource]) -> None:
    """Each Service, budget, policy and monitor selects at least one pod."""
    labels = [pod["metadata"]["labels"].items() for pod in pods(overlay)]
    specs = [item["spec"] for item in overlay if "spec" in item]
    specs = [spec for spec in specs if "namespaceSelector" not in spec]  # an operator creates the pods of RabbitMQ
    selectors = [spec[name] for spec in specs for name in ("selector", "podSelector") if name in spec]
    assert selectors
    assert [item for item in selectors if not any(item.get("matchLabels", item).items() <= pod for pod in labels)] == []


@pytest.mark.slow
def test_the_gateway_routes_the_public_paths(tmp_path: Path) -> None:
    """All documented paths are routed, except /admin and /metrics."""
    (route,) = (resource for resource in render("production", tmp_path) if resource["kind"] == "HTTPRoute")
    routed = {match["path"]["value"] for rule in route["spec"]["rules"] for match in rule["matches"]}
    assert max(len(rule["matches"]) for rule in route["spec"]["rules"]) <= 8, "older Gateway APIs refuse more"
    page = (ROOT / "docs/use/http-api.md").read_text(encoding="utf-8")
    documented = set(re.findall(r"`(?:GET|PUT|POST|DELETE) (/[a-z-]+)", page))
    assert documented - {re.findall("/[a-z]*", path)[0] for path in routed} == {"/admin", "/metrics"}


def test_cockroachdb_is_spread_and_leaves_room_for_its_version_check() -> None:
    """The operator's job gets the rules of the servers, so no rule may keep it out of every zone that has a server."""
    cluster = yaml.safe_load((ROOT / "deploy/kubernetes/servers/cockroachdb.yaml").read_text(encoding="utf-8"))["spec"]
    assert "affinity" not in cluster
    (rule,) = cluster["topologySpreadConstraints"]
    assert rule["topologyKey"] == "topology.kubernetes.io/zone"
    assert rule["whenUnsatisfiable"] == "DoNotSchedule"
    assert "TopologySpreadRules=true" in (ROOT / "docs/deploy/kubernetes.md").read_text(encoding="utf-8")


def test_the_images_of_redis_have_the_fixes_of_2026() -> None:
    """Redis and Sentinel have one version, which the guide names. Releases of 8.6 before 8.6.6 have known flaws."""
    manifest = (ROOT / "deploy/kubernetes/servers/redis.yaml").read_text(encoding="utf-8")
    redis, sentinel = re.findall(r"image: \S+:v(\S+)", manifest)

    assert redis == sentinel
    assert tuple(map(int, redis.split("."))) >= (8, 6, 6)
    assert f"version {redis}" in (ROOT / "docs/deploy/kubernetes.md").read_text(encoding="utf-8")
