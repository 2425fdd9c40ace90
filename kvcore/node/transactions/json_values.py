"""Increments, merges and compares JSON values, within a limit on the work. No number passes through a float.

The work is counted in *steps*, not measured, so that a request is refused on every node or on none. A step is about the
time that the parser needs to pass over one byte, at worst: 3 ns. docs/understand/limits.md has the weights.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Any, Final

import msgspec

from kvcore.errors import CounterOverflowError, TooMuchWorkError, WrongTypeError
from kvcore.wire.decoding import json_decoder
from kvcore.wire.validation.strict_json import call_without_gc

__all__ = ("COUNTER_RANGE", "JsonWork")

COUNTER_RANGE: Final = range(-(2**63), 2**63)

_MEMBER_STEPS: Final = 100
"""To read a member of a value or of a merge patch."""
_CHANGE_STEPS: Final = 100
"""To apply a member of a merge patch."""
_OBJECT_STEPS: Final = 200
"""To apply an object of a merge patch."""
_COMPARED_BYTE_STEPS: Final = 4
_COMPARED_ITEM_STEPS: Final = 32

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

_Document = bytes | msgspec.Raw | dict[str, Any]
"""A JSON text, or an object that a merge has opened. Its members are documents again."""


class JsonWork:
    """The work of one request on JSON values.

    Each method raises `TooMuchWorkError` if it needs more than `max_steps`. `steps` is the work that was done. It can
    exceed the limit by one object, whose members are known only when it has been opened.
    """

    def __init__(self, max_steps: int) -> None:
        self.steps = 0
        self._max_steps = max_steps
        self._merged: dict[int, tuple[bytes, _Document]] = {}  # by the id of the text, which the tuple keeps alive

    def increment(self, value: bytes, amount: int) -> bytes:
        """Return the sum of a JSON integer and an amount.

        Raises:
            WrongTypeError: the value is not an integer.
            CounterOverflowError: the value or the sum is not a signed 64-bit integer.
        """
        self._reserve(len(value))
        match = _INTEGER.fullmatch(value)
        if match is None:
            raise WrongTypeError("the value is not a JSON integer, so it cannot be incremented")
        if len(match[1]) > _MAX_COUNTER_LENGTH or (count := int(match[1])) not in COUNTER_RANGE:
            raise CounterOverflowError("the value is outside the range of a signed 64-bit integer")
        if count + amount not in COUNTER_RANGE:
            raise CounterOverflowError("the counter would leave the range of a signed 64-bit integer")
        return b"%d" % (count + amount)

    def merge(self, value: bytes, patch: bytes) -> bytes:
        """Apply a valid JSON merge patch (RFC 7396). The values of other members keep their exact text.

        Only the objects that the patch names are opened. They stay open for the next merge into the result.

        Raises:
            WrongTypeError: the value is an object that cannot be parsed.
        """
        if not _OBJECT_START.match(patch):
            return patch
        _, document = self._merged.pop(id(value), (value, value))
        try:
            document = self._merge_object(document, patch)
        except _DECODE_ERRORS:
            raise WrongTypeError("the value is not valid JSON, so it cannot be merged") from None
        result = _encode(document)
        self._count(len(result))
        self._merged[id(result)] = result, document
        return result

    def is_same(self, value: bytes, expected: bytes) -> bool:
        """Return True if two documents differ only in whitespace, member order, and the spelling of their content.

        `value` is parsed only if `expected` is large enough to be the same. It must not repeat a member.
        """
        self._reserve(size_bytes := len(value) + len(expected))
        value_items, expected_items = _count_items(value), _count_items(expected)
        if value_items > expected_items + expected.count(rb"\u"):  # a mark in a string may be escaped
            return False
        self._reserve((_COMPARED_BYTE_STEPS - 1) * size_bytes + _COMPARED_ITEM_STEPS * (value_items + expected_items))
        try:
            return call_without_gc(size_bytes, _has_same_content, value, expected)
        except _DECODE_ERRORS:
            return False

    def _merge_object(self, target: _Document, patch: bytes | msgspec.Raw) -> dict[str, Any]:
        members = target if isinstance(target, dict) else self._open(target)
        self._reserve(len(patch))
        changes = _decode_members(patch)
        self.steps += _MEMBER_STEPS * len(changes)
        self._reserve(_CHANGE_STEPS * len(changes) + _OBJECT_STEPS)
        for name, change in changes.items():
            if change == _NULL:
                members.pop(name, None)
            elif _OBJECT_START.match(change):
                members[name] = self._merge_object(members.get(name, {}), change)
            else:
                members[name] = change
        return members

    def _open(self, text: bytes | msgspec.Raw) -> dict[str, Any]:
        """Return the members of an object as texts, or none for any other value.

        The parser passes over a member to find its end, and builds nothing. So the bytes of a nested object count again
        at each level that is opened.
        """
        self._reserve(len(text))
        members = _decode_members(text) if _OBJECT_START.match(text) else {}
        self._count(_MEMBER_STEPS * len(members))
        return members

    def _count(self, steps: int) -> None:
        """Count work that has been done."""
        self.steps += steps
        self._reserve(0)

    def _reserve(self, steps: int) -> None:
        """Count work before it is done."""
        if self.steps + steps > self._max_steps:
            raise TooMuchWorkError(
                f"the request needs more than {self._max_steps} steps of work on JSON: use fewer operations, smaller"
                " values or a merge with fewer levels, or replace the value with if_match"
            )
        self.steps += steps


def _count_items(text: bytes) -> int:
    """Return about how many values and names a document has. Marks in strings count too."""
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
