"""Verifies JSON Web Tokens and reads their permissions."""

from __future__ import annotations

import hashlib
import logging
import re
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final, get_args

import jwt
import msgspec

from kvcore.plugin import Grant, ReloadedFile, Scope, SettingsError
from kvcore_auth_jwt.keyset import KeySet, build_key_parser
from kvcore_auth_jwt.settings import JwtSettings

__all__ = ("JwtAuthenticator", "open_jwt")

logger = logging.getLogger(__name__)

_TOKEN_PATTERN: Final = re.compile(r"[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+")
_MAX_CHARS: Final = 8192
_MAX_NAME_CHARS: Final = 255
_MAX_CACHED_TOKENS: Final = 10_000
_MAX_TIME_S: Final = 1e11
"""Latest valid Unix time, in seconds. Rejects tokens that would never expire."""
_SCOPES: Final[tuple[Scope, ...]] = get_args(Scope)
_ALL_KEYS: Final = "all-keys"
"""The scope that allows all keys.

No value of the prefix claim allows all keys, because providers often copy that claim from a user's profile, where it
may be empty by mistake.
"""


class _VerifiedToken(msgspec.Struct, frozen=True, gc=False):
    grant: Grant
    expires_at: float


class JwtAuthenticator:
    """Accepts currently valid tokens that the provider signed for this audience.

    Verifying a signature takes 50 to 200 µs. So a verified token is cached, by its digest, until it expires or the keys
    change. The check need not take constant time, because the keys are public.
    """

    def __init__(
        self,
        settings: JwtSettings,
        *,
        on_error: Callable[[], None] = lambda: None,
        clock: Callable[[], float] = time.time,
        monotonic_clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Load the keys. `on_error` is called whenever the key file has changed and its new content is invalid.

        Raises:
            SettingsError: the file is unreadable, is not a valid JWK Set, or has no usable key.
        """
        self._settings = settings
        self._clock = clock
        try:
            self._file = ReloadedFile(
                settings.keys,
                build_key_parser(settings.algorithms, settings.keys),
                on_error=on_error,
                clock=monotonic_clock,
            )
        except SettingsError as error:
            raise SettingsError(f"auth.jwt.keys: {error}") from None
        if not self._file.content():
            algorithms = ", ".join(settings.algorithms)
            raise SettingsError(
                f"auth.jwt.keys: the file {settings.keys} has no key for {algorithms} (auth.jwt.algorithms)"
            )
        self._keys: KeySet | None = None
        self._verified: dict[bytes, _VerifiedToken] = {}

    async def authenticate(self, token: str) -> Grant | None:
        if len(token) > _MAX_CHARS or not _TOKEN_PATTERN.fullmatch(token):
            return None
        keys = self._file.content()
        if keys is not self._keys:  # a removed key must invalidate its cached tokens
            self._keys = keys
            self._verified.clear()
            if not keys:
                logger.warning("the file %s has no usable key: all tokens are rejected", self._settings.keys)
        digest = hashlib.sha256(token.encode()).digest()
        verified = self._verified.get(digest)
        if verified is None:
            verified = self._verify(token, keys)
            if verified is None:
                return None
            if len(self._verified) >= _MAX_CACHED_TOKENS:
                del self._verified[next(iter(self._verified))]  # the oldest
            self._verified[digest] = verified
        return verified.grant if self._clock() < verified.expires_at else None

    def _verify(self, token: str, keys: KeySet) -> _VerifiedToken | None:
        try:
            header = jwt.get_unverified_header(token)
            key = keys.find(header.get("kid"), header["alg"])
            if key is None:
                return None
            claims = jwt.decode(
                token,
                key,
                algorithms=[header["alg"]],  # KeySet has checked that this key allows it
                issuer=self._settings.issuer,
                audience=self._settings.audience,
                # This class checks the times itself, because a cached token must expire too.
                options={
                    "require": ["exp", "iss", "aud"],
                    "verify_exp": False,
                    "verify_nbf": False,
                    "verify_iat": False,
                },
            )
            return self._validate_claims(claims)
        except (jwt.PyJWTError, ValueError, TypeError, KeyError, RecursionError):
            return None  # the token is invalid

    def _validate_claims(self, claims: dict[str, Any]) -> _VerifiedToken | None:
        """Return the permissions and expiry, or None if the claims are malformed or not yet valid."""
        times = {name: claims[name] for name in ("exp", "nbf", "iat") if name in claims}
        name = claims.get(self._settings.name_claim)
        if not all(map(_is_time, times.values())) or not isinstance(name, str):
            return None
        if not 0 < len(name) <= _MAX_NAME_CHARS or not name.isprintable():
            return None
        latest = self._clock() + self._settings.leeway_s
        if times.get("nbf", latest) > latest or times.get("iat", latest) > latest:
            return None
        grant = Grant(
            name, frozenset(scope for scope in _SCOPES if self._has_scope(claims, scope)), self._prefixes(claims)
        )
        return _VerifiedToken(grant, times["exp"] + self._settings.leeway_s)

    def _has_scope(self, claims: dict[str, Any], scope: str) -> bool:
        claim = claims.get(self._settings.scope_claim)
        values = claim.split(" ") if isinstance(claim, str) else claim if isinstance(claim, list) else ()
        return self._settings.scope_prefix + scope in values

    def _prefixes(self, claims: dict[str, Any]) -> tuple[str, ...]:
        if self._settings.prefix_claim is None or self._has_scope(claims, _ALL_KEYS):
            return ("",)
        claim = claims.get(self._settings.prefix_claim)
        values = claim if isinstance(claim, list) else [claim]
        # Ignore an empty prefix. It would allow every key, and providers send it for an attribute that nobody has
        # filled in.
        return tuple(prefix for prefix in values if isinstance(prefix, str) and prefix)


@asynccontextmanager
async def open_jwt(settings: JwtSettings, on_error: Callable[[], None]) -> AsyncIterator[JwtAuthenticator]:
    """Yield the authenticator. See `JwtAuthenticator` for `on_error`.

    Raises:
        SettingsError: the key file is unreadable or is not a valid JWK Set.
    """
    yield JwtAuthenticator(settings, on_error=on_error)


def _is_time(value: Any) -> bool:
    return type(value) in (int, float) and abs(value) < _MAX_TIME_S
