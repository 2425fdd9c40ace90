"""The format of a saved result, and how an erasure changes it. `kvcore.node.transactions.saved_results` fills it.

An erasure removes the values of its keys from saved results, and the error messages that may quote them. The rest
stays, so a retry is still not applied again. To let an erasure find them, each value and message has a *head*: the
first bytes of its key, followed by a NUL if they are the whole key. A short head makes an erasure remove more, never
less. The results of releases before 0.7.0 have no heads, so every erasure removes their values.
"""

import re
import zlib
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, repeat, takewhile
from typing import Final

import msgspec
from msgspec.structs import replace

from kvcore.backends.wrapper import explain_unreadable_result, is_damaged_result, unreadable_result
from kvcore.errors import UnreadableValueError
from kvcore.wire.decoding import msgpack_decoder

FINGERPRINT_BYTES: Final = 8
"""This is enough, because a collision only affects a caller who uses an idempotency key for two requests."""
_MAX_HEAD_BYTES: Final = 128
_ALL_HEADS_BYTES: Final = 1024
"""The values of one result share this space for their heads."""
_DELETION_ID: Final = re.compile(rb"[0-9a-f]{24}")
"""A deletion by prefix saves only its id."""
_ERASED_MESSAGE: Final = "the first attempt of this request has failed, and an erasure has removed the details"
_ERASED_RESULT: Final = unreadable_result("an erasure could not read it either, and has removed it")
_MAX_UNCOMPRESSED_BYTES: Final = 1024
"""A larger result is compressed. It consists mostly of versions, which differ in few bytes."""


class SavedEntry(msgspec.Struct, array_like=True, gc=False):
    """An entry. For a read or a patch, a `value` of None means that the value and its media type were left out."""

    version: bytes
    value: bytes | None = None
    expires_at_ms: int | None = None
    media_type: str | None = None
    """None: JSON."""


class Success(msgspec.Struct, array_like=True, tag=0):
    """The entry after each operation, and the size and the checksum of the values that were left out."""

    entries: list[SavedEntry | None]
    omitted_bytes: int = 0
    omitted_checksum: bytes = b""
    heads: list[bytes] = []
    """The head of each entry whose value is saved and not empty."""


class FailedConditions(msgspec.Struct, array_like=True, omit_defaults=True, tag=1):
    """A request whose conditions did not hold."""

    versions: dict[int, bytes]
    """The version that the key of each failed operation had, by the operation's index. Empty: the key did not exist."""
    message: str = ""
    """Saved only if the first failed operation has bounds, because the message then has the count."""
    head: bytes = b""


class SavedError(msgspec.Struct, array_like=True, tag=2):
    """A request that has failed for another reason."""

    kind: str
    message: str
    limit_bytes: int = 0
    head: bytes = b""


_Saved = Success | FailedConditions | SavedError | bytes
"""`bytes` is the compressed form of one of the other three types."""
_DECODER: Final = msgpack_decoder(_Saved)


def _build_head(key: str, max_bytes: int = _MAX_HEAD_BYTES) -> bytes:
    return f"{key[:max_bytes]}\0".encode()[:max_bytes]


def build_heads(keys: Sequence[str]) -> list[bytes]:
    """Return the heads for the values of one result."""
    return [_build_head(key, min(_MAX_HEAD_BYTES, _ALL_HEADS_BYTES // len(keys))) for key in keys]


def build_common_head(keys: Iterable[str]) -> bytes:
    """Return the head for a message about any of some keys: the bytes with which all their heads begin."""
    columns = zip(*map(_build_head, keys), strict=False)
    return bytes(column[0] for column in takewhile(lambda column: len(set(column)) == 1, columns))


def encode_saved(saved: Success | FailedConditions | SavedError) -> bytes:
    """Return the bytes that follow the fingerprint."""
    encoded = msgspec.msgpack.encode(saved)
    if len(encoded) > _MAX_UNCOMPRESSED_BYTES:
        return msgspec.msgpack.encode(zlib.compress(encoded, level=1))
    return encoded


def decode_saved(encoded: memoryview) -> Success | FailedConditions | SavedError:
    """Reverse `encode_saved`."""
    saved: _Saved = _DECODER.decode(encoded)
    while isinstance(saved, bytes):  # the result is compressed
        saved = _DECODER.decode(zlib.decompress(saved))
    return saved


def erase_from_result(data: bytes, text: str, *, is_prefix: bool) -> bytes | None:
    """Return the data of a saved result without the values of the key or prefix `text`, or None if it has none.

    Raises:
        UnreadableValueError: this node lacks a setting that the result needs, such as an encryption key.
    """
    if data == _ERASED_RESULT or _DELETION_ID.fullmatch(data):
        return None

    # A damaged result may have any value, and is of no use to a retry.
    if is_damaged_result(data):
        return _ERASED_RESULT
    reason = explain_unreadable_result(data)
    if reason is not None:
        raise UnreadableValueError(
            "the erasure is not complete: the saved results of idempotency keys and the files of the store may still have"
            f" values, because a result cannot be read: {reason}. Correct that, or wait a day until the purge has removed"
            " the result, and then erase again"
        )

    try:
        saved = decode_saved(memoryview(data)[FINGERPRINT_BYTES:])
    except msgspec.DecodeError, UnicodeError, zlib.error:
        return _ERASED_RESULT

    erased_head = text.encode() if is_prefix else f"{text}\0".encode()

    def matches(head: bytes) -> bool:
        return head.startswith(erased_head) or erased_head.startswith(head)

    edited = _erase_values(saved, matches) if isinstance(saved, Success) else _erase_message(saved, matches)
    return None if edited is None else data[:FINGERPRINT_BYTES] + encode_saved(edited)


def _erase_values(saved: Success, matches: Callable[[bytes], bool]) -> Success | None:
    if saved.heads and not any(map(matches, saved.heads)):
        return None

    entries = list(saved.entries)
    remaining_heads = []
    with_values = [(index, item) for index, item in enumerate(entries) if item and item.value]
    for (index, item), head in zip(with_values, chain(saved.heads, repeat(b"")), strict=False):
        if matches(head):
            entries[index] = SavedEntry(item.version)
        else:
            remaining_heads.append(head)
    return replace(saved, entries=entries, heads=remaining_heads) if with_values else None


def _erase_message(
    saved: FailedConditions | SavedError, matches: Callable[[bytes], bool]
) -> FailedConditions | SavedError | None:
    has_details = saved.message not in ("", _ERASED_MESSAGE)
    return replace(saved, message=_ERASED_MESSAGE, head=b"") if has_details and matches(saved.head) else None
