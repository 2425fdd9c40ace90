"""Tokens, made as the documentation describes them."""

from __future__ import annotations

import hashlib
import secrets

__all__ = ("hash_token", "new_token")


def new_token() -> str:
    """Return a random token."""
    return f"kvc_{secrets.token_urlsafe(32)}"


def hash_token(token: str) -> bytes:
    """Return the digest that a token file holds in place of the token."""
    return hashlib.sha256(token.encode()).digest()
