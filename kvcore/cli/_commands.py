"""The table of kvctl's own commands. To start fast, kvctl imports and builds a command only when it is needed."""

import re
from collections.abc import Iterator, Mapping
from pkgutil import resolve_name
from typing import Any, Final

import typer
from typer.core import TyperCommand
from typer.main import get_group

from kvcore.cli._output import ExitCode, print_message

_PLACES: Final = {
    "serve": "_node:serve",
    "worker": "_node:worker",
    "get": "_keys:get",
    "put": "_keys:put",
    "delete": "_keys:delete",
    "edit": "_edit:edit",
    "cp": "_copy:cp",
    "mv": "_copy:mv",
    "increment": "_patches:increment",
    "merge": "_patches:merge",
    "expire": "_patches:expire",
    "list": "_list:list_keys",
    "du": "_prefixes:du",
    "watch": "_watch:watch",
    "undo": "_history:undo",
    "history": "_history:history",
    "revert": "_history:revert",
    "erase-history": "_history:erase_history",
    "batch": "_batch:batch",
    "lock": "_lock:lock",
    "export": "_transfer:export",
    "import": "_transfer:import_keys",
    "status": "_status:status",
    "whoami": "_admin:whoami",
    "health": "_admin:health",
    "doctor": "_doctor:doctor",
    "purge": "_admin:purge",
    "plugins": "_config:plugins",
    "cache": "_admin:cache",
    "queue": "_admin:queue",
    "dead-letters": "_admin:dead_letters",
    "store": "_store:app",
    "config": "_config:app",
    "token": "_token:app",
}
"""Where in this package the function or the group of each command is, in the order of the help."""
_NUMBER_COMMANDS: Final = {"put", "increment"}
_NEGATIVE_NUMBER: Final = re.compile(r"-\.?[0-9][0-9.eE+-]*")


class NumberCommand(TyperCommand):
    """A command whose argument can be a negative number, as in `kvctl increment stock -5`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Take a negative number for an argument."""
        # The parser takes -5 for an unknown option. So let it look for mistyped options in a line without such signs.
        unsigned = [text.removeprefix("-") if _NEGATIVE_NUMBER.fullmatch(text) else text for text in args]
        self.make_parser(ctx).parse_args(list(unsigned))
        ctx.ignore_unknown_options = unsigned != args

        # In `kvctl put key "$value"`, the value may be -h. The script must not get exit code 0 without a write.
        given, _, _ = self.make_parser(ctx).parse_args(list(args))
        help_option = self.get_help_option(ctx)
        has_short_help = help_option is not None and help_option.name in given and "--help" not in args
        if has_short_help and isinstance(given.get("key"), str):
            typer.echo(ctx.get_help(), err=True)
            print_message("nothing was written, because -h asks for help. If -h is a key or a value, put -- before it")
            raise typer.Exit(ExitCode.USAGE)

        # In `kvctl increment $key -1`, the variable may be empty.
        key = given.get("key")
        after_options = args[args.index("--") :] if "--" in args else []
        is_lone = self.name == "increment" and not isinstance(given.get("by"), str)
        if is_lone and isinstance(key, str) and _NEGATIVE_NUMBER.fullmatch(key) and key not in after_options:
            ctx.fail(f"the key is missing before the amount {key}. If {key} is the key, put -- before it")

        return super().parse_args(ctx, args)


class OwnCommands(Mapping[str, Any]):
    """The commands by their names. Listing the names imports nothing."""

    def __init__(self) -> None:
        self._built: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._built:
            self._built[name] = _build(name)
        return self._built[name]

    def __iter__(self) -> Iterator[str]:
        return iter(_PLACES)

    def __len__(self) -> int:
        return len(_PLACES)


def _build(name: str) -> Any:
    target = resolve_name(f"kvcore.cli.{_PLACES[name]}")

    parent = typer.Typer(rich_markup_mode=None)
    if isinstance(target, typer.Typer):
        parent.add_typer(target, name=name)
    else:
        parent.command(name, cls=NumberCommand if name in _NUMBER_COMMANDS else None)(target)
    return get_group(parent).commands[name]
