"""kvctl behind a proxy that has lost its route, and responds with a success to every request."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from kvcore.cli._app import app
from tests.support.fake_node import FOREIGN_SUCCESSES, VERSION, FakeNode
from tests.support.kvctl import kvctl

COMMANDS = {
    "get": ["k", "k other"],
    "put": ["k v"],
    "delete": ["k", "k other", "--prefix p/ --yes"],
    "edit": ["k"],
    "cp": ["a b", "--prefix a/ b/"],
    "mv": ["a b", "--prefix a/ b/"],
    "increment": ["k"],
    "merge": ["k {}"],
    "expire": ["k 60"],
    "list": [""],
    "du": [""],
    "watch": [""],
    "undo": ["", f"{VERSION} --yes"],
    "history": ["k"],
    "revert": [f"k {VERSION}"],
    "erase-history": ["k --yes"],
    "batch": ["operations.jsonl"],
    "lock": ["k -- true"],
    "export": ["", "--output out.jsonl"],
    "import": ["entries.jsonl", "entries.jsonl --dry-run"],
    "status": [""],
    "whoami": [""],
    "health": [""],
    "doctor": ["", "--exercise"],
    "purge": [""],
    "cache stats": [""],
    "cache clear": ["--yes"],
    "queue stats": [""],
    "dead-letters list": [""],
    "dead-letters show": ["1"],
    "dead-letters replay": ["1", "--all"],
    "dead-letters discard": ["1 --yes"],
    "token create": ["shop --scope read"],
    "token list": [""],
    "token revoke": ["shop"],
    "token reset": ["--yes"],
    "encryption status": [""],
    "encryption rewrite": [""],
}
"""The arguments with which each command that talks to a node is tried."""


def find_commands_with_url(group: Any) -> Iterator[str]:
    """Yield the names of the commands that have the option --url."""
    for name in group.list_commands(None):
        command = group.get_command(None, name)
        if hasattr(command, "list_commands"):
            yield from (f"{name} {subcommand}" for subcommand in find_commands_with_url(command))
        elif any("--url" in parameter.opts for parameter in command.params):
            yield name


def test_every_command_is_tried() -> None:
    """A new command needs a row in the table."""
    assert set(find_commands_with_url(get_command(app))) == set(COMMANDS)


@pytest.mark.sampled
@pytest.mark.parametrize("response", FOREIGN_SUCCESSES)
@pytest.mark.parametrize("line", [f"{name} {arguments}".strip() for name in COMMANDS for arguments in COMMANDS[name]])
def test_no_command_reports_a_success(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, line: str, response: str
) -> None:
    """Each command fails, and says that the response is not from kvcore."""
    monkeypatch.setattr("kvcore.client._calls.retry.backoff_s", lambda *_: 0.0)
    monkeypatch.chdir(tmp_path)
    Path("operations.jsonl").write_text('{"op":"put","key":"k","value":1}\n')
    Path("entries.jsonl").write_text('{"key":"k","value":1}\n')
    node.respond_with(FOREIGN_SUCCESSES[response])

    name, separator, program = line.partition(" -- ")
    result = kvctl(*f"{name} --url http://node{separator}{program}".split(), EDITOR="true")

    assert result.exit_code != 0, result.output
    assert "not as kvcore does" in result.output


def test_a_prefix_deletion_with_an_unknown_outcome_is_not_called_safe_to_repeat(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The undo of the second deletion would not bring back the keys of the first."""
    monkeypatch.setattr("kvcore.client._calls.retry.backoff_s", lambda *_: 0.0)
    node.respond_with(next(iter(FOREIGN_SUCCESSES.values())))

    result = kvctl("delete", "--prefix", "a/", "--yes", "--url", "http://node")
    assert "needs its own undo" in result.output
