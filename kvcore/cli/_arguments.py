"""Arguments and options that several commands share: durations, text that begins with a hyphen, and confirmations."""

from __future__ import annotations

import re
import shlex
import sys
from collections import deque
from collections.abc import Callable
from typing import Annotated, Any, Final

import typer
from typer.core import TyperCommand

from kvcore.cli._habits import OPTION_HINTS, refuse_host_option, translate_set_options
from kvcore.cli._output import escape_controls, format_key, is_escaped_key, parse_key
from kvcore.errors import copy_error
from kvcore.system.secret import redact

__all__ = ("FreeTextCommand", "Yes", "confirm", "parse_duration")

_LONG_OPTION: Final = re.compile(r"--[a-z][\w-]*(=.*)?", re.ASCII | re.IGNORECASE | re.DOTALL)
_SHORT_OPTION: Final = re.compile(r"-[a-z]\S*", re.ASCII | re.IGNORECASE)
_DURATION: Final = re.compile(r"([1-9][0-9]{0,10})([smhd]?)", re.ASCII)
_MISSING_VALUE: Final = "\0"  # no argument of a process contains NUL
_SINGLE_OPTIONS: Final = ("--prefix", "--if-match", "--ttl")
"""If the last one won, as with other options, a command would silently drop a prefix or a condition."""
_UNITS_S: Final = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}

Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]


def parse_duration(text: str) -> int | None:
    """Return the seconds of a duration such as 90d, 12h, 30m, 45s or 45, or None if it is not one."""
    match = _DURATION.fullmatch(text)
    return int(match[1]) * _UNITS_S[match[2]] if match else None


def confirm(question: str | Callable[[], str], *, yes: bool) -> None:
    """Ask a question before something is deleted, unless --yes was given. A function builds it only if needed.

    Raises:
        typer.Abort: the user declines.
        typer.BadParameter: there is no terminal to ask on.
    """
    if yes:
        return
    if not _has_terminal():
        raise typer.BadParameter("there is no terminal to ask for confirmation: add --yes", param_hint="--yes")
    typer.confirm(redact(escape_controls(question if isinstance(question, str) else question())), abort=True, err=True)


def _has_terminal() -> bool:
    return sys.stdin.isatty()


def _refuse_escaped_keys(ctx: Any, keys: list[str]) -> None:
    """Fail if xargs or a shell has passed on the output of `list` in a form that names another key."""
    for key in filter(is_escaped_key, keys):
        ctx.fail(
            f"{key!r} looks like a part of a key that `kvctl list` has quoted. Pass whole lines, as"
            f" `xargs -d '\\n'` does. If it is the key itself, write it as {shlex.quote(format_key(key))}."
        )


class FreeTextCommand(TyperCommand):
    """A command whose arguments may begin with a hyphen, such as -5 or a PEM certificate.

    An unknown `--word` is refused, because it is probably a mistyped option. So is `-word` as one of several keys, or
    as a key before a value. After `--` everything is text. A key may be quoted as `list` prints it.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Move all arguments behind `--`, where typer does not look for options."""
        options, positionals, text = self._split(ctx, args)
        if options[-1:] == [_MISSING_VALUE]:
            return super().parse_args(ctx, options[:-1])  # which raises the error
        max_keys = len(args) if self.name in ("get", "delete", "list", "watch") else 1
        if not ctx.resilient_parsing:
            keys = positionals[:max_keys]
            # `delete -- $(kvctl list)` would delete each word of a key with spaces.
            _refuse_escaped_keys(ctx, keys + text if self.name == "delete" else keys)
            if len(positionals) + len(text) > 1:
                self._refuse_short_options(ctx, keys)
            if self.name == "put":
                positionals, options = positionals[:2], options + translate_set_options(ctx, positionals[2:])
            self._refuse_repeated_options(ctx, options)
        positionals += text
        positionals[:max_keys] = map(parse_key, positionals[:max_keys])
        try:
            return super().parse_args(ctx, [*options, "--", *positionals])
        except Exception as error:  # the class is Click's or Typer's, depending on the version of Typer
            if hasattr(error, "message") and error.message.startswith("No such option"):
                raise copy_error(
                    error, message=f"{error.message.rstrip('.')}. If it is text, put -- before it."
                ) from None
            raise

    def _refuse_short_options(self, ctx: Any, keys: list[str]) -> None:
        """Fail if a key looks like an option.

        `delete k -p 6379` must not delete three keys, nor `put -x k` write -x.
        """
        for word in filter(_SHORT_OPTION.fullmatch, keys):
            hint = OPTION_HINTS.get(word[:2], "If it is a key, put -- before it.")
            ctx.fail(f"No such option: {word[:2]}. {hint}")

    def _refuse_repeated_options(self, ctx: Any, options: list[str]) -> None:
        names = [option.partition("=")[0] for option in options]
        for name in _SINGLE_OPTIONS:
            if names.count(name) > 1:
                ctx.fail(f"Give {name} only once.{' EX and XX also count.' if self.name == 'put' else ''}")

    def _split(self, ctx: Any, args: list[str]) -> tuple[list[str], list[str], list[str]]:
        """Return the options with their values, the other arguments before `--`, and those after it."""
        takes_value = {
            name: not getattr(param, "is_flag", False)
            for param in self.get_params(ctx)
            if param.param_type_name == "option"
            for name in (*param.opts, *param.secondary_opts)
        }
        has_prefix_argument = "--prefix" not in takes_value and any(param.name == "prefix" for param in self.params)
        options: list[str] = []
        positionals: list[str] = []
        rest, is_prefix_a_flag = deque(args), False
        while rest and (arg := rest.popleft()) != "--":
            following = rest[0] if rest else ""
            if has_prefix_argument and arg.partition("=")[0] == "--prefix":
                positionals += arg.split("=", 1)[1:]
            elif (
                arg == "--prefix"
                and arg in takes_value
                and (not rest or following in takes_value or _LONG_OPTION.fullmatch(following))
            ):
                is_prefix_a_flag = True  # as in `etcdctl get app/ --prefix`
            elif takes_value.get(arg):
                options += [arg, rest.popleft() if rest else _MISSING_VALUE]
            elif arg in takes_value or _LONG_OPTION.fullmatch(arg):
                if arg == "-h" and not ctx.resilient_parsing:
                    refuse_host_option(ctx, following)
                    if positionals:  # `put k "$value"` must not succeed without writing
                        ctx.fail("For the help, use --help. If -h is text, put -- before it.")
                options.append(arg)
            else:
                positionals.append(arg)
        if is_prefix_a_flag:
            options += ["--prefix", positionals.pop() if positionals else _MISSING_VALUE]
        return options, positionals, list(rest)
