"""Tokens, made as the documentation describes them."""

import hashlib
import secrets
from pathlib import Path


def new_token() -> str:
    """Return a random token."""
    return f"kvc_{secrets.token_urlsafe(32)}"


def hash_token(token: str) -> bytes:
    """Return the digest that a token file holds in place of the token."""
    return hashlib.sha256(token.encode()).digest()


def bearer(token: str) -> dict[str, str]:
    """Return the header for a token."""
    return {"Authorization": f"Bearer {token}"}


def write_token_file(folder: Path, **tokens: str) -> Path:
    """Write a file whose tokens may do everything, and return its path."""
    entries = [
        f'[[tokens]]\nname = "{name}"\nsha256 = "{hash_token(token).hex()}"\nscopes = ["read", "write", "admin"]\n'
        for name, token in tokens.items()
    ]
    path = folder / "tokens.toml"
    path.write_text("".join(entries))
    return path
