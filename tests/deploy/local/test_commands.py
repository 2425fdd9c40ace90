"""`python -m deploy.local` starts the whole topology, controls it, and removes it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import httpx
import msgspec
import psutil
import pytest

from deploy.local.output import Status
from deploy.local.topology import Topology
from deploy.servers.process import wait_until
from deploy.servers.process_tree import is_alive, list_process_tree
from tests.support.fixtures import required

pytestmark = [pytest.mark.slow, pytest.mark.servers, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[3]
COMMAND = (sys.executable, "-m", "deploy.local")


@pytest.fixture(scope="module")
def folder() -> Iterator[Path]:
    """A folder that does not exist yet, with a long path. PostgreSQL may run as another user, who must reach it."""
    required(Topology.check_installed)
    with tempfile.TemporaryDirectory(prefix="kvcore-command-") as parent:
        Path(parent).chmod(0o711)
        yield Path(parent).resolve() / ("a-long-name-" * 10)


@pytest.fixture
def running_folder(folder: Path) -> Iterator[Path]:
    """The folder of a running topology."""
    try:
        assert run(folder, "up", "--detach").returncode == 0
        yield folder
    finally:
        run(folder, "down")


def run(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a command to its end."""
    command = [*COMMAND, *arguments, f"--folder={folder}"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=280)


def status(folder: Path) -> Status:
    """Return what `status` says."""
    return msgspec.json.decode(run(folder, "status", "--json").stdout, type=Status)


def have_exited(processes: list[psutil.Process]) -> bool:
    """Return whether all these processes have ended."""
    return not any(map(is_alive, processes))


def test_processes_can_be_killed_paused_and_restarted(running_folder: Path) -> None:
    """`status` follows, and the service goes on."""

    def state(name: str) -> str:
        return next(process.state for process in status(running_folder).processes if process.name == name)

    initial_status = status(running_folder)
    assert {process.state for process in initial_status.processes} == {"running"}
    for command, name, expected in (
        ("kill", "node-1", "dead"),
        ("restart", "node-1", "running"),
        ("pause", "worker-2", "paused"),
        ("resume", "worker-2", "running"),
    ):
        assert run(running_folder, command, name).returncode == 0
        assert state(name) == expected
        assert httpx.put(f"{initial_status.url}/kv/greeting", json=command, timeout=60).is_success
    assert "node-9" in run(running_folder, "kill", "node-9").stderr
    assert "node-1" in run(running_folder, "logs").stdout
    assert "--standby" in run(running_folder, "promote").stderr


def test_a_standby_can_be_promoted_again_and_again(folder: Path) -> None:
    """`status` shows the roles, and a counter goes on from its last value."""

    def roles() -> list[str]:
        return [process.role for process in status(folder).processes if process.kind == "database"]

    def count_to(value: int) -> None:
        def increment() -> bool:
            headers = {"Idempotency-Key": f"increment-{value}"}
            response = httpx.patch(url, json={"data": {"key": "counter", "increment": 1}}, headers=headers, timeout=60)
            if response.status_code != 503:
                assert response.json()["data"]["value"] == value
            return response.status_code != 503

        wait_until(increment, timeout_s=60, what="the counter grows")

    try:
        assert run(folder, "up", "--detach", "--standby", "--nodes=1", "--workers=1").returncode == 0
        url = f"{status(folder).url}/kv"
        assert roles() == ["primary", "standby"]
        count_to(1)
        assert run(folder, "promote").returncode == 0
        count_to(2)
        assert run(folder, "restart", "postgresql-1").returncode == 0
        assert run(folder, "promote").returncode == 1
        assert roles() == ["former primary", "primary"]
        count_to(3)
        assert run(folder, "rejoin").returncode == 0
        assert roles() == ["standby", "primary"]
        assert run(folder, "promote").returncode == 0
        count_to(4)
    finally:
        run(folder, "down")


def test_down_leaves_nothing(running_folder: Path) -> None:
    """All processes have ended, and the folder is removed."""
    processes = list_process_tree(status(running_folder).supervisor)
    assert run(running_folder, "down").returncode == 0
    assert have_exited(processes)
    assert not running_folder.exists()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_start_leaves_nothing(folder: Path, number: signal.Signals) -> None:
    """The same holds if the command is stopped or killed while it starts the servers."""
    command = [*COMMAND, "up", f"--folder={folder}"]
    with subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True, start_new_session=True) as process:
        assert process.stderr is not None
        next(line for line in process.stderr if "Redis with Sentinel" in line)
        processes = list_process_tree(process.pid)
        os.killpg(process.pid, number)
        process.stderr.read()
    wait_until(lambda: have_exited(processes), timeout_s=60, what="all processes have ended")
    wait_until(lambda: not folder.exists(), timeout_s=60, what="the folder is removed")
