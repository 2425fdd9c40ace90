"""Increments, merges and compares JSON values. No number passes through a float, so no digit is lost.

Merges and comparisons run while the store holds locks, and a small request can make them parse a large value many
times. So each request may parse only a limited number of bytes. The limit is on bytes and not on time, so that every
node gives a request the same answer, whatever its load.
"""

import re
from decimal import Decimal
from typing import Any, Final

import msgspec

from kvcore.errors import ConditionFailedError, CounterOverflowError, TooMuchWorkError, WrongTypeError
from kvcore.model import LARGE_VALUE_BYTES
from kvcore.wire.decoding import json_decoder
from kvcore.wire.validation.bounds import COUNTER_RANGE
from kvcore.wire.validation.strict_json import call_without_gc

_MIN_OBJECT_BYTES: Final = 128
"""A smaller object counts as this much. Otherwise merging a million empty objects would take seconds."""
_MAX_COUNTER_LENGTH: Final = len(str(COUNTER_RANGE.start))
_INTEGER: Final = re.compile(rb"[ \t\r\n]*+(-?(?:0|[1-9][0-9]*+))[ \t\r\n]*+")
_OBJECT_START: Final = re.compile(rb"[ \t\r\n]*+\{")
_NUMBER_CHARACTERS: Final = b"0123456789+-.eE"
_ITEM_MARKS: Final = b"[{,:"
_NULL: Final = msgspec.Raw(b"null")
_DECODE_ERRORS: Final = (msgspec.DecodeError, ValueError, ArithmeticError, RecursionError)

_decode_members: Final = json_decoder(dict[str, msgspec.Raw]).decode
_decode_exact: Final = json_decoder(float_hook=Decimal).decode
_encode: Final = msgspec.json.Encoder().encode
_encode_sorted: Final = msgspec.json.Encoder(order="sorted", decimal_format="number").encode


def max_parsed_bytes(max_value_bytes: int) -> int:
    """Return how many bytes of JSON one request may parse. That is always enough for a value and a merge patch."""
    return 2 * max(max_value_bytes, LARGE_VALUE_BYTES)


def increment_counter(value: bytes, amount: int, minimum: int | None = None, maximum: int | None = None) -> bytes:
    """Return the sum of a JSON integer and an amount.

    Raises:
        WrongTypeError: the value is not an integer.
        ConditionFailedError: the sum is below `minimum` or above `maximum`, whether or not it fits into 64 bits.
        CounterOverflowError: the value or the sum is not a signed 64-bit integer.
    """
    match = _INTEGER.fullmatch(value)
    if match is None:
        raise WrongTypeError("the value is not a JSON integer, so it cannot be incremented")

    digits = match[1]
    # Do not convert a number that is too long to be in range, because `int` refuses thousands of digits.
    count = int(digits) if len(digits) <= _MAX_COUNTER_LENGTH else None
    if count is None or count not in COUNTER_RANGE:
        raise CounterOverflowError("the value is outside the range of a signed 64-bit integer")

    total = count + amount
    if minimum is not None and total < minimum:
        raise ConditionFailedError(f"the count is {count}, and the result {total} would be below the minimum {minimum}")
    if maximum is not None and total > maximum:
        raise ConditionFailedError(f"the count is {count}, and the result {total} would be above the maximum {maximum}")
    if total not in COUNTER_RANGE:
        raise CounterOverflowError("the counter would leave the range of a signed 64-bit integer")
    return b"%d" % total


class JsonWork:
    """The merges and comparisons of one request, which together may parse `max_bytes`.

    Attributes:
        parsed_bytes: The bytes that the request has parsed so far.
    """

    def __init__(self, max_bytes: int) -> None:
        self.parsed_bytes = 0
        self._max_bytes = max_bytes

    def merge(self, value: bytes, patch: bytes) -> bytes:
        """Apply a valid JSON merge patch (RFC 7396). Members that the patch does not name keep their exact text.

        The RFC would replace the whole value unless both are objects. That is usually a mistake, so it is refused.

        Raises:
            WrongTypeError: the value or the patch is not an object.
            TooMuchWorkError: the request would exceed its limit.
        """
        if not _OBJECT_START.match(patch):
            raise WrongTypeError("a merge patch must be a JSON object: to replace the value, use a put")
        if not _OBJECT_START.match(value):
            raise WrongTypeError("the value is not a JSON object, so it cannot be merged: to replace it, use a put")

        try:
            return _encode(self._merge_object(value, patch))
        except _DECODE_ERRORS:
            raise WrongTypeError("the value is not valid JSON, so it cannot be merged") from None

    def is_same(self, value: bytes, expected: bytes) -> bool:
        """Return True if two documents differ only in whitespace, member order, and the spelling of their content.

        Neither document may repeat a member.

        Raises:
            TooMuchWorkError: the request would exceed its limit, or one of the documents is a large value.
        """
        # A value with more items than `expected` must differ, so a tiny request cannot make the node parse a big value.
        # Punctuation inside strings counts as items too, and `expected` may spell it as an escape such as \u002c.
        if _count_items(value) > _count_items(expected) + expected.count(rb"\u"):
            return False
        if max(len(value), len(expected)) > LARGE_VALUE_BYTES:  # its Python objects can take 30 times its size
            raise TooMuchWorkError(
                f"a value of more than {LARGE_VALUE_BYTES} bytes is too large to compare as JSON: use if_match"
            )

        size_bytes = len(value) + len(expected)
        self._count(size_bytes)
        try:
            return call_without_gc(size_bytes, _has_same_content, value, expected)
        except _DECODE_ERRORS:
            return False

    def _merge_object(self, target: bytes | msgspec.Raw, patch: bytes | msgspec.Raw) -> dict[str, Any]:
        members = self._parse_members(target) if _OBJECT_START.match(target) else {}
        for name, change in self._parse_members(patch).items():
            if change == _NULL:
                members.pop(name, None)
            elif _OBJECT_START.match(change):
                members[name] = self._merge_object(members.get(name, _NULL), change)
            else:
                members[name] = change
        return members

    def _parse_members(self, text: bytes | msgspec.Raw) -> dict[str, Any]:
        """Return the members of an object, each as unparsed text.

        The parser must pass over a nested object to find its end. So if the merge descends into that object, its bytes
        count a second time.
        """
        self._count(max(len(text), _MIN_OBJECT_BYTES))
        return _decode_members(text)

    def _count(self, size_bytes: int) -> None:
        """Count bytes before they are parsed."""
        if self.parsed_bytes + size_bytes > self._max_bytes:
            raise TooMuchWorkError(
                f"the request needs to parse more than {self._max_bytes} bytes of JSON: use fewer operations, smaller"
                " values or a merge with fewer levels, or replace the value with if_match"
            )
        self.parsed_bytes += size_bytes


def _count_items(text: bytes) -> int:
    """Return about how many values and names a document has. It counts punctuation, even inside strings."""
    return len(text) - len(text.translate(None, _ITEM_MARKS))


def _has_same_content(left: bytes, right: bytes) -> bool:
    first, second = _decode_exact(left), _decode_exact(right)
    if first != second:
        return False

    # In Python, True equals 1. The texts without their numbers show that difference.
    has_booleans = any(word in text for text in (left, right) for word in (b"true", b"false"))
    return not has_booleans or _encode_without_numbers(first) == _encode_without_numbers(second)


def _encode_without_numbers(document: object) -> bytes:
    return _encode_sorted(document).translate(None, _NUMBER_CHARACTERS)
