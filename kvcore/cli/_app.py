"""The commands of `kvctl`, including those of plugins."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from itertools import pairwise
from typing import Annotated, Any, Final

import typer
from typer.core import TyperGroup

from kvcore import __version__
from kvcore.cli import (
    _admin,
    _batch,
    _config,
    _doctor,
    _history,
    _keys,
    _lock,
    _node,
    _patches,
    _prefixes,
    _store,
    _token,
    _top,
    _transfer,
    _watch,
)
from kvcore.cli._arguments import FreeTextCommand
from kvcore.cli._habits import COMMAND_HINTS, OPTION_HINTS, SYNONYMS, refuse_host_option, translate_command
from kvcore.cli._output import AsJson, ExitCode, escape_controls, print_message, show
from kvcore.cli._status import status
from kvcore.cli._tls import TLS_OPTIONS, add_tls_options
from kvcore.errors import ConditionFailedError, KeyNotFoundError, KvcoreError, NotInHistoryError, copy_error
from kvcore.system.environment import get_kvcore_variables
from kvcore.system.secret import Secret, redact, register_secrets

__all__ = ("app",)

_LEADING_OPTIONS: Final = {"--url": 2, "--token-file": 2, "--json": 1} | {option.opts[0]: 2 for option in TLS_OPTIONS}
"""The options that can also come before their command, with the number of words that each has."""


@contextmanager
def _edit_usage_errors(ctx: Any) -> Iterator[None]:
    """Add hints to the errors that typer prints itself, and hide passwords in the arguments that they quote."""
    try:
        yield
    except Exception as error:  # the class is Click's or Typer's, depending on the version of Typer
        if hasattr(error, "format_message") and hasattr(error, "message"):
            message = escape_controls(redact(error.message))
            if ctx.meta.get("kvcore.may_have_password") and "unexpected extra argument" in message:
                message = "Got unexpected extra arguments. They may have a password, so they are not shown."
            if message.startswith("No such option") and (hint := OPTION_HINTS.get(getattr(error, "option_name", ""))):
                raise copy_error(error, message=f"{message.rstrip('.')}. {hint}", possibilities=None) from None
            raise copy_error(error, message=message) from None
        raise


def _only_selects(command: Any) -> bool:
    """Return True for a group that passes nothing to its commands.

    The group of a plugin can have options of its own.
    """
    return isinstance(command, RootGroup) or (isinstance(command, TyperGroup) and not command.params)


class RootGroup(TyperGroup):
    """The command `kvctl` itself.

    It loads plugins only to list all commands, or to find one that is not its own. So a broken or slow plugin does not
    affect the other commands.
    """

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        add_tls_options(self)

    def main(self, *args: Any, **kwargs: Any) -> Any:
        """Run a command. Errors of kvcore are printed as one line."""
        os.environ.update(get_kvcore_variables(os.environ))  # for options with a variable, such as KVCORE_URL
        try:
            return super().main(*args, **kwargs)
        except KvcoreError as error:
            print_message(str(error))
            if isinstance(error, KeyNotFoundError | NotInHistoryError):
                sys.exit(ExitCode.NOT_FOUND)
            sys.exit(ExitCode.CONDITION_FAILED if isinstance(error, ConditionFailedError) else ExitCode.FAILED)
        except UnicodeEncodeError as error:
            print_message(f"{error.object!r} is not valid UTF-8")
            sys.exit(ExitCode.USAGE)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Remember the passwords in the arguments, and refuse arguments that are not valid UTF-8."""
        register_secrets(get_kvcore_variables(os.environ))
        if not ctx.resilient_parsing:  # which is set during shell completion
            args = self._translate(ctx, args)
        if args and not isinstance(self.commands.get(args[0]), FreeTextCommand):  # a key may look like user:name@host
            for previous, text in pairwise(["", *args]):
                register_secrets(Secret(text) if previous.endswith(("password", "password=")) else text)
        ctx.meta["kvcore.may_have_password"] = any("://" in text or "password" in text for text in args)
        for text in args:
            text.encode()
        with _edit_usage_errors(ctx):
            return super().parse_args(ctx, args)

    def _translate(self, ctx: Any, args: list[str]) -> list[str]:
        """Return the arguments with the command's own name first, followed by the options that came before it."""
        command: Any = self
        names: list[str] = []
        options: list[str] = []
        while args and _only_selects(command):
            word, name = args[0], args[0].lower()
            if length := _LEADING_OPTIONS.get(word.partition("=")[0]):
                length = 1 if "=" in word else length
                options, args = options + args[:length], args[length:]
            elif word == "--" and options:
                args = args[1:]
            elif word.startswith("-"):
                if word == "-h" and args[1:] and (args[2:] or args[1] not in command.commands):
                    refuse_host_option(ctx, args[1])
                break
            elif command is self and name in SYNONYMS:
                args = translate_command(ctx, name, args[1:])
            elif subcommand := command.get_command(ctx, name):
                command, names, args = subcommand, [*names, name], args[1:]
            elif subcommand := command.get_command(ctx, word):  # of a plugin, with capitals
                command, names, args = subcommand, [*names, word], args[1:]
            elif command is self and name in COMMAND_HINTS:
                ctx.fail(f"No such command {name!r}. {COMMAND_HINTS[name]}")
            else:
                break
        # A group has none of these options. Without them, typer names the unknown or missing command.
        return [*names, *args] if _only_selects(command) else [*names, *options, *args]

    def invoke(self, ctx: Any) -> Any:
        """Run the subcommand."""
        with _edit_usage_errors(ctx):
            return super().invoke(ctx)

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the names of all commands."""
        return [*super().list_commands(ctx), *sorted(self._plugin_commands)]

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Return a command, or None if it does not exist."""
        return super().get_command(ctx, cmd_name) or self._plugin_commands.get(cmd_name)

    @cached_property
    def _plugin_commands(self) -> dict[str, TyperGroup]:
        from kvcore.registry import PluginRegistry

        registry = PluginRegistry()  # calls no hooks, so that `kvctl --help` works even if a node would not start
        commands = _config.build_plugin_commands(registry, {*self.commands, *SYNONYMS})
        for broken in registry.broken:
            print_message(str(broken))
        return commands


app = typer.Typer(
    name="kvctl",
    cls=RootGroup,
    help="""Run kvcore, and read and write its keys.

    Results go to stdout, all other messages to stderr. Exit codes: 0 success, 1 failure, 2 wrong usage, 3 the key does not
    exist, 4 a condition is not met, 5 a lock was lost.

    \b
    kvctl serve                          run a node at 127.0.0.1:8000
    kvctl put greeting hello             write a key; set, del and ls work too
    kvctl get greeting                   read it
    kvctl --url 10.0.0.1:8000 list       list the keys of another node
    kvctl config show                    show all settings
    kvctl status                         show all nodes, workers and servers
    kvctl top                            measure what a node does
    kvctl doctor --profile production    check the servers of cache, queue and store
    """,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["--help", "-h"], "max_content_width": 100},
)
app.command()(_node.serve)
app.command()(_node.worker)
app.command(cls=FreeTextCommand)(_keys.get)
app.command(cls=FreeTextCommand)(_keys.put)
app.command(cls=FreeTextCommand)(_keys.delete)
app.command(cls=FreeTextCommand)(_patches.increment)
app.command(cls=FreeTextCommand)(_patches.merge)
app.command(cls=FreeTextCommand)(_patches.expire)
app.command("list", cls=FreeTextCommand)(_keys.list_keys)
app.command(cls=FreeTextCommand)(_prefixes.du)
app.command(cls=FreeTextCommand)(_watch.watch)
app.command()(_history.undo)
app.command(cls=FreeTextCommand)(_history.history)
app.command(cls=FreeTextCommand)(_history.revert)
app.command(cls=FreeTextCommand)(_history.erase_history)
app.command()(_batch.batch)
app.command()(_lock.lock)
app.command()(_transfer.export)
app.command("import")(_transfer.import_keys)
app.command()(status)
app.command()(_admin.health)
app.command()(_top.top)
app.command()(_doctor.doctor)
app.command()(_admin.purge)
app.command()(_config.plugins)
app.add_typer(_admin.cache)
app.add_typer(_admin.queue)
app.add_typer(_admin.dead_letters)
app.add_typer(_store.app)
app.add_typer(_config.app)
app.add_typer(_token.app)


@app.command()
def version(as_json: AsJson = False) -> None:
    """Print the version of kvcore.

    \b
    kvctl version
    """
    show({"version": __version__}, f"kvcore {__version__}", as_json=as_json)


def _print_version(enabled: bool) -> None:
    if enabled:
        version()
        raise typer.Exit


@app.callback()
def root(
    _: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """Declare the options of `kvctl` itself."""
