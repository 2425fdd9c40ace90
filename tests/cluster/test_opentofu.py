"""docs/use/opentofu.md with the real program, on an embedded node and through NGINX on the production topology."""

from __future__ import annotations

import json
import os
import re
import secrets
import subprocess
import tomllib
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Final

import httpx
import pytest

from deploy.servers import Service
from deploy.servers.process import wait_until
from kvcore.client import Client
from tests.support.fixtures import require_tool, required
from tests.support.tokens import hash_token, new_token
from tests.support.topology import Topology

pytestmark = pytest.mark.slow

PAGE: Final = (Path(__file__).parents[2] / "docs/use/opentofu.md").read_text(encoding="utf-8")
TOKEN: Final = new_token()
RESOURCE: Final = """
variable "text" {}
resource "terraform_data" "a" {
  triggers_replace = var.text
  provisioner "local-exec" { command = "for i in $(seq 600); do [ -e ../hold ] || break; sleep 0.1; done" }
}
output "text" { value = var.text }
"""
"""An apply of this resource keeps its lock while the file `hold` exists."""


@pytest.fixture(scope="module", params=["embedded", pytest.param("production", marks=pytest.mark.servers)])
def url(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Provide the URL of a node, or of NGINX, with the settings of the guide."""
    folder = tmp_path_factory.mktemp("opentofu")
    (file := folder / "tokens.toml").write_text(
        f'[[tokens]]\nname = "shop"\nsha256 = "{hash_token(TOKEN).hex()}"\nscopes = ["read", "write"]\nprefixes = ["tofu/shop/"]\n'
    )
    guide = tomllib.loads("".join(re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)))
    flags = [
        f"--set=plugins.opentofu.prefix={guide['plugins']['opentofu']['prefix']}",
        f"--set=history.prefixes={json.dumps(guide['history']['prefixes'])}",
        f"--set=limits.max_value_bytes={guide['limits']['max_value_bytes']}",
    ]
    if request.param == "embedded":
        settings = {"auth.file": str(file), "store.sqlite.path": str(folder / "kvcore.db")}
        with Service(settings, flags=lambda _: flags) as service:
            yield service.urls[0]
        return
    servers = [request.getfixturevalue(name) for name in ("redis_servers", "rabbitmq_cluster", "database")]
    name = f"opentofu-{secrets.token_hex(4)}"
    with required(lambda: Topology(*servers, name=name, token_file=file, flags=lambda _: flags)) as topology:
        yield topology.proxy.url


class Checkout:
    """A working directory with the backend of the guide."""

    def __init__(self, folder: Path, url: str) -> None:
        self._folder, self._url = folder, url
        (backend,) = re.findall(r"```hcl\n(.*?)```", PAGE, re.DOTALL)
        folder.mkdir()
        (folder / "main.tf").write_text(backend.replace("https://kv.example.com", url) + RESOURCE)
        self.run("tofu init")

    def run(self, command: str, *, check: bool = True) -> str:
        """Run a command with the token, and return its output and its errors."""
        variables = {"TF_HTTP_PASSWORD": TOKEN, "KVCORE_TOKEN": TOKEN, "KVCORE_URL": self._url}
        environment = {"PATH": os.environ["PATH"], "HOME": str(self._folder), "TF_CLI_ARGS": "-no-color"} | variables
        result = subprocess.run(
            command.split(), cwd=self._folder, env=environment, capture_output=True, text=True, timeout=100, check=False
        )
        assert not (check and result.returncode), result.stdout + result.stderr
        return result.stdout + result.stderr

    def apply(self, text: str) -> str:
        """Apply a change, which may fail."""
        return self.run(f"tofu apply -auto-approve -var=text={text}", check=False)


def test_runs_exclude_each_other_and_a_state_can_be_restored(url: str, tmp_path: Path) -> None:
    """Of two applies one gets the lock error. After force-unlock, the other one cannot write its state."""
    require_tool("tofu")
    first, second = Checkout(tmp_path / "first", url), Checkout(tmp_path / "second", url)
    assert "Apply complete" in first.apply("old")
    with Client(url, token=TOKEN) as client, ThreadPoolExecutor() as pool:
        state = client.head("tofu/shop/state")
        assert state is not None

        (hold := tmp_path / "hold").touch()
        runs = [pool.submit(checkout.apply, "new") for checkout in (first, second)]
        (loser,), (winner,) = wait(runs, return_when=FIRST_COMPLETED)
        lock = client.get("tofu/shop/lock")
        hold.unlink()
        assert lock is not None
        assert "Error acquiring the state lock" in loser.result()
        assert re.search(rf"ID: +{lock.json()['ID']}\n(?s:.*)Who: +{lock.json()['Who']}", loser.result())
        assert "Apply complete" in winner.result()
        assert second.run("tofu output -raw text") == "new"

        hold.touch()
        stuck = pool.submit(first.apply, "stuck")
        wait_until(lambda: client.get("tofu/shop/lock") is not None, timeout_s=60, what="the apply has the lock")
        lock = client.get("tofu/shop/lock")
        assert lock is not None
        second.run(f"tofu force-unlock -force {lock.json()['ID']}")
        hold.unlink()
        assert "409" in stuck.result()
        assert second.run("tofu output -raw text") == "new"

    second.run(f"kvctl revert tofu/shop/state {state.version}")
    assert second.run("tofu output -raw text") == "old"


def test_a_large_state_fits_after_raising_the_limit(url: str) -> None:
    """NGINX asks a node about the token before it takes such a body."""
    state = json.dumps({"resources": ["x" * 1000] * 5000}).encode()
    with httpx.Client(base_url=url, auth=("tofu", TOKEN), trust_env=False, timeout=60) as http:
        http.post("/tofu/shop/large", content=state).raise_for_status()
        assert http.get("/tofu/shop/large").content == state
