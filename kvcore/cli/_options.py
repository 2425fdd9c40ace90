"""Arguments and options that several commands share: keys, versions, durations, idempotency keys and --yes."""

import re
import shlex
import sys
import time
from collections.abc import Callable
from typing import Annotated, Any, Final, Literal

import typer

from kvcore.cli._connection import READ_FIRST_HINT, RETRY_HINT
from kvcore.cli._output import escape_controls, format_key, hide_passwords, is_escaped_key, parse_key
from kvcore.wire.idempotency import RETRY_WINDOW_S, SHORT_LIVED_PREFIX, generate_idempotency_key
lazy from kvcore.client import Written
lazy from kvcore.model import is_version

_UNITS_S: Final = {"w": 604_800, "d": 86_400, "h": 3600, "m": 60, "s": 1}
_DURATION: Final = re.compile("".join(rf"(?:(\d{{1,11}}) *{unit} *)?" for unit in _UNITS_S), re.ASCII | re.IGNORECASE)
_MONTHS_OR_MINUTES: Final = re.compile(r"\d+ *M *")


def read_key(argument: str) -> str:
    """Return the key that an argument names. The argument may be quoted as `kvctl list` prints it.

    If xargs or a shell has removed the quotes or split the text, the argument would name another key, so it is refused.
    """
    if is_escaped_key(argument):
        raise typer.BadParameter(
            f"{argument!r} looks like a part of a key that `kvctl list` has quoted. Pass whole lines, as"
            f" `xargs -d '\\n'` does. If it is the key itself, write it as {shlex.quote(format_key(argument))}."
        )
    return parse_key(argument)


def prefix_flag(text: str) -> Any:
    """Declare the option --prefix, with `text` as its help."""
    return typer.Option("--prefix", metavar="TEXT", parser=read_key, help=text)


def parse_duration(text: str) -> int | None:
    """Return the seconds of a duration such as 2w, 1h30m, 45s or 45, or None if it is not a positive duration.

    The case of a unit does not matter. But "6M" is refused, because a key that was meant to live for six months would
    be deleted after six minutes.
    """
    match = _DURATION.fullmatch(f"{text}s" if text.isdecimal() else text)
    if match is None or _MONTHS_OR_MINUTES.fullmatch(text):
        return None

    seconds = sum(int(number) * unit_s for number, unit_s in zip(match.groups("0"), _UNITS_S.values(), strict=True))
    return seconds or None


def looks_like_literal(text: str) -> bool:
    """Return True for true, false and null, also as other languages spell them, such as False or None."""
    return text.strip().lower() in ("true", "false", "null", "none", "nil")


def confirm(question: str | Callable[[], str], *, yes: bool) -> None:
    """Ask for confirmation, unless --yes was given. Pass a function if the question takes time to build.

    Raises:
        typer.Abort: the user declines.
        typer.BadParameter: there is no terminal to ask on.
    """
    if yes:
        return
    if not has_terminal():
        raise typer.BadParameter("there is no terminal to ask for confirmation: add --yes", param_hint="--yes")

    text = question if isinstance(question, str) else question()
    typer.confirm(escape_controls(hide_passwords(text)), abort=True, err=True)


def has_terminal() -> bool:
    """Return True if a user can answer questions."""
    return sys.stdin is not None and sys.stdin.isatty()


def check_version(text: str | None) -> str | None:
    """Reject a string that is not a version."""
    if text is not None and not is_version(text):
        raise typer.BadParameter(f"{text!r} is not a version: use one that a write has printed")
    return text


def _check_version_or_wildcard(text: str | None) -> str | None:
    return text if text == "*" else check_version(text)


def parse_ttl(text: str | int) -> int:
    """Return the seconds of a time to live. The argument is an int if Typer passes the option's default."""
    seconds = parse_duration(str(text))
    if seconds is None:
        raise typer.BadParameter(
            f"{text!r} is not a time to live, such as 3600 (seconds), 45s, 15m (minutes), 1h30m or 2w"
        )
    return seconds


Key = Annotated[str, typer.Argument(metavar="KEY", show_default=False, parser=read_key)]
Prefix = Annotated[
    str, typer.Argument(metavar="[PREFIX]", show_default=False, parser=read_key, help="What the keys begin with.")
]
PrefixOption = Annotated[str | None, prefix_flag("The same as PREFIX.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
Ack = Annotated[
    Literal["accepted", "stored"] | None,
    typer.Option(
        "--ack",
        help="When a write succeeds: accepted by a durable queue, or stored. Default: the node's setting"
        " queue.default_ack, or stored without a durable queue.",
    ),
]
NoCache = Annotated[bool, typer.Option("--no-cache", help="Read from the store instead of the cache.")]
IfMatch = Annotated[
    str | None,
    typer.Option(
        "--if-match",
        metavar="VERSION",
        callback=_check_version_or_wildcard,
        help="Write only if the key has this version, or if it is '*', only if the key exists.",
    ),
]
IfNoneMatch = Annotated[bool, typer.Option("--if-none-match", help="Write only if the key does not exist.")]
_GENERATED_KEY: Final = re.compile(re.escape(SHORT_LIVED_PREFIX) + r"[0-9a-f]{32}@([0-9]{1,12})")
IdempotencyKey = Annotated[
    str | None,
    typer.Option(
        "--idempotency-key",
        metavar="TEXT",
        help="Makes a conditional write, patch or transaction safe to repeat: with the same string, it is applied once"
        " and has the same result for a day. Another command with that string fails. Default: a random string, which is"
        " printed if the outcome is unknown, and works for 5 minutes. '' turns it off.",
    ),
]


def choose_prefix(argument: str, option: str | None) -> str:
    """Return the prefix of a command that takes both `Prefix` and `PrefixOption`."""
    if argument and option is not None:
        raise typer.BadParameter("give either PREFIX or --prefix", param_hint="--prefix")
    return option or argument


def refuse_options(reason: str, **options: object) -> None:
    """Raise BadParameter if one of the options was given."""
    for name, value in options.items():
        if value is not None and value is not False:
            raise typer.BadParameter(reason, param_hint=f"--{name.replace('_', '-')}")


def check_conditions(if_match: str | None, if_none_match: bool) -> None:
    """Reject two conditions that contradict each other."""
    if if_match is not None and if_none_match:
        raise typer.BadParameter("it cannot be used with --if-none-match", param_hint="--if-match")


def describe_write(result: Written, stored_label: str) -> tuple[dict[str, object], str]:
    """Return the result of a write as JSON members and as text. The text calls a stored write `stored_label`."""
    detail = "stored" if result.stored else "queued"
    members: dict[str, object] = {"key": result.key, "version": result.version, "detail": detail}
    if result.created:
        members["created"] = True
    return members, f"{stored_label if result.stored else detail} {result.version}"


def resolve_idempotency_key(idempotency_key: str | None, *, is_needed: bool) -> tuple[str | Literal[False], str]:
    """Return the idempotency key to send, or False, and what to do if the outcome is unknown.

    Nodes keep the result for a generated key only briefly. So the key contains the time of its creation, and a later
    command refuses to repeat the write once the result may be gone.

    Raises:
        typer.BadParameter: it is too late to repeat a command with this key.
    """
    if idempotency_key is None and is_needed:
        idempotency_key = f"{generate_idempotency_key()}@{int(time.time())}"
    if not idempotency_key:
        return False, READ_FIRST_HINT if is_needed else RETRY_HINT

    hint = f"repeat the command with --idempotency-key {shlex.quote(idempotency_key)}"
    generated = _GENERATED_KEY.fullmatch(idempotency_key)
    if not generated:
        return idempotency_key, hint

    # A generated key ends with "@" and the Unix time of its creation.
    age_s = time.time() - int(generated[1])
    if abs(age_s) >= RETRY_WINDOW_S:
        message = "it is too old, so the command could be applied twice. Read the key to see whether it was"
        raise typer.BadParameter(message, param_hint="--idempotency-key")
    return idempotency_key, f"within {RETRY_WINDOW_S // 60} minutes, {hint}"
