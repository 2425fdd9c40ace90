"""`kvctl serve` and `kvctl worker`: their settings, and how a worker runs and ends."""

import signal
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from kvcore.config import ResolvedSettings
from tests.support.kvctl import kvctl

# The queue in memory claims to be shared, so that a worker in its own process accepts it.
WORKER = """
from kvcore.backends.capabilities import Capability
from kvcore.cli import main
from kvcore_queue_memory import FACTORY

FACTORY.backend.capabilities |= {Capability.SHARED}
main()
"""


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test in an empty folder."""
    monkeypatch.chdir(tmp_path)


def test_serve_passes_its_options_to_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """An option has precedence over --set, and --set over the file."""
    calls: list[ResolvedSettings] = []
    monkeypatch.setattr("kvcore.cli._node.run_node", lambda resolved, plugins: calls.append(resolved))
    Path("my.toml").write_text("[cache]\nttl_s = 7\nmissing_ttl_s = 8\n", encoding="utf-8")
    options = "--host ::1 --port 0 --profile memory --config my.toml --with-worker"
    assert kvctl("serve", *options.split(), "--set", "cache.missing_ttl_s=3", "--set", "http.port=1").exit_code == 0
    settings = calls[0].settings
    assert settings.http.host == "::1"
    assert settings.http.port == 0
    assert settings.profile == "memory"
    assert settings.worker.in_node
    assert settings.cache.ttl_s == 7
    assert settings.cache.missing_ttl_s == 3


SERVERS = ("--store=postgres://user@db/shop", "--queue=amqp://user:password@broker")


def test_a_worker_gets_its_options_and_needs_the_cache_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the cache of the nodes, it would leave rejected writes there."""
    calls: list[ResolvedSettings] = []
    monkeypatch.setattr("kvcore.cli._node.run_worker", lambda resolved, plugins: calls.append(resolved))
    assert kvctl("worker", *SERVERS).exit_code == 1
    assert calls == []

    assert kvctl("worker", *SERVERS, "--cache=redis://cache", "--host=::1", "--port=0").exit_code == 0
    settings = calls[0].settings
    assert settings.worker.host == "::1"
    assert settings.worker.port == 0
    assert settings.cache.backend == "redis"


@pytest.mark.parametrize("command", [("migrate", "--timeout=0"), ("accept",)], ids=["migrate", "accept"])
def test_a_store_command_names_its_store(command: tuple[str, ...], tmp_path: Path) -> None:
    """A user who has forgotten --store must notice it, even if the command fails or asks first."""
    path = tmp_path.resolve() / "kv.db"
    on_sqlite = kvctl("store", *command, f"--set=store.sqlite.path={path}")
    assert f"using the store sqlite ({path}, no file found)" in on_sqlite.stderr

    on_postgres = kvctl("store", *command, "--store=postgres://ada:hunter22@127.0.0.1:1/shop?schema=keys")
    assert "using the store postgres (schema keys of database shop at 127.0.0.1:1)" in on_postgres.stderr
    assert "hunter22" not in on_postgres.output


def test_a_store_is_accepted_only_after_confirmation() -> None:
    """Accepting it can lose writes. A store without an identity is an error."""
    assert kvctl("store", "accept", *SERVERS).exit_code == 2
    assert kvctl("store", "accept", "--profile=memory", "--yes").exit_code == 1


@pytest.mark.parametrize(
    ("command", "setting"),
    [
        ("serve --profile embedded --with-worker", "worker.in_node"),
        ("worker --profile embedded", "queue.backend"),
        ("worker --profile memory", "queue.backend"),
    ],
)
def test_a_worker_without_a_shared_queue_is_refused(command: str, setting: str) -> None:
    """Otherwise it would wait forever for messages that cannot reach it."""
    result = kvctl(*command.split())
    assert result.exit_code == 1, result.output
    assert result.stderr.count("\n") == 1
    assert setting in result.stderr


@pytest.mark.parametrize("signum", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.slow)])
@pytest.mark.slow
def test_a_worker_reports_its_health_until_a_signal_ends_it(signum: signal.Signals) -> None:
    """It serves health and metrics but no keys, and exits with 0 and without a traceback."""
    command = [sys.executable, "-c", WORKER, "worker", "--port", "0", "--profile", "memory"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        try:
            url = ""
            for line in process.stderr:
                if line.startswith("health "):
                    url = line.split()[1].removesuffix("/health")
                if "the worker is ready" in line:
                    break
            with httpx.Client(base_url=url) as client:
                assert client.get("/health").json()["status"] == "healthy"
                assert client.get("/health/ready").status_code == 200
                assert "kvcore_queue_messages{" in client.get("/metrics").text
                assert client.get("/kv/a").status_code == 404
            process.send_signal(signum)
            _, rest = process.communicate(timeout=60)
        finally:
            process.kill()
    assert process.returncode == 0, rest
    assert "Traceback" not in rest
