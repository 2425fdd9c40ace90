"""The commands that add to a counter. https://redis.io/docs/latest/commands/ defines what each does."""

import operator
from collections.abc import Callable, Sequence, Set
from decimal import Decimal
from typing import Any, Final

import msgspec

from kvcore.plugin import Draft, Write
from kvcore_resp.floats import EXACT, LARGEST_FLOAT, format_float, parse_float
from kvcore_resp.operations import (
    EXPIRY_UNITS,
    INTEGERS,
    Database,
    KeyOperation,
    now_ms,
    parse_expiry,
    parse_integer,
    write_put,
)
from kvcore_resp.replies import CommandError, Double, Reply


class _Numbers[N: (int, Decimal)](msgspec.Struct, frozen=True):
    """What differs between integers and floats in `INCREX`.

    Attributes:
        lowest: The default of `LBOUND`.
        highest: The default of `UBOUND`.
        if_invalid: The end of the error for an argument that `parse` refuses.
        if_too_far: The end of the error for a `SATURATE` that moves the count by more than a number can say.
    """

    parse: Callable[[bytes], N]
    add: Callable[[N, N], N]
    subtract: Callable[[N, N], N]
    to_value: Callable[[N], bytes]
    to_reply: Callable[[N], Reply]
    lowest: N
    highest: N
    if_invalid: str
    if_too_far: str

    def parse_argument(self, name: str, word: bytes) -> N:
        """Return the number of an option. Raise `CommandError` with this name if the word is not a number."""
        try:
            return self.parse(word)
        except CommandError:
            raise CommandError(f"{name} {self.if_invalid}") from None


_INTEGERS: Final = _Numbers[int](
    parse=parse_integer,
    add=operator.add,
    subtract=operator.sub,
    to_value=lambda number: b"%d" % number,
    to_reply=int,
    lowest=INTEGERS[0],
    highest=INTEGERS[-1],
    if_invalid="is not an integer or out of range",
    if_too_far="would overflow",
)
_FLOATS: Final = _Numbers[Decimal](
    parse=parse_float,
    add=EXACT.add,
    subtract=EXACT.subtract,
    to_value=format_float,
    to_reply=lambda number: Double(format_float(number)),
    lowest=LARGEST_FLOAT.copy_negate(),
    highest=LARGEST_FLOAT,
    if_invalid="is not a valid float",
    if_too_far="would be Infinity",
)
_AMOUNTS: Final[dict[bytes, _Numbers[Any]]] = {b"BYINT": _INTEGERS, b"BYFLOAT": _FLOATS}
_EXPIRIES: Final = {b"PERSIST", *EXPIRY_UNITS}
# Each option of `INCREX`, with the options that must not come before it.
_INCREX_OPTIONS: Final[dict[bytes, Set[bytes]]] = {
    **dict.fromkeys(_AMOUNTS, frozenset(_AMOUNTS)),
    **dict.fromkeys(EXPIRY_UNITS, _EXPIRIES),
    **{name: {name} for name in (b"LBOUND", b"UBOUND", b"SATURATE")},
    b"PERSIST": {b"ENX", *_EXPIRIES},
    b"ENX": {b"ENX", b"PERSIST"},
}
_FLAGS: Final = (b"SATURATE", b"PERSIST", b"ENX")


def incrby(database: Database, name: bytes, amount: bytes = b"1") -> KeyOperation:
    """`INCRBY key amount` and `INCR key`."""
    return _add(database.key(name), parse_integer(amount))


def decrby(database: Database, name: bytes, amount: bytes = b"1") -> KeyOperation:
    """`DECRBY key amount` and `DECR key`."""
    increment = -parse_integer(amount)
    if increment not in INTEGERS:
        raise CommandError("decrement would overflow")
    return _add(database.key(name), increment)


def _add(key: str, amount: int) -> KeyOperation:
    def apply(draft: Draft) -> Reply:
        _, total, expires_at_ms = _read_and_add(_INTEGERS, draft, key, amount)
        if total not in INTEGERS:
            raise CommandError("increment or decrement would overflow")

        draft.write(Write(key, b"%d" % total, expires_at_ms=expires_at_ms))
        return total

    return KeyOperation([key], apply, [key])


def incrbyfloat(database: Database, name: bytes, amount_word: bytes) -> KeyOperation:
    """`INCRBYFLOAT key amount`."""
    key = database.key(name)
    amount = parse_float(amount_word)

    def apply(draft: Draft) -> Reply:
        _, total, expires_at_ms = _read_and_add(_FLOATS, draft, key, amount)
        if not total.is_finite():
            raise CommandError("increment would produce NaN or Infinity")

        value = format_float(total)
        draft.write(Write(key, value, expires_at_ms=expires_at_ms))
        return value

    return KeyOperation([key], apply, [key])


def increx(database: Database, name: bytes, *words: bytes) -> KeyOperation:
    """`INCREX key [BYINT n | BYFLOAT n] [LBOUND n] [UBOUND n] [SATURATE] [EX s | … | PXAT ms | PERSIST] [ENX]`.

    The reply has the count and what was added to it. A result outside the bounds changes nothing, not even the expiry.
    With `SATURATE`, the count becomes the bound instead. `ENX` sets the expiry only if the key has none.
    """
    key = database.key(name)
    numbers, amount, options = _parse_increx(words)
    lower, upper = _parse_bounds(numbers, options)
    if b"ENX" in options and options.keys().isdisjoint(EXPIRY_UNITS):
        raise CommandError("ENX flag requires an expiration")
    parse_expiry("increx", options, now_ms())  # so that `MULTI` refuses an expiry beyond kvcore's limit

    def apply(draft: Draft) -> Reply:
        count, total, expires_at_ms = _read_and_add(numbers, draft, key, amount)
        if _is_infinite(count):
            raise CommandError("value cannot be Infinity")

        result = min(max(total, lower), upper)
        if result != total and b"SATURATE" not in options:
            return [numbers.to_reply(count), numbers.to_reply(numbers.parse(b"0"))]

        added = numbers.subtract(result, count)
        if not numbers.lowest <= added <= numbers.highest:
            raise CommandError(f"applied increment {numbers.if_too_far}")
        reply = [numbers.to_reply(result), numbers.to_reply(added)]

        keeps_expiry = options.keys().isdisjoint(_EXPIRIES) or (b"ENX" in options and expires_at_ms is not None)
        if not keeps_expiry:
            expires_at_ms = parse_expiry("increx", options, draft.now_ms)
        write_put(draft, key, Write(key, numbers.to_value(result)), expires_at_ms)
        return reply

    return KeyOperation([key], apply, [key])


def _read_and_add[N: (int, Decimal)](
    numbers: _Numbers[N], draft: Draft, key: str, amount: N
) -> tuple[N, N, int | None]:
    """Return the count of a key, its sum with an amount, and the key's expiry. A missing key counts as 0."""
    current = draft.get(key)
    count = numbers.parse(b"0" if current is None else current.value or b"")
    return count, numbers.add(count, amount), None if current is None else current.expires_at_ms


def _parse_increx(words: Sequence[bytes]) -> tuple[_Numbers[Any], Any, dict[bytes, bytes]]:
    """Return the kind of numbers, the amount, and the options in upper case with their arguments.

    Unlike `SET`, this command refuses a repeated option, and reports a wrong amount before a later syntax error.
    """
    numbers: _Numbers[Any] = _INTEGERS
    amount = 1
    options: dict[bytes, bytes] = {}

    remaining = iter(words)
    for word in remaining:
        option = word.upper()
        argument = b"" if option in _FLAGS else next(remaining, None)
        if argument is None or option not in _INCREX_OPTIONS or _INCREX_OPTIONS[option] & options.keys():
            raise CommandError
        options[option] = argument

        if option in _AMOUNTS:
            numbers = _AMOUNTS[option]
            amount = numbers.parse_argument("Increment", argument)
            if _is_infinite(amount):
                raise CommandError("BYFLOAT increment cannot be Infinity")
    return numbers, amount, options


def _parse_bounds[N: (int, Decimal)](numbers: _Numbers[N], options: dict[bytes, bytes]) -> tuple[N, N]:
    lower = numbers.parse_argument("LBOUND", options[b"LBOUND"]) if b"LBOUND" in options else numbers.lowest
    upper = numbers.parse_argument("UBOUND", options[b"UBOUND"]) if b"UBOUND" in options else numbers.highest
    if lower > upper:
        raise CommandError("LBOUND can't be greater than UBOUND")
    return lower, upper


def _is_infinite(number: int | Decimal) -> bool:
    return isinstance(number, Decimal) and number.is_infinite()
