"""Each argument or option that is a key or a prefix accepts the form that `kvctl list` prints."""

import shlex
from collections.abc import Iterator
from typing import Any

import pytest
import typer
from typer.main import get_command

from kvcore.cli._app import app
from kvcore.cli._options import read_key
from kvcore.cli._output import format_key, hint_at_prefix

FOLDER = "teams/data science/"
OTHER_TEXTS = {
    *("--after", "--ca-file", "--cache", "--client-cert-file", "--client-key-file", "--cursor", "--delimiter"),
    *("--exec", "--expires", "--file", "--host", "--idempotency-key", "--match", "--media-type", "--profile"),
    *("--queue", "--scope", "--set", "--store", "--url", "command", "file", "id", "ids", "patch", "ttl", "value"),
    *(
        "import --database",
        "lock --owner",
        "undo deletion_id",
        "store forget name",
        "token create name",
        "token revoke name",
    ),
}
"""The parameters whose text is neither a key nor a prefix."""


def parse_everywhere(command: Any, text: str, path: str = "") -> Iterator[tuple[str, object]]:
    """Yield what each parameter of each command makes of a text, unless it refuses the text or is in `OTHER_TEXTS`."""
    for parameter in command.params:
        name = f"{path} {parameter.opts[0]}"
        if {name, parameter.opts[0]} & OTHER_TEXTS or getattr(parameter, "is_flag", False):
            continue

        is_list = parameter.multiple or parameter.nargs == -1
        try:
            value = parameter.process_value(typer.Context(command), [text] if is_list else text)
        except typer.BadParameter:
            continue
        yield name, value[0] if is_list else value

    for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from parse_everywhere(command.get_command(None, name), text, f"{path} {name}".strip())


def test_all_commands_accept_a_quoted_key() -> None:
    """This includes the commands of the bundled plugins. A new text needs `read_key`, or a place in `OTHER_TEXTS`."""
    plain = dict(parse_everywhere(get_command(app), FOLDER))
    quoted = dict(parse_everywhere(get_command(app), format_key(FOLDER)))

    keys = [name for name, value in plain.items() if value == FOLDER]
    assert {"get keys", "delete --prefix", "list --start", "lock name", "token create --prefix"} <= set(keys)
    assert [name for name in keys if quoted.get(name) != FOLDER] == []


def test_a_hint_suggests_a_prefix_that_is_accepted(capsys: pytest.CaptureFixture[str]) -> None:
    """Without the quoted form, a prefix that begins with a quote would be refused."""
    hint_at_prefix('"a/')

    (argument,) = shlex.split(capsys.readouterr().err.partition("--prefix")[2])
    assert read_key(argument) == '"a/'
