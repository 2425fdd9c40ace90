"""Encodes changes as *blocks*: bytes that many watchers can send without a copy of their own."""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec

from kvcore.backends.wrapper import find_unreadable, strip_labels
from kvcore.model import JSON, Entry, to_datetime
from kvcore.wire.changes import Change
from kvcore.wire.kv import embed_value

BLOCK_BYTES: Final = 32 << 10

type Block = tuple[str, bytes]
"""The cursor after one or more changes, and their bytes."""


class Encoding(NamedTuple):
    """The form in which a watcher wants its changes. Watchers with equal encodings share their blocks."""

    values: bool
    format_change: Callable[[Change], bytes]
    separator: bytes

    def encode(self, key: str, entry: Entry, size_bytes: int, cursor: str) -> Block:
        """Return a block with one change."""
        # The third argument of `Change` is `deleted`. The size, the media type and the expiry follow.
        if entry.value is None:
            change = Change(key, entry.version, True, None, None, None, cursor)
        elif error := find_unreadable(key, entry):  # an error instead would stop all watchers at this key
            change = Change(key, entry.version, False, *strip_labels(entry), to_datetime(entry.expires_at_ms), cursor)
            if self.values:
                change = msgspec.structs.replace(change, unreadable=str(error))
        else:
            value = embed_value(entry.value, as_json=entry.media_type == JSON) if self.values else {}
            expires_at = to_datetime(entry.expires_at_ms)
            change = Change(key, entry.version, False, size_bytes, entry.media_type, expires_at, cursor, **value)
        return cursor, self.format_change(change)

    def join(self, changes: Sequence[Block]) -> list[Block]:
        """Join changes into blocks of up to `BLOCK_BYTES`. A longer change is a block, and is not copied."""
        separator = self.separator
        blocks: list[Block] = []
        parts: list[bytes] = []
        size_bytes = 0
        last_cursor = ""
        for cursor, data in changes:
            if parts and size_bytes + len(data) > BLOCK_BYTES:
                blocks.append((last_cursor, separator.join(parts)))
                parts = []
                size_bytes = 0
            parts.append(data)
            size_bytes += len(data) + len(separator)
            last_cursor = cursor

        if parts:
            blocks.append((last_cursor, separator.join(parts)))
        return blocks


class EncodedPage(NamedTuple):
    """Blocks, the cursor after them, and whether more may follow."""

    blocks: Sequence[Block]
    cursor: str
    more: bool
