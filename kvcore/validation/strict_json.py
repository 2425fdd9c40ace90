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
from typing import Any, Final, TypeVar, TypeVarTuple

import msgspec

from kvcore.validation.errors import InvalidRequestError, truncate_message
from kvcore.validation.json_errors import describe_duplicate_member, describe_json_error, describe_number_overflow

__all__ = (
    "MAX_DEPTH",
    "call_without_gc",
    "check_content",
    "check_depth",
    "check_json",
    "check_parts",
    "decode_body",
    "invalid_json",
    "parse_json",
)

T = TypeVar("T")
Args = TypeVarTuple("Args")

MAX_DEPTH: Final = 64
_ENVELOPE_DEPTH: Final = 2
_RAW_DECODER: Final = msgspec.json.Decoder(msgspec.Raw)
_encode: Final = msgspec.json.Encoder().encode

_NOT_BRACKETS: Final = bytes(set(range(256)) - set(b'[]{}"'))
_BRACES_TO_BRACKETS: Final = bytes.maketrans(b"{}", b"[]")
_BRACKETS_TO_DELTAS: Final = bytes.maketrans(b"[]", b"\x01\xff")  # 1 and -1
_ESCAPED_COLON: Final = re.compile(rb"\\u003[aA]")
_GC_PAUSE_MIN_BYTES: Final = 4096
"""A larger body can have enough objects to start the garbage collector."""
_OVERFLOW_DIGITS: Final = 309
"""The number of digits of the smallest integer that does not fit into a double."""
_LONG_DIGIT_RUN: Final = b"0" * (_OVERFLOW_DIGITS - 99)  # an exponent of two digits can add the rest
_NORMALIZE_NUMBERS: Final = bytes.maketrans(b"123456789E+", b"000000000e-")
"""Maps every digit to 0 and every exponent to one form, so that a substring search finds them."""


def _parse_finite_float(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError(text)
    return number


_decode: Final = msgspec.json.Decoder().decode
_decode_extreme_floats: Final = msgspec.json.Decoder(float_hook=_parse_finite_float).decode
"""For numbers near the limits of a double. Without a hook, msgspec needs 30 µs for each."""


def check_json(value: bytes) -> None:
    """Check that a value is valid JSON, as `PUT /kv` does.

    Raises:
        InvalidRequestError: it is not.
    """
    parse_json(value, _RAW_DECODER, MAX_DEPTH - _ENVELOPE_DEPTH)


def parse_json(body: bytes, decoder: msgspec.json.Decoder[T], max_depth: int = MAX_DEPTH) -> T:
    """Parse a JSON body. `max_depth` limits the depth of its arrays and objects.

    Raises:
        InvalidRequestError: the body is invalid.
    """
    parsed = decode_body(body, decoder, max_depth)
    check_content(body)
    return parsed


def decode_body(body: bytes, decoder: msgspec.json.Decoder[T], max_depth: int) -> T:
    """Decode a body, without the checks of `check_content`."""
    check_depth(body, max_depth)
    try:
        return decoder.decode(body)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"in the body: {truncate_message(error)}") from None
    except RecursionError:
        raise invalid_json(f"it has more than {max_depth} levels of arrays and objects") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise invalid_json(describe_json_error(body, error)) from None


def check_depth(body: bytes, max_depth: int) -> None:
    """Check the depth of a JSON document.

    Each pass removes the innermost pairs of brackets, as long as that is faster than counting. The decoder
    finds the errors in documents that are not valid.

    Raises:
        InvalidRequestError: the document has more levels.
    """
    if body.count(b"[") + body.count(b"{") <= max_depth:
        return
    brackets, removed_levels = _extract_brackets(body), 0
    while len(reduced := brackets.replace(b"[]", b"")) < len(brackets) * 0.75:
        brackets, removed_levels = reduced, removed_levels + 1
    deltas = memoryview(brackets.translate(_BRACKETS_TO_DELTAS)).cast("b")
    if removed_levels + max(accumulate(deltas), default=0) > max_depth:
        raise InvalidRequestError(
            f"the body has more than {max_depth} levels of arrays and objects", problem="invalid-json"
        )


def check_content(body: bytes, full_body: bytes = b"") -> None:
    """Check a JSON document that msgspec has already decoded as `Raw` or into a Struct.

    `full_body` is the body that contains the document. Error messages give the position in it.

    Raises:
        InvalidRequestError: an object has a member twice, the text is not UTF-8, or a number does not fit into a
            double.
    """
    if not body.isascii():
        try:
            body.decode()
        except UnicodeDecodeError as error:
            raise invalid_json(describe_json_error(full_body or body, error)) from None
    if body.startswith(b'"'):
        return  # a string has no members and no numbers
    normalized = body.translate(_NORMALIZE_NUMBERS)
    has_large_exponent = (
        normalized.find(b"e000") >= 0 or normalized.find(b"e-000") >= 0
    )  # as in all numbers near the limits of a double
    has_many_digits = normalized.find(_LONG_DIGIT_RUN) >= 0  # also for digits in a string
    if not (has_large_exponent or has_many_digits) and body.count(b":") < 2:
        return  # nothing can be wrong
    try:
        encoded = call_without_gc(len(body), _reencode, body, _decode_extreme_floats if has_large_exponent else _decode)
    except (msgspec.DecodeError, ValueError):
        raise invalid_json(describe_number_overflow(full_body or body)) from None
    if _count_colons(body) != encoded.count(b":"):
        raise invalid_json(describe_duplicate_member(body))
    if has_many_digits and _has_large_integer(encoded):
        raise invalid_json(describe_number_overflow(full_body or body))


def check_parts(
    body: bytes, parts: Iterable[Mapping[str, msgspec.Raw]], max_bytes: int, outer_members: int = 1
) -> None:
    """Check `{"name": {...}}` or `{"name": [{...}, ...]}` member by member.

    `parts` has the members of the inner objects.

    Members with more than `max_bytes` are not checked, because they will be refused anyway. `outer_members` is the
    number of members of the outer object, which can also have booleans.

    Raises:
        InvalidRequestError: see `check_content`.
    """
    colon_count = outer_members
    for members in parts:
        colon_count += len(members)
        for raw in members.values():
            part = bytes(raw)
            colon_count += _count_colons(part)
            if len(part) <= max_bytes:
                check_content(part, body)
    if _count_colons(body) != colon_count:
        raise invalid_json(describe_duplicate_member(body))


def invalid_json(reason: str) -> InvalidRequestError:
    """Return the error for invalid JSON."""
    return InvalidRequestError(f"the body is not valid JSON: {reason}", problem="invalid-json")


def call_without_gc(size_bytes: int, call: Callable[[*Args], T], *args: *Args) -> T:
    """Return `call(*args)`, which decodes `size_bytes` of JSON and keeps none of the objects."""
    if size_bytes < _GC_PAUSE_MIN_BYTES or not gc.isenabled():
        return call(*args)
    gc.disable()  # it would scan a million new objects repeatedly, and free none
    try:
        return call(*args)
    finally:
        gc.enable()


def _reencode(body: bytes, decode: Callable[[bytes], Any]) -> bytes:
    return _encode(decode(body))


def _extract_brackets(body: bytes) -> bytes:
    """Return the brackets of a document without those in strings. All become square brackets."""
    if b"\\" in body:
        body = body.replace(rb"\\", b"").replace(rb"\"", b"")
    delimiters = body.translate(_BRACES_TO_BRACKETS, _NOT_BRACKETS)
    # Two adjacent quotes are a string without brackets, or the border of two strings, which can become one.
    delimiters = delimiters.replace(b'""', b"")
    return b"".join(delimiters.split(b'"')[::2])


def _count_colons(body: bytes) -> int:
    """Count the colons, including escaped ones: msgspec does not escape them."""
    if body.find(b"\\") < 0:
        return body.count(b":")
    plain = body.replace(rb"\\", b"")
    return plain.count(b":") + len(_ESCAPED_COLON.findall(plain))


def _has_large_integer(encoded: bytes) -> bool:
    """Return True if an integer overflows a double. `encoded` must come from msgspec, which keeps floats short."""
    numbers = re.split(rb'[^0-9"]+|"(?:[^"\\]++|\\.)*+"', encoded)
    return any(len(number) >= _OVERFLOW_DIGITS and math.isinf(float(number)) for number in numbers)
