"""The connection to a node: its URL, the token, and errors that say what to do."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final
from urllib.parse import urlsplit

import typer

from kvcore.cli._tls import load_ssl_context
from kvcore.errors import (
    AccessError,
    KvcoreError,
    RateLimitedError,
    SettingsError,
    UnauthenticatedError,
    UnsupportedError,
    WrongTypeError,
)
from kvcore.system.environment import LOCAL_URL, TOKEN_VARIABLE, URL_VARIABLE, decode_text

if TYPE_CHECKING:
    from kvcore.client import Client, Retries

__all__ = (
    "READ_FIRST_HINT",
    "RETRY_HINT",
    "TokenFile",
    "Url",
    "complete_urls",
    "format_error",
    "open_client",
    "read_token",
)

_ADDRESS: Final = re.compile(r"(?P<host>\[[^\]]+\]|[^:/]*)(?::(?P<port>[0-9]+))?(?P<path>/.*)?")


def complete_url(text: str) -> str:
    """Return the URL for an address without a scheme, such as `host:9000`, `host` or `:9000`.

    Return other text unchanged.

    The default host and port are those of `kvctl serve`. The scheme is https for port 443, and http otherwise.
    """
    match = _ADDRESS.fullmatch(f":{text}" if text.isdigit() else text)
    if match is None or not (match["host"] or match["port"]):
        return text
    local = urlsplit(LOCAL_URL)
    scheme = "https" if match["port"] == "443" else "http"
    return f"{scheme}://{match['host'] or local.hostname}:{match['port'] or local.port}{match['path'] or ''}"


def complete_urls(texts: list[str] | None) -> list[str]:
    """Return `complete_url` of each value of a repeated option."""
    return [complete_url(text) for text in texts or ()]


Url = Annotated[
    str, typer.Option("--url", envvar=URL_VARIABLE, callback=complete_url, help="The URL or HOST:PORT of the node.")
]
TokenFile = Annotated[
    Path | None,
    typer.Option(
        "--token-file",
        metavar="FILE",
        help=f"A file that contains the token for the node. Default: the token in {TOKEN_VARIABLE}, if it is set.",
    ),
]

RETRY_HINT: Final = "it is safe to send it again"
READ_FIRST_HINT: Final = "read the key before you write again, because a repeat can have another result"
"""What to do if a conditional write without an idempotency key has an unknown outcome."""


@contextmanager
def open_client(
    url: str,
    token_file: Path | None,
    *,
    unknown_outcome_hint: str | Callable[[], str] = RETRY_HINT,
    retries: Retries | None = None,
) -> Iterator[Client]:
    """Yield a client of the node. Errors in the context get a hint, for `unknown_outcome_hint` see `format_error`.

    A function returns that hint after the error, for a command that chooses its request in the context.
    """
    from kvcore.client import Client

    token = read_token(token_file)
    with Client(url, token=token, retries=retries, ssl_context=load_ssl_context(url)) as client:
        try:
            yield client
        except KvcoreError as error:
            hint = unknown_outcome_hint if isinstance(unknown_outcome_hint, str) else unknown_outcome_hint()
            text = format_error(error, unknown_outcome_hint=hint)
            if isinstance(error, UnauthenticatedError) and token is not None:
                text = f"the node does not accept the token from {token_file or TOKEN_VARIABLE}: it is wrong, expired or revoked"
            raise error.with_message(text) from error.__cause__


def format_error(error: KvcoreError, *, unknown_outcome_hint: str = RETRY_HINT) -> str:
    """Return an error with what the user can do.

    `unknown_outcome_hint` says that for a write whose outcome is unknown.
    """
    # The client's message for a 401 names its own argument, which kvctl does not have.
    text = "the node requires a valid token" if isinstance(error, UnauthenticatedError) else str(error)
    if error.outcome == "unknown":
        text += f". The write may have been applied; {unknown_outcome_hint}"
    if text.startswith("no node responds"):
        return f"{text}. Start a node with `kvctl serve`, or set --url or {URL_VARIABLE}"
    if isinstance(error, AccessError):
        return f"{text}. Set a token with {TOKEN_VARIABLE} or --token-file"
    if isinstance(error, RateLimitedError):
        return f"{text}. Wait, or use `kvctl batch` to send many operations in one request"
    if isinstance(error, UnsupportedError):
        return f"{text}. `kvctl plugins` lists what each backend supports"
    if isinstance(error, WrongTypeError):
        return f"{text}. `kvctl put` stores text: add --json-value to store a number or an object"
    return text


def read_token(file: Path | None) -> str | None:
    """Return the token. It is never an argument, because all users of the machine can see these.

    Raises:
        SettingsError: the file cannot be read, or does not contain text.
    """
    if file is None:
        return os.environ.get(TOKEN_VARIABLE) or None
    try:
        content = _read_pipe(file) if file.is_fifo() else file.read_bytes()
        return decode_text(content).encode("ascii").decode().strip()
    except OSError as error:
        raise SettingsError(f"cannot read the token file {file}: {error.strerror}") from None
    except UnicodeError:
        raise SettingsError(f"the token file {file} must contain a token and nothing else") from None


_read_pipe: Final = cache(Path.read_bytes)  # a command may open two clients, but a pipe can be read only once
