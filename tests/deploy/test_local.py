"""The options of `./start.sh local`. tests/project/install runs the script itself."""

import json
import os
import re
import signal
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import httpx
import psutil
import pytest

from deploy.local.__main__ import _parse_options
from deploy.local.data import claim_data_folder
from deploy.local.topology import Topology
from deploy.servers import RedisServers, ServerError, Service
from deploy.servers.nodes import split_settings
from deploy.servers.ports import free_port
from deploy.servers.process import wait_until
from deploy.servers.redis import redis_command
from kvcore.client import Client
from kvcore.errors import SettingsError
from tests.support.fixtures import require_tool, required
from tests.support.tokens import new_token, write_token_file

AUDIT = Path(__file__).parents[2] / "examples/audit"
PROBE = """
import msgspec
from litestar import get
from kvcore.plugin import Secret, hookimpl

class Hook(msgspec.Struct):
    url: str
    retries: int | None = 3

class Settings(msgspec.Struct):
    text: str = "default"
    empty: str = "default"
    limit: int | None = 5
    hooks: list[Hook] = []
    headers: dict[str, str] = {}
    api_key: Secret | None = None
    token: Secret | None = None

@hookimpl
def kvcore_settings():
    return Settings

@hookimpl
def kvcore_lifespan(context):
    context.problem = "the webhook is down"

@hookimpl
def kvcore_routes(plugin_settings):
    @get("/probe")
    async def probe() -> dict:
        return msgspec.to_builtins(plugin_settings, enc_hook=Secret.reveal)

    return [probe]
"""
"""A plugin that always has a problem, and shows its settings."""


@pytest.fixture
def plugins(tmp_path: Path) -> dict[str, str]:
    """Provide the variables with which Python finds the plugins `audit` and `probe`."""
    (tmp_path / "kvcore_probe.py").write_text(PROBE)
    for name in ("audit", "probe"):
        info = tmp_path / f"{name}-1.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n")
        (info / "entry_points.txt").write_text(f"[kvcore.plugins]\n{name} = kvcore_{name}\n")
    return {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(AUDIT)])}


@pytest.fixture
def data() -> Iterator[Path]:
    """Provide the path of a new folder, which PostgreSQL can reach even if it runs as another user."""
    with tempfile.TemporaryDirectory(prefix="kvcore-data-") as parent:
        Path(parent).chmod(0o711)
        yield Path(parent, "my data")


@contextmanager
def running_stack(data: Path, *options: str, **variables: str) -> Iterator[tuple[Client, str]]:
    """Yield a client and the output of the start. Then stop the stack with Ctrl-C."""
    command = [sys.executable, "-m", "deploy.local", "--port=0", "--nodes=1", "--workers=1", f"--data={data}"]
    command += options
    with subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE, text=True) as stack:
        try:
            assert stack.stdout is not None
            # The stack writes its banner in one piece, so this also reads what follows "Ready".
            output = ""
            while "\nReady" not in output and (chunk := os.read(stack.stdout.fileno(), 2**16)):
                output += chunk.decode()
            (url,) = re.findall(r"console +(\S+)/", output)
            with Client(url) as client:
                yield client, output
        finally:
            stack.send_signal(signal.SIGINT)
            stack.communicate()
    assert stack.returncode == 0


def read_cache_limits(output: str) -> list[str]:
    """Return the limits for memory and keys with which the processes were started."""
    config = Path(re.findall(r"settings +(.+)", output)[0])
    text = (config.parents[1] / "redis/redis-1/redis.conf").read_text() + config.read_text()
    return re.findall(r"(?:maxmemory|cache.redis.max_keys =) (\w+)", text)


def list_public_files(path: Path) -> list[Path]:
    """Return the files below a path that every user can read who knows their names."""
    mode = path.stat().st_mode
    if not path.is_dir():
        return [path] if mode & stat.S_IROTH else []
    return [file for child in path.iterdir() for file in list_public_files(child)] if mode & stat.S_IXOTH else []


@pytest.mark.servers
def test_the_files_of_servers_are_private(data: Path) -> None:
    """Sentinel rewrites the file that has its password, with the mode 0644."""
    redis = required(lambda: RedisServers(data))
    (redis.sentinels[0].folder / "sentinel.conf").chmod(0o644)

    assert list_public_files(data) == []


def test_only_an_option_makes_the_data_temporary(monkeypatch: pytest.MonkeyPatch) -> None:
    """The default folder does not depend on the current folder, and PostgreSQL can reach it."""

    def find_folder(*options: str) -> Path | None:
        monkeypatch.setattr(sys, "argv", ["local", *options])
        folder: Path | None = _parse_options().data
        return folder

    monkeypatch.chdir("/")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert find_folder() == Path(__file__).resolve().parents[2] / "data-local"
    assert find_folder("--data=/srv/mine") == Path("/srv/mine")
    assert find_folder("--temporary") is None
    with pytest.raises(SystemExit):
        find_folder("--temporary", "--data=/srv/mine")

    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr("deploy.local.data.is_reachable_by_all", lambda _: False)
    assert find_folder() == Path("/var/lib/kvcore-local")


def test_a_node_gets_no_password_in_its_arguments() -> None:
    """A password can be a setting, or a part of a URL."""
    flags, variables = split_settings({"profile": "memory", "cache.redis.password": "a", "store": "postgres://u:b@h/d"})

    assert flags == ["--set=profile=memory"]
    assert variables == {"KVCORE_CACHE__REDIS__PASSWORD": "a", "KVCORE_STORE": "postgres://u:b@h/d"}


@pytest.mark.slow
@pytest.mark.servers
def test_stored_and_queued_writes_survive_a_restart(data: Path) -> None:
    """Limits and options can change at each start. Other users can neither read files nor command a sentinel."""
    required(Topology.check_installed)

    with running_stack(data) as (client, output):
        assert read_cache_limits(output) == ["100mb", "10000"]
        assert "KVCORE_TOKEN" not in output
        assert "ignores" not in output
        client.put("stored", 1, ack="stored")
        os.kill(int(re.findall(r"worker-1 +\S+ +(\d+)", output)[0]), signal.SIGKILL)
        client.put("queued", 2)
        wait_until(lambda: client.admin.queue().channels["writes"].waiting == 1, timeout_s=60, what="the write waits")

        temporary_folder = Path(re.findall(r"settings +(.+)", output)[0]).parents[1]
        assert list_public_files(temporary_folder) == []
        assert set(list_public_files(data)) <= {data / "kvcore-local"}
        with pytest.raises(ServerError, match="Authentication required"):
            redis_command(int(re.findall(r"sentinel-1 +\S+:(\d+)", output)[0]), "SENTINEL", "MASTERS")

    resp_port = free_port()
    with running_stack(data, f"--resp-port={resp_port}", CACHE_MAX_MEMORY="50mb", CACHE_MAX_KEYS="7") as (
        client,
        output,
    ):
        assert read_cache_limits(output) == ["50mb", "7"]
        wait_until(lambda: len(list(client.keys(""))) == 2, timeout_s=60, what="both keys are stored")
        nodes = [node for node in client.admin.cluster().processes if node.role == "node" and node.status != "stopped"]
        assert len(nodes) == len(re.findall(r"node-\d +\S+ +\d+", output))

        assert f"redis://127.0.0.1:{resp_port}/0" in output
        redis_command(resp_port, "SET", "visits", "41")
        assert client.get_json("redis/0/visits") == 41


@pytest.mark.slow
@pytest.mark.servers
def test_the_example_of_a_stack_with_tokens_works(data: Path, tmp_path: Path) -> None:
    """The commands in the banner send the token."""
    required(Topology.check_installed)
    require_tool("curl")
    token = new_token()

    with running_stack(data, f"--set=auth.file={write_token_file(tmp_path, operator=token)}") as (_, output):
        script = "\n".join(line for line in output.splitlines() if "curl" in line)
        responses = subprocess.check_output(["sh", "-ec", script], env=os.environ | {"KVCORE_TOKEN": token}, text=True)

    assert responses.count('{"data":') == 3
    assert '"value":"hello"' in responses


@pytest.mark.slow
@pytest.mark.servers
def test_plugins_get_the_values_of_set(
    data: Path, tmp_path: Path, plugins: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The values mean what they mean to a single node, no process shows them, and a plugin's problem stops nothing."""
    required(Topology.check_installed)
    monkeypatch.chdir(tmp_path)
    Path("token").write_text("from a file")
    settings = [
        "plugins.audit.prefix=123",
        "plugins.probe.text=true",
        "plugins.probe.empty=",
        "plugins.probe.limit=null",
        'plugins.probe.hooks=[{"url": "http://a", "retries": null}]',
        'plugins.probe.headers.X-Shop__Id="7"',
        "plugins.probe.api_key= 4711-s3cret",
        "plugins.probe.token_file=token",
        'http.cors_origins=["https://app.example.com"]',
    ]

    with running_stack(data, *(f"--set={setting}" for setting in settings), **plugins) as (client, output):
        (url,) = re.findall(r"console +(\S+)/", output)
        assert httpx.get(f"{url}/probe").json() == {
            "text": "true",
            "empty": "",
            "limit": None,
            "hooks": [{"url": "http://a", "retries": None}],
            "headers": {"X-Shop__Id": '"7"'},
            "api_key": " 4711-s3cret",
            "token": "from a file",
        }
        assert "the webhook is down" in httpx.get(f"{url}/health").text

        client.put("1234", 1)
        wait_until(lambda: '"1234"' in httpx.get(f"{url}/audit").text, timeout_s=60, what="the change is recorded")

        pids = {name: int(pid) for name, pid in re.findall(r"(?m)^(node-1|worker-1) +\S+ +(\d+)", output)}
        assert "s3cret" not in str([output, *(psutil.Process(pid).cmdline() for pid in pids.values())])

        (config,) = re.findall(r"settings +(.+)", output)
        subprocess.run([sys.executable, "-m", "kvcore.cli", "store", "migrate", f"--config={config}"], check=True)

        # Without a node, the error and its headers come from NGINX.
        os.kill(pids["node-1"], signal.SIGKILL)
        response = httpx.get(f"{url}/kv/a", headers={"Origin": "https://app.example.com"})
        assert response.is_server_error
        assert response.headers["Access-Control-Allow-Origin"] == "https://app.example.com"


@pytest.mark.slow
@pytest.mark.servers
def test_ignored_settings_are_named_last(data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The notice has no value, and no variable of kvctl or Compose. The stack starts although /health needs a token."""
    required(Topology.check_installed)
    monkeypatch.chdir(tmp_path)
    Path("kvcore.toml").write_text('store = "postgres://real-database/shop"')
    ignored = dict.fromkeys(["KVCORE_AUTH__FILE", "KVCORE_CONFIG"], "real-file")
    others = dict.fromkeys(["KVCORE_URL", "KVCORE_TOKEN", "KVCORE_PORT", "KVCORE_DATABASE"], "other")
    options = [f"--set=auth.file={write_token_file(tmp_path, operator=new_token())}", "--set=auth.open_health=false"]

    with running_stack(data, *options, **ignored, **others, KVCORE_CACHE__TTL_S="") as (_, output):
        *_, sources, advice = output.splitlines()

    assert sources.endswith(": KVCORE_AUTH__FILE, KVCORE_CONFIG, kvcore.toml")
    assert "--set SETTING=VALUE" in advice
    assert "real-" not in output


@pytest.mark.servers
def test_a_wrong_setting_is_refused_before_the_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error is that of a single node, and no folder with passwords is left."""
    required(Topology.check_installed)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    with pytest.raises(SettingsError, match="did you mean 'ttl_s'"):
        Topology(overrides={"cache.ttl": "60"})
    assert list(tmp_path.iterdir()) == []


@pytest.mark.servers
def test_a_file_can_replace_a_password_of_the_stack(tmp_path: Path) -> None:
    """A node refuses to get both."""
    required(Topology.check_installed)
    (tmp_path / "password").write_text("secret")

    Topology(overrides={"cache.redis.password_file": str(tmp_path / "password")}).stop()


@pytest.mark.parametrize(
    ("tier", "lag_s", "readiness", "is_started"),
    [
        ({}, 0.1, 200, True),
        ({"status": "down"}, 0.1, 200, False),
        ({"breaker": "half-open"}, 0.1, 200, False),
        ({"reads_only": True}, 0.1, 200, False),
        ({"warnings": ["a replica is missing"]}, 0.1, 200, False),
        ({}, 6.0, 200, False),
        ({}, 0.1, 503, False),
    ],
)
def test_a_start_waits_for_the_tiers_but_not_for_plugins(
    monkeypatch: pytest.MonkeyPatch, tier: dict[str, object], lag_s: float, readiness: int, is_started: bool
) -> None:
    """A degraded node counts as started only if it is ready, its tiers have no fault, and its cache is confirmed."""
    store = {"status": "up", "backend": "memory", "breaker": "closed", "ping_ms": 1} | tier
    health = {"status": "degraded", "components": {"store": store}, "version": "1", "node": "a", "profile": "memory"}
    responses = {
        "/health": (200, json.dumps(health)),
        "/health/ready": (readiness, ""),
        "/metrics": (200, f"kvcore_cache_invalidation_lag_seconds {lag_s}\n"),
    }
    service = Service({"profile": "memory"})
    monkeypatch.setattr(service, "_start_processes", lambda: None)
    monkeypatch.setattr(service.nodes[0], "get", responses.get)
    monkeypatch.setattr("deploy.servers.service._HEALTHY_TIMEOUT_S", 0)

    with nullcontext() if is_started else pytest.raises(ServerError, match="all its tiers"), service:
        pass


@pytest.mark.parametrize("path", ["http.port", "worker.port", "plugins.resp.port"])
def test_the_port_of_a_process_cannot_be_set(path: str) -> None:
    """The stack would have to ignore the setting."""
    with pytest.raises(ServerError, match=f"cannot share {path}"):
        Topology(overrides={path: "9000"})


def test_a_port_for_redis_clients_cannot_be_shared() -> None:
    """The error comes before any server starts, and names the option."""
    port = free_port()
    with pytest.raises(ServerError, match="use --resp-port"):
        Topology(settings={"plugins.resp.port": port})
    with pytest.raises(ServerError, match="another port with --resp-port"):
        Topology(port=port, resp_port=port)


def test_a_folder_serves_one_stack_at_a_time(data: Path) -> None:
    """The folder is free again when that stack has ended."""
    for _ in range(2):
        with claim_data_folder(data), pytest.raises(ServerError, match="another stack"), claim_data_folder(data):
            pass


def test_a_folder_with_other_files_is_refused(data: Path) -> None:
    """With `--data /var/lib`, the servers would write into the folders of installed servers."""
    (data / "rabbitmq").mkdir(parents=True)

    with pytest.raises(ServerError, match="other files"), claim_data_folder(data):
        pass
    assert [path.name for path in data.iterdir()] == ["rabbitmq"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder to another user")
@pytest.mark.parametrize("foreign", ["..", ".", "kvcore-local"])
def test_a_folder_of_another_user_is_refused(data: Path, foreign: str) -> None:
    """That user could add a rabbitmq-env.conf, which is a shell script."""
    with claim_data_folder(data):
        os.chown(data / foreign, 54321, -1)

    with pytest.raises(ServerError, match="belongs to another user"), claim_data_folder(data):
        pass


def test_a_folder_that_any_user_can_replace_is_refused(data: Path) -> None:
    """With the sticky bit, only its owner can replace it."""
    data.mkdir()
    data.chmod(0o777)
    with pytest.raises(ServerError, match="every user can replace"), claim_data_folder(data / "a/b"):
        pass

    data.chmod(0o1777)
    with claim_data_folder(data / "c"):
        pass
