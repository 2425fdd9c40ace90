"""deploy/terraform: OpenTofu accepts it, and kvcore accepts the settings that its tasks get."""

import json
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from kvcore.config import resolve
from kvcore.registry import load_plugins
from tests.support.fixtures import require_tool

pytestmark = pytest.mark.slow

FOLDER: Final = Path(__file__).parents[2] / "deploy/terraform"

Tofu = Callable[..., str]


@pytest.fixture(scope="module")
def tofu(tmp_path_factory: pytest.TempPathFactory) -> Tofu:
    """Provide a function that runs OpenTofu on an initialized copy of the configuration."""
    executable = Path(require_tool("tofu"))
    copy = tmp_path_factory.mktemp("terraform") / "copy"
    shutil.copytree(FOLDER, copy, ignore=shutil.ignore_patterns(".terraform*", "*.tfstate*", "terraform.tfvars"))

    def run(*arguments: str) -> str:
        result = subprocess.run(
            [executable, *arguments], cwd=copy, capture_output=True, text=True, check=False, timeout=200
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    # conda-forge installs providers under the name of Terraform's registry. Without them, OpenTofu downloads its own.
    providers = executable.resolve().parents[1] / "plugins/registry.terraform.io"
    options = []
    if providers.exists():
        mirror = copy.with_name("providers")
        shutil.copytree(providers, mirror / "registry.opentofu.org", copy_function=os.symlink)
        options.append(f"-plugin-dir={mirror}")
    run("init", "-backend=false", "-input=false", *options)
    return run


def test_opentofu_accepts_the_configuration(tofu: Tofu) -> None:
    """The files are formatted, and every argument, block and reference exists in the schemas of the providers."""
    tofu("fmt", "-check", "-recursive")
    tofu("validate")


def test_tasks_get_valid_settings(tofu: Tofu) -> None:
    """After an apply with mocked providers, kvcore accepts the environment of each task."""
    lines = tofu("test", "-json", "-verbose", "-var-file=terraform.tfvars.example").splitlines()
    states = [message["test_state"]["values"] for message in map(json.loads, lines) if message["type"] == "test_state"]
    resources: list[dict[str, Any]] = [resource for state in states for resource in state["root_module"]["resources"]]
    definitions = [item["values"] for item in resources if item["type"] == "aws_ecs_task_definition"]
    assert {task["family"] for task in definitions} == {"kvcore-node", "kvcore-worker"}
    for definition in definitions:
        (container,) = json.loads(definition["container_definitions"])
        environment = {item["name"]: item["value"] for item in container["environment"]}
        environment |= {item["name"]: "secret" for item in container["secrets"]}
        settings = resolve(load_plugins(), environment=environment).settings
        assert settings.store.backend == "postgres"
        assert container["stopTimeout"] > settings.http.drain_s + settings.http.shutdown_s
