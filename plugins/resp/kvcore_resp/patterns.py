"""The patterns of `KEYS` and `SCAN` (https://redis.io/docs/latest/commands/keys/). As in Redis, `?` is one byte."""

import re
from typing import Final

from kvcore.plugin import RequestError

_MAX_BYTES: Final = 1024
_MAX_STEPS: Final = 1 << 21
"""The comparisons of bytes that one name may cost, which take about 10 ms."""
_LITERAL_START: Final = re.compile(rb"(?:\\.|[^*?\[\\])*", re.DOTALL)
_ESCAPE: Final = re.compile(rb"\\(.)", re.DOTALL)
_MEMBER: Final = re.compile(rb"\\(.)|([^\]])(?:-(.))?", re.DOTALL)
_TOKEN: Final = re.compile(rb"\[(?P<negation>\^?)(?P<members>(?:\\.|[^\]](?:-.)?)*+)\]?|\\?.", re.DOTALL)
"""Its members are those of `_MEMBER` without the groups."""


class Pattern:
    """A pattern for the names of keys.

    Attributes:
        prefix: What all matching names begin with, so that a listing can skip the other keys.
        is_prefix: Every name that begins with `prefix` matches, as for `user:*`.
    """

    def __init__(self, pattern: bytes) -> None:
        if len(pattern) > _MAX_BYTES:
            raise RequestError(f"a pattern may have at most {_MAX_BYTES} bytes")

        start = _ESCAPE.sub(rb"\1", _LITERAL_START.findall(pattern)[0])
        self.prefix = re.split("[\0\ufffd]", start.decode(errors="replace"))[0]  # as far as a key could have it
        self.is_prefix = pattern == self.prefix.encode() + b"*"

        sections = _split(pattern)
        self._fullmatch = re.compile(_translate(sections), re.DOTALL).fullmatch
        # A section between two stars is compared at each position of a name.
        self._steps_per_byte = max(map(len, sections[1:-1]), default=0)

    def matches(self, name: bytes) -> bool:
        """Return True if a name matches. Raise `RequestError` if finding that out could hold the event loop."""
        if len(name) * self._steps_per_byte > _MAX_STEPS:
            raise RequestError(f"the pattern costs too much for a key of {len(name)} bytes: put less between its stars")
        return self._fullmatch(name) is not None


def _split(pattern: bytes) -> list[list[bytes]]:
    """Return the sections that the stars separate. A section has an expression for each byte that it matches."""
    sections: list[list[bytes]] = [[]]
    for token in _TOKEN.finditer(pattern):
        if token[0] == b"*":
            sections.append([])
        else:
            sections[-1].append(_translate_token(token))
    return sections


def _translate(sections: list[list[bytes]]) -> bytes:
    if len(sections) == 1:
        return b"".join(sections[0])

    first, *middle, last = map(b"".join, sections)
    start = b"(?=.)" if middle else b""  # in Redis, `**` does not match the empty name
    # The earliest match of a section is always the best, so an atomic group never tries another. With plain `.*`, the
    # pattern `*a*a*a*a*a*a*a*b` would hold the node for hours. The last section is compared only at the end.
    searches = b"".join(b"(?>.*?%b)" % section for section in middle)
    return start + first + searches + b".{%d,}+(?<=%b)" % (len(sections[-1]), last)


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
