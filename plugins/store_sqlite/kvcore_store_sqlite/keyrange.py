"""The range of keys with a prefix, in byte order of UTF-8, which is also the order of code points."""

from __future__ import annotations

from typing import Final

__all__ = ("key_range",)

_MAX_CODE_POINT: Final = 0x10FFFF
_SURROGATES: Final = range(0xD800, 0xE000)


def key_range(prefix: str, after: str | None) -> tuple[str, str | bytes]:
    """Return the start and the end of the range of keys with the prefix that come after `after`.

    The end is an empty blob if the range has no end: SQLite sorts blobs after all text.
    """
    # Keys have no NUL, so this is the next possible key.
    start = prefix if after is None or after < prefix else f"{after}\0"
    return start, _successor(prefix)


def _successor(prefix: str) -> str | bytes:
    """Return the lowest string above all strings with the prefix."""
    stem = prefix.rstrip(chr(_MAX_CODE_POINT))
    if not stem:
        return b""
    code_point = ord(stem[-1]) + 1
    if code_point in _SURROGATES:  # UTF-8 has none of these
        code_point = _SURROGATES.stop
    return stem[:-1] + chr(code_point)
