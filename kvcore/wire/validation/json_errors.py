"""Says what is wrong with a JSON document, where, and what to send instead. Used only after validation has failed."""

import json
import math
import re
from collections import Counter
from typing import Any, Final

_ERROR_OFFSET: Final = re.compile(r"^(?:JSON is malformed: )?(.*) \(byte (\d+)\)$")
_SURROGATE_ESCAPE: Final = re.compile(rb"\\u[dD][89a-fA-F][0-9a-fA-F]{2}")
_UNTIL_LONE_SURROGATE: Final = re.compile(
    rb"(?:[^\\]++|\\[^u]|\\u(?![dD][89a-fA-F])|\\u[dD][89abAB]..\\u[dD][c-fC-F]..){,5000}+", re.DOTALL
)
"""Skips text, other escapes and complete surrogate pairs. Each match is bounded, because it blocks other requests."""
_BYTE_ORDER_MARKS: Final = (b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff")
_SURROGATE: Final = re.compile(rb"\xed[\xa0-\xbf]")
"""How encoders that are not strict write half of a surrogate pair."""
_NUMBER: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"|(-?[0-9]++(?:\.[0-9]++)?(?:[eE][+-]?[0-9]++)?)', re.DOTALL)
_MAX_REPARSE_BYTES: Final = 32 * 1024
"""Up to this size, the standard library parses a body in a few milliseconds."""
_SURROGATE_HINT: Final = "half of a character, such as an emoji that was cut in two. Send both halves or none"
_VAGUE_MESSAGES: Final = frozenset(("invalid character", "object keys must be strings", "expected '\"'"))
"""Decoder messages that need a hint."""
_HINTS: Final = (
    (re.compile(rb"-?(NaN|Infinity|nan|inf)"), "NaN and Infinity are not JSON: send null or a string"),
    (re.compile(rb"True|False|None|undefined"), "write true, false or null"),
    (re.compile(rb"'"), 'use double quotes (")'),
    (re.compile(rb"//|/\*|#"), "JSON has no comments: remove them"),
    (re.compile(rb"[\0-\x1f]"), r"escape control characters in strings, a line break as \n"),
    (re.compile(rb"[A-Za-z_$]"), 'put names and strings in double quotes (")'),
    (re.compile(rb"[+.]"), "a number begins with a digit or a minus sign"),
)
"""Patterns to match at the error offset or one byte before it, each with its hint."""


def describe_json_error(body: bytes, error: Exception) -> str:
    """Return what is wrong with a document, given the decoder's error."""
    if not body.strip():
        return "it is empty"
    # In UTF-16 and UTF-32, one of the first two bytes of an ASCII character is zero.
    if body.startswith(_BYTE_ORDER_MARKS) or b"\0" in body[:2]:
        is_utf_8 = body.startswith(_BYTE_ORDER_MARKS[0])
        return "it begins with a byte order mark: remove it" if is_utf_8 else "it is in UTF-16 or UTF-32: send UTF-8"

    try:
        body.decode()
    except UnicodeDecodeError as decode_error:
        return f"{_format_position(body, decode_error.start)} is {describe_invalid_utf8(body, decode_error.start)}"

    surrogate = _find_lone_surrogate(body)
    if surrogate:
        position = _format_position(body, surrogate.start())
        return f"{position} is a lone surrogate, {surrogate[0].decode()}: {_SURROGATE_HINT}"

    # msgspec's messages look like "JSON is malformed: invalid character (byte 12)".
    match = _ERROR_OFFSET.match(str(error))
    if not match:
        is_truncated = "truncated" in str(error)
        return "it ends too early: a string, an array or an object is not closed" if is_truncated else str(error)

    message = match[1]
    offset = int(match[2])
    description = f"{message} {_format_position(body, offset)}"
    hint = _find_hint(body, offset) if message in _VAGUE_MESSAGES else ""
    return f"{description}: {hint}" if hint else description


def _find_hint(body: bytes, offset: int) -> str:
    for start in (offset, offset - 1):
        for pattern, hint in _HINTS:
            if start >= 0 and pattern.match(body, start):
                return hint
    return ""


def _find_lone_surrogate(body: bytes) -> re.Match[bytes] | None:
    offset = 0
    while match := _UNTIL_LONE_SURROGATE.match(body, offset):
        if match.end() == offset:  # nothing more can be skipped
            break
        offset = match.end()
    return _SURROGATE_ESCAPE.match(body, offset)


def describe_invalid_utf8(raw: bytes, offset: int) -> str:
    """Describe a byte that is not valid UTF-8, and what to do about it."""
    if _SURROGATE.match(raw, offset):
        return f"a lone surrogate, {raw[offset : offset + 3].hex(' ')}: {_SURROGATE_HINT}"
    return f"the byte {raw[offset]:02x}, which is not UTF-8: send text in UTF-8"


def describe_number_overflow(body: bytes) -> str:
    """Return the first number of a document that is beyond the range of a double, and what to do about it."""
    overflow = next((match for match in _NUMBER.finditer(body) if match[1] and math.isinf(float(match[1]))), None)
    subject = (
        "a number"
        if overflow is None
        else f"the number {overflow[1][:20].decode()} {_format_position(body, overflow.start())}"
    )
    return f"{subject} is beyond the range of a double: send it as a string"


def describe_duplicate_member(body: bytes) -> str:
    """Return the first member that an object of a document has twice, and what to do about it."""
    duplicates: list[str] = []

    def collect_duplicates(members: list[tuple[str, Any]]) -> None:
        names = Counter(name for name, _ in members)
        if not duplicates and len(names) < len(members):
            [(name, _)] = names.most_common(1)
            duplicates.append(name)

    # The standard library shows its hook all members, also repeated ones. For a long body it is too slow, so the
    # message then names no member.
    if len(body) <= _MAX_REPARSE_BYTES:
        text = body.decode(errors="replace")
        json.loads(text, object_pairs_hook=collect_duplicates, parse_int=str, parse_float=str, strict=False)

    name = f"the member {json.dumps(duplicates[0][:40])}" if duplicates else "a member"
    return f"an object has {name} twice: send it once"


def _format_position(body: bytes, offset: int) -> str:
    """Return the line and column of a byte offset."""
    before = body[:offset]
    line = before.count(b"\n") + 1
    line_start = before.rfind(b"\n") + 1
    column = len(before[line_start:].decode(errors="replace")) + 1
    return f"at line {line}, column {column}"
