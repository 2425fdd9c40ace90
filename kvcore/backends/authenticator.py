"""Grants, and the contract of plugins that authenticate requests."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Literal, Protocol

import msgspec

from kvcore.errors import ForbiddenError

__all__ = ("ANONYMOUS", "UNRESTRICTED", "Authenticator", "AuthenticatorFactory", "Grant", "Scope")

Scope = Literal["read", "write", "admin"]


class Grant(msgspec.Struct, frozen=True, gc=False):
    """What a token allows.

    Attributes:
        name: Identifies the caller. Grants with the same name share their idempotency keys and rate limits. It appears
            in logs and metrics, so it must not reveal the token.
        scopes: The allowed scopes.
        prefixes: The allowed keys begin with one of these. "" allows all keys.
    """

    name: str
    scopes: frozenset[Scope]
    prefixes: tuple[str, ...] = ("",)

    def check(self, scope: Scope, key: str) -> None:
        """Check access to a key, or to all keys that begin with `key`.

        Raises:
            ForbiddenError: it is not allowed.
        """
        if scope not in self.scopes or not key.startswith(self.prefixes):
            raise ForbiddenError(_FORBIDDEN_MESSAGE)

    def check_scope(self, scope: Scope) -> None:
        """Check a scope before the key is known.

        Raises:
            ForbiddenError: it is not allowed.
        """
        if scope not in self.scopes:
            raise ForbiddenError(_FORBIDDEN_MESSAGE)


_FORBIDDEN_MESSAGE: Final = "the token does not allow this: use one with the required scope and key prefix"

UNRESTRICTED: Final = Grant("anybody", frozenset(("read", "write", "admin")))
"""The grant of all requests if the node asks for no tokens."""
ANONYMOUS: Final = Grant("anonymous", frozenset())
"""The grant of requests for open paths."""


class Authenticator(Protocol):
    """Checks tokens. Every request waits for it, and it may be called concurrently."""

    async def authenticate(self, token: str) -> Grant | None:
        """Return what a bearer token allows. None: it is not valid.

        `token` can be any string, and is empty if there is no token. The duration, logs and errors must not reveal
        anything about valid tokens.

        Raises:
            UnavailableError: the token cannot be checked now.
        """
        ...


class AuthenticatorFactory(msgspec.Struct, frozen=True, kw_only=True):
    """A way to authenticate. A plugin registers it, and `auth.mode` chooses it by `name`.

    Attributes:
        name: The name, such as "jwt".
        settings: A frozen msgspec Struct. It is the table `[auth.<name>]` in the configuration.
        open: Takes the settings and a function, and returns an async context manager that yields the authenticator. It
            raises `SettingsError` if the settings cannot work. It calls the function for each change of a file of
            tokens or keys that cannot be read (`kvcore_auth_file_errors_total`), as
            `kvcore.system.reloading.ReloadedFile` does.
    """

    name: str
    settings: type[msgspec.Struct]
    open: Callable[[Any, Callable[[], None]], AbstractAsyncContextManager[Authenticator]]
