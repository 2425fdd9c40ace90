"""The commands and programs of the README and of the guides, as a reader would run them."""

import os
import re
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from types import ModuleType

import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.ports import free_port
from kvcore.client import Client
from kvcore.errors import RefusedByPluginError
from tests.support.compressing_proxies import PROXIES, compressing_proxy
from tests.support.fixtures import require_tool
from tests.support.readme import read_examples

ROOT = Path(__file__).parents[2]
PROGRAMS = re.findall(r"```python\n(.*?)```", (ROOT / "docs/use/client.md").read_text("utf-8"), re.DOTALL)
TUTORIAL = (ROOT / "docs/start/tutorial.md").read_text("utf-8")
TUTORIAL_PROGRAM, TUTORIAL_PLUGIN = re.findall(r"```python\n(.*?)```", TUTORIAL, re.DOTALL)
ADDRESS = "http://127.0.0.1:8000"

pytestmark = pytest.mark.slow


def run_command(node: NodeProcess, command: list[str]) -> str:
    """Run a command that must succeed and print something."""
    environment = os.environ | {"KVCORE_URL": node.url}
    # The tutorial starts about 20 Python processes, and each can take 5 s beside a cluster under load.
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=280)
    assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
    assert result.stdout, command
    return result.stdout


@pytest.mark.parametrize("proxy", [None, *PROXIES])
def test_the_examples_of_the_readme_work(tmp_path: Path, proxy: str | None) -> None:
    """The value comes back, and each program runs. tests/project/install does this after `./start.sh`."""
    require_tool("curl")
    resp_port = free_port()
    with (
        running_node({"store.sqlite.path": str(tmp_path / "kvcore.db"), "plugins.resp.port": str(resp_port)}) as node,
        compressing_proxy(proxy, node.url, tmp_path) if proxy else nullcontext(node.url) as url,
    ):
        script, programs = read_examples(url, resp_port)
        assert run_command(node, ["sh", "-ec", script]).endswith('{"data":{"value":"hello"}}')
        for program in programs:
            assert int(run_command(node, [sys.executable, "-W", "error", "-c", program]).split()[0]) > 0


@pytest.fixture
def kvcore_plugins() -> dict[str, ModuleType]:
    """Provide the plugin of the tutorial."""
    module = ModuleType("kvcore_sessions")
    exec(TUTORIAL_PLUGIN, vars(module))  # noqa: S102 - our own text
    return {"sessions": module}


def test_the_plugin_of_the_tutorial_works(kvcore_client: Client) -> None:
    """It refuses only a session without a TTL."""
    kvcore_client.put("sessions/1", 1, ttl_s=60)
    kvcore_client.delete("sessions/1")
    with pytest.raises(RefusedByPluginError):
        kvcore_client.put("sessions/1", 1)


def test_the_commands_of_the_transaction_guide_work(embedded: NodeProcess) -> None:
    """Each command succeeds."""
    require_tool("curl")
    guide = (ROOT / "docs/use/transactions.md").read_text("utf-8").replace(ADDRESS, embedded.url)
    for block in re.findall(r"```console\n(.*?)```", guide, re.DOTALL):
        run_command(embedded, ["sh", "-ec", block.replace("curl ", "curl --fail-with-body ")])


@pytest.mark.parametrize("proxy", [None, *PROXIES])
def test_the_tutorial_prints_what_it_shows(tmp_path: Path, proxy: str | None) -> None:
    """Its commands run in one shell, on an empty node. In an output, … is any text within a line.

    tests/project/install covers the `sh` blocks, which install and start the node.
    """
    require_tool("curl")
    with (
        running_node({"store.sqlite.path": str(tmp_path / "kvcore.db")}) as node,
        compressing_proxy(proxy, node.url, tmp_path) if proxy else nullcontext(node.url) as url,
    ):
        page = TUTORIAL.replace(ADDRESS, url)
        (tmp_path / "order.py").write_text(TUTORIAL_PROGRAM.replace(ADDRESS, url), encoding="utf-8")
        steps = re.findall(r"```console\n(.*?)```\n(?:\n```text\n(.*?)```)?", page, re.DOTALL)
        setup = f'cd "{tmp_path}"; PATH="{Path(sys.executable).parent}:$PATH"; curl() {{ command curl "$@"; echo; }}\n'
        script = f"export KVCORE_URL={url}\n{setup}" + "echo ---\n".join(commands for commands, _ in steps)
        outputs = run_command(node, ["sh", "-ec", script]).split("---\n")
    for (commands, shown), output in zip(steps, outputs, strict=True):
        assert not shown or re.fullmatch(re.escape(shown).replace("…", ".*"), output), f"{commands}{output}"


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_documented_program_runs(embedded: NodeProcess, program: str) -> None:
    """It succeeds without warnings, and can be run again."""
    for _ in range(2):
        run_command(embedded, [sys.executable, "-W", "error", "-c", program.replace(ADDRESS, embedded.url)])


def test_the_steps_for_an_erasure_outlast_the_undo_of_an_earlier_deletion(tmp_path: Path) -> None:
    """The guide's commands remove the values that an earlier deletion keeps, and leave the other values alone."""
    section = (ROOT / "docs/use/history.md").read_text("utf-8").partition("## Erase all keys under a prefix")[2]
    commands = re.findall(r"^kvctl (.*)$", section, re.MULTILINE)

    with running_node({"store.sqlite.path": str(tmp_path / "kvcore.db")}) as node, Client(node.url) as client:
        client.put("users/4711/name", "Ada")
        client.put("users/4712/name", "Grace")
        deletion_id = client.delete_prefix("users/").deletion_id
        assert deletion_id

        for command in commands:
            run_command(node, [sys.executable, "-m", "kvcore.cli", *command.split(), "--yes"])

        assert client.undo(deletion_id).restored == 1
        assert client.get("users/4711/name") is None
