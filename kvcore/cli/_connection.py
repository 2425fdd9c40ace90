"""The connection to a node: its options, and errors that say what to do."""

import inspect
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, wraps
from pathlib import Path
from typing import Annotated, Any, Final, get_type_hints

import typer

from kvcore.errors import (
    AccessError,
    KvcoreError,
    RateLimitedError,
    SettingsError,
    UnauthenticatedError,
    UnsupportedError,
    WrongTypeError,
)
from kvcore.system.environment import (
    CLIENT_CERT_VARIABLE,
    CLIENT_KEY_VARIABLE,
    LOCAL_URL,
    TOKEN_VARIABLE,
    URL_VARIABLE,
    complete_url,
    decode_text,
    read_small_file,
)
from kvcore.system.signatures import get_signature
lazy from kvcore.client import Client, Retries, TlsContext

RETRY_HINT: Final = "it is safe to send it again"
READ_FIRST_HINT: Final = "read the key before you write again, because a repeat can have another result"
"""What to do if a conditional write without an idempotency key has an unknown outcome."""
TOKEN_PATTERN: Final = re.compile(r"kvc_[\w-]{30}|eyJ[\w-]+\.eyJ")
"""Finds a token of kvcore, or a JSON Web Token."""
_TOKEN_SLIPS: Final = {
    "the comment": r"(^|\s)#",
    "the word Bearer, and anything before it": r"(?i)\bbearer\s",
    "the name of the variable, and the = after it": r"^(export\s+)?\w*TOKEN\s*=",
    "the quotes": r"""^["'].*["']$""",
}


def _file_option(text: str, variable: str | None = None) -> Any:
    return typer.Option(metavar="FILE", help=text, envvar=variable)


@dataclass(frozen=True, kw_only=True)
class Connection:
    """How to reach a node. Each field is an option of the commands that have the decorator `connected`."""

    url: Annotated[
        str, typer.Option("--url", envvar=URL_VARIABLE, callback=complete_url, help="The URL or HOST:PORT of the node.")
    ] = LOCAL_URL
    # No option takes the token itself, because every user of the machine can see the arguments of a process.
    token_file: Annotated[
        Path | None, _file_option(f"A file with the token. Default: the token in {TOKEN_VARIABLE}.")
    ] = None
    ca_file: Annotated[str | None, _file_option("The certificate of the node's CA. Default: SSL_CERT_FILE.")] = None
    client_cert_file: Annotated[str | None, _file_option("A client certificate.", CLIENT_CERT_VARIABLE)] = None
    client_key_file: Annotated[str | None, _file_option("Its private key.", CLIENT_KEY_VARIABLE)] = None

    @contextmanager
    def open(self, *, unknown_outcome_hint: str = RETRY_HINT, retries: Retries | None = None) -> Iterator[Client]:
        """Yield a client of the node, and add advice to the errors that leave the context.

        `unknown_outcome_hint` is the advice for a write that may have been applied.
        """
        with Client(self.url, token=self.token, retries=retries, ssl_context=self.load_tls(self.url)) as client:
            try:
                yield client
            except KvcoreError as error:
                text = format_error(error, unknown_outcome_hint=unknown_outcome_hint)
                if isinstance(error, UnauthenticatedError) and self.token is not None:
                    source = self.token_file or TOKEN_VARIABLE
                    text = f"the node does not accept the token from {source}: it is wrong, expired or revoked"
                raise error.with_message(text) from error.__cause__

    @cached_property  # a command may open two clients, but a pipe can be read only once
    def token(self) -> str | None:
        """The token. Raises SettingsError if its file cannot be read, or has other content."""
        if self.token_file is None:
            return os.environ.get(TOKEN_VARIABLE) or None

        try:
            text = decode_text(read_small_file(self.token_file))
        except OSError as error:
            if TOKEN_PATTERN.search(str(self.token_file)):
                raise SettingsError(
                    f"--token-file needs the path of a file, not the token itself. Or put the token in {TOKEN_VARIABLE}"
                ) from None
            raise SettingsError(f"cannot read the token file {self.token_file}: {error.strerror}") from None
        except UnicodeError as error:
            raise SettingsError(f"the token file {self.token_file}, {error}") from None

        if "[[tokens]]" in text:
            raise SettingsError(
                f"{self.token_file} has the hashes of a node's tokens, but --token-file needs your own token."
                " To manage the tokens in this file, use `kvctl token` with --file"
            )

        words = text.split()
        if not words:
            raise SettingsError(f"the token file {self.token_file} is empty")

        slip = next((name for name, pattern in _TOKEN_SLIPS.items() if re.search(pattern, text.strip())), None)
        if slip or len(words) > 1 or not words[0].isascii():
            advice = f": remove {slip}" if slip else ""
            raise SettingsError(f"the token file {self.token_file} must contain a token and nothing else{advice}")
        return words[0]

    def load_tls(self, url: str) -> TlsContext | None:
        """Return the certificates for a URL, or None if the URL has no TLS or no option names a certificate.

        Raises:
            SettingsError: a file cannot be used, or there is `--ca-file` for a URL without TLS.
        """
        if url.lower().startswith("https:"):
            return self._tls
        if self.ca_file:  # the user expects TLS, but the token would go out in clear text
            raise SettingsError("--ca-file needs a URL that begins with https://")
        return None

    @cached_property
    def _tls(self) -> TlsContext | None:
        if not (self.ca_file or self.client_cert_file or self.client_key_file):
            return None
        return TlsContext(ca_file=self.ca_file, cert_file=self.client_cert_file, key_file=self.client_key_file)


_OPTIONS: Final = inspect.signature(Connection, eval_str=True).parameters


class _LateSignature(inspect.Signature):
    """A signature whose annotations are evaluated when Typer builds the command, because they may name a later class.

    Typer 0.29 does not evaluate the strings in a `__signature__`, and would ignore the options in them.
    """

    function: Callable[..., None]

    @property
    def parameters(self) -> Any:
        parameters = dict(super().parameters)
        for name, parameter in parameters.items():
            if isinstance(parameter.annotation, str):
                types = get_type_hints(self.function, include_extras=True)
                parameters[name] = parameter.replace(annotation=types[name])
        return parameters


def connected(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options of `Connection`. The command gets their values as its parameter `connection`.

    If the command has its own parameter with the name of such an option, that parameter replaces the option.
    """
    own = dict(get_signature(command, eval_str=True).parameters)
    connection_parameter = own.pop("connection", None)
    if connection_parameter is None:
        raise TypeError(f"the command {command.__name__} has @connected, so it needs a parameter named `connection`")
    added = {name: option for name, option in _OPTIONS.items() if name not in own}

    @wraps(command)
    def run(**values: Any) -> None:
        connection = Connection(**{name: values.pop(name) for name in added})
        command(connection=connection, **values)

    # Typer builds the options from the signature and the annotations.
    parameters = own | added
    signature = _LateSignature(list(parameters.values()))
    signature.function = run
    vars(run)["__signature__"] = signature
    run.__annotations__ = {name: parameter.annotation for name, parameter in parameters.items()}
    return run


def long_retries() -> Retries:
    """Return the retry policy for transfers: wait up to two minutes for a node that is down or overloaded."""
    return Retries(tries=10_000, deadline_s=120.0, max_delay_s=1.0)


def slow_retries() -> Retries:
    """Return the retry policy for slow administration: outlast NGINX's wait for a node that hangs, and try another."""
    return Retries(deadline_s=120.0)


def format_error(error: KvcoreError, *, unknown_outcome_hint: str = RETRY_HINT) -> str:
    """Return the message of an error with advice. `unknown_outcome_hint` is for a write that may have been applied."""
    # The client's message for a 401 names its own argument, which kvctl does not have.
    text = "the node requires a valid token" if isinstance(error, UnauthenticatedError) else str(error)
    if error.outcome == "unknown":
        full_stop = "" if text.endswith("?") else "."
        text += f"{full_stop} The write may have been applied; {unknown_outcome_hint}"

    if text.startswith("no node responds"):
        return f"{text}. Start a node with `kvctl serve`, or set --url or {URL_VARIABLE}"
    if isinstance(error, AccessError):
        return f"{text}. Choose the token with {TOKEN_VARIABLE} or --token-file"
    if isinstance(error, RateLimitedError):
        return f"{text}. Wait, or use `kvctl batch` to send many operations in one request"
    # The routes for tokens name their own remedy, and so does an error that names a command.
    if isinstance(error, UnsupportedError) and "token" not in text and "`kvctl " not in text:
        return f"{text}. `kvctl plugins` lists what each backend supports"
    if isinstance(error, WrongTypeError):
        return f"{text}. `kvctl put` stores text: add --json-value to store a number or an object"
    return text
