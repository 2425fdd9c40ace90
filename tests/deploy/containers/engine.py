"""A Docker engine: the one that runs on this machine, or one that is started for the tests."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from deploy.servers.group import find_executable
from deploy.servers.process import ServerError, wait_until
from tests.support.fixtures import required, skip_or_fail

__all__ = ("Engine", "engine")

_TIMEOUT_S = 60.0
_REQUIRED_PACKAGES = {
    "docker": "docker.io",
    "dockerd": "docker.io",
    "docker-compose": "docker-compose",
    "debootstrap": "debootstrap",
}
"""Executables and their Debian packages."""


class Engine:
    """A Docker engine.

    Attributes:
        is_private: True if it was started for these tests. It cannot pull images.
    """

    def __init__(self, *, is_private: bool, socket: Path | None = None) -> None:
        self.is_private = is_private
        self._environment = {**os.environ, **({"DOCKER_HOST": f"unix://{socket}"} if socket else {})}

    def environment(self, extra: Mapping[str, str]) -> dict[str, str]:
        """Return the environment in which Docker's commands find this engine."""
        return {**self._environment, **extra}

    def docker(self, *arguments: str) -> str:
        """Run `docker` and return what it prints."""
        command = ["docker", *arguments]
        result = subprocess.run(command, env=self._environment, check=True, text=True, stdout=subprocess.PIPE)
        return result.stdout.strip()

    def is_running(self) -> bool:
        """Return True if the engine runs."""
        command = ["docker", "version"]
        return subprocess.run(command, env=self._environment, check=False, capture_output=True).returncode == 0


@contextmanager
def engine(folder: Path) -> Iterator[Engine]:
    """Provide an engine.

    If it has to be started, it keeps its files in `folder`, and the network is restored at the end.
    """
    system_engine = Engine(is_private=False)
    if shutil.which("docker") and system_engine.is_running():
        yield system_engine
        return
    for name, package in _REQUIRED_PACKAGES.items():
        required(partial(find_executable, name, package=package))
    if os.geteuid() != 0:
        skip_or_fail("no Docker engine responds, and only root can start one")
    with _preserve_network(), _daemon(folder) as private_engine:
        yield private_engine


@contextmanager
def _daemon(folder: Path) -> Iterator[Engine]:
    socket = folder / "docker.sock"
    command = ["dockerd", f"--host=unix://{socket}", f"--pidfile={folder / 'pid'}"]
    command += [f"--data-root={folder / 'data'}", f"--exec-root={folder / 'exec'}"]
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    try:
        private_engine = Engine(is_private=True, socket=socket)
        try:
            wait_until(private_engine.is_running, timeout_s=_TIMEOUT_S, what="the engine responds")
        except ServerError:
            skip_or_fail(f"dockerd does not start: {(folder / 'log').read_text()[-2000:]}")
        yield private_engine
    finally:
        process.terminate()
        process.wait(_TIMEOUT_S)
        shutil.rmtree(folder / "data", ignore_errors=True)  # several GB


@contextmanager
def _preserve_network() -> Iterator[None]:
    """Undo what dockerd changes in the network of the machine: its firewall rules, its bridge, and forwarding."""
    bridge, forwarding = Path("/sys/class/net/docker0"), Path("/proc/sys/net/ipv4/ip_forward")
    had_bridge, had_forwarding, rules = bridge.exists(), forwarding.read_text(), _firewall_rules()
    try:
        yield
    finally:
        # Only Docker's rules: other programs may have added some in the meantime.
        added = [
            rule for rule in _firewall_rules() if rule not in rules and re.search("DOCKER|docker0|MASQUERADE", rule)
        ]
        for old, new in (("-A", "-D"), ("-N", "-X")):
            for rule in (candidate for candidate in added if f" {old} " in candidate):
                subprocess.run(["iptables", *shlex.split(rule.replace(f" {old} ", f" {new} ", 1))], check=True)
        for policy in (rule for rule in rules if " -P FORWARD " in rule):
            subprocess.run(["iptables", *policy.split()], check=True)
        if bridge.exists() and not had_bridge:
            subprocess.run(["ip", "link", "delete", "docker0"], check=True)
        forwarding.write_text(had_forwarding)


def _firewall_rules() -> list[str]:
    """Return the firewall rules as arguments of iptables."""
    rules = []
    for table in ("filter", "nat"):
        command = ["iptables", "--table", table, "--list-rules"]
        result = subprocess.run(command, check=True, capture_output=True, text=True)
        rules += [f"--table {table} {rule}" for rule in result.stdout.splitlines()]
    return rules
