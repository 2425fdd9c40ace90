"""Opens the authenticator that the settings choose, and refuses to expose a node without tokens."""

import logging
import traceback
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from kvcore.backends.authenticator import Authenticator, Grant, InvalidGrantError
from kvcore.config import ResolvedSettings
from kvcore.config.settings import AUTH_NONE, AUTH_TOKENS
from kvcore.errors import SettingsError, UnavailableError
from kvcore.node.auth.tokens import TokenAuthenticator
from kvcore.registry import PluginRegistry
from kvcore.system.environment import is_loopback
from kvcore.system.places import locate

logger = logging.getLogger(__name__)


@asynccontextmanager
async def open_authenticator(
    resolved: ResolvedSettings, plugins: PluginRegistry, *, on_error: Callable[[], None]
) -> AsyncIterator[Authenticator | None]:
    """Yield the authenticator that the settings choose, or None if requests need no token.

    `on_error` is called whenever a token file has changed and its new content cannot be read.

    Raises:
        SettingsError: the settings cannot work, or there is no token.
    """
    mode = resolved.settings.auth.mode
    # `resolved.authentication` has the settings of a plugin's authenticator. The built-in modes have none.
    if resolved.authentication is None or mode is None:
        yield build_token_authenticator(resolved, on_error=on_error)
        return

    async with AsyncExitStack() as stack:
        yield await plugins.open_component(stack, "auth", mode, resolved.authentication, on_error)


def build_token_authenticator(
    resolved: ResolvedSettings, *, on_error: Callable[[], None] = lambda: None
) -> TokenAuthenticator | None:
    """Return the authenticator for the tokens of `kvctl token`, or None if the settings do not use these tokens.

    `on_error` is called whenever `auth.file` has changed and its new content cannot be read.

    Raises:
        SettingsError: `auth.file` cannot be read, or there is no token.
    """
    auth = resolved.settings.auth
    uses_tokens = auth.mode == AUTH_TOKENS or (auth.mode is None and not is_open_by_default(resolved))
    if uses_tokens:
        if auth.file is not None:
            setting = f"auth.file = {auth.file!r} ({resolved.sources.get('auth.file', 'default')})"
            if Path(auth.file).is_dir():
                problem = "this is a folder" if auth.file else "the path is empty"
                raise SettingsError(f"{setting}: {problem}; name the token file")
            if not Path(auth.file).exists():
                raise SettingsError(f"{setting}: the file does not exist; create it with `kvctl token create`")
        return TokenAuthenticator(auth.tokens, auth.file, on_error=on_error)

    # A setting such as `open_metrics = false` asks for a token. Without tokens, it would silently protect nothing.
    restricted = [name for name in auth.__struct_fields__ if name.startswith("open_") and not getattr(auth, name)]
    if auth.mode is None and restricted:
        raise SettingsError(f"auth.{restricted[0]} = false needs a token; create one with kvctl token create")
    return None


def check_grant(result: object) -> None:
    """Raise TypeError unless the result of an authenticator is a `Grant` or None. `False` must not count as valid."""
    if result is not None and not isinstance(result, Grant):
        raise InvalidGrantError(f"`authenticate` must return a Grant or None, not {type(result).__name__}")


def report_authenticator_bug(authenticator: Authenticator, error: Exception) -> UnavailableError:
    """Log an exception that the contract of authenticators does not allow, and return the error for the client."""
    # The message of another error is not logged, because it may contain the token.
    reason = f"TypeError: {error}" if isinstance(error, InvalidGrantError) else type(error).__name__
    stack = "".join(traceback.format_tb(error.__traceback__))
    logger.error("the authenticator%s failed with %s\n%s", locate(authenticator.authenticate), reason, stack)
    return UnavailableError("tokens cannot be checked now", outcome="not-applied")


def explain_missing_tokens(mode: str | None) -> str:
    """Return why a node with this `auth.mode` manages no tokens, and the remedy."""
    if mode not in (None, AUTH_NONE):
        return f"this node has auth.mode = {mode!r}, so create and revoke tokens at the provider that issues them"

    mode_step = f' remove auth.mode = "{AUTH_NONE}",' if mode else ""
    return (
        "this node asks for no tokens. Create the first token with `kvctl token create operator --scope read --scope"
        f' write --scope admin --file tokens.toml`, set auth.file = "tokens.toml",{mode_step} and restart the node'
    )


def is_open_by_default(resolved: ResolvedSettings) -> bool:
    """Return True if requests need no token because none are configured."""
    auth = resolved.settings.auth
    return auth.mode is None and auth.file is None and not auth.tokens


def check_exposure(resolved: ResolvedSettings) -> None:
    """Refuse to listen on a public address without tokens, unless `auth.mode = "none"` allows it.

    Raises:
        SettingsError: no tokens are configured, and `http.host` is not a loopback address.
    """
    host = resolved.settings.http.host
    if is_open_by_default(resolved) and not is_loopback(host):
        source = resolved.sources.get("http.host", "default")
        raise SettingsError(
            f"http.host = {host!r} ({source}): other machines could read and write everything, since there are no tokens;"
            " create one with `kvctl token create NAME --scope read --scope write --file tokens.toml` and set"
            f' auth.file = "tokens.toml"; or set auth.mode = "{AUTH_NONE}" to allow this'
        )
