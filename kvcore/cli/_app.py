"""The commands of `kvctl`, including those of plugins."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from itertools import pairwise
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from kvcore import __version__
from kvcore.cli import _admin, _batch, _config, _doctor, _keys, _lock, _node, _patches, _token, _top, _transfer, _watch
from kvcore.cli._arguments import FreeTextCommand
from kvcore.cli._output import AsJson, ExitCode, print_message, show
from kvcore.environment import get_kvcore_variables
from kvcore.errors import ConditionFailedError, KeyNotFoundError, KvcoreError, copy_error
from kvcore.secret import Secret, redact, register_secrets

__all__ = ("app",)


@contextmanager
def _redact_usage_errors(ctx: Any) -> Iterator[None]:
    """Hide passwords in the errors that typer prints itself, which quote arguments."""
    try:
        yield
    except Exception as error:
        if hasattr(error, "format_message") and hasattr(error, "message"):
            message = redact(error.message)
            if ctx.meta.get("kvcore.may_have_password") and "unexpected extra argument" in message:
                message = "Got unexpected extra arguments. They may have a password, so they are not shown."
            raise copy_error(error, message=message) from None
        raise


class RootGroup(TyperGroup):
    """The command `kvctl` itself.

    It loads plugins only to list all commands, or to find one that is not its own. So a broken or slow plugin does not
    affect the other commands.
    """

    def main(self, *args: Any, **kwargs: Any) -> Any:
        """Run a command. Errors of kvcore are printed as one line."""
        os.environ.update(get_kvcore_variables(os.environ))  # for options with a variable, such as KVCORE_URL
        try:
            return super().main(*args, **kwargs)
        except KvcoreError as error:
            print_message(str(error))
            if isinstance(error, KeyNotFoundError):
                sys.exit(ExitCode.NOT_FOUND)
            sys.exit(ExitCode.CONDITION_FAILED if isinstance(error, ConditionFailedError) else ExitCode.FAILED)
        except UnicodeEncodeError as error:
            print_message(f"{error.object!r} is not valid UTF-8")
            sys.exit(ExitCode.USAGE)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Remember the passwords in the arguments, and refuse arguments that are not valid UTF-8."""
        register_secrets(get_kvcore_variables(os.environ))
        if args and not isinstance(self.commands.get(args[0]), FreeTextCommand):  # a key may look like user:name@host
            for previous, text in pairwise(["", *args]):
                register_secrets(Secret(text) if previous.endswith(("password", "password=")) else text)
        ctx.meta["kvcore.may_have_password"] = any("://" in text or "password" in text for text in args)
        for text in args:
            text.encode()
        with _redact_usage_errors(ctx):
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Run the subcommand."""
        with _redact_usage_errors(ctx):
            return super().invoke(ctx)

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the names of all commands."""
        return [*super().list_commands(ctx), *sorted(self._plugin_commands)]

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Return a command, or None if it does not exist."""
        return super().get_command(ctx, cmd_name) or self._plugin_commands.get(cmd_name)

    @cached_property
    def _plugin_commands(self) -> dict[str, TyperGroup]:
        from kvcore.plugins import load_plugins

        registry = load_plugins()
        commands = _config.build_plugin_commands(registry, self.commands)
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
    kvctl put greeting hello             write a key
    kvctl get greeting                   read it
    kvctl config show                    show all settings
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
app.command(cls=FreeTextCommand)(_watch.watch)
app.command()(_batch.batch)
app.command()(_lock.lock)
app.command()(_transfer.export)
app.command("import")(_transfer.import_keys)
app.command()(_admin.health)
app.command()(_top.top)
app.command()(_doctor.doctor)
app.command()(_admin.purge)
app.command()(_config.plugins)
app.add_typer(_admin.cache)
app.add_typer(_admin.queue)
app.add_typer(_admin.dead_letters)
app.add_typer(_doctor.store)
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
