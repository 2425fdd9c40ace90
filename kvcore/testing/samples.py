"""Keys, values and media types that a backend is likely to get wrong."""

from typing import Final

from kvcore.backends.store import MAX_KEY_BYTES
from kvcore.model import JSON, Version

_KEY_SUFFIXES: Final = (
    *("", "a", "A", "á", "a\u0301", "ß", "SS", "ss", "i", "I", "İ", "ı"),  # case and normal forms make no keys equal
    *(" ", "  ", "a ", " a", "\t", "\n", "\r\n", "\x01", "\x1f", "\x7f", "\x85", "\u2028", "\ufeff", "\u200d"),
    *("%", "%%", "_", "__", "*", "?", "[a]", "[^a]", "\\", "\\\\", "\\%", "\\_", "\\0", "\\n", "^", "$", ".", ".*"),
    *(
        "'",
        "''",
        '"',
        '""',
        "`",
        ";",
        "--",
        "$1",
        ":a",
        "{a}",
        "{}",
        "a:b",
        "a,b",
        "a|b",
        "(",
        "/",
        "//",
        "../a",
        "%2F",
    ),
    *("0", "00", "1e3", "null", "None", "NaN", "true"),
    *("\ud7ff", "\ue000", "\ufffd", "\uffff", "\U00010000", "\U0001f600", "\U0010ffff"),  # UTF-16 sorts these otherwise
    *("👩\u200d👩\u200d👧\u200d👦", "日本語", "\u202eabc", "עברית", "a" * 300),
)

VALUES: Final = (
    b"",
    b"\0",
    bytes(range(256)),
    b"null",
    b"\xff\xfe",
    b"\\x41",
    b"'\"%_",
    "é😀".encode(),
    b"\0" * 65_536,
)

MEDIA_TYPES: Final = (JSON, "", "text/plain; charset=utf-8", 'x/y; q="\\"\'%"', "application/" + "v" * 243)


def make_key_of_size(prefix: str, size_bytes: int) -> str:
    """Return a key with a prefix and exactly this size in UTF-8, most of it in characters of four bytes."""
    remaining = size_bytes - len(prefix.encode())
    return prefix + "k" * (remaining % 4) + "\U0001f511" * (remaining // 4)


def longest_keys(prefix: str, max_bytes: int) -> list[str]:
    """Return two keys of the maximum size that differ only in their last byte, so that any cut makes them equal."""
    return [prefix + "k" * (max_bytes - len(prefix.encode()) - 1) + end for end in "lk"]


def edge_case_keys(prefix: str, max_bytes: int = MAX_KEY_BYTES) -> list[str]:
    """Return keys of every kind below a prefix, all different, up to the longest that there may be."""
    max_bytes = min(max_bytes, MAX_KEY_BYTES)
    keys = [prefix + suffix for suffix in _KEY_SUFFIXES if len((prefix + suffix).encode()) <= max_bytes]
    return [*keys, *longest_keys(prefix, max_bytes), make_key_of_size(prefix, max_bytes)]


def shorten(key: str) -> str:
    """Return both ends of a long key, for the message of an assertion."""
    return key if len(key) < 80 else f"{key[:60]}... ({len(key)} characters) ...{key[-4:]}"


def version(number: int) -> Version:
    """Return a version that sorts by `number`."""
    return Version(f"{number:024x}")
