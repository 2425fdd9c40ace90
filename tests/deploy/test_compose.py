"""The files of deploy/compose are valid and fit kvcore. tests/deploy/containers starts them on a Docker engine."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final

import compose_spec
import pytest
import yaml

from kvcore import __version__
from kvcore.config import resolve
from kvcore.registry import load_plugins

ROOT: Final = Path(__file__).parents[2]
COMPOSE: Final = ROOT / "deploy/compose"
VARIABLES: Final = dict(re.findall(r"(?m)^(\w+)=(.*)$", (COMPOSE / ".env").read_text(encoding="utf-8")))


def read(name: str) -> dict[str, Any]:
    """Return the content of a compose file, with the default values of the variables."""
    text = (COMPOSE / name).read_text(encoding="utf-8")
    document: dict[str, Any] = yaml.safe_load(re.sub(r"(?<!\$)\$\{(\w+)\}", lambda match: VARIABLES[match[1]], text))
    return document


def merge(first: Any, second: Any) -> Any:
    """Merge two compose files."""
    if isinstance(first, dict):
        return first | {key: merge(first.get(key), value) for key, value in second.items()}
    return first + second if isinstance(first, list) else second


@pytest.fixture(scope="module", params=["cockroach", "postgres"])
def stack(request: pytest.FixtureRequest) -> Any:
    """Provide the compose file with each database."""
    return merge(read("docker-compose.yml"), read(f"docker-compose.{request.param}.yml"))


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """Provide a copy of the scripts, with a `docker` that prints a token and records its compose files."""
    (tmp_path / "deploy/compose").mkdir(parents=True)
    for name in ("start.sh", "deploy/compose/production.sh", "deploy/compose/.env"):
        shutil.copy(ROOT / name, tmp_path / name)
    script = f'case $* in *api_token) echo kvc_test; echo "$COMPOSE_FILE" >"{tmp_path}/files" ;; esac'
    (tmp_path / "docker").write_text(f"#!/bin/sh\n{script}\nexit $DOCKER_EXIT_CODE\n")
    (tmp_path / "docker").chmod(0o755)
    return tmp_path


def start(clone: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run `./start.sh production`."""
    command = [str(clone / "start.sh"), "production", *arguments]
    environment = {"PATH": f"{clone}:{os.defpath}"} | variables
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=60)


def test_the_start_prints_addresses_and_warns_without_a_licence(clone: Path) -> None:
    """The script prints the consoles and the token. The environment overrides .env, and that the defaults."""
    (clone / ".env").write_text("KVCORE_PORT=1\nRABBITMQ_CONSOLE_PORT=2\n")
    result = start(clone, KVCORE_PORT="3")
    assert re.findall(r"127.0.0.1:(\S+)", result.stdout) == ["3/", "3/docs", "2/", "8081/"]
    assert (result.returncode, "kvc_test" in result.stdout, "7 days" in result.stderr) == (0, True, True)
    assert "7 days" not in start(clone, COCKROACH_LICENSE="key").stderr


def test_the_choice_of_postgresql_is_kept(clone: Path) -> None:
    """A later start without the option uses the same database."""
    for arguments in (["--postgres"], []):
        result = start(clone, *arguments)
        assert (result.returncode, "Cockroach" in result.stdout + result.stderr) == (0, False)
        assert "docker-compose.postgres.yml" in (clone / "files").read_text()


@pytest.mark.parametrize(("argument", "advice"), [("up", "-m deploy.local up"), ("dwon", "usage")])
def test_a_failed_start_says_what_to_do(clone: Path, argument: str, advice: str) -> None:
    """Without Docker the script names the alternative, and for an unknown argument it prints its usage."""
    result = start(clone, argument, DOCKER_EXIT_CODE="1")
    assert (result.returncode, advice in result.stderr) == (1, True)


@pytest.mark.parametrize("transport", ["plain", "tls"])
def test_a_compose_file_is_valid(stack: dict[str, Any], transport: str) -> None:
    """The files follow the Compose specification, and all networks, volumes and secrets that they use exist."""
    compose_spec.PyCompose.from_json(json.dumps(merge(stack, read(f"docker-compose.{transport}.yml")))).validate()


def test_the_stack_has_its_clusters(stack: dict[str, Any]) -> None:
    """There are two workers and three servers of each kind, at the addresses under which the others know them."""
    services = stack["services"]
    kinds = ["api", "redis", "sentinel", "rabbitmq", *([] if "postgresql" in services else ["cockroach"])]
    for name in (f"{kind}-{number}" for kind in kinds for number in (1, 2, 3)):
        host = f"{name}:{services[name]['networks']['default']['ipv4_address']}"
        assert host in set(services["worker"]["extra_hosts"]) & set(services[name]["extra_hosts"])
    assert services["worker"]["scale"] == 2


@pytest.mark.parametrize("path", ["deploy/compose/Dockerfile", "deploy/terraform/Dockerfile"])
def test_a_dockerfile_has_no_findings(path: str) -> None:
    """Hadolint accepts the file."""
    result = subprocess.run(["hadolint", ROOT / path], capture_output=True, text=True, check=False, timeout=60)
    assert result.returncode == 0, result.stdout


def test_secrets_and_ports_are_closed(stack: dict[str, Any]) -> None:
    """No container has a password in its environment or extra rights, and other machines can reach only NGINX."""
    for name, service in stack["services"].items():
        variables = service.get("environment", {})
        assert not [
            variable for variable in variables if re.search(r"(PASSWORD|TOKEN|SECRET|COOKIE)(?!.*_FILE$)", variable)
        ], name
        assert (service["cap_drop"], service["read_only"]) == (["ALL"], True), name
        assert name == "nginx" or all(port.startswith("127.0.0.1:") for port in service.get("ports", ())), name


def test_kvcore_accepts_the_settings(stack: dict[str, Any], tmp_path: Path) -> None:
    """The settings are valid, name containers, and limit the cache to 100 MB and 10,000 keys."""
    services = stack["services"]
    text = (COMPOSE / "kvcore.toml").read_text(encoding="utf-8")
    copy = tmp_path / "kvcore.toml"
    copy.write_text(text.replace("/run/secrets", str(tmp_path)), encoding="utf-8")
    for name in ("redis_password", "rabbitmq_password", "database_password", "ca.crt"):
        (tmp_path / name).write_text("secret")
    variables = services["api-1"]["environment"]
    environment = {name: str(value).replace("/run/secrets", str(tmp_path)) for name, value in variables.items()}
    backends: Any = resolve(load_plugins(), file=copy, environment=environment).backends
    assert (services["redis-1"]["environment"]["CACHE_MAX_MEMORY"], backends["cache"].max_keys) == ("100mb", 10_000)
    addresses = [*backends["cache"].sentinels, *backends["queue"].hosts, *backends["store"].hosts]
    assert {address.partition(":")[0] for address in addresses} <= services.keys()


def test_versions_agree() -> None:
    """Compose, the Dockerfiles and Kubernetes name the image of this version."""
    assert VARIABLES["KVCORE_VERSION"] == __version__
    files = [*ROOT.glob("deploy/*/Dockerfile"), *ROOT.glob("deploy/kubernetes/**/kustomization.yaml")]
    text = "".join(path.read_text(encoding="utf-8") for path in files)
    versions = re.findall(r"(?:newTag: |ARG VERSION=|ARG IMAGE=kvcore:)([\w.]+)", text)
    assert versions == [__version__] * 4


def test_an_earlier_installation_is_refused(clone: Path) -> None:
    """The new stack would not see its data."""
    (clone / "deploy/compose/secrets").mkdir()
    (clone / "deploy/compose/secrets/database_password").touch()
    result = start(clone)
    assert (result.returncode, "--keep-versions" in result.stderr) == (1, True)


def test_down_removes_the_volumes_of_both_databases(clone: Path) -> None:
    """The other one may have been used before."""
    (clone / "docker").write_text('#!/bin/sh\necho "$COMPOSE_FILE $*"\n')
    output = start(clone, "down", "--volumes").stderr
    assert re.findall(r"(cockroach|postgres)\.yml.*--volumes", output) == ["cockroach", "postgres"]
