"""deploy/compose as an operator uses it, in a clone that only its owner can read."""

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import httpx

from deploy.servers.ports import free_port
from deploy.servers.process import wait_until

REPOSITORY = Path(__file__).parents[2]
_FOLDERS = ("deploy", "examples", "kvcore", "plugins", "scripts")
_FILES = (".dockerignore", ".gitignore", "compose.yaml", "constraints.txt", "LICENSE", "pyproject.toml", "start.sh")
_PORTS = ("KVCORE_PORT", "KVCORE_TLS_PORT", "RABBITMQ_CONSOLE_PORT", "COCKROACH_CONSOLE_PORT")
_HEALTHY_TIMEOUT_S = 300.0


class Stack:
    """A clone and its containers.

    Attributes:
        folder: The root of the clone.
        database: "cockroach" or "postgres".
        output: Standard output of the last start.
    """

    def __init__(self, parent: Path, *, project: str = "kvcore-test", network: str = "172.30.78") -> None:
        self.folder = parent / project
        self.database = os.environ.get("COMPOSE_TEST_DATABASE", "cockroach")
        self.output = ""
        for name in _FOLDERS:
            ignore = shutil.ignore_patterns("__pycache__", "secrets")
            shutil.copytree(REPOSITORY / name, self.folder / name, ignore=ignore)
        (self.folder / "extra-packages").mkdir()  # without the user's own plugins
        for name in (*_FILES, "README.md", "extra-packages/README.md"):
            shutil.copy(REPOSITORY / name, self.folder / name)
        settings = [f"{name}={free_port()}" for name in _PORTS]  # the machine may use the default ports
        settings += [f"KVCORE_NETWORK={network}", "KVCORE_ADDRESS=127.0.0.1"]
        (self.folder / ".env").write_text("\n".join(settings) + "\n")
        self.check("chmod -R go= .")

    @property
    def url(self) -> str:
        """The URL that the last start printed."""
        return self.output.partition("Console")[2].split()[0].rstrip("/")

    def run(self, script: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run a shell script in the clone, with umask 077."""
        return subprocess.run(
            ["sh", "-ec", f"umask 077\n{script}"],
            cwd=self.folder,
            env=os.environ | {"PWD": str(self.folder)} | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )

    def check(self, script: str) -> str:
        """Run a shell script that must succeed, and return what it prints."""
        result = self.run(script)
        assert result.returncode == 0, result.stderr[-4000:]
        return result.stdout.strip()

    def start(self, *arguments: str) -> str:
        """Run `./start.sh production`, which ends when its smoke test has passed. Return its messages."""
        result = self.run(shlex.join(["./start.sh", "production", *arguments]))
        assert result.returncode == 0, result.stderr[-4000:]
        assert "Traceback" not in result.stderr, result.stderr[-4000:]
        self.output = result.stdout
        return "\n".join(line for line in result.stderr.splitlines() if not line.startswith("#"))

    def paste(self, command: str) -> str:
        """Run a command that the last start printed, after the `export` that the start has asked for."""
        return self.check("\n".join([*re.findall("export KVCORE_TOKEN=.*", self.output), command]))

    def paste_commands(self) -> str:
        """Run the curl commands that the last start printed, and return what the last one prints."""
        return [self.paste(command) for command in re.findall(r"(?m)^(?:echo .* )?curl .*", self.output)][-1]

    def client(self, *, keep_alive: bool = False) -> httpx.Client:
        """Return a client with the token. By default each request has a new connection, since NGINX may restart."""
        headers = {"Authorization": f"Bearer {self.output.partition('Token')[2].split()[0]}"}
        headers |= {} if keep_alive else {"Connection": "close"}
        return httpx.Client(base_url=self.url, headers=headers, timeout=15, trust_env=False)

    def containers(self) -> dict[str, str]:
        """Return the service of each running container. The key is its id and start time, which a restart changes."""
        template = '{{.Id}}@{{.State.StartedAt}} {{index .Config.Labels "com.docker.compose.service"}}'
        lines = self.check(f"docker compose ps --quiet | xargs -r docker inspect --format '{template}'").splitlines()
        return dict(line.split() for line in lines)

    def run_in(self, service: str, script: str) -> str:
        """Run a shell script in a container and return what it prints."""
        return self.check(f"docker compose exec -T {service} sh -c {shlex.quote(script)}")

    @contextmanager
    def kill_temporarily(self, *services: str) -> Iterator[None]:
        """Kill a container of each service. At the end, start them again and wait until they are healthy."""
        containers = [self.check(f"docker compose ps --quiet {service}").split()[0] for service in services]
        self.check(f"docker kill {' '.join(containers)}")
        try:
            yield
        finally:
            self.check(f"docker start {' '.join(containers)}")
            for container in containers:
                is_healthy = partial(self._is_healthy, container)
                wait_until(is_healthy, timeout_s=_HEALTHY_TIMEOUT_S, what=f"{container} is healthy", max_delay_s=1)

    def _is_healthy(self, container: str) -> bool:
        return self.check(f"docker inspect --format '{{{{.State.Health.Status}}}}' {container}") == "healthy"
