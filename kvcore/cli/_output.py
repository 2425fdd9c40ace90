"""Output of all commands: results go to stdout, everything else to stderr."""

import json
import os
import re
import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import IntEnum
from pathlib import Path
from typing import Annotated, Any, Final

import typer
lazy import msgspec
lazy from rich.console import Console
lazy from rich.progress import BarColumn, Progress, ProgressColumn, TextColumn, TimeRemainingColumn

from kvcore.errors import SettingsError
from kvcore.system.secret import redact
lazy from kvcore.cli.files import is_stdout, open_output, translate_write_errors
lazy from kvcore.client import Value

_CONTROL: Final = re.compile(
    r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]|\r(?!\n)"
)
"""Characters that control a terminal or change the direction of text. Tabs and line ends are allowed."""
_LINE_END: Final = re.compile(r"[\t\r\n]")
_BREAKS_LINE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")
_ESCAPED_IN_KEY: Final = re.compile(rf'^-|["\\]|[^\S ]|{_CONTROL.pattern}')

MAY_KNOW_PASSWORDS: Final = ContextVar("may_know_passwords", default=True)
"""False while a command has only keys and values. Then runs/pass=2/ is a prefix, which a message must not change."""


class ExitCode(IntEnum):
    """The exit codes of `kvctl`. Ctrl-C has 130, as in every shell."""

    FAILED = 1
    USAGE = 2
    NOT_FOUND = 3
    CONDITION_FAILED = 4
    LOCK_LOST = 5


AsJson = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
"""The type of a parameter that gives a command the option `--json`. Pass its value to `show`."""


ValueFile = Annotated[
    Path | None, typer.Option("--output", "-o", metavar="FILE", help="Write the exact bytes of the value to this file.")
]


def save_value(file: Path, data: bytes) -> None:
    """Write a value to the file of --output."""
    if is_stdout(file):
        write(data)
        return
    with translate_write_errors(file), open_output(file) as output:
        output.write(data)


def show(result: Any, text: str, *, as_json: bool) -> None:
    """Print a result on stdout: `text`, or `result` as one line of JSON.

    Control characters are escaped in JSON, and in text that goes to a terminal.
    """
    if as_json:
        text = format_json_line(result)
    elif _stdout_is_terminal():
        text = escape_controls(text)
    write(f"{text}\n".encode(errors="backslashreplace"))


def format_json_line(result: Any) -> str:
    """Return a result as one line of JSON, with control characters escaped."""
    document = msgspec.json.format(msgspec.json.encode(result), indent=-1).decode()
    return _CONTROL.sub(_escape_for_json, document)


def print_message(message: str, *details: str) -> None:
    """Print a message on stderr as one line, and each of the details on a further line.

    Passwords are hidden. Control characters and line ends are escaped, so no quoted text can pose as a message.
    """
    lines = [f"kvctl: {message}", *details]
    typer.echo("\n".join(escape_line(hide_passwords(line)) for line in lines), err=True)


def hide_passwords(message: str) -> str:
    """Return a message without passwords, unless this command knows none."""
    return redact(message) if MAY_KNOW_PASSWORDS.get() else message


def hint_at_pattern(text: str) -> None:
    """Print a hint if a key or a prefix looks like a pattern. It is not expanded, because keys can contain `*`."""
    if match := re.search(r"[*?]|\[.+\]", text):
        prefix = text[: match.start()]
        print_message(
            f"{text!r} is not a pattern. To select many keys, use the prefix {prefix!r},"
            f" or `kvctl list --match {shlex.quote(text)}`"
        )


def hint_at_prefix(key: str) -> None:
    """Print a hint if a key that does not exist looks like a folder or a pattern."""
    if key.endswith(("/", ":")):
        print_message(f"for all keys that begin with {key!r}, use --prefix {shlex.quote(format_key(key))}")
    else:
        hint_at_pattern(key)


def escape_controls(text: str) -> str:
    """Return text with control characters escaped, except for tabs and line ends."""
    return _CONTROL.sub(_escape_match, text)


def escape_line(text: str) -> str:
    """Return text with control characters, tabs and line ends escaped."""
    return _LINE_END.sub(_escape_match, escape_controls(text))


def format_key(key: str) -> str:
    r"""Return a key as it is, or as a JSON string if xargs or a terminal would take it for something else.

    xargs removes the quotes, and keeps what is between them as one argument. `\"` would end that argument, so all
    escapes have the form `\uXXXX`. `is_escaped_key` recognizes them.
    """
    escaped = _ESCAPED_IN_KEY.sub(_escape_for_json, key)
    return f'"{escaped}"' if escaped != key or " " in key or "'" in key else key


def parse_key(argument: str) -> str:
    """Return the key that `format_key` prints as this argument, or else the argument."""
    if argument.startswith('"'):
        with suppress(ValueError):
            key = json.loads(argument)
            if format_key(key) == argument:
                return str(key)
    return argument


def is_escaped_key(argument: str) -> bool:
    """Return True if an argument has a quote or an escape of `format_key`, but is only a part of its output."""
    return re.search(r'^"|\\u[0-9a-f]{4}', argument) is not None and parse_key(argument) == argument


def format_text(text: str) -> str:
    """Return text as it is, or as a JSON string if it has control characters or begins with a quote."""
    return json.dumps(text) if text.startswith('"') or _BREAKS_LINE.search(text) else text


def format_number(number: float | None, unit: str = "") -> str:
    """Return a number as the console shows it: with one decimal below 10, and without decimals from 10 on."""
    if number is None:
        return "-"
    if 0 < number < 0.05:
        return f"<0.1{unit}"  # so that a low error rate does not look like no errors

    decimals = 1 if number < 10 else 0
    return f"{number:,.{decimals}f}".removesuffix(".0") + unit


def format_duration(seconds: float | None) -> str:
    """Return a duration in milliseconds, or from one second on in seconds."""
    if seconds is not None and seconds < 1:
        return format_number(seconds * 1000, " ms")
    return format_number(seconds, " s")


def format_percent(ratio: float | None) -> str:
    """Return a share from 0 to 1 in percent. It keeps a decimal, because a hit rate of 99.6% is not 100%."""
    return "-" if ratio is None else f"{round(ratio * 100, 1):g}%"


def format_table(rows: Sequence[tuple[str, ...]]) -> str:
    """Return rows as aligned columns. Each cell is escaped by `escape_line`."""
    cells = [list(map(escape_line, row)) for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in cells)


def _escape_match(match: re.Match[str]) -> str:
    code_point = ord(match[0])
    return f"\\x{code_point:02x}" if code_point < 0x100 else f"\\u{code_point:04x}"


def _escape_for_json(match: re.Match[str]) -> str:
    return f"\\u{ord(match[0]):04x}"


def _stdout_is_terminal() -> bool:
    return sys.stdout is not None and sys.stdout.isatty()


def write(data: bytes) -> None:
    """Write bytes to stdout.

    Raises:
        SettingsError: stdout is closed, or its disk is full.
    """
    if sys.stdout is None:
        raise SettingsError("cannot write to stdout: it is closed")

    try:
        rest = memoryview(data)
        while rest:  # an unbuffered stream may write only a part
            written = sys.stdout.buffer.write(rest)
            rest = rest[written:]
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        raise  # the reader, such as `head`, wants no more: typer exits without a message
    except OSError as error:
        # Discard what is still in the buffer, or Python would try to write it again when it exits.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise SettingsError(f"cannot write to stdout: {error.strerror}") from None


def write_json_lines(lines: bytes) -> None:
    """Write JSON to stdout unchanged, or to a terminal with control characters escaped."""
    if _stdout_is_terminal():
        lines = _CONTROL.sub(_escape_for_json, lines.decode()).encode()
    write(lines)


def write_value(data: bytes) -> None:
    """Write bytes to stdout unchanged, or to a terminal as text with control characters escaped."""
    if _stdout_is_terminal():
        data = f"{escape_controls(data.decode(errors='backslashreplace'))}\n".encode()
    write(data)


def value_to_dict(value: Value) -> dict[str, object]:
    """Return a value as members of a JSON document. JSON values keep all digits of their numbers."""
    members: dict[str, object] = {"value_base64": value.data}
    if value.is_json:
        with suppress(msgspec.DecodeError, UnicodeError):  # the response may come from something that is not a node
            members = {"value": msgspec.Raw(msgspec.json.format(value.data, indent=-1))}
    return members | {"version": value.version, "media_type": value.media_type, "expires_at": value.expires_at}


@contextmanager
def progress_bar(label: str, total: int | None = None, *, hidden: bool = False) -> Iterator[Callable[..., None]]:
    """Show the progress on stderr, if stderr is a terminal.

    Yields a function that takes how many keys are done and how much of `total` is done, such as the bytes of a file.
    """
    if hidden or not sys.stderr.isatty():
        yield lambda keys, done=0: None  # older versions of Rich print an empty line for a disabled bar
        return

    columns: list[ProgressColumn] = [TextColumn("{task.fields[keys]:,} {task.description}")]
    if total is not None:
        columns += [BarColumn(), TimeRemainingColumn()]

    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(label, total=total, keys=0)
        yield lambda keys, done=0: bar.update(task, keys=keys, completed=done)
