"""docs/use/opentofu.md with the real program, on an embedded node and through NGINX on the production topology."""

import json
import os
import re
import secrets
import subprocess
import tomllib
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from itertools import product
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
    """A working directory with the backend of the guide. If there are `settings`, they replace its addresses."""

    def __init__(self, folder: Path, url: str, **settings: str) -> None:
        self._folder, self._url = folder, url
        (backend,) = re.findall(r"```hcl\n(.*?)```", PAGE, re.DOTALL)
        if settings:
            backend = re.sub(r".*address.*\n", "", backend)
        self._settings = {f"TF_HTTP_{name.upper()}": value for name, value in settings.items()}
        folder.mkdir()
        (folder / "main.tf").write_text(backend.replace("https://kv.example.com", url) + RESOURCE)
        self.run("tofu init")

    def run(self, command: str, *, check: bool = True) -> str:
        """Run a command with the token, and return its output and its errors."""
        variables = {"TF_HTTP_PASSWORD": TOKEN, "KVCORE_TOKEN": TOKEN, "KVCORE_URL": self._url} | self._settings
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


def check_out(folder: Path, url: str, lock: str, unlock: str) -> tuple[Checkout, str]:
    """Return a checkout with a new state, and the folder of its keys. `lock` and `unlock` look like "POST/lock"."""
    require_tool("tofu")
    name = f"tofu/shop/{secrets.token_hex(4)}"
    settings = {"address": f"{url}/{name}"}
    for action, request in (("lock", lock), ("unlock", unlock)):
        method = request.removesuffix("/lock")
        settings[f"{action}_method"] = method
        settings[f"{action}_address"] = settings["address"] + request.removeprefix(method)
    return Checkout(folder / "checkout", url, **settings), name


def at_both_addresses(*methods: str) -> list[str]:
    """Return the requests for `check_out`."""
    return [method + suffix for method in methods for suffix in ("", "/lock")]


@pytest.mark.parametrize(
    ("url", "lock", "unlock"),
    [
        *product(["embedded"], at_both_addresses("LOCK", "POST", "PUT"), at_both_addresses("UNLOCK", "DELETE")),
        pytest.param("production", "POST/lock", "DELETE/lock", marks=pytest.mark.servers),
    ],
    indirect=["url"],
    scope="module",
)
def test_each_supported_lock_protects_the_state(url: str, tmp_path: Path, lock: str, unlock: str) -> None:
    """During an apply, nobody else can plan or write. Afterwards, a plan and a force-unlock leave the state alone."""
    checkout, name = check_out(tmp_path, url, lock, unlock)
    with Client(url, token=TOKEN) as client, ThreadPoolExecutor() as pool:
        (hold := tmp_path / "hold").touch()
        run = pool.submit(checkout.apply, "new")
        wait_until(lambda: client.get(f"{name}/lock") is not None, timeout_s=60, what="the apply has the lock")
        assert "already locked" in checkout.run("tofu plan -var=text=other", check=False)
        assert httpx.post(f"{url}/{name}", json={}, auth=("tofu", TOKEN), trust_env=False).status_code == 423
        hold.unlink()
        assert "Apply complete" in run.result()

        state = client.get(f"{name}/state")
        assert "No changes" in checkout.run("tofu plan -var=text=new")
        assert client.get(f"{name}/lock") is None

        client.put(f"{name}/lock", {"ID": "crashed"}, ack="stored")
        for _ in range(2):
            checkout.run("tofu force-unlock -force crashed")
        assert client.get(f"{name}/state") == state
        assert client.get(f"{name}/lock") is None


@pytest.mark.parametrize("url", ["embedded"], indirect=True)
@pytest.mark.parametrize("lock", at_both_addresses("UNLOCK", "DELETE", "GET", "PATCH"))
def test_another_lock_method_fails_before_any_resource_is_created(url: str, tmp_path: Path, lock: str) -> None:
    """The run must not believe that it holds the lock."""
    checkout, _ = check_out(tmp_path, url, lock, "UNLOCK")
    output = checkout.apply("new")
    assert "Error acquiring the state lock" in output
    assert "Creating" not in output


@pytest.mark.parametrize("url", ["embedded"], indirect=True)
@pytest.mark.parametrize("unlock", at_both_addresses("POST", "PUT", "GET", "PATCH"))
def test_another_unlock_method_fails_and_keeps_the_state(url: str, tmp_path: Path, unlock: str) -> None:
    """The user learns at once that the lock is still there."""
    checkout, _ = check_out(tmp_path, url, "POST", unlock)
    assert "Error releasing the state lock" in checkout.apply("new")
    assert checkout.run("tofu output -raw text") == "new"


def test_a_large_state_fits_after_raising_the_limit(url: str) -> None:
    """NGINX asks a node about the token before it takes such a body."""
    state = json.dumps({"resources": ["x" * 1000] * 5000}).encode()
    with httpx.Client(base_url=url, auth=("tofu", TOKEN), trust_env=False, timeout=60) as http:
        http.post("/tofu/shop/large", content=state).raise_for_status()
        assert http.get("/tofu/shop/large").content == state
