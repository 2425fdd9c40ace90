"""The row of the store that holds the digests of all stored tokens. This module does no I/O."""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from kvcore.backends.authenticator import Scope
from kvcore.backends.wrapper import UnreadableEntry, find_unreadable
from kvcore.model import TOKENS_ROW, ZERO, Entry, Mutation, Version
from kvcore.wire.decoding import msgpack_decoder

MAX_ROW_BYTES: Final = 512 << 10
"""Enough for about 5,000 tokens with one short prefix each. Every node reads the whole row after each change."""
MAX_TIME_MS: Final = 253_402_300_799_999
"""The end of the year 9999, after which a time cannot be shown."""

_UnixMs = Annotated[int, Meta(ge=0, le=MAX_TIME_MS)]


class TokenRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A token without its secret. The row is a list of these in MessagePack, so append new fields with a default."""

    name: str
    digest: bytes
    scopes: tuple[Scope, ...]
    prefixes: tuple[str, ...]
    expires_at_ms: _UnixMs | None
    created_at_ms: _UnixMs | None = None
    created_by: str | None = None

    def has_expired(self, now_ms: int) -> bool:
        """Return True if the token is no longer valid at this time."""
        return self.expires_at_ms is not None and self.expires_at_ms <= now_ms


class TokenRow(msgspec.Struct, frozen=True):
    """The row at one version, which is `ZERO` if the store has no row.

    `damage` says why the row cannot be read. With `needs_setting`, a node with other settings may be able to read it.
    """

    version: Version = ZERO
    tokens: tuple[TokenRecord, ...] = ()
    damage: str = ""
    needs_setting: bool = False


def decode_row(entry: Entry | None) -> TokenRow:
    """Return the content of the row, given its entry in the store."""
    if entry is None:
        return TokenRow()

    error = find_unreadable("stored tokens", entry)
    if error:
        needs_setting = isinstance(entry, UnreadableEntry) and not entry.is_damaged
        return TokenRow(entry.version, damage=str(error), needs_setting=needs_setting)

    try:
        return TokenRow(entry.version, msgpack_decoder(tuple[TokenRecord, ...]).decode(entry.value or b""))
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return TokenRow(entry.version, damage="their row has an unknown format")


def encode_row(row: TokenRow) -> Mutation:
    """Return the write of the row. The row never expires and is never deleted, so the purge leaves it alone."""
    return Mutation(TOKENS_ROW, Entry(row.version, msgspec.msgpack.encode(row.tokens), "application/octet-stream"))


def encoded_size(tokens: tuple[TokenRecord, ...]) -> int:
    """Return the size in bytes of a row with these tokens."""
    return len(msgspec.msgpack.encode(tokens))
