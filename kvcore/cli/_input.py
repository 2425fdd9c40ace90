"""Reading a value from a file or stdin, without reading more than the node takes."""

from contextlib import suppress
from pathlib import Path
from typing import IO, Final

from kvcore.cli._connection import Connection
from kvcore.cli.files import open_stdin
from kvcore.errors import KvcoreError, ValueTooLargeError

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


def read_value(name: str, connection: Connection) -> bytes:
    """Return the bytes of a file, or of stdin if `name` is "-".

    Raises:
        OSError: the file cannot be read.
        ValueTooLargeError: the file is larger than the node's limit for a value.
    """
    if name == "-":
        return _read_within_limit(open_stdin(), "stdin", connection)
    with Path(name).open("rb") as file:
        return _read_within_limit(file, name, connection)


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
