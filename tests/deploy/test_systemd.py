"""deploy/systemd: systemd accepts the units, and nodes and workers start with them."""

import os
import re
import select
import signal
import socket
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from deploy.servers import Database
from deploy.servers.ports import free_port
from kvcore.config import resolve
from kvcore.http.server.system import notify_ready
from kvcore.registry import load_plugins
from tests.support.fixtures import require_tool
from tests.support.kvctl import kvctl

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SYSTEMD = ROOT / "deploy/systemd"
NO_SERVERS = """
profile = "production"
auth.mode = "none"
cache.redis.url = "redis://127.0.0.1:1"
queue.rabbitmq.hosts = ["127.0.0.1:1"]
store.cockroach.hosts = ["127.0.0.1:1"]
"""
"""Settings whose servers do not respond."""


def values(unit: str, name: str) -> list[str]:
    """Return the values of a directive in a unit."""
    return re.findall(rf"^{name}=(.*)$", (SYSTEMD / unit).read_text(encoding="utf-8"), re.MULTILINE)


@pytest.mark.parametrize("is_embedded", [False, True], ids=["production", "embedded"])
def test_systemd_accepts_the_units(is_embedded: bool, tmp_path: Path) -> None:
    """The units are valid, also with the drop-in for the profile `embedded`, and have few permissions."""
    tool = require_tool("systemd-analyze")
    drop_ins = {"common.conf": "kvcore-.service.d", "embedded.conf": "kvcore-node@.service.d"}
    for path in SYSTEMD.iterdir():
        if path.name == "embedded.conf" and not is_embedded:
            continue
        folder = tmp_path / drop_ins.get(path.name, "")
        folder.mkdir(exist_ok=True)
        text = path.read_text(encoding="utf-8").replace("/opt/kvcore/bin", str(Path(sys.executable).parent))
        (folder / path.name).write_text(text, encoding="utf-8")
    units = sorted(map(str, tmp_path.glob("*.service")))
    assert len(units) == 3
    for command in (["verify", "--man=no"], ["security", "--offline=true", "--no-pager", "--threshold=15"]):
        result = subprocess.run([tool, *command, *units], capture_output=True, text=True, check=False, timeout=60)
        assert result.returncode == 0, result.stdout + result.stderr
        assert "verify" not in command or not result.stderr


def test_the_units_wait_until_a_process_has_stopped(tmp_path: Path) -> None:
    """Their timeouts are above those of the settings."""
    environment = dict(value.split("=") for value in values("common.conf", "Environment"))
    (tmp_path / "kvcore.toml").write_text(NO_SERVERS, encoding="utf-8")
    settings = resolve(
        load_plugins(), environment=environment | {"KVCORE_CONFIG": str(tmp_path / "kvcore.toml")}
    ).settings
    (node_timeout_s,) = values("kvcore-node@.service", "TimeoutStopSec")
    (worker_timeout_s,) = values("kvcore-worker@.service", "TimeoutStopSec")
    assert int(node_timeout_s) > settings.http.drain_s + settings.http.shutdown_s
    assert int(worker_timeout_s) > settings.worker.shutdown_s


def test_the_units_wait_for_the_store_without_a_restart() -> None:
    """A start timeout would restart a process again and again while its store is down."""
    assert [values(f"kvcore-{name}@.service", "TimeoutStartSec") for name in ("node", "worker")] == [["infinity"]] * 2


@pytest.mark.parametrize(
    ("name", "options"),
    [("node", "--set=http.host=127.0.0.1 --set=http.drain_s=0"), ("worker", "--set=worker.host=127.0.0.1")],
    ids=["node", "worker"],
)
def test_a_process_notifies_systemd_when_it_is_ready(
    name: str, options: str, tmp_path: Path, database: Database
) -> None:
    """The notification comes only when the store has its tables. After SIGTERM the process ends with exit code 0."""
    port = free_port()
    (tmp_path / "kvcore.toml").write_text(NO_SERVERS, encoding="utf-8")
    store = f"--store={database.url(database.create_database())}"
    command = values(f"kvcore-{name}@.service", "ExecStart")[0].replace("%i", str(port))
    command = command.replace("/opt/kvcore/bin", str(Path(sys.executable).parent))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        environment = {"KVCORE_CONFIG": str(tmp_path / "kvcore.toml"), "NOTIFY_SOCKET": str(tmp_path / "notify")}
        process = subprocess.Popen([*command.split(), *options.split(), store], env=os.environ | environment)
        try:
            with httpx.Client(base_url=f"http://127.0.0.1:{port}", transport=httpx.HTTPTransport(retries=8)) as client:
                assert "kvctl store migrate" in client.get("/health/ready").json()["detail"]
                assert select.select([manager], [], [], 0)[0] == []
                assert kvctl("store", "migrate", store).exit_code == 0
                manager.settimeout(60)
                assert manager.recv(100) == b"READY=1"
                assert client.get("/health/ready").status_code == 200
            process.send_signal(signal.SIGTERM)
            assert process.wait(60) == 0
        finally:
            process.kill()
            process.wait()


def test_a_notification_needs_no_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """A socket whose name begins with "@" is not in the file system. A missing socket is ignored."""
    name = f"kvcore-test-{os.getpid()}"
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
    notify_ready()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        notify_ready()
        manager.setblocking(False)
        assert manager.recv(100) == b"READY=1"
