"""Grants, and the contract of plugins that authenticate requests."""

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Literal, Protocol

import msgspec

from kvcore.errors import ForbiddenError

Scope = Literal["read", "write", "admin"]
"""A kind of request that a token can allow."""

SYSTEM_PREFIX: Final = "kvcore/"
"""kvcore keeps its own state under this prefix, such as the cursors of plugins. Writing there also needs `admin`."""


class InvalidGrantError(TypeError):
    """A grant, or one of its members, has the wrong type. The message has no value, so it can be logged."""


class Grant(msgspec.Struct, frozen=True, gc=False):
    """What a token allows.

    Attributes:
        name: Identifies the caller. Grants with the same name share their idempotency keys and rate limits. It appears
            in logs and in `kvctl status`, so it must not reveal the token.
        scopes: The allowed scopes. A set, a list or a tuple works too, but one text does not.
        prefixes: A key is allowed if it begins with one of these. The prefix "" allows all keys.

    Raises:
        TypeError: a member has the wrong type.
    """

    name: str
    scopes: frozenset[Scope]
    prefixes: tuple[str, ...] = ("",)

    def __post_init__(self) -> None:
        # `in` also works on a text and on a dict, so "wiki-admin" and {"admin": False} would have the scope admin.
        has_denial = isinstance(self.scopes, Mapping) and not all(self.scopes.values())
        if not isinstance(self.name, str):
            raise InvalidGrantError(f"the name of a Grant must be a str, not {type(self.name).__name__}")
        if has_denial or not _has_texts(self.scopes, Collection):
            raise InvalidGrantError(
                "the scopes of a Grant must be a collection of str, such as frozenset(text.split())"
            )
        if not _has_texts(self.prefixes, tuple):
            raise InvalidGrantError('the prefixes of a Grant must be a tuple of str, such as ("shop/",)')

    def check(self, scope: Scope, key: str) -> None:
        """Check access to a key. With the scope `read`, this also covers all keys that begin with `key`.

        Writing a key under `kvcore/` needs the scope `admin` in addition to `write`.

        Raises:
            ForbiddenError: the grant does not allow the access.
        """
        if scope not in self.scopes or not key.startswith(self.prefixes):
            raise self._build_refusal()
        if scope == "write" and "admin" not in self.scopes and key.startswith(SYSTEM_PREFIX):
            raise ForbiddenError(f"writing a key under {SYSTEM_PREFIX} also needs the scope admin")

    def check_prefix_write(self, prefix: str) -> None:
        """Check that the caller may write all keys that begin with a prefix, as a deletion by prefix does.

        A prefix that includes `kvcore/`, such as "" or "k", needs the scope `admin` even if no such key exists now.
        Leaving these keys out would not protect them, because the prefix fence also stops their queued writes.

        Raises:
            ForbiddenError: the grant does not allow the access.
        """
        self.check("write", prefix)
        if "admin" not in self.scopes and SYSTEM_PREFIX.startswith(prefix):
            raise ForbiddenError(
                f"the prefix {prefix!r} includes the keys under {SYSTEM_PREFIX}:"
                " use a longer prefix, or a token that also has the scope admin"
            )

    def check_scope(self, scope: Scope) -> None:
        """Check that the grant has a scope. Use this while the key is not known yet.

        Raises:
            ForbiddenError: the grant does not have the scope.
        """
        if scope not in self.scopes:
            raise self._build_refusal()

    def _build_refusal(self) -> ForbiddenError:
        # The message depends only on the grant, so it reveals nothing about the keys or the paths that exist.
        scopes = ", ".join(sorted(self.scopes)) or "none"
        keys = "all" if "" in self.prefixes else "only the prefixes that GET /whoami lists"
        return ForbiddenError(f"the token does not allow this (its scopes: {scopes}; its keys: {keys})")


def _has_texts(items: Any, kind: type) -> bool:
    return isinstance(items, kind) and not isinstance(items, str) and all(isinstance(item, str) for item in items)  # type: ignore[attr-defined]  # `kind` is iterable


UNRESTRICTED: Final = Grant("anybody", frozenset(("read", "write", "admin")))
"""The grant of all requests if the node asks for no tokens."""
ANONYMOUS: Final = Grant("anonymous", frozenset())
"""The grant of a request for a path that needs no token. It allows no operation on keys."""


class Authenticator(Protocol):
    """Checks tokens. It is called concurrently, and every request waits for it, so it should be fast."""

    async def authenticate(self, token: str) -> Grant | None:
        """Return what a bearer token allows, or None if the token is not valid.

        `token` can be any string, and is empty if the request has no token. Over HTTP, it is also empty if the token
        has other characters than RFC 6750 allows: letters, digits, `-._~+/`, and `=` at the end. Neither the time that
        this takes, nor its logs and errors, may reveal anything about valid tokens.

        kvcore sets no deadline for this call and keeps no result, so give a remote call its own timeout and cache.

        Raises:
            UnavailableError: the token cannot be checked now.
        """
        ...


class AuthenticatorFactory(msgspec.Struct, frozen=True, kw_only=True):
    """A way to authenticate. A plugin registers it, and `auth.mode` chooses it by `name`.

    Attributes:
        name: The name, such as "jwt".
        settings: A frozen msgspec Struct. It is the table `[auth.<name>]` in the configuration.
        open: Takes the settings and a callback, and returns an async context manager that yields the authenticator. It
            raises `SettingsError` if the settings cannot work. The authenticator calls the callback whenever a file of
            tokens or keys has changed and cannot be read, as `ReloadedFile` does. The node counts these calls in
            `kvcore_auth_file_errors_total`.
    """

    name: str
    settings: type[msgspec.Struct]
    open: Callable[[Any, Callable[[], None]], AbstractAsyncContextManager[Authenticator]]
