"""The tokens of `kvctl token`. The configuration and the token file only have their digests."""

from __future__ import annotations

import hashlib
import hmac
import math
import secrets
import time
import tomllib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec

from kvcore.backends.authenticator import Grant
from kvcore.config.settings import Token
from kvcore.errors import SettingsError
from kvcore.system.environment import decode_text
from kvcore.system.reloading import ReloadedFile
from kvcore.system.secret import as_secret, format_without_value
from kvcore.wire.decoding import convert

__all__ = ("TokenAuthenticator", "check_unique", "hash_token", "new_token", "parse_tokens")

_PREFIX: Final = "kvc_"
"""The prefix of every token, so that secret scanners recognise it."""


def new_token() -> str:
    """Return a new token with 32 random bytes."""
    return _PREFIX + secrets.token_urlsafe(32)


def hash_token(token: str) -> bytes:
    """Return the SHA-256 of a token. A slow hash is not needed, since 256 random bits cannot be guessed."""
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()


class _TokenRecord(msgspec.Struct, frozen=True, gc=False):
    digest: bytes
    expires_at: float
    grant: Grant | None


_Table = Mapping[bytes, _TokenRecord]
_UNKNOWN: Final = _TokenRecord(bytes(32), -math.inf, None)


class TokenAuthenticator:
    """Authenticates requests with the tokens of the configuration and the token file.

    It takes the same steps for valid, expired and unknown tokens, so the time that it takes reveals nothing about them.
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
        self._table: _Table = _index_by_digest(static_tokens)

        table = self._table if self._file is None else self._file.content()
        if not table:
            raise SettingsError("auth: there are no tokens; create one with kvctl token create")

    async def authenticate(self, token: str) -> Grant | None:
        """Return what a token allows, or None if the token is unknown or has expired."""
        table = self._table if self._file is None else self._file.content()
        digest = hash_token(token)
        record = table.get(digest, _UNKNOWN)

        matches = hmac.compare_digest(digest, record.digest)
        is_unexpired = self._clock() < record.expires_at
        # Unlike `and`, `&` takes the same steps whether or not the token matches.
        return record.grant if matches & is_unexpired else None


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    tokens: tuple[Token, ...] = ()


def parse_tokens(content: bytes, name: str) -> tuple[Token, ...]:
    """Return the tokens of a TOML file with `[[tokens]]`. `name` is the name of the file, for messages.

    Raises:
        SettingsError: the file is invalid. The message does not quote the file, which might contain a secret.
    """
    try:
        tree: dict[str, Any] = tomllib.loads(decode_text(content))
        return convert(tree, _File, dec_hook=as_secret).tokens
    except msgspec.ValidationError as error:
        raise SettingsError(f"the token file {name}: {format_without_value(error)}") from None
    except (ValueError, RecursionError):  # not every error is a TOMLDecodeError
        raise SettingsError(f"the token file {name} is not valid TOML") from None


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


def _make_parser(static_tokens: tuple[Token, ...], file: str) -> Callable[[bytes], _Table]:
    return lambda content: _index_by_digest((*static_tokens, *parse_tokens(content, file)))


def _index_by_digest(tokens: tuple[Token, ...]) -> _Table:
    """Return tokens by digest."""
    check_unique(tokens)
    return {
        token.digest: _TokenRecord(
            token.digest, math.inf if token.expires is None else token.expires.timestamp(), token.grant
        )
        for token in tokens
    }
