"""The tokens of `kvctl token`. The configuration, the token file and the store only have their digests."""

import asyncio
import hashlib
import hmac
import logging
import math
import re
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Final, get_args

import msgspec

from kvcore.backends.authenticator import Grant, Scope
from kvcore.config.settings import Token
from kvcore.errors import SettingsError, UnauthenticatedError, UnavailableError
from kvcore.model import to_unix_ms
from kvcore.node.auth.token_row import MAX_TIME_MS, TokenRecord
from kvcore.system.environment import decode_text
from kvcore.system.reloading import ReloadedFile
from kvcore.system.secret import as_secret, format_without_value
from kvcore.system.toml import find_line, parse_toml

logger = logging.getLogger(__name__)


def hash_token(token: str) -> bytes:
    """Return the SHA-256 of a token. A slow hash is not needed, since 256 random bits cannot be guessed."""
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()


class _Credential(msgspec.Struct, frozen=True, gc=False):
    digest: bytes
    expires_at: float
    grant: Grant | None


_UNKNOWN: Final = _Credential(bytes(32), -math.inf, None)


class TokenAuthenticator:
    """Authenticates requests with the tokens of the configuration, the token file and the store.

    It compares only digests, so the time that it takes reveals nothing about the tokens that a caller does not have.

    Attributes:
        configured_names: The names of the tokens in the configuration.
        stored: The tokens of the store, as far as they are known.
        on_expired: Is called with the name of a token whenever that token is refused because it has expired.
    """

    def __init__(
        self,
        configured: Iterable[Token],
        file: str | None = None,
        *,
        on_error: Callable[[], None] = lambda: None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """Read the token file, if there is one. `on_error` is called if the file later changes and cannot be read.

        Raises:
            SettingsError: the file cannot be read, has a token twice, or there is no token.
        """
        static_tokens = tuple(configured)
        self._clock = clock
        self._file = None if file is None else ReloadedFile(file, _make_parser(static_tokens, file), on_error=on_error)
        self.configured_names = frozenset(token.name for token in static_tokens)
        self.on_expired: Callable[[str], None] = lambda _: None
        self.stored: tuple[TokenRecord, ...] = ()
        self._knows_stored = True

        self._local = _to_records(static_tokens) if self._file is None else self._file.content()
        if not self._local:
            raise SettingsError("auth: there are no tokens; create one with kvctl token create")

        self._shadowed_names: set[str] = set()
        self._open_blocks: dict[asyncio.Timeout, bytes] = {}  # the blocks of `while_valid`, with their digests
        self._build_table()

    async def authenticate(self, token: str) -> Grant | None:
        """Return what a token allows, or None if the token is unknown or has expired.

        Raises:
            UnavailableError: the token may be one of the stored tokens, which are not known.
        """
        if self._file is not None and self._file.content() is not self._local:
            self._follow_file()
        digest = hash_token(token)
        credential = self._table.get(digest, _UNKNOWN)

        matches = hmac.compare_digest(digest, credential.digest)
        is_unexpired = self._clock() < credential.expires_at
        # Unlike `and`, `&` takes the same steps whether or not the token matches.
        if matches & is_unexpired:
            return credential.grant

        if credential.grant is not None:
            self.on_expired(credential.grant.name)
        if token and not self._knows_stored:
            raise self._build_refusal()
        return None

    def local_tokens(self) -> tuple[TokenRecord, ...]:
        """Return the tokens of the configuration and the token file."""
        self._follow_file()
        return self._local

    def set_stored(self, tokens: tuple[TokenRecord, ...]) -> None:
        """Replace the tokens of the store."""
        self.stored = tokens
        self._knows_stored = True
        self._build_table()
        self.interrupt_invalid()

    def forget_stored(self) -> None:
        """Treat the tokens of the store as unknown, so that they are neither accepted nor reported as invalid."""
        self.set_stored(())
        self._knows_stored = False

    @asynccontextmanager
    async def while_valid(self, token: str) -> AsyncIterator[None]:
        """Run a block that may wait for a long time, and cancel it if the token is revoked or expires.

        Raises:
            UnauthenticatedError: the token is no longer valid.
            UnavailableError: the stored tokens are no longer known.
        """
        digest = hash_token(token)
        if not self._is_valid(digest):
            raise self._build_refusal()

        block = asyncio.timeout(None)
        try:
            async with block:
                self._open_blocks[block] = digest
                yield
        except TimeoutError:
            if block.expired():
                raise self._build_refusal() from None
            raise
        finally:
            self._open_blocks.pop(block, None)

    def interrupt_invalid(self) -> None:
        """Cancel the blocks of `while_valid` whose tokens are no longer valid."""
        self._follow_file()
        invalid = {digest for digest in set(self._open_blocks.values()) if not self._is_valid(digest)}
        for block in [block for block, digest in self._open_blocks.items() if digest in invalid]:
            del self._open_blocks[block]
            block.reschedule(0)

    def _is_valid(self, digest: bytes) -> bool:
        return self._clock() < self._table.get(digest, _UNKNOWN).expires_at

    def _build_refusal(self) -> UnauthenticatedError | UnavailableError:
        if not self._knows_stored:
            message = "the token cannot be checked, because this node could not read the stored tokens: see GET /health"
            return UnavailableError(message, outcome="not-applied")
        return UnauthenticatedError("this needs a valid token, but the token has expired or was revoked")

    def _follow_file(self) -> None:
        tokens = self._local if self._file is None else self._file.content()
        if tokens is not self._local:
            self._local = tokens
            self._build_table()

    def _build_table(self) -> None:
        """Index all tokens by digest. A local token wins over a stored token with the same name or digest."""
        self._update_shadowed_names()
        usable = [token for token in self.stored if token.name not in self._shadowed_names]
        self._table = {token.digest: _to_credential(token) for token in (*usable, *self._local)}

    def _update_shadowed_names(self) -> None:
        """Find the stored tokens that have the name of a local token, and warn of each change."""
        stored_names = {token.name for token in self.stored}
        local_names = {token.name for token in self._local}
        shadowed_names = stored_names & local_names

        for name in sorted(stored_names & (shadowed_names ^ self._shadowed_names)):
            if name in shadowed_names:
                state = "is ignored while the token file or the configuration has a token with the same name"
            else:
                state = "is no longer ignored, because its name has left the token file"
            message = "the stored token %r %s. To revoke the stored token, run `kvctl token revoke %s --url URL`"
            logger.warning(message, name, state, name)

        self._shadowed_names = shadowed_names


_QUOTATION: Final = re.compile(r"""(?<!Expected )\(?['"].{2,}['"],?\)?(?= twice| \(at )""")
"""A name from the file in a message of tomllib. A token that was pasted in the wrong place counts as a name."""


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    tokens: tuple[Token, ...] = ()


def parse_tokens(content: bytes, name: str) -> tuple[Token, ...]:
    """Return the tokens of a TOML file with `[[tokens]]`. `name` is the name of the file, for messages.

    Raises:
        SettingsError: the file is invalid. The message does not quote the file, which might contain a secret.
    """
    try:
        text = decode_text(content)
        tree = parse_toml(text)
    except UnicodeError as error:
        raise SettingsError(f"the token file {name}, {error}") from None
    except ValueError as error:
        raise SettingsError(f"the token file {name} is not valid TOML: {_QUOTATION.sub('…', str(error))}") from None

    try:
        return msgspec.convert(tree, _File, dec_hook=as_secret).tokens
    except msgspec.ValidationError as error:
        # msgspec writes "Object contains unknown field `scope` - at `$.tokens[1]`".
        reason, _, place = format_without_value(error).partition(" - at `$")
        path = re.findall(r"\w+", place) + re.findall(r"unknown field `(.*)`", reason)
        choices = f"; choose from {', '.join(get_args(Scope))}" if reason.startswith("Invalid enum") else ""
        message = f"{format_without_value(error)}{choices}"
        raise SettingsError(f"the token file {name}, line {find_line(text, path)}: {message}") from None


def check_unique(tokens: Iterable[Token]) -> None:
    """Check that all names and digests are different.

    Raises:
        SettingsError: a name or a digest appears twice.
    """
    digests: set[bytes] = set()
    names: set[str] = set()
    for token in tokens:
        if token.name in names:
            raise SettingsError(f"auth: two tokens have the name {token.name!r}; use different names")
        if token.digest in digests:
            raise SettingsError(f"auth: the token {token.name!r} also appears under another name")
        names.add(token.name)
        digests.add(token.digest)


def _make_parser(static_tokens: tuple[Token, ...], file: str) -> Callable[[bytes], tuple[TokenRecord, ...]]:
    return lambda content: _to_records((*static_tokens, *parse_tokens(content, file)))


def _to_records(tokens: tuple[Token, ...]) -> tuple[TokenRecord, ...]:
    check_unique(tokens)

    records = []
    for token in tokens:
        expires_at_ms = to_unix_ms(token.expires)
        if expires_at_ms is not None:  # the end of 9999 in a western time zone cannot be shown in UTC
            expires_at_ms = max(0, min(expires_at_ms, MAX_TIME_MS))
        records.append(TokenRecord(token.name, token.digest, token.scopes, token.prefixes, expires_at_ms))
    return tuple(records)


def _to_credential(token: TokenRecord) -> _Credential:
    expires_at = math.inf if token.expires_at_ms is None else token.expires_at_ms / 1000
    return _Credential(token.digest, expires_at, Grant(token.name, frozenset(token.scopes), token.prefixes))
