"""Checks that msgspec does not make: the depth of JSON, repeated members, and numbers that do not fit into a double.

They use a few passes in C over the whole body. Python code for each member of 1 MiB would delay all other requests by a
quarter of a second.
"""

from __future__ import annotations

import gc
import math
import re
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Any, Final

import msgspec

from kvcore.http.problems import InvalidRequestError
from kvcore.http.reading.json_faults import far_number, fault_in, repeated_member

__all__ = ("check_content", "check_depth", "check_parts", "invalid_json")

_encode: Final = msgspec.json.Encoder().encode

_NOT_BRACKETS: Final = bytes(set(range(256)) - set(b'[]{}"'))
_AS_LISTS: Final = bytes.maketrans(b"{}", b"[]")
_AS_STEPS: Final = bytes.maketrans(b"[]", b"\x01\xff")  # 1 and -1
_ESCAPED_COLON: Final = re.compile(rb"\\u003[aA]")
_MANY: Final = 4096
"""A larger body can have enough objects to start the garbage collector."""
_LONG: Final = 309
"""The number of digits of the smallest integer that does not fit into a double."""
_LONG_RUN: Final = b"0" * (_LONG - 99)  # an exponent of two digits can add the rest
_SHAPES: Final = bytes.maketrans(b"123456789E+", b"000000000e-")
"""Makes all digits and exponents alike, so that a plain search finds them."""


def _float(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError(text)
    return number


_decode: Final = msgspec.json.Decoder().decode
_decode_far: Final = msgspec.json.Decoder(float_hook=_float).decode
"""For numbers near the limits of a double. Without a hook, msgspec needs 30 µs for each."""


def check_depth(body: bytes, levels: int) -> None:
    """Check the depth of a JSON document.

    Each pass removes the innermost pairs of brackets, as long as that is faster than counting. The decoder
    finds the errors in documents that are not valid.

    Raises:
        InvalidRequestError: the document has more levels.
    """
    if body.count(b"[") + body.count(b"{") <= levels:
        return
    brackets, removed = _brackets(body), 0
    while len(fewer := brackets.replace(b"[]", b"")) < len(brackets) * 0.75:
        brackets, removed = fewer, removed + 1
    steps = memoryview(brackets.translate(_AS_STEPS)).cast("b")
    if removed + max(accumulate(steps), default=0) > levels:
        raise InvalidRequestError(
            f"the body has more than {levels} levels of arrays and objects", problem="invalid-json"
        )


def check_content(body: bytes, whole: bytes = b"") -> None:
    """Check a JSON document that msgspec has already decoded as `Raw` or into a Struct.

    `whole` is the body that contains the document. Error messages name the place in it.

    Raises:
        InvalidRequestError: an object has a member twice, the text is not UTF-8, or a number does not fit into a double.
    """
    if not body.isascii():
        try:
            body.decode()
        except UnicodeDecodeError as error:
            raise invalid_json(fault_in(whole or body, error)) from None
    if body.startswith(b'"'):
        return  # a string has no members and no numbers
    shapes = body.translate(_SHAPES)
    is_far = shapes.find(b"e000") >= 0 or shapes.find(b"e-000") >= 0  # as in all numbers near the limits of a double
    is_long = shapes.find(_LONG_RUN) >= 0  # also for digits in a string
    if not (is_far or is_long) and body.count(b":") < 2:
        return  # nothing can be wrong
    try:
        encoded = _again(body, _decode_far if is_far else _decode)
    except (msgspec.DecodeError, ValueError):
        raise invalid_json(far_number(whole or body)) from None
    if _colons(body) != encoded.count(b":"):
        raise invalid_json(repeated_member(body))
    if is_long and _has_large_integer(encoded):
        raise invalid_json(far_number(whole or body))


def check_parts(body: bytes, parts: Iterable[Mapping[str, msgspec.Raw]], most_bytes: int) -> None:
    """Check `{"name": {...}}` or `{"name": [{...}, ...]}` member by member. `parts` has the members of the inner objects.

    Members with more than `most_bytes` are not checked, because they will be refused anyway.

    Raises:
        InvalidRequestError: see `check_content`.
    """
    found = 1
    for members in parts:
        found += len(members)
        for raw in members.values():
            part = bytes(raw)
            found += _colons(part)
            if len(part) <= most_bytes:
                check_content(part, body)
    if _colons(body) != found:
        raise invalid_json(repeated_member(body))


def invalid_json(fault: str) -> InvalidRequestError:
    """Return the error for invalid JSON."""
    return InvalidRequestError(f"the body is not valid JSON: {fault}", problem="invalid-json")


def _again(body: bytes, decode: Callable[[bytes], Any]) -> bytes:
    """Decode a document, and encode it again."""
    if len(body) < _MANY or not gc.isenabled():
        return _encode(decode(body))
    gc.disable()  # it would search a million new objects many times in vain
    try:
        return _encode(decode(body))
    finally:
        gc.enable()


def _brackets(body: bytes) -> bytes:
    """Return the brackets of a document without those in strings. All become square brackets."""
    if b"\\" in body:
        body = body.replace(rb"\\", b"").replace(rb"\"", b"")
    marks = body.translate(_AS_LISTS, _NOT_BRACKETS)
    # Two adjacent quotes are a string without brackets, or the border of two strings, which can become one.
    marks = marks.replace(b'""', b"")
    return b"".join(marks.split(b'"')[::2])


def _colons(body: bytes) -> int:
    """Count the colons, including escaped ones: msgspec does not escape them."""
    if body.find(b"\\") < 0:
        return body.count(b":")
    plain = body.replace(rb"\\", b"")
    return plain.count(b":") + len(_ESCAPED_COLON.findall(plain))


def _has_large_integer(encoded: bytes) -> bool:
    """Return True if there is such an integer in a document by msgspec, which writes floats with fewer digits."""
    numbers = re.split(rb'[^0-9"]+|"(?:[^"\\]++|\\.)*+"', encoded)
    return any(len(number) >= _LONG and math.isinf(float(number)) for number in numbers)
