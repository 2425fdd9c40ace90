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
from tests.fixtures import do_without, required

__all__ = ("Engine", "engine")

_WITHIN_S = 60.0
_NEEDED = {
    "docker": "docker.io",
    "dockerd": "docker.io",
    "docker-compose": "docker-compose",
    "debootstrap": "debootstrap",
}
"""Executables and their Debian packages."""


class Engine:
    """A Docker engine.

    Attributes:
        is_own: True if it was started for these tests. It cannot pull images.
    """

    def __init__(self, *, is_own: bool, socket: Path | None = None) -> None:
        self.is_own = is_own
        self._environment = {**os.environ, **({"DOCKER_HOST": f"unix://{socket}"} if socket else {})}

    def environment(self, more: Mapping[str, str]) -> dict[str, str]:
        """Return the environment in which Docker's commands find this engine."""
        return {**self._environment, **more}

    def docker(self, *arguments: str) -> str:
        """Run `docker` and return what it prints."""
        command = ["docker", *arguments]
        done = subprocess.run(command, env=self._environment, check=True, text=True, stdout=subprocess.PIPE)
        return done.stdout.strip()

    def answers(self) -> bool:
        """Return True if the engine runs."""
        command = ["docker", "version"]
        return subprocess.run(command, env=self._environment, check=False, capture_output=True).returncode == 0


@contextmanager
def engine(folder: Path) -> Iterator[Engine]:
    """Give an engine. If it has to be started, it keeps its files in `folder`, and the network is restored at the end."""
    there = Engine(is_own=False)
    if shutil.which("docker") and there.answers():
        yield there
        return
    for name, package in _NEEDED.items():
        required(partial(find_executable, name, package=package))
    if os.geteuid() != 0:
        do_without("no Docker engine answers, and only root can start one")
    with _network_restored(), _daemon(folder) as own:
        yield own


@contextmanager
def _daemon(folder: Path) -> Iterator[Engine]:
    socket = folder / "docker.sock"
    command = ["dockerd", f"--host=unix://{socket}", f"--pidfile={folder / 'pid'}"]
    command += [f"--data-root={folder / 'data'}", f"--exec-root={folder / 'exec'}"]
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    try:
        own = Engine(is_own=True, socket=socket)
        try:
            wait_until(own.answers, within_s=_WITHIN_S, what="the engine answers")
        except ServerError:
            do_without(f"dockerd does not start: {(folder / 'log').read_text()[-2000:]}")
        yield own
    finally:
        process.terminate()
        process.wait(_WITHIN_S)
        shutil.rmtree(folder / "data", ignore_errors=True)  # several GB


@contextmanager
def _network_restored() -> Iterator[None]:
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
            for rule in (one for one in added if f" {old} " in one):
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
        done = subprocess.run(command, check=True, capture_output=True, text=True)
        rules += [f"--table {table} {rule}" for rule in done.stdout.splitlines()]
    return rules
