"""The numbers of `INCRBYFLOAT` and `INCREX BYFLOAT`. They are added in decimal, so 0.1 and 0.2 make 0.3."""

import re
from decimal import Context, Decimal
from typing import Final

from kvcore.plugin import RequestError
from kvcore_resp.replies import CommandError

EXACT: Final = Context(prec=400, traps=[])
"""Computes without rounding any digit that `format_float` writes."""
LARGEST_FLOAT: Final = Decimal("1.18973149535723176502e4932")
"""The largest `long double` of x86-64."""

_MAX_WORD_BYTES: Final = 5119
_EXPONENTS: Final = range(-4951, 4933)
"""Redis reads no longer word, and no number beyond a `long double` of x86-64."""
_LAST_PLACE: Final = Decimal("1e-17")
"""Redis keeps 17 digits after the point (https://redis.io/docs/latest/commands/incrbyfloat/)."""
_LIMIT: Final = Decimal("1e308")
"""Clients cannot read a much larger number. With this limit, a short command also cannot cause a long reply."""

_is_decimal: Final = re.compile(rb"[+-]?((\d++\.?\d*+|\.\d++)(e[+-]?\d{1,9})?|inf|infinity)", re.IGNORECASE).fullmatch
_is_hex: Final = re.compile(rb"[+-]?0x[\da-f]{1,32}(\.[\da-f]{0,32})?(p[+-]?\d{1,2})?", re.IGNORECASE).fullmatch


def parse_float(word: bytes) -> Decimal:
    """Return a number, which may be infinite. Raise `CommandError` if the word is not a number."""
    if _is_hex(word):
        return Decimal(float.fromhex(word.decode()))

    if len(word) <= _MAX_WORD_BYTES and _is_decimal(word):
        number = Decimal(word.decode())
        if not number or number.adjusted() in _EXPONENTS:
            return number
    raise CommandError("value is not a valid float")


def format_float(number: Decimal) -> bytes:
    """Return a finite number without an exponent or trailing zeros. Raise `RequestError` if it is too large."""
    if number.copy_abs() >= _LIMIT:
        raise RequestError("the result of INCRBYFLOAT or BYFLOAT must be above -1e308 and below 1e308")

    rounded = EXACT.quantize(number, _LAST_PLACE)
    if not rounded:  # this includes -0
        return b"0"
    return format(EXACT.normalize(rounded), "f").encode()
