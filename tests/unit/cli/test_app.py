"""kvctl as a whole: its start, its exit codes, its output, and the commands that plugins add."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterable
from importlib.metadata import EntryPoint
from typing import Any

import pytest
import typer
from typer.main import get_command

from kvcore import __version__, registry
from kvcore.cli._app import RootGroup, app
from kvcore.cli._commands import _PLACES
from kvcore.hookspecs import hookimpl
from tests.support.kvctl import kvctl


def shell(command: str) -> subprocess.CompletedProcess[str]:
    """Run a command of the shell, in which `kvctl` is the one to be tested."""
    script = f'kvctl() {{ "{sys.executable}" -m kvcore.cli "$@"; }}\n{command}'
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False, timeout=120)


def test_the_version_is_printed() -> None:
    """It is on stdout."""
    assert kvctl("--version").stdout == f"kvcore {__version__}\n"


@pytest.mark.slow
@pytest.mark.parametrize(("argument", "unwanted"), [("--version", {"apsw", "pluggy"}), ("--help", set())])
def test_a_command_loads_only_what_it_needs(argument: str, unwanted: set[str]) -> None:
    """Importing the server, the client and drivers would make every command slow."""
    code = "import sys; from kvcore.cli import main\ntry: main()\nfinally: print(*sys.modules, file=sys.stderr)"
    command = [sys.executable, "-c", code, argument]
    loaded = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stderr.split()
    assert "kvcore.cli" in loaded
    assert not {"litestar", "uvicorn", "httpx", *unwanted} & set(loaded)


def test_only_the_command_that_runs_is_imported() -> None:
    """That also holds for an alias, and no plugin is loaded. Afterwards, garbage is collected as usual."""
    code = (
        "import gc, sys; from kvcore.cli import main; usual = gc.get_threshold()\n"
        "try: main()\n"
        "finally: gc.collect(); print(gc.get_threshold() == usual, *sys.modules, file=sys.stderr)"
    )
    command = [sys.executable, "-c", code, "incr", "--help"]
    is_usual, *loaded = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stderr.split()

    modules = {f"kvcore.cli.{place.partition(':')[0]}" for place in _PLACES.values()}
    assert modules.intersection(loaded) == {"kvcore.cli._patches"}
    assert "kvcore.registry" not in loaded
    assert is_usual == "True"


def test_a_plain_read_imports_no_library_that_it_does_not_use() -> None:
    """The node is down, so the command has got as far as connecting."""
    code = "import sys; from kvcore.cli import main\ntry: main()\nfinally: print(*sys.modules)"
    command = [sys.executable, "-c", code, "get", "k", "--url", "127.0.0.1:2"]
    loaded = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120).stdout.split()

    assert "kvcore.client._transport.with_sockets" in loaded
    assert not {"aiohttp", "asyncio", "certifi", "http.client", "urllib3"} & set(loaded)


def test_a_mistyped_command_gets_a_suggestion() -> None:
    """The names are known before any command is built."""
    assert "Did you mean 'get'?" in kvctl("gett").stderr


def test_each_command_has_short_help(capsys: pytest.CaptureFixture[str]) -> None:
    """This includes subcommands, the commands of plugins, and those that take negative numbers."""
    root = get_command(app)
    commands: list[tuple[list[str], Any]] = [([], root)]
    while commands:
        path, command = commands.pop()
        assert root.main([*path, "-h"], "kvctl", standalone_mode=False) == 0
        assert capsys.readouterr().out.startswith(" ".join(["Usage: kvctl", *path]))

        if hasattr(command, "list_commands"):
            commands += [([*path, name], command.get_command(None, name)) for name in command.list_commands(None)]


@pytest.mark.parametrize("line", ["put k -h", "put -h v", "put k v -h host", "increment k -5 -h"])
def test_short_help_does_not_pass_for_a_write(line: str) -> None:
    """A person gets the help, and a script whose value is -h gets a failure."""
    result = kvctl(*line.split())
    assert result.exit_code == 2
    assert "--if-match" in result.stderr


def test_ctrl_c_has_exit_code_130(monkeypatch: pytest.MonkeyPatch) -> None:
    """The shell expects this, without a traceback."""

    def interrupt(**_: object) -> None:
        raise KeyboardInterrupt

    command = get_command(app)
    assert isinstance(command, RootGroup)
    monkeypatch.setattr(command.commands["health"], "callback", interrupt)
    with pytest.raises(SystemExit) as raised:
        command.main(["health"])
    assert raised.value.code == 128 + signal.SIGINT


@pytest.mark.linux  # /dev/full
def test_output_that_cannot_be_written_is_no_traceback() -> None:
    """A full disk is a failure, reported in one line; a reader that has seen enough is not."""
    full = shell("kvctl --version > /dev/full")
    assert full.returncode == 1, full.stderr
    assert full.stderr.count("\n") == 1
    assert shell("kvctl config show --profile memory | head -1").stderr == ""


class GreetingPlugin:
    """A plugin that adds a group of commands."""

    def __init__(self, name: str = "greeting") -> None:
        self._name = name

    @hookimpl
    def kvcore_commands(self) -> Iterable[typer.Typer]:
        """Return a group with one command."""
        if not self._name:
            raise RuntimeError("no commands today")
        group = typer.Typer(name=self._name)
        group.command("hello")(lambda: typer.echo("hello"))
        group.callback()(lambda: None)
        return [group]


def install(monkeypatch: pytest.MonkeyPatch, *instances: object) -> None:
    """Let kvctl find these plugins."""
    plugins = {f"plugin-{index}": plugin for index, plugin in enumerate(instances)}
    monkeypatch.setattr(EntryPoint, "load", lambda point: plugins[point.name])
    monkeypatch.setattr(registry, "entry_points", lambda group: [EntryPoint(name, "test", group) for name in plugins])


def test_a_plugin_can_add_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    """They are listed in the help."""
    install(monkeypatch, GreetingPlugin())
    assert "greeting" in kvctl("--help").stdout
    assert kvctl("greeting", "hello").stdout == "hello\n"


@pytest.mark.parametrize("names", [["serve"], ["greeting", "greeting"], [""]], ids=["taken", "twice", "failing"])
def test_a_plugin_with_wrong_commands_is_named(monkeypatch: pytest.MonkeyPatch, names: list[str]) -> None:
    """It does not affect the commands of kvcore."""
    install(monkeypatch, *map(GreetingPlugin, names))
    assert kvctl("--version").exit_code == 0
    result = kvctl("--help")
    assert result.exit_code == 0, result.output
    assert "plugin-0" in result.stderr
    install(monkeypatch, *map(GreetingPlugin, names))
    assert [broken["name"] for broken in json.loads(kvctl("plugins", "--json").stdout)["broken"]] == ["plugin-0"]


def test_kvctl_names_a_plugin_whose_hook_stops_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """The help and the list of plugins still work, so that an operator can find the cause."""

    class FailingPlugin:
        @hookimpl
        def kvcore_stores(self) -> None:
            raise RuntimeError("no stores today")

    install(monkeypatch, GreetingPlugin(), FailingPlugin())
    assert "greeting" in kvctl("--help").stdout
    listing = json.loads(kvctl("plugins", "--json").stdout)
    assert [plugin["name"] for plugin in listing["plugins"]] == ["plugin-0", "plugin-1"]
    place = f"{__file__}:{FailingPlugin.kvcore_stores.__code__.co_firstlineno + 2}"
    (broken,) = listing["broken"]
    assert broken["reason"] == f"kvcore_stores: RuntimeError: no stores today (at {place})"
    result = kvctl("config", "check")
    assert result.exit_code == 1, result.output
    assert "'plugin-1'" in result.stderr
    assert "no stores today" in result.stderr


def test_plugins_are_listed_with_their_capabilities(monkeypatch: pytest.MonkeyPatch) -> None:
    """A plugin that cannot be imported is listed with the reason."""
    installed = json.loads(kvctl("plugins", "--json").stdout)["plugins"]
    capabilities = {
        backend["name"]: backend["capabilities"]
        for plugin in installed
        for backend in plugin["backends"]
        if backend["kind"] == "store"
    }
    assert capabilities["sqlite"] == ["changes", "durable", "fences", "identity", "listing", "status"]
    monkeypatch.setattr(
        registry, "entry_points", lambda group: [EntryPoint("broken", "kvcore_missing", registry.GROUP)]
    )
    result = kvctl("plugins", "--json")
    [broken] = json.loads(result.stdout)["broken"]
    assert broken["name"] == "broken"
    assert "kvcore_missing" in broken["reason"]
    assert "broken" in result.stderr
