"""Arguments and options that several commands share: durations, text that begins with a hyphen, and confirmations."""

from __future__ import annotations

import re
import sys
from typing import Annotated, Any, Final

import typer
from typer.core import TyperCommand

from kvcore.errors import copy_error
from kvcore.secret import redact

__all__ = ("FreeTextCommand", "Yes", "confirm", "parse_duration")

_LONG_OPTION: Final = re.compile(r"--[a-z][\w-]*(=.*)?", re.ASCII | re.IGNORECASE | re.DOTALL)
_DURATION: Final = re.compile(r"([1-9][0-9]{0,10})([smhd]?)", re.ASCII)
_UNITS_S: Final = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}

Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]


def parse_duration(text: str) -> int | None:
    """Return the seconds of a duration such as 90d, 12h, 30m, 45s or 45, or None if it is not one."""
    match = _DURATION.fullmatch(text)
    return int(match[1]) * _UNITS_S[match[2]] if match else None


def confirm(question: str, *, yes: bool) -> None:
    """Ask a question before something is deleted, unless --yes was given.

    Raises:
        typer.Abort: the user declines.
        typer.BadParameter: there is no terminal to ask on.
    """
    if yes:
        return
    if not _has_terminal():
        raise typer.BadParameter("there is no terminal to ask for confirmation: add --yes", param_hint="--yes")
    typer.confirm(redact(question), abort=True, err=True)


def _has_terminal() -> bool:
    return sys.stdin.isatty()


class FreeTextCommand(TyperCommand):
    """A command whose arguments may begin with a hyphen, such as -5 or a PEM certificate.

    Only an unknown `--word` is refused, because it is probably a mistyped option. After `--` everything is text.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Move all arguments behind `--`, where typer does not look for options."""
        takes_value = {
            name: not getattr(param, "is_flag", False)
            for param in self.get_params(ctx)
            if param.param_type_name == "option"
            for name in (*param.opts, *param.secondary_opts)
        }
        options: list[str] = []
        positionals: list[str] = []
        rest = iter(args)
        for arg in rest:
            if arg == "--":
                positionals += rest
            elif arg in takes_value or _LONG_OPTION.fullmatch(arg):
                options.append(arg)
                if takes_value.get(arg):
                    value = next(rest, None)
                    if value is None:
                        return super().parse_args(ctx, options)  # which reports the missing value
                    options.append(value)
            else:
                positionals.append(arg)
        try:
            return super().parse_args(ctx, [*options, "--", *positionals])
        except Exception as error:  # the class is Click's or Typer's, depending on the version of Typer
            if hasattr(error, "message") and error.message.startswith("No such option"):
                raise copy_error(error, message=f"{error.message} If it is text, put -- before it.") from None
            raise
