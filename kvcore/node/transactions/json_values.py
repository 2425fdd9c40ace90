"""Increments, merges and compares JSON values. No number passes through a float."""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Final

import msgspec

from kvcore.errors import CounterOverflowError, WrongTypeError

__all__ = ("COUNTER_RANGE", "increment_counter", "is_same_json", "merge_patch")

COUNTER_RANGE: Final = range(-(2**63), 2**63)

_MAX_COUNTER_LENGTH: Final = len(str(COUNTER_RANGE.start))
_INTEGER: Final = re.compile(rb"[ \t\r\n]*+(-?(?:0|[1-9][0-9]*+))[ \t\r\n]*+")
_OBJECT_START: Final = re.compile(rb"[ \t\r\n]*+\{")
_NUMBER_CHARACTERS: Final = b"0123456789+-.eE"
_NULL: Final = msgspec.Raw(b"null")
_DECODE_ERRORS: Final = (msgspec.DecodeError, ValueError, ArithmeticError, RecursionError)

_decode_members: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_exact: Final = msgspec.json.Decoder(float_hook=Decimal).decode
_encode_sorted: Final = msgspec.json.Encoder(order="sorted", decimal_format="number").encode


def increment_counter(value: bytes, amount: int) -> bytes:
    """Return the sum of a JSON integer and an amount.

    Raises:
        WrongTypeError: the value is not an integer.
        CounterOverflowError: the value or the sum is not a signed 64-bit integer.
    """
    match = _INTEGER.fullmatch(value)
    if match is None:
        raise WrongTypeError("the value is not a JSON integer, so it cannot be incremented")
    if len(match[1]) > _MAX_COUNTER_LENGTH or (count := int(match[1])) not in COUNTER_RANGE:
        raise CounterOverflowError("the value is outside the range of a signed 64-bit integer")
    if count + amount not in COUNTER_RANGE:
        raise CounterOverflowError("the counter would leave the range of a signed 64-bit integer")
    return b"%d" % (count + amount)


def merge_patch(value: bytes, patch: bytes) -> bytes:
    """Apply a valid JSON merge patch (RFC 7396). The values of other members keep their exact text.

    Raises:
        WrongTypeError: the value is an object that cannot be parsed.
    """
    try:
        return bytes(_merge(msgspec.Raw(value), msgspec.Raw(patch)))
    except _DECODE_ERRORS:
        raise WrongTypeError("the value is not valid JSON, so it cannot be merged") from None


def _merge(target: msgspec.Raw, patch: msgspec.Raw) -> msgspec.Raw:
    if not _OBJECT_START.match(patch):
        return patch
    members = _decode_members(target) if _OBJECT_START.match(target) else {}
    for name, member in _decode_members(patch).items():
        if member == _NULL:
            members.pop(name, None)
        else:
            members[name] = _merge(members.get(name, _NULL), member)
    return msgspec.Raw(msgspec.json.encode(members))


def is_same_json(left: bytes, right: bytes) -> bool:
    """Return True if two documents differ only in whitespace, member order, and the spelling of strings and numbers."""
    try:
        first, second = _decode_exact(left), _decode_exact(right)
        # In Python, True equals 1. The texts without their numbers show that difference.
        return bool(first == second) and _encode_without_numbers(first) == _encode_without_numbers(second)
    except _DECODE_ERRORS:
        return False


def _encode_without_numbers(document: object) -> bytes:
    return _encode_sorted(document).translate(None, _NUMBER_CHARACTERS)
