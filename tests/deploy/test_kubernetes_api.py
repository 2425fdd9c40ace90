"""The commands of docs/deploy/kubernetes.md, against a real API server and its controllers."""

import re
import shutil
import subprocess
import sys
import textwrap
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from deploy.servers.process import wait_until
from tests.deploy.control_plane import control_plane
from tests.deploy.packages import fetch_schema

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ROOT: Final = Path(__file__).parents[2]
CUSTOM_KINDS: Final = {
    "Gateway": "gateway.networking.k8s.io/v1",
    "HTTPRoute": "gateway.networking.k8s.io/v1",
    "PodMonitor": "monitoring.coreos.com/v1",
    "PrometheusRule": "monitoring.coreos.com/v1",
    "RedisReplication": "redis.redis.opstreelabs.in/v1beta2",
    "RedisSentinel": "redis.redis.opstreelabs.in/v1beta2",
    "RabbitmqCluster": "rabbitmq.com/v1beta1",
    "CrdbCluster": "crdb.cockroachlabs.com/v1alpha1",
}
STAND_INS: Final = r"""
docker() { :; }
kind() { :; }
kubectl() {
    case "$2 $3" in
        "kvcore-servers exec") cat > /dev/null ;;
        *" rollout") command kubectl -n "$2" get "$5" ;;
        *" wait" | *" exec" | *" port-forward") command kubectl -n "$2" get "$4" ;;
        "-k deploy/kubernetes/overlays/production") # no rollout ends here, so the old pods still need their Secrets
            case "$*" in *--prune*) set -- "$@" --dry-run=server ;; esac
            command kubectl --warnings-as-errors "$@" ;;
        *) command kubectl --warnings-as-errors "$@" ;;
    esac
}
"""
"""No container or operator runs. A command that needs a container of kvcore only checks that its target exists."""

Shell = Callable[[str], str]


def definition(kind: str, folder: Path) -> dict[str, Any]:
    """Return a definition of a custom resource.

    Those of the Gateway API have its schemas, the others accept any field.
    """
    group, _, version = CUSTOM_KINDS[kind].partition("/")
    plural = f"{kind.lower()}s"
    schema: dict[str, Any] = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    if group == "gateway.networking.k8s.io":
        schema["properties"] = {"spec": fetch_schema(CUSTOM_KINDS[kind], kind, folder / kind)["properties"]["spec"]}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": version, "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}],
        },
    }


@pytest.fixture
def shell(tmp_path: Path, certificate: Path) -> Iterator[Shell]:
    """Provide a function that runs a script beside a copy of deploy/, with a new cluster."""
    for name in ("deploy/kubernetes", "deploy/monitoring"):
        shutil.copytree(ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("secrets"))
    definitions = [definition(kind, tmp_path) for kind in CUSTOM_KINDS]
    (tmp_path / "kinds.yaml").write_text(yaml.safe_dump_all(definitions), encoding="utf-8")
    with control_plane(tmp_path, certificate) as environment:
        environment["PATH"] += f":{Path(sys.executable).parent}"

        def run(script: str) -> str:
            command = ["bash", "-euxo", "pipefail", "-c", script]
            result = subprocess.run(
                command, cwd=tmp_path, env=environment, input="", capture_output=True, text=True, check=False
            )
            assert result.returncode == 0, result.stderr
            return result.stdout

        run("kubectl apply -f kinds.yaml; kubectl wait -f kinds.yaml --for=condition=Established")
        yield run


def test_the_guide_works_from_top_to_bottom(shell: Shell, certificate: Path) -> None:
    """All commands succeed in one shell without a warning, and the controllers create every pod."""
    page = (ROOT / "docs/deploy/kubernetes.md").read_text(encoding="utf-8")
    script = "".join(map(textwrap.dedent, re.findall(r"```console\n(.*?) *```", page, re.DOTALL)))
    script = script.replace(" &&\n", "\n")  # `bash -e` ignores the failure of a command before `&&`
    files = f"cp {certificate} tls.crt; cp {certificate.with_name('key.pem')} tls.key"
    shell(f"{files}; echo secret | tee redis rabbitmq database database-ca.crt licence")
    shell(STAND_INS + script.replace("/path/to/", "./"))

    def pods(namespace: str) -> Counter[str]:
        path = r"{.items[*].metadata.labels.app\.kubernetes\.io/component}"
        return Counter(shell(f"kubectl -n {namespace} get pods -o jsonpath='{path}'").split())

    trial = Counter({"kvcore-node": 3, "kvcore-worker": 2, "kvcore-migrate": 1})
    production = trial + Counter(["kvcore-backup"])
    wait_until(lambda: pods("kvcore-trial") == trial, timeout_s=90, what="the pods of the trial exist")
    wait_until(lambda: pods("kvcore") >= production, timeout_s=90, what="the pods of production exist")
    shell(
        "kubectl -n kvcore get secret $(kubectl -n kvcore get pods,gateways -o jsonpath='{..secretName} {..certificateRefs[*].name}')"
    )
