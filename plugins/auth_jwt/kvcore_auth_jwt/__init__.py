"""Accepts tokens from an identity provider: JSON Web Tokens, verified against a file of its keys."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvcore.access import Authentication
from kvcore.backends import Deferred
from kvcore.hookspecs import hookimpl
from kvcore_auth_jwt.settings import JwtSettings

__all__ = ("AUTHENTICATION", "JwtSettings", "kvcore_authenticate")

AUTHENTICATION: Final = Authentication(
    name="jwt", settings=JwtSettings, open=Deferred("kvcore_auth_jwt.authenticator:open_jwt")
)


@hookimpl
def kvcore_authenticate() -> Iterable[Authentication]:
    """Register the authentication mode "jwt"."""
    return [AUTHENTICATION]
