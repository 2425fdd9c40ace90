"""Accepts tokens from an identity provider: JSON Web Tokens, verified against a file of its keys."""

from collections.abc import Iterable
from typing import Final

from kvcore.plugin import AuthenticatorFactory, LazyImport, hookimpl
from kvcore_auth_jwt.settings import JwtSettings

__all__ = ("FACTORY", "JwtSettings", "kvcore_authenticators")

FACTORY: Final = AuthenticatorFactory(
    name="jwt", settings=JwtSettings, open=LazyImport("kvcore_auth_jwt.authenticator:open_jwt", extra="jwt")
)


@hookimpl
def kvcore_authenticators() -> Iterable[AuthenticatorFactory]:
    """Register the authentication mode "jwt"."""
    return [FACTORY]
