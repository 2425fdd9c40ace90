"""The `token` commands: create, list and revoke tokens, through a node or in the token file."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Any, Final, get_args
lazy import fcntl

import typer
lazy import msgspec
lazy import tomlkit
lazy from msgspec.structs import asdict

from kvcore.cli._connection import Connection, connected
from kvcore.cli._options import Yes, confirm, parse_duration, prefix_flag
from kvcore.cli._output import AsJson, ExitCode, format_table, print_message, show
from kvcore.cli.settings import ConfigFile, Overrides, Profile, load_settings
from kvcore.errors import PluginError, SettingsError
from kvcore.system.environment import URL_VARIABLE, complete_url, decode_text, read_small_file
lazy from kvcore.backends.authenticator import Scope
lazy from kvcore.cli.files import is_stream, replace_file, translate_write_errors
lazy from kvcore.config.settings import AUTH_TOKENS, Token
lazy from kvcore.node.auth.tokens import check_unique, hash_token, parse_tokens
lazy from kvcore.system.extras import require_server
lazy from kvcore.system.secret import as_secret
lazy from kvcore.wire.tokens import check_name_is_no_secret, new_token

TokensFile = Annotated[
    Path | None, typer.Option("--file", metavar="FILE", help="The token file. Default: the setting auth.file.")
]
NodeUrl = Annotated[
    str | None,
    typer.Option(
        "--url",
        help=f"Use the store, through the node with this URL or HOST:PORT. Default without a token file: {URL_VARIABLE}.",
    ),
]

_COLUMNS: Final[tuple[str, ...]] = ("NAME", "SCOPES", "PREFIXES", "EXPIRES", "SOURCE")

app = typer.Typer(
    name="token", help="Create, list and revoke the tokens of clients.", no_args_is_help=True, rich_markup_mode=None
)


@app.command()
@connected
def create(
    connection: Connection,
    name: Annotated[str, typer.Argument(help="Who uses the token: up to 100 of A-Z a-z 0-9 . _ @ -")],
    scopes: Annotated[list[str], typer.Option("--scope", help="read, write or admin. Can be repeated.")],
    prefixes: Annotated[
        list[str] | None, prefix_flag("Allow only keys that begin with this text. Can be repeated. Default: all keys.")
    ] = None,
    expires: Annotated[
        str | None,
        typer.Option(help="When the token expires: 90d, 12h, 30m, 45s, or a time such as 2030-01-31T00:00:00Z."),
    ] = None,
    url: NodeUrl = None,
    file: TokensFile = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Create a token and print it. It cannot be shown again, because only its hash is stored.

    With --url, the hash goes to the store, and all nodes accept the token within 2 seconds. Your own token needs the
    scope admin and every scope that it grants. Otherwise the hash is added to the token file, which nodes read within a
    second. If there is neither, the entry for the configuration file is printed on stderr.

    \b
    kvctl token create operator --scope read --scope write --scope admin --file tokens.toml
    TOKEN=$(kvctl token create reports --scope read --prefix reports/ --expires 90d --url localhost:8000)
    """
    if "" in (prefixes or ()):  # such as a shell variable that is not set
        raise typer.BadParameter("it is empty; leave the option out to allow all keys", param_hint="--prefix")

    _check_name(name)
    _check_scopes(scopes)
    _warn_of_patterns(prefixes or ())

    entry: dict[str, Any] = {"name": name, "scopes": scopes, "prefixes": prefixes or [""]}
    if expires is not None:
        entry["expires"] = _parse_expiry(expires)

    url = _choose_node(url, file, profile, config, overrides)
    if url is None:
        path, configured = _load_token_sources(connection, file, profile, config, overrides)
        _create_in_file(path, configured, entry, as_json=as_json)
        if file is None and os.environ.get(URL_VARIABLE):
            print_message(f'the store does not have this token. To create one there, add --url "${URL_VARIABLE}"')
    else:
        _create_in_store(replace(connection, url=url), entry, as_json=as_json)


def _create_in_store(connection: Connection, entry: dict[str, Any], *, as_json: bool) -> None:
    name = entry["name"]
    with connection.open(unknown_outcome_hint=f"revoke {name}, and create it again") as client:
        created = client.admin.create_token(
            name, scopes=entry["scopes"], prefixes=entry["prefixes"], expires_at=entry.get("expires")
        )

    show({"name": name, "token": created.token}, created.token, as_json=as_json)
    print_message(f"added {name} to the store. The token cannot be shown again")


def _create_in_file(path: Path | None, configured: tuple[Token, ...], entry: dict[str, Any], *, as_json: bool) -> None:
    secret = new_token()
    name = entry["name"]
    entry = {"name": name, "sha256": hash_token(secret).hex(), **entry}
    token = _parse_token(entry)

    if path is None:
        check_unique((*configured, token))
    else:
        with _edit_token_file(path, configured) as (document, tokens):
            if not tokens:  # this also replaces the `tokens = []` that the last revocation leaves
                document["tokens"] = tomlkit.aot()
            document["tokens"].append(entry)
            if isinstance(document["tokens"], tomlkit.items.AoT):  # otherwise it is an inline array
                document["tokens"][-1].trivia.indent = "\n"

    entry_toml = tomlkit.dumps({"auth": {"tokens": [entry]}} if path is None else {"tokens": [entry]})
    result = {"name": name, "token": secret, "file": None if path is None else str(path), "entry": entry_toml}
    show(result, secret, as_json=as_json)

    if path is None:
        print_message("add this to the configuration file, and restart the nodes:", "", *entry_toml.split("\n"))
    else:
        print_message(f"added {name} to {path}. The token cannot be shown again")


@app.command("list")
@connected
def list_tokens(
    connection: Connection,
    url: NodeUrl = None,
    file: TokensFile = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """List the tokens and what they allow. Only a node (--url) can list the tokens in the store."""
    url = _choose_node(url, file, profile, config, overrides)
    if url is not None:
        _list_through_node(replace(connection, url=url), as_json=as_json)
        return

    path, configured = _load_token_sources(connection, file, profile, config, overrides)
    sources = [(token, "the configuration") for token in configured]
    sources += [(token, str(path)) for token in (_read_tokens(path) if path else ())]

    rows = [_COLUMNS]
    result = []
    for token, source in sources:
        is_expired = token.expires is not None and token.expires <= datetime.now(UTC)
        members = {"name": token.name, "scopes": token.scopes, "prefixes": token.prefixes, "expires": token.expires}
        result.append(members | {"expired": is_expired, "source": source})
        grant = _format_grant(token.scopes, token.prefixes, token.expires, is_expired=is_expired)
        rows.append((token.name, *grant, source))

    show(result, format_table(rows), as_json=as_json)
    if path is None and not result:
        print_message(
            "the configuration has no tokens and no token file. Choose a file with --file, or a node with --url"
        )
    elif file is None and os.environ.get(URL_VARIABLE):
        print_message(f'this list leaves out the tokens in the store. To see them, add --url "${URL_VARIABLE}"')


def _list_through_node(connection: Connection, *, as_json: bool) -> None:
    with connection.open() as client:
        tokens = client.admin.tokens()

    rows = [(*_COLUMNS, "CREATED BY")]
    for token in tokens.data:
        grant = _format_grant(token.scopes, token.prefixes, token.expires_at, is_expired=token.expired)
        source = "store (ignored, because the name is used twice)" if token.shadowed else token.source
        rows.append((token.name, *grant, source, token.created_by or "-"))

    result = [asdict(token) for token in tokens.data]
    for members in result:
        members["expires"] = members.pop("expires_at")  # as in the list of a token file

    show(result, format_table(rows), as_json=as_json)
    if tokens.detail:
        print_message(f"the list may be incomplete: {tokens.detail}")
        raise typer.Exit(ExitCode.FAILED)


def _format_grant(
    scopes: Sequence[str], prefixes: Sequence[str], expires_at: datetime | None, *, is_expired: bool
) -> tuple[str, str, str]:
    keys = "all keys" if "" in prefixes else ", ".join(map(repr, prefixes))
    expiry = expires_at.isoformat() if expires_at else "never"
    return ", ".join(scopes), keys, f"{expiry} (expired)" if is_expired else expiry


@app.command()
@connected
def revoke(
    connection: Connection,
    name: Annotated[str, typer.Argument(help="The name of the token.")],
    url: NodeUrl = None,
    file: TokensFile = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Revoke a token: remove it from the store (--url) or the token file. Nodes refuse it within 2 seconds."""
    _check_name(name)
    url = _choose_node(url, file, profile, config, overrides)
    if url is not None:
        _revoke_in_store(replace(connection, url=url), name, as_json=as_json)
        return

    path, configured = _load_token_sources(connection, file, profile, config, overrides)
    if any(token.name == name for token in configured):
        raise SettingsError(f"the token {name!r} is in the configuration file. Remove it there, and restart the nodes")
    if path is None:
        raise SettingsError("there is no token file. Choose a file with --file, or a node with --url")

    with _edit_token_file(path, configured) as (document, tokens):
        indexes = [index for index, token in enumerate(tokens) if token.name == name]
        if not indexes:
            raise SettingsError(f"{path} has no token {name!r}. If the token is in the store, name a node with --url")
        for index in reversed(indexes):
            _remove_token(document, index)

    remaining = len(tokens) - len(indexes)
    show({"name": name, "file": str(path), "remaining": remaining}, f"revoked {name}", as_json=as_json)
    print_message(f"removed {name} from {path} only. If the store has a token with this name, revoke it with --url")
    if not remaining and not configured:
        print_message("the file has no tokens now. A node does not start without any token, so create one first")


def _revoke_in_store(connection: Connection, name: str, *, as_json: bool) -> None:
    with connection.open() as client:
        revoked = client.admin.revoke_token(name)

    show({"name": name}, f"revoked {name}", as_json=as_json)
    if revoked is not None and revoked.shadowed:
        print_message(f"the node's token file or configuration has another token {name}, which still works")


@app.command()
@connected
def reset(connection: Connection, yes: Yes = False, as_json: AsJson = False) -> None:
    """Remove all tokens from the store if they are damaged. The tokens of the token file stay.

    Use this if `kvctl health` reports damaged tokens. The node refuses to reset tokens that it can read.
    """
    confirm(f"Remove all stored tokens at {connection.url}? Their clients will need new tokens.", yes=yes)
    with connection.open() as client:
        client.admin.reset_tokens()

    show({"reset": True}, "the store has no tokens now", as_json=as_json)


def _choose_node(
    url: str | None, file: Path | None, profile: str | None, config: Path | None, overrides: list[str] | None
) -> str | None:
    """Return the URL of the node to ask, or None to use the token file or the configuration."""
    if url is not None:
        if file is not None:
            raise typer.BadParameter("use either --url for the store, or --file for a token file", param_hint="--url")
        return complete_url(url)

    default_url = os.environ.get(URL_VARIABLE)
    if not default_url or any((file, profile, config, overrides)):
        return None

    try:
        require_server()
    except PluginError:  # only the client is installed
        return complete_url(default_url)

    resolved, _ = load_settings(None, None, None)
    return None if resolved.settings.auth.file else complete_url(default_url)


def _load_token_sources(
    connection: Connection, file: Path | None, profile: str | None, config: Path | None, overrides: list[str] | None
) -> tuple[Path | None, tuple[Token, ...]]:
    """Return the token file, and the tokens in the configuration. With --file, the configuration is not read."""
    if connection.token_file is not None:
        message = "it holds your own token for a node, so it needs --url. To manage the tokens in a file, use --file"
        raise typer.BadParameter(message, param_hint="--token-file")

    if file is not None:
        require_server()
        return file, ()

    resolved, _ = load_settings(profile, config, overrides)
    auth = resolved.settings.auth
    if auth.mode not in (None, AUTH_TOKENS):
        print_message(f"nodes with this configuration do not use these tokens, because auth.mode is {auth.mode!r}")
    return None if auth.file is None else Path(auth.file), auth.tokens


def _check_name(name: str) -> None:
    try:
        check_name_is_no_secret(name)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="NAME") from None


def _warn_of_patterns(prefixes: Sequence[str]) -> None:
    for prefix in prefixes:
        if "*" in prefix:
            print_message(f"warning: a prefix is not a pattern, so {prefix!r} allows only keys with a literal *")


def _check_scopes(scopes: list[str]) -> None:
    for scope in scopes:
        if scope not in get_args(Scope):
            message = f"{scope!r} is not a scope: use {', '.join(get_args(Scope))}"
            raise typer.BadParameter(message, param_hint="--scope")


def _parse_token(entry: dict[str, Any]) -> Token:
    try:
        return msgspec.convert(entry, Token, dec_hook=as_secret)
    except msgspec.ValidationError as error:
        raise typer.BadParameter(str(error)) from None


def _parse_expiry(text: str) -> datetime:
    seconds = None if text.isdecimal() else parse_duration(text)  # 20300131 is a date
    now = datetime.now(UTC).replace(microsecond=0)
    try:
        time = now + timedelta(seconds=seconds) if seconds else datetime.fromisoformat(text).astimezone(UTC)
    except ValueError, OverflowError:
        message = f"{text!r} is not a time, such as 90d or 2030-01-31T00:00:00Z"
        raise typer.BadParameter(message, param_hint="--expires") from None

    if time <= now:
        raise typer.BadParameter(f"{text!r} is in the past", param_hint="--expires")
    return time


# --- the token file ---------------------------------------------------------------------------------------------------


def _read_tokens(path: Path) -> tuple[Token, ...]:
    try:
        return parse_tokens(read_small_file(path), str(path))
    except OSError as error:
        raise SettingsError(f"cannot read the token file {path}: {error.strerror}") from None


@contextmanager
def _edit_token_file(path: Path, configured: tuple[Token, ...]) -> Iterator[tuple[Any, tuple[Token, ...]]]:
    """Yield the token file as a tomlkit document, which keeps comments, and the tokens in it. Then save the document.

    The file stays as it is if a node would refuse the new content. Other processes that want to change the file wait.
    """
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

        content = tomlkit.dumps(document).lstrip().encode()
        check_unique((*configured, *parse_tokens(content, f"{path} was not changed, because the new content")))
        replace_file(path, content)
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
