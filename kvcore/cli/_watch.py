"""The `watch` command."""

import os
import select
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import typer

from kvcore.cli._connection import Connection, connected
from kvcore.cli._options import Prefix, PrefixOption, choose_prefix
from kvcore.cli._output import format_json_line, hint_at_pattern, print_message, show
from kvcore.errors import CursorExpiredError, KvcoreError, SettingsError, UnavailableError
from kvcore.system.environment import decode_text, read_small_file
from kvcore.system.signals import signal_handler
lazy from kvcore.cli.files import replace_file
lazy from kvcore.client import Change, ChangePage, Client


@connected
def watch(
    connection: Connection,
    prefix: Prefix = "",
    prefix_option: PrefixOption = None,
    values: Annotated[bool, typer.Option("--values", help="Include the values.")] = False,
    after: Annotated[
        str, typer.Option("--after", metavar="CURSOR", help='A cursor, or "beginning" to get all existing keys first.')
    ] = "now",
    cursor_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Save the cursor here. A saved cursor overrides --after. Use one file per prefix."
        ),
    ] = None,
    command: Annotated[
        str | None,
        typer.Option(
            "--exec", metavar="COMMAND", help="Run this shell command for each change instead of printing it."
        ),
    ] = None,
) -> None:
    """Print changes as they happen, one JSON document per line.

    If the connection is lost, kvctl reconnects and resumes. It runs until Ctrl-C, SIGTERM or a closed pipe.

    COMMAND gets the document on stdin, and the variables KV_KEY, KV_VERSION and KV_DELETED (true or false). Quote them,
    as in --exec 'logger "changed: $KV_KEY"'. If COMMAND fails, kvctl exits with 1, and the cursor stays before that
    change. On SIGTERM, a running COMMAND finishes first. A key can look like an option, so put -- before "$KV_KEY".

    A printed change counts as handled, even if the reader of a pipe crashes. To handle each change at least once, use
    --exec with --cursor-file.

    \b
    kvctl watch config/ --values
    kvctl watch user/ --after beginning | jq .key
    kvctl watch config/ --cursor-file config.cursor --exec ./reload.sh
    """
    prefix = choose_prefix(prefix, prefix_option)
    if command is not None and not command.strip():
        raise typer.BadParameter("the command is empty", param_hint="--exec")

    position = _SavedCursor(cursor_file, after)
    if "*" in prefix:  # ? and brackets are common in real keys
        hint_at_pattern(prefix)

    with signal_handler("SIGTERM", _exit), connection.open() as client:
        threading.Thread(target=_exit_when_stdout_closes, daemon=True).start()

        # A watch retries for ever. This request comes first because it fails if the URL is wrong.
        now = client.changes(prefix).cursor
        if position.cursor == "now":
            position.save(now)

        try:
            for page in _iter_pages(client, prefix, position.cursor, values=values):
                for change in page.changes:
                    if command:
                        _run(command, change, position)
                    else:
                        show(change, "", as_json=True)
                position.save(page.cursor)
        except BrokenPipeError:
            _exit()
        except CursorExpiredError as error:
            hint = f"Delete {cursor_file} and start" if cursor_file else "Start"
            raise CursorExpiredError(
                f"the cursor has expired. {hint} again with --after beginning\nThe node says: {error}"
            ) from None


class _SavedCursor:
    """The cursor after the last change that was handled, and the file that saves the cursor."""

    def __init__(self, file: Path | None, after: str) -> None:
        self._file = file
        self._saved_cursor = ""
        try:
            with suppress(FileNotFoundError):
                self._saved_cursor = decode_text(read_small_file(file)).strip() if file else ""
        except OSError as error:
            raise SettingsError(f"cannot read the cursor file {file}: {error.strerror}") from None
        except UnicodeError as error:
            raise SettingsError(f"the cursor file {file}, {error}") from None

        self.cursor = self._saved_cursor or after

    def save(self, cursor: str) -> None:
        self.cursor = cursor
        if self._file and cursor != self._saved_cursor:
            with _defer_signals():
                replace_file(self._file, f"{cursor}\n".encode())
            self._saved_cursor = cursor


def _iter_pages(client: Client, prefix: str, after: str, *, values: bool) -> Iterator[ChangePage]:
    """Yield the pages, and say when an outage begins and ends."""
    is_down = False

    def print_retry(error: UnavailableError) -> None:
        nonlocal is_down
        if not is_down:
            print_message(f"reconnecting: {error}")
        is_down = True

    wait_s = 2 if sys.platform == "win32" else 20  # on Windows, Ctrl-C takes effect only when a request ends
    for page in client.watch_pages(prefix, after=after, values=values, wait_s=wait_s, on_retry=print_retry):
        if is_down:
            print_message("reconnected")
        is_down = False
        yield page


def _run(command: str, change: Change, position: _SavedCursor) -> None:
    """Run the command of --exec, and move past the change if it succeeds."""
    # Not KVCORE_…, because a kvctl in the command would read these as settings.
    variables = {
        "KV_KEY": os.fsdecode(change.key.encode()),  # the command gets UTF-8 in any locale
        "KV_VERSION": change.version,
        "KV_DELETED": "true" if change.deleted else "false",
    }

    with _defer_signals():
        exit_code = subprocess.run(  # noqa: S602 - the user's own command; keys and values are never part of it
            command,
            shell=True,
            input=f"{format_json_line(change)}\n".encode(),
            env=os.environ | variables,
            check=False,
        ).returncode
        position.save(position.cursor if exit_code else change.cursor)

    if exit_code:
        raise KvcoreError(
            f"the command failed with exit code {exit_code} for the key {change.key!r}."
            f" To try again, use the same --cursor-file, or --after {shlex.quote(position.cursor)}"
        )


def _exit_when_stdout_closes() -> None:
    """Stop when the reader of a pipe, such as `head`, exits. The next write could be hours away."""
    with suppress(AttributeError, OSError, ValueError):  # stdout is not a file, or this is Windows, which has no poll()
        poll = select.poll()
        poll.register(sys.stdout, 0)  # errors and hang-ups are reported even with an empty mask
        [(_, events)] = poll.poll()
        # A signal that arrives just before the main thread waits for the node does not end that wait, so repeat it.
        while events & (select.POLLERR | select.POLLHUP):
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(0.5)  # the main thread does not say whether it has seen the signal


def _exit(*_: object) -> None:
    os._exit(0)  # a normal exit flushes stdout, which blocks on a full pipe and fails on a closed one


@contextmanager
def _defer_signals() -> Iterator[None]:
    """Delay Ctrl-C and SIGTERM, so that no command or temporary file is left behind."""
    received: list[int] = []
    with signal_handler("SIGINT", received.append), signal_handler("SIGTERM", received.append):
        yield
    for signum in received:
        signal.raise_signal(signum)
