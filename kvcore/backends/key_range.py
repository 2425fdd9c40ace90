"""Ranges of keys. Their order is that of the bytes of UTF-8, which is also Python's order of strings."""

from typing import Final

import msgspec

_MAX_CHARACTER: Final = "\U0010ffff"
_SURROGATES: Final = range(0xD800, 0xE000)


class KeyRange(msgspec.Struct, frozen=True, gc=False):
    """The keys with `start <= key < end`, and the direction in which to list them. None as `end` means no limit.

    The bounds are valid Unicode without NUL, but need not be valid keys. If `start` is above `end`, the range is empty.
    """

    start: str = ""
    end: str | None = None
    reverse: bool = False

    @classmethod
    def only(cls, key: str) -> KeyRange:
        """Return the range that has one key."""
        return cls(key, f"{key}\x01")

    def __contains__(self, key: str) -> bool:
        return self.start <= key and (self.end is None or key < self.end)

    def within(self, start: str = "", end: str | None = None) -> KeyRange:
        """Return the part that is also within these bounds."""
        ends = [bound for bound in (self.end, end) if bound is not None]
        return KeyRange(max(self.start, start), min(ends, default=None), self.reverse)

    def with_prefix(self, prefix: str) -> KeyRange:
        """Return the part whose keys begin with a prefix."""
        return self.within(prefix, _prefix_end(prefix))

    def after(self, key: str | None) -> KeyRange:
        """Return the part of the range that is listed after a key. If the key is None, return the whole range."""
        if key is None:
            return self
        # Keys contain no NUL, so appending U+0001 gives the next possible key.
        return self.within(end=key) if self.reverse else self.within(start=f"{key}\x01")

    def until(self, key: str) -> KeyRange:
        """Return the part of the range that is listed up to a key, including that key."""
        return self.within(start=key) if self.reverse else self.within(end=f"{key}\x01")

    def after_prefix(self, prefix: str) -> KeyRange:
        """Return the part that is listed after all keys that begin with a prefix."""
        if self.reverse:
            return self.within(end=prefix)
        start = _prefix_end(prefix)
        return self.within(end="") if start is None else self.within(start=start)

    @property
    def is_empty(self) -> bool:
        """Whether nothing is between the bounds."""
        return self.start not in self


def _prefix_end(prefix: str) -> str | None:
    """Return the lowest string above all strings with the prefix, or None if there is none."""
    stripped = prefix.rstrip(_MAX_CHARACTER)
    if not stripped:
        return None

    code_point = ord(stripped[-1]) + 1
    if code_point in _SURROGATES:  # surrogates cannot be encoded in UTF-8
        code_point = _SURROGATES.stop

    return stripped[:-1] + chr(code_point)
