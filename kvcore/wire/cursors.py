"""The cursors of listings. Each has a digest of its request, so that a cursor of another listing is refused."""

from base64 import b64decode, urlsafe_b64encode
from hashlib import blake2b
from typing import Final

from kvcore.wire.validation.errors import InvalidRequestError

_DIGEST_BYTES: Final = 6
_WRONG_CURSOR: Final = (
    "the cursor does not belong to this prefix, range, direction or delimiter:"
    " send it unchanged, or start again without it"
)


def encode_cursor(prefix: str, position: str, options: bytes = b"") -> str:
    """Return the cursor for a position, which begins with `prefix`."""
    digest = blake2b(prefix.encode() + options, digest_size=_DIGEST_BYTES).digest()
    return urlsafe_b64encode(digest + position.removeprefix(prefix).encode()).decode().rstrip("=")


def decode_cursor(prefix: str, cursor: str, options: bytes = b"") -> str:
    """Return the position at which a listing continues.

    Raises:
        InvalidRequestError: the cursor does not belong to this prefix and these options.
    """
    padding = "=" * (-len(cursor) % 4)
    try:
        decoded = b64decode(cursor + padding, altchars=b"-_", validate=True)
        position = prefix + decoded[_DIGEST_BYTES:].decode()
    except ValueError:
        raise InvalidRequestError(_WRONG_CURSOR) from None

    # Encoding the position again checks the digest of the prefix and the options. No key has a NUL.
    if "\0" in position or encode_cursor(prefix, position, options) != cursor:
        raise InvalidRequestError(_WRONG_CURSOR)
    return position
