"""Detects damaged entries. SQLite checks the structure of its pages, but not their content.

Each row has two checksums (CRC-32). One covers the *metadata*: the key, version, media type and expiry. The other
covers the value, so that writes and listings can verify the metadata without reading a large value.

A damaged entry is returned as an `UnreadableEntry`, instead of raising an error, so that the other keys of the same
call still work. The core refuses to serve such an entry, but lets clients overwrite and delete it.

If the metadata is damaged, none of it is used. A flipped bit could otherwise move the version into the year 3000, and
every write of the key would lose against it. The entry gets the current time as its version instead. That sorts after
the true version, which a cache may still have, and before the version of the next write.
"""

import time
from typing import Final
from zlib import crc32

from kvcore.plugin import Entry, KeyMetadata, UnreadableEntry, Version, version_at

_DAMAGED: Final = "it is damaged in the database. `kvctl sqlite check` lists all damage, and says how to repair it"


def compute_checksums(key: str, entry: Entry) -> tuple[int, int | None]:
    """Return the checksums of the metadata and of the value. A tombstone has no checksum of its value."""
    # The same bytes as in `verify_metadata` and `decode_metadata`.
    expiry = "None" if entry.expires_at_ms is None else entry.expires_at_ms
    metadata = f"{key}\0{entry.version}\0{entry.media_type}\0{expiry}"
    return crc32(metadata.encode()), None if entry.value is None else crc32(entry.value)


def verify_metadata(
    key: bytes, version: bytes, media_type: bytes, expires_at_ms: int | None, checksum: int, value: bytes | None
) -> Entry:
    """Return the entry that the columns of a row hold, or an `UnreadableEntry` if its metadata is damaged."""
    expiry = b"None" if expires_at_ms is None else b"%r" % expires_at_ms
    if checksum != crc32(b"\0".join((key, version or b"", media_type or b"", expiry))):
        return damaged_entry()
    return Entry(Version(version.decode()), value, media_type.decode(), expires_at_ms)


def decode_metadata(joined: bytes | None, checksum: int, size_bytes: int) -> KeyMetadata | None:
    """Return the metadata of a listed key, or None if it is damaged.

    The query has `joined` the columns into the bytes that the checksum covers, which is faster than `verify_metadata`.
    """
    if joined is None or checksum != crc32(joined):
        return None

    try:
        key, version, media_type, expiry = joined.decode().split("\0")
    except ValueError:  # a plugin has written a media type with a NUL
        key, version, *parts, expiry = joined.decode().split("\0")
        media_type = "\0".join(parts)
    return KeyMetadata(key, Version(version), size_bytes, media_type, None if expiry == "None" else int(expiry))


def verify_value(entry: Entry, value_checksum: int | None) -> Entry:
    """Return a result of `verify_metadata`, or an `UnreadableEntry` if its value is damaged."""
    actual_checksum = None if entry.value is None else crc32(entry.value)
    if value_checksum == actual_checksum or isinstance(entry, UnreadableEntry):
        return entry

    media_type = f"@damaged:0 {entry.media_type}"
    return UnreadableEntry(
        entry.version, entry.value or b"", media_type, entry.expires_at_ms, _DAMAGED, is_damaged=True
    )


def damaged_entry() -> UnreadableEntry:
    """Return the entry for a key of which nothing can be trusted."""
    version = version_at(time.time_ns() // 1_000_000)
    return UnreadableEntry(version, b"", "@damaged:0 application/octet-stream", None, _DAMAGED, is_damaged=True)
