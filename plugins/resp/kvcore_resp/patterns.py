"""The patterns of `KEYS` and `SCAN` (https://redis.io/docs/latest/commands/keys/). As in Redis, `?` is one byte."""

from __future__ import annotations

import re
from typing import Final

from kvcore_resp.replies import CommandError

__all__ = ("Pattern",)

_MAX_BYTES: Final = 1024
_LITERAL_START: Final = re.compile(rb"(?:\\.|[^*?\[\\])*", re.DOTALL)
_ESCAPE: Final = re.compile(rb"\\(.)", re.DOTALL)
_MEMBER: Final = re.compile(rb"\\(.)|([^\]])(?:-(.))?", re.DOTALL)
_TOKEN: Final = re.compile(rb"\[(?P<negation>\^?)(?P<members>(?:%b)*+)\]?|\\?." % _MEMBER.pattern, re.DOTALL)


class Pattern:
    """A pattern for the names of keys.

    Attributes:
        prefix: What all matching names begin with, so that a listing can skip the other keys.
        matches: Takes a name, and returns a true value if the name matches.
    """

    def __init__(self, pattern: bytes) -> None:
        if len(pattern) > _MAX_BYTES:
            raise CommandError(f"a pattern may have at most {_MAX_BYTES} bytes")

        start = _ESCAPE.sub(rb"\1", _LITERAL_START.findall(pattern)[0])
        self.prefix = re.split("[\0\ufffd]", start.decode(errors="replace"))[0]  # as far as a key could have it
        self.matches = re.compile(_translate(pattern), re.DOTALL).fullmatch


def _translate(pattern: bytes) -> bytes:
    sections = [b""]  # the expressions between the stars
    for token in _TOKEN.finditer(pattern):
        if token[0] == b"*":
            sections.append(b"")
        else:
            sections[-1] += _translate_token(token)

    if len(sections) == 1:
        return sections[0]

    # The earliest match of a section is always the best, so an atomic group never tries another. With plain `.*`, the
    # pattern `*a*a*a*a*a*a*a*b` would hold the node for hours.
    first, *middle, last = sections
    start = b"" if pattern == b"*" else b"(?=.)"  # in Redis, `**` does not match the empty name
    return start + first + b"".join(b"(?>.*?%b)" % section for section in middle) + b".*" + last


def _translate_token(token: re.Match[bytes]) -> bytes:
    if not token[0].startswith(b"["):
        return b"." if token[0] == b"?" else re.escape(token[0][-1:])

    ranges = b""
    for escaped, first, last in _MEMBER.findall(token["members"]):
        bounds = escaped + first + last
        ranges += rb"\x%02x-\x%02x" % (min(bounds), max(bounds))

    if not ranges:
        return b"." if token["negation"] else b"(?!)"
    return b"[%b%b]" % (token["negation"], ranges)
