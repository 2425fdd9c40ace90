"""The options for certificates. All commands that use a node have them, so no command declares them itself."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from typer.main import get_command

from kvcore.errors import SettingsError
from kvcore.system.environment import CLIENT_CERT_VARIABLE, CLIENT_KEY_VARIABLE

if TYPE_CHECKING:
    from kvcore.client import TlsContext

__all__ = ("TLS_OPTIONS", "add_tls_options", "load_ssl_context")

_files: Final[dict[str | None, str | None]] = {}
"""The values for the command that runs, by the name of their parameter."""
_template: Final = typer.Typer(add_completion=False)


def _remember(param: typer.CallbackParam, file: str | None) -> None:
    _files[param.name] = file


def _file_option(text: str, variable: str | None = None) -> Any:
    return typer.Option(metavar="FILE", help=text, envvar=variable, callback=_remember, expose_value=False)


@_template.command()
def _declare_options(
    ca_file: Annotated[str | None, _file_option("The certificate of the node's CA. Default: SSL_CERT_FILE.")] = None,
    client_cert_file: Annotated[str | None, _file_option("A client certificate.", CLIENT_CERT_VARIABLE)] = None,
    client_key_file: Annotated[str | None, _file_option("Its private key.", CLIENT_KEY_VARIABLE)] = None,
) -> None:
    """Let Typer build the options. The constructor of its class for them differs between versions."""


TLS_OPTIONS: Final[list[Any]] = get_command(_template).params


def add_tls_options(command: Any) -> None:
    """Add the options after `--token-file`, to a command and to all commands below it."""
    for subcommand in getattr(command, "commands", {}).values():
        add_tls_options(subcommand)
    names = [param.name for param in command.params]
    if "token_file" in names:
        position = names.index("token_file") + 1
        command.params[position:position] = TLS_OPTIONS


def load_ssl_context(url: str) -> TlsContext | None:
    """Return the context that the options name, or None if there are none, or the URL has no TLS.

    Raises:
        SettingsError: a file cannot be used, or there is `--ca-file` for a URL without TLS.
    """
    from kvcore.client import TlsContext

    has_tls = url.lower().startswith("https:")
    if _files.get("ca_file") and not has_tls:  # the token would go out in clear text
        raise SettingsError("--ca-file needs a URL that begins with https://")
    if not (has_tls and any(_files.values())):
        return None
    return TlsContext(
        ca_file=_files["ca_file"], cert_file=_files["client_cert_file"], key_file=_files["client_key_file"]
    )
