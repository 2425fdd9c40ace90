"""The `edit` command."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from codecs import BOM_UTF8
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
import typer

from kvcore.cli._connection import READ_FIRST_HINT, Connection, connected
from kvcore.cli._options import Key, describe_write, has_terminal, looks_like_literal
from kvcore.cli._output import AsJson, print_message, show
from kvcore.cli.files import open_output, translate_write_errors
from kvcore.errors import ConditionFailedError, RequestError, SettingsError, UnavailableError
from kvcore.model import JSON
from kvcore.system.signals import signal_handler
lazy from kvcore.client import Value, Written
lazy from kvcore.wire.validation.strict_json import check_json

_MAX_FILE_STEM_CHARS: Final = 60
_MIN_EDIT_S: Final = 2
"""An editor that returns sooner has probably only opened a window."""
_SECTION_HEADER: Final = re.compile(rb"\s*\[+[A-Za-z][^,\n]*\]")
"""The start of an INI or TOML file, such as `[db]`."""
_OTHER_CHARSET: Final = re.compile(r';\s*charset="?+(?!utf-?8)', re.IGNORECASE)


@connected
def edit(connection: Connection, key: Key, as_json: AsJson = False) -> None:
    """Edit a value in $VISUAL or $EDITOR.

    The key keeps its media type and its expiry. A JSON string is edited as plain text. JSON on one line is indented for
    the editor, and stored on one line again. A missing key is created: as JSON if you write JSON, and else as text.

    If the key changes while you edit, nothing is written and the exit code is 4. Whenever your text cannot be stored,
    kvctl keeps it in a private file and prints the path.

    \b
    kvctl edit limits
    VISUAL='code --wait' kvctl edit limits
    """
    editor = _choose_editor()
    with connection.open() as client:
        value = client.get(key)
    if value is None:
        print_message(f"the key {key!r} does not exist yet")
    original = _to_text(key, value)

    # Name the draft after the key. The extension lets the editor choose its syntax highlighting.
    stem = re.sub(r"[^A-Za-z0-9_.]+", "-", key)[-_MAX_FILE_STEM_CHARS:]
    name = stem + (".json" if _is_edited_as_json(value) else ".txt")

    written = None
    started_at = time.monotonic()
    with _draft_file(name, original) as path:
        while written is None:
            _run_editor(editor, path)
            text = _read_draft(path, original)
            if text == original:
                break

            try:
                written = _save(connection, key, text, value)
            except (RequestError, UnavailableError) as error:
                if not has_terminal():
                    raise
                print_message(str(error))
                typer.confirm("Go back to the editor, and then try again?", default=True, abort=True, err=True)

    if written is None:
        result = {"key": key, "version": value.version if value else None, "detail": "unchanged"}
        show(result, "unchanged", as_json=as_json)
        if time.monotonic() - started_at < _MIN_EDIT_S:
            print_message("if the editor is still open, it needs an option to wait, as in VISUAL='code --wait'")
    else:
        show(*describe_write(written, "stored"), as_json=as_json)


def _choose_editor() -> str:
    for variable in ("VISUAL", "EDITOR"):
        editor = os.environ.get(variable, "").strip()
        if editor:
            return editor

    if has_terminal():
        for editor in ("editor", "nano", "vi", "notepad"):
            if shutil.which(editor):
                return editor
    raise SettingsError("choose an editor with the variable EDITOR, as in `EDITOR=nano kvctl edit KEY`")


def _run_editor(editor: str, path: Path) -> None:
    """Run the editor in a shell, as Git does, so that it can have arguments."""
    # Some editors use Ctrl-C as a command. It must end neither the shell nor kvctl, which would kill the editor.
    is_windows = sys.platform == "win32"
    command = f'{editor} "{path}"' if is_windows else f"trap : INT; {editor} {shlex.quote(str(path))}"

    with signal_handler("SIGINT", lambda _: None):
        exit_code = subprocess.call(command, shell=True)  # noqa: S602 - the user has chosen this command
    if exit_code:
        raise SettingsError(f"the editor `{editor}` has failed with exit code {exit_code}, so nothing was written")


@contextmanager
def _draft_file(name: str, original: bytes) -> Iterator[Path]:
    """Yield a temporary file. Delete it afterwards, unless the block fails and the file has changes."""
    # Values can be secrets. A private folder also hides the editor's backup and swap files.
    with translate_write_errors(Path(name)):
        folder = Path(tempfile.mkdtemp(prefix="kvctl-edit-"))
        path = folder / name
        with open_output(path) as file:
            file.write(original)

    try:
        yield path
    except BaseException:  # also Ctrl-C; raised again
        with suppress(OSError):
            if path.read_bytes() == original:
                path.unlink()
                folder.rmdir()  # fails if an editor that has crashed left a swap file with the user's text
        if folder.exists():
            print_message(f"your text is kept in {path if path.exists() else folder}")
        raise
    shutil.rmtree(folder, ignore_errors=True)


def _read_draft(path: Path, original: bytes) -> bytes:
    """Return the edited text, without the byte order mark and the final newline that editors add by themselves."""
    try:
        text = path.read_bytes()
    except OSError as error:
        raise SettingsError(f"cannot read {path}: {error.strerror}") from None

    if not original.startswith(BOM_UTF8):
        text = text.removeprefix(BOM_UTF8)
    if original.endswith(b"\r"):
        return text.removesuffix(b"\n")
    return text if original.endswith(b"\n") else re.sub(rb"\r?\n\Z", b"", text)


def _save(connection: Connection, key: str, text: bytes, old: Value | None) -> Written:
    """Store the edited text, unless the key has changed since `old` was read. None means that the key was missing."""
    data = _from_text(text, old)
    try:
        with connection.open(unknown_outcome_hint=READ_FIRST_HINT) as client:
            if old is None:
                return client.put(key, data, media_type=JSON, if_absent=True, ack="stored")
            return client.put(
                key, data, media_type=old.media_type, expires_at=old.expires_at, if_match=old.version, ack="stored"
            )
    except ConditionFailedError as error:
        event = "has changed" if error.version else "has expired or was deleted"
        raise error.with_message(
            f"the key {key!r} {event} meanwhile, so nothing was written. Edit it again, and copy your changes in"
        ) from None


def _is_edited_as_json(value: Value | None) -> bool:
    return value is not None and value.is_json and not value.data.lstrip().startswith(b'"')


def _to_text(key: str, value: Value | None) -> bytes:
    """Return what the editor shows. Raise RequestError for a binary value, which an editor could damage."""
    if value is None:
        return b""
    # JSON other than a string is indented, unless it already has several lines.
    if _is_edited_as_json(value):
        return value.data if b"\n" in value.data.rstrip() else msgspec.json.format(value.data, indent=2)
    # A JSON string is shown without its quotes and escapes.
    if value.is_json:
        return value.json(str).encode()

    with suppress(UnicodeDecodeError):
        if "\0" not in value.text():
            return value.data
    raise RequestError(
        f"the value of {key!r} is binary ({value.media_type}). Use `kvctl get --output` and `kvctl put --file`"
    )


def _from_text(text: bytes, old: Value | None) -> bytes:
    """Return the value to store, in the form of the old value. Raise RequestError if the text is not valid."""
    try:
        string = text.decode()
    except UnicodeDecodeError:
        raise RequestError("the text is not valid UTF-8: choose that encoding in your editor") from None

    if old is None:
        return _to_new_value(text)
    if not old.is_json:
        _check_media_type(text, old)
        return text

    old_json = old.data.rstrip()
    line_end = old.data.removeprefix(old_json)
    if not _is_edited_as_json(old):
        return msgspec.json.encode(string) + line_end

    check_json(text)
    if b"\n" in old_json:
        return text

    # The JSON was indented only for the editor. An indent of -1 gives {"a":1}, and an indent of 0 gives {"a": 1}.
    was_compact = msgspec.json.format(old_json, indent=-1) == old_json.lstrip()
    return msgspec.json.format(text, indent=-1 if was_compact else 0) + line_end


def _to_new_value(text: bytes) -> bytes:
    """Return JSON as it is, and other text as a JSON string. Raise RequestError if the text is mistyped JSON."""
    try:
        check_json(text)
    except RequestError as error:
        begins_like_json = text.lstrip().startswith((b"{", b"[")) and not _SECTION_HEADER.match(text)
        if begins_like_json or looks_like_literal(text.decode()):
            raise error.with_message(
                f"{error}. To store it as text, use `kvctl put KEY - --text-value < FILE`"
            ) from None
        return msgspec.json.encode(text.decode())
    return text


def _check_media_type(text: bytes, old: Value) -> None:
    """Raise RequestError if the edited text no longer fits its media type. The node checks only application/json."""
    remedy = "use `kvctl put KEY --file FILE --media-type TYPE`"
    if _OTHER_CHARSET.search(old.media_type) and not text.isascii():
        raise RequestError(f"the text needs UTF-8, but the media type is {old.media_type}. Keep to ASCII, or {remedy}")

    essence = old.media_type.partition(";")[0].strip().lower()
    if essence.endswith("+json"):
        try:
            check_json(text.removeprefix(BOM_UTF8))
        except RequestError as error:
            raise error.with_message(f"{error}. To store it anyway, {remedy}") from None
