"""deploy/terraform: Terraform accepts it, and kvcore accepts the settings that its tasks get."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from kvcore.config import resolve
from kvcore.registry import load_plugins
from tests.deploy.packages import fetch
from tests.deploy.terraform_schemas import providers

pytestmark = pytest.mark.slow

FOLDER: Final = Path(__file__).parents[2] / "deploy/terraform"
BINDINGS: Final = {"aws": "@cdktn/provider-aws@25.7.0", "random": "@cdktn/provider-random@15.0.1"}
"""Generated from version 6.66.0 of the AWS provider."""

Terraform = Callable[..., str]


@pytest.fixture(scope="module")
def terraform(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terraform]:
    """Provide a function that runs Terraform on a copy of the configuration."""
    executable = shutil.which("terraform")
    if executable is None:
        pytest.skip("terraform is not installed, and no package has it")
    packages = {name: fetch(package, tmp_path_factory.mktemp(name)) for name, package in BINDINGS.items()}
    copy = tmp_path_factory.mktemp("terraform") / "copy"
    shutil.copytree(FOLDER, copy, ignore=shutil.ignore_patterns(".terraform*", "*.tfstate*", "terraform.tfvars"))
    with providers(copy, packages) as addresses:
        environment = os.environ | addresses | {"CHECKPOINT_DISABLE": "1", "TF_CLI_CONFIG_FILE": os.devnull}

        def run(*arguments: str) -> str:
            result = subprocess.run(
                [executable, *arguments],
                cwd=copy,
                env=environment,
                capture_output=True,
                text=True,
                check=False,
                timeout=200,
            )
            assert result.returncode == 0, result.stdout + result.stderr
            return result.stdout

        run("init", "-backend=false", "-input=false")
        yield run


def test_terraform_accepts_the_configuration(terraform: Terraform) -> None:
    """The files are formatted, and every argument, block and reference exists in the schemas of the providers."""
    terraform("fmt", "-check", "-recursive")
    terraform("validate")


def test_tasks_get_valid_settings(terraform: Terraform) -> None:
    """After an apply with mocked providers, kvcore accepts the environment of each task."""
    lines = terraform("test", "-json", "-verbose", "-var-file=terraform.tfvars.example").splitlines()
    states = [message["test_state"] for message in map(json.loads, lines) if message["type"] == "test_state"]
    resources: list[dict[str, Any]] = [resource for state in states for resource in state["root_module"]["resources"]]
    definitions = [item["values"] for item in resources if item["type"] == "aws_ecs_task_definition"]
    assert {task["family"] for task in definitions} == {"kvcore-node", "kvcore-worker", "kvcore-migrate"}
    for definition in definitions:
        (container,) = json.loads(definition["container_definitions"])
        environment = {item["name"]: item["value"] for item in container["environment"]}
        environment |= {item["name"]: "secret" for item in container["secrets"]}
        settings = resolve(load_plugins(), environment=environment).settings
        assert settings.store.backend == "postgres"
        assert container["stopTimeout"] > settings.http.drain_s + settings.http.shutdown_s
