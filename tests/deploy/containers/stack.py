"""deploy/compose as an operator starts it, from a copy of the repository."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import httpx
import yaml

from deploy.servers.ports import free_port
from deploy.servers.process import wait_until
from tests.deploy.containers.engine import Engine

__all__ = ("Stack", "public_images")

_REPOSITORY = Path(__file__).parents[3]
_COMPOSE = _REPOSITORY / "deploy/compose"
_FOLDERS = ("deploy", "kvcore", "plugins", "scripts", "tests/deploy/containers/stand_ins")
_FILES = (".dockerignore", "constraints.txt", "LICENSE", "pyproject.toml", "README.md", "start.sh")
_PROJECT = "kvcore-test"
_TLS_FILES = ("docker-compose.tls.yml", "../../tests/deploy/containers/stand_ins/own_authority.yml")
_PORTS = ("KVCORE_PORT", "KVCORE_TLS_PORT", "RABBITMQ_CONSOLE_PORT", "COCKROACH_CONSOLE_PORT")
_HEALTHY_TIMEOUT_S = 300.0


def public_images() -> list[str]:
    """Return the images that need a stand-in. There is none for CockroachDB and for monitoring."""
    files = (_COMPOSE / "docker-compose.yml", _COMPOSE / "docker-compose.postgres.yml")
    services = [service for file in files for service in yaml.safe_load(file.read_text())["services"].values()]
    images = {service["image"] for service in services if "image" in service and "profiles" not in service}
    base_image = (_COMPOSE / ".env").read_text().partition("PYTHON_IMAGE=")[2].split()[0]
    return sorted({name for name in images if not name.startswith("kvcore:")} | {base_image})


class Stack:
    """The containers of deploy/compose.

    Attributes:
        url: URL of NGINX.
        tls_url: The same with TLS. Only the smoke test can resolve its name.
        database: "cockroach" or "postgres".
        output: Output of the last start.
    """

    tls_name = "kv.test"

    def __init__(self, engine: Engine, folder: Path) -> None:
        self._engine = engine
        self.folder = folder
        self.output = ""
        for name in _FOLDERS:
            shutil.copytree(
                _REPOSITORY / name,
                folder / name,
                ignore=shutil.ignore_patterns("__pycache__", "secrets"),
            )
        for name in _FILES:
            shutil.copy(_REPOSITORY / name, folder)
        ports = {name: str(free_port()) for name in _PORTS}
        self.url = f"http://127.0.0.1:{ports['KVCORE_PORT']}"
        self.tls_url = f"https://{self.tls_name}:{ports['KVCORE_TLS_PORT']}"
        self.database = "postgres" if engine.is_private else os.environ.get("COMPOSE_TEST_DATABASE", "cockroach")
        self._environment = engine.environment(
            ports
            | {"COMPOSE_PROJECT_NAME": _PROJECT, "KVCORE_NETWORK": "172.30.78", "KVCORE_ADDRESS": "127.0.0.1"}
            | {"KVCORE_TLS_NAME": self.tls_name, "KVCORE_DATABASE": self.database}
        )

    @property
    def secrets(self) -> Path:
        """The folder for the files of TLS."""
        return self.folder / "deploy/compose/secrets"

    def production(self, *arguments: str, tls: bool = False) -> subprocess.CompletedProcess[str]:
        """Run `./start.sh production`, with TLS if asked to."""
        files = ("docker-compose.yml", f"docker-compose.{self.database}.yml", *_TLS_FILES)
        return subprocess.run(
            ["./start.sh", "production", *arguments],
            cwd=self.folder,
            env=self._environment | ({"KVCORE_TRANSPORT": "tls", "COMPOSE_FILE": ":".join(files)} if tls else {}),
            check=False,
            capture_output=True,
            text=True,
        )

    def start(self) -> None:
        """Run `./start.sh production`, which ends when its smoke test has passed."""
        result = self.production()
        self.output = result.stdout
        assert result.returncode == 0, result.stderr[-4000:]

    def client(self) -> httpx.Client:
        """Return a client with the token. Each request uses a new connection, since NGINX may have restarted."""
        token = self.output.partition("Token")[2].split()[0]
        return httpx.Client(
            base_url=self.url,
            headers={"Authorization": f"Bearer {token}", "Connection": "close"},
            timeout=15,
            trust_env=False,
        )

    def list_resources(self, kind: str) -> list[str]:
        """Return the containers, networks or volumes: "ps --all", "network ls" or "volume ls"."""
        label = f"label=com.docker.compose.project={_PROJECT}"
        return self._engine.docker(*kind.split(), "--quiet", "--filter", label).split()

    def remove(self) -> None:
        """Stop everything and remove the data."""
        self.production("down", "--volumes")

    def container(self, service: str) -> str:
        """Return the id of the first container of a service."""
        labels = {"project": _PROJECT, "service": service, "container-number": "1", "oneoff": "False"}
        filters = [f"--filter=label=com.docker.compose.{name}={value}" for name, value in labels.items()]
        return self._engine.docker("ps", "--all", "--quiet", *filters)

    def run_in(self, service: str, script: str) -> str:
        """Run a shell script in a container and return what it prints."""
        return self._engine.docker("exec", self.container(service), "sh", "-c", script)

    @contextmanager
    def kill_temporarily(self, *services: str) -> Iterator[None]:
        """Kill containers. At the end, start them again and wait until they are healthy."""
        containers = [self.container(service) for service in services]
        self._engine.docker("kill", *containers)
        try:
            yield
        finally:
            self._engine.docker("start", *containers)
            for container in containers:
                is_healthy = partial(self._is_healthy, container)
                wait_until(is_healthy, timeout_s=_HEALTHY_TIMEOUT_S, what=f"{container} is healthy")

    def _is_healthy(self, container: str) -> bool:
        return self._engine.docker("inspect", "--format", "{{.State.Health.Status}}", container) == "healthy"
