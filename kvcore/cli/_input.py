"""Values from arguments, files and stdin. No more of a file is read than the node takes."""

from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final
lazy from mimetypes import MimeTypes

import typer
lazy import msgspec

from kvcore.cli._connection import Connection
from kvcore.cli._options import looks_like_literal
from kvcore.cli._output import print_message
from kvcore.cli.files import open_stdin
from kvcore.errors import KvcoreError, ValueTooLargeError
from kvcore.system.environment import NOT_UTF8
from kvcore.wire.decoding import json_decoder
lazy from kvcore.model import JSON
lazy from kvcore.wire.validation.strict_json import check_json

LARGEST_VALUE_BYTES: Final = 64 << 20
"""Our stores take no more. kvctl assumes this limit if a proxy hides the node's own."""
_USUAL_BYTES: Final = 1 << 20
"""Up to this size, a value is read without asking the node for its limit."""


def fetch_max_value_bytes(connection: Connection) -> int:
    """Return the size of the largest value that the node takes, as far as the node tells."""
    # If the node is unavailable or refuses the token, the command's own request reports that.
    with suppress(KvcoreError), connection.open() as client:
        limits = client.health().limits
        if limits:
            return limits.max_value_bytes
    return LARGEST_VALUE_BYTES


def read_file(name: str, connection: Connection) -> bytes:
    """Return the bytes of the file of `--file`, or of stdin if `name` is "-".

    Raises:
        ValueTooLargeError: the file is larger than the node's limit for a value.
    """
    try:
        if name == "-":
            return _read_within_limit(open_stdin(), "stdin", connection)
        with Path(name).open("rb") as file:
            return _read_within_limit(file, name, connection)
    except OSError as error:
        raise typer.BadParameter(f"cannot read {name}: {error.strerror}", param_hint="--file") from None


def read_argument(argument: str, connection: Connection, *, param_hint: str) -> str:
    """Return an argument, or the text on stdin if the argument is "-"."""
    try:
        return read_file("-", connection).decode("utf-8-sig") if argument == "-" else argument
    except UnicodeDecodeError:
        raise typer.BadParameter(NOT_UTF8, param_hint=param_hint) from None


def _read_within_limit(file: IO[bytes], name: str, connection: Connection) -> bytes:
    data = file.read(_USUAL_BYTES + 1)
    if len(data) <= _USUAL_BYTES:
        return data

    limit = fetch_max_value_bytes(connection)
    data += file.read(max(0, limit + 1 - len(data)))
    if len(data) > limit:
        raise ValueTooLargeError(
            f"{name} is too large: a value may have at most {limit} bytes (limits.max_value_bytes)", limit_bytes=limit
        )
    return data


def parse_value(argument: str, connection: Connection, *, json_value: bool) -> Any:
    """Return the value to store: a string, or JSON as it was written."""
    text = read_argument(argument, connection, param_hint="VALUE")
    if not json_value:
        return text

    try:
        json_decoder().decode(text)
        return msgspec.Raw(text.encode())
    except (msgspec.DecodeError, RecursionError) as error:
        advice = "Write true, false or null" if looks_like_literal(text) else "If it is text, leave out --json-value"
        message = f"{error}. {advice}"
        raise typer.BadParameter(message, param_hint="VALUE") from None


def refuse_json_literal(text: str) -> None:
    """Refuse true, false and null in any case, because a program that reads the string "false" takes it for true."""
    word = text.strip()
    if word.lower() in ("true", "false", "null"):
        raise typer.BadParameter(
            f'to store the JSON value, write `{word.lower()} --json-value`. To store the string "{word}", which'
            " programs take for true, add --text-value",
            param_hint="VALUE",
        )


def hint_at_json_value(text: str) -> None:
    """Print a hint if text looks like JSON."""
    with suppress(msgspec.DecodeError, RecursionError):
        json_decoder().decode(text.encode())
        print_message("the value was stored as a string. To store a number or other JSON, add --json-value")
        return

    if looks_like_literal(text):
        print_message(
            "the value was stored as a string. To store JSON, write true, false or null, and add --json-value"
        )
    elif text.startswith(("{", "[")) and text.endswith(("}", "]")):
        print_message("the value was stored as a string. To store JSON, correct its syntax, and add --json-value")


def guess_media_type(file: str, data: bytes) -> str | None:
    """Return the media type that the extension of a file stands for, or None."""
    # A new instance has only Python's own table, so the result does not depend on the files of this machine.
    _, standard_types = MimeTypes().types_map
    media_type = standard_types.get(Path(file).suffix.lower())

    if media_type == JSON:
        try:
            check_json(data)
        except KvcoreError as error:
            message = f"{error}. To store the file as it is, add --media-type application/octet-stream"
            raise typer.BadParameter(message, param_hint="--file") from None
    return media_type
