"""The `token` commands: create, list and revoke tokens."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, get_args

import typer

from kvcore.cli._options import parse_duration
from kvcore.cli._output import AsJson, format_table, print_message, show
from kvcore.cli.settings import ConfigFile, Overrides, Profile, load_settings
from kvcore.errors import SettingsError
from kvcore.wire.decoding import convert

if TYPE_CHECKING:
    from kvcore.config.settings import Token

__all__ = ("app",)

TokensFile = Annotated[
    Path | None, typer.Option("--file", metavar="FILE", help="The token file. Default: the setting auth.file.")
]

app = typer.Typer(
    name="token", help="Create, list and revoke the tokens of clients.", no_args_is_help=True, rich_markup_mode=None
)


@app.command()
def create(
    name: Annotated[str, typer.Argument(help="Who uses the token: up to 100 of A-Z a-z 0-9 . _ @ -")],
    scopes: Annotated[list[str], typer.Option("--scope", help="read, write or admin. Can be repeated.")],
    prefixes: Annotated[
        list[str] | None,
        typer.Option("--prefix", help="Allow only keys that begin with this text. Can be repeated. Default: all keys."),
    ] = None,
    expires: Annotated[
        str | None,
        typer.Option(help="When the token expires: 90d, 12h, 30m, 45s, or a time such as 2030-01-31T00:00:00Z."),
    ] = None,
    file: TokensFile = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Create a token and print it. It cannot be shown again, because only its hash is stored.

    The hash is added to the token file. Nodes accept the token within a second. Without a token file, the entry for the
    configuration file is printed on stderr.

    \b
    TOKEN=$(kvctl token create reports --scope read --prefix reports/ --expires 90d --file tokens.toml)
    kvctl token create backup --scope read --scope write --scope admin
    """
    if "" in (prefixes or ()):  # such as a shell variable that is not set
        raise typer.BadParameter("it is empty; leave the option out to allow all keys", param_hint="--prefix")

    # This comes before the imports, because it says what to install if the server is missing.
    path, configured = _load_token_sources(file, profile, config, overrides)

    import tomlkit

    from kvcore.node.auth.tokens import check_unique, hash_token
    from kvcore.wire.tokens import new_token

    secret = new_token()
    entry: dict[str, Any] = {"name": name, "sha256": hash_token(secret).hex(), "scopes": scopes}
    entry["prefixes"] = prefixes or [""]
    if expires is not None:
        entry["expires"] = _parse_expiry(expires)
    token = _parse_token(entry)

    if path is None:
        check_unique((*configured, token))
    else:
        with _edit_token_file(path) as (document, tokens):
            check_unique((*configured, *tokens, token))
            toml_entry = tomlkit.item(entry)
            toml_entry.trivia.indent = "\n"
            document.setdefault("tokens", tomlkit.aot()).append(toml_entry)

    entry_toml = tomlkit.dumps({"auth": {"tokens": [entry]}} if path is None else {"tokens": [entry]})
    result = {"name": name, "token": secret, "file": None if path is None else str(path), "entry": entry_toml}
    show(result, secret, as_json=as_json)

    if path is None:
        print_message(f"add this to the configuration file, and restart the nodes:\n\n{entry_toml}")
    else:
        print_message(f"added {name} to {path}. The token cannot be shown again")


@app.command("list")
def list_tokens(
    file: TokensFile = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """List the tokens and what they allow."""
    path, configured = _load_token_sources(file, profile, config, overrides)
    sources = [(token, "the configuration") for token in configured]
    sources += [(token, str(path)) for token in (_read_tokens(path) if path else ())]

    rows = [("NAME", "SCOPES", "PREFIXES", "EXPIRES", "SOURCE")]
    result = []
    for token, source in sources:
        is_expired = token.expires is not None and token.expires <= datetime.now(UTC)
        members = {"name": token.name, "scopes": token.scopes, "prefixes": token.prefixes, "expires": token.expires}
        result.append(members | {"expired": is_expired, "source": source})

        prefixes = "all keys" if "" in token.prefixes else ", ".join(map(repr, token.prefixes))
        expires = token.expires.isoformat() if token.expires else "never"
        if is_expired:
            expires += " (expired)"
        rows.append((token.name, ", ".join(token.scopes), prefixes, expires, source))

    show(result, format_table(rows), as_json=as_json)
    if path is None and not result:
        print_message("the configuration has no tokens and no token file. Choose one with --file, or set auth.file")


@app.command()
def revoke(
    name: Annotated[str, typer.Argument(help="The name of the token.")],
    file: TokensFile = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Revoke a token: remove it from the token file. Nodes refuse it within a second."""
    path, configured = _load_token_sources(file, profile, config, overrides)
    if any(token.name == name for token in configured):
        raise SettingsError(f"the token {name!r} is in the configuration file. Remove it there, and restart the nodes")
    if path is None:
        raise SettingsError("there is no token file. Choose one with --file, or set auth.file")

    with _edit_token_file(path) as (document, tokens):
        names = [token.name for token in tokens]
        if name not in names:
            raise SettingsError(f"{path} has no token {name!r}. `kvctl token list` shows all tokens")
        _remove_token(document, names.index(name))

    show({"name": name, "file": str(path), "remaining": len(names) - 1}, f"revoked {name}", as_json=as_json)


def _load_token_sources(
    file: Path | None, profile: str | None, config: Path | None, overrides: list[str] | None
) -> tuple[Path | None, tuple[Token, ...]]:
    """Return the token file, and the tokens in the configuration. With --file, the configuration is not read."""
    from kvcore.config.settings import AUTH_TOKENS
    from kvcore.system.extras import require_server

    if file is not None:
        require_server()
        return file, ()

    resolved, _ = load_settings(profile, config, overrides)
    auth = resolved.settings.auth
    if auth.mode not in (None, AUTH_TOKENS):
        print_message(f"nodes with this configuration do not use these tokens, because auth.mode is {auth.mode!r}")
    return None if auth.file is None else Path(auth.file), auth.tokens


def _parse_token(entry: dict[str, Any]) -> Token:
    import msgspec

    from kvcore.backends.authenticator import Scope
    from kvcore.config.settings import Token
    from kvcore.system.secret import as_secret

    for scope in entry["scopes"]:
        if scope not in get_args(Scope):
            message = f"{scope!r} is not a scope: use {', '.join(get_args(Scope))}"
            raise typer.BadParameter(message, param_hint="--scope")

    try:
        return convert(entry, Token, dec_hook=as_secret)
    except msgspec.ValidationError as error:
        raise typer.BadParameter(str(error)) from None


def _parse_expiry(text: str) -> datetime:
    seconds = None if text.isdecimal() else parse_duration(text)  # 20300131 is a date
    now = datetime.now(UTC).replace(microsecond=0)
    try:
        time = now + timedelta(seconds=seconds) if seconds else datetime.fromisoformat(text).astimezone(UTC)
    except (ValueError, OverflowError):
        message = f"{text!r} is not a time, such as 90d or 2030-01-31T00:00:00Z"
        raise typer.BadParameter(message, param_hint="--expires") from None

    if time <= now:
        raise typer.BadParameter(f"{text!r} is in the past", param_hint="--expires")
    return time


# --- the token file ---------------------------------------------------------------------------------------------------


def _read_tokens(path: Path) -> tuple[Token, ...]:
    from kvcore.node.auth.tokens import parse_tokens

    try:
        return parse_tokens(path.read_bytes(), str(path))
    except OSError as error:
        raise SettingsError(f"cannot read the token file {path}: {error.strerror}") from None


@contextmanager
def _edit_token_file(path: Path) -> Iterator[tuple[Any, tuple[Token, ...]]]:
    """Yield the token file as a tomlkit document, which keeps comments, and the tokens in it. Then save the document.

    Other processes that want to change the file wait.
    """
    import fcntl
    import os

    import tomlkit

    from kvcore.cli.files import is_stream, replace_file, translate_write_errors
    from kvcore.system.environment import decode_text

    if is_stream(path):
        raise SettingsError(f"cannot change {path}: the token file must be a regular file")

    path = path.resolve()  # so that all links to the file lock the same folder
    with translate_write_errors(path):
        folder = os.open(path.parent, os.O_RDONLY)

    try:
        # Lock the folder, because the file may not exist yet, and saving replaces it with a new file.
        fcntl.flock(folder, fcntl.LOCK_EX)
        tokens = _read_tokens(path) if path.exists() else ()
        document = tomlkit.parse(decode_text(path.read_bytes()) if path.exists() else "")
        yield document, tokens
        replace_file(path, tomlkit.dumps(document).lstrip().encode())
    finally:
        os.close(folder)


def _remove_token(document: Any, index: int) -> None:
    """Remove a token. The comments after it are kept, because they describe the next token."""
    tokens = document["tokens"]

    # The body of a table has pairs of a key and an item. Comments and blank lines have no key.
    pairs_from_end = takewhile(lambda pair: pair[0] is None, reversed(tokens[index].value.body))
    trailing_comments = [item for _, item in pairs_from_end]
    trailing_comments.reverse()

    del tokens[index]
    # tomlkit has removed the comments with the token. Put them before the next token, or at the end of the file.
    if index < len(tokens):
        next_token = tokens[index]
        next_token.trivia.indent = "".join(item.as_string() for item in trailing_comments) + next_token.trivia.indent
    else:
        for item in trailing_comments:
            document.add(item)
