"""Requests for a part of a value: `Range` and `If-Range` (RFC 9110, section 14)."""

import re
from typing import Final

from kvcore.http.headers import RawHeaders
from kvcore.model import Version

_ONE_RANGE: Final = re.compile(rb"bytes=[ \t,]*+([0-9]{0,100})-([0-9]{0,100})[ \t,]*+", re.IGNORECASE)


def select_range(headers: RawHeaders, version: Version, size: int) -> range | None:
    """Return the positions of the bytes that a GET asks for. The range is empty if the value has none of them.

    None means the whole value: there is no valid `Range`, there are several ranges, or `If-Range` does not match.
    """
    ranges = [value for name, value in headers if name == b"range"]
    match = _ONE_RANGE.fullmatch(ranges[0]) if len(ranges) == 1 else None
    if match is None:
        return None

    # A date never matches: a key can change twice in one second, and the client would join parts of two values.
    etag = b'"%s"' % version.encode()
    if any(name == b"if-range" and value.strip() != etag for name, value in headers):
        return None

    # `bytes=2-5` gives 2 and 5, and includes both. Slicing `positions` cuts a range off at the end of the value.
    first, last = (int(digits) if digits else None for digits in match.groups())
    positions = range(size)
    if first is None:  # `bytes=-8` asks for the last 8 bytes
        if last is None:
            return None
        if last > 0 and size == 0:
            return None  # `Content-Range` cannot describe the end of an empty value
        return positions[max(size - last, 0) :]

    if last is None:
        return positions[first:]
    return positions[first : last + 1] if first <= last else None
