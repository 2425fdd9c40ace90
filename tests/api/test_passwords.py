"""No password of a server is shown by a node, a worker or kvctl."""

import subprocess
from pathlib import Path

import httpx
import pytest

from deploy.servers.nodes import running_node, running_worker
from deploy.servers.production import production_settings
from tests.support.kvctl import KVCTL
from tests.support.tokens import hash_token, new_token
from tests.support.topology import Topology


@pytest.mark.slow
@pytest.mark.parametrize("is_valid", [True, False])
def test_no_password_is_shown(topology: Topology, tmp_path: Path, is_valid: bool) -> None:
    """Whether the servers accept the passwords or not; a worker asks for a token where it is told to."""
    settings = production_settings(topology.redis, topology.rabbit, topology.database, name=f"passwords-{is_valid}")
    paths = ("cache.redis.password", "queue.rabbitmq.password", f"store.{topology.database.backend}.password")
    if not is_valid:
        settings |= {path: f"not-the-password-{number}" for number, path in enumerate(paths)}
    token = new_token()
    file = tmp_path / "tokens.toml"
    file.write_text(f'[[tokens]]\nname = "ops"\nsha256 = "{hash_token(token).hex()}"\nscopes = ["read", "admin"]\n')
    settings |= {"auth.file": str(file), "auth.open_metrics": "false"}
    headers = {"Authorization": f"Bearer {token}"}
    with running_node(settings) as node, running_worker(settings) as worker:
        assert httpx.get(f"{worker.url}/metrics").status_code == 401
        urls = [f"{node.url}{path}" for path in ("/health", "/metrics", "/kv?key=a", "/admin/config", "/admin/cluster")]
        outputs = [httpx.get(url, headers=headers).text for url in [*urls, f"{worker.url}/health"]]
        assert ('"down"' in outputs[0]) is not is_valid
        worker.stop()
        node.stop()
        outputs += [*node.lines, *worker.lines]
    flags = [text for path, value in settings.items() for text in ("--set", f"{path}={value}")]
    for command in (["config", "show"], ["doctor"]):
        result = subprocess.run([*KVCTL, *command, *flags], capture_output=True, text=True, check=False)
        outputs.append(result.stdout + result.stderr)
    text = "\n".join(outputs)
    assert token not in text
    assert [path for path in paths if path in settings and settings[path] in text] == []
