"""Checks that msgspec does not make: the depth of JSON, repeated members, and numbers that do not fit into a double.

They use a few passes in C over the whole body. Python code for each member of 1 MiB would delay all other requests by a
quarter of a second. A pass in C holds the GIL, and decoding needs up to 50 times the memory of the text. So a large
document is checked in pieces.
"""

import gc
import math
import re
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Any, Final

import msgspec

from kvcore.wire.decoding import json_decoder
from kvcore.wire.validation.errors import InvalidRequestError, truncate_message
from kvcore.wire.validation.json_errors import describe_duplicate_member, describe_json_error, describe_number_overflow

MAX_DEPTH: Final = 64
_ENVELOPE_DEPTH: Final = 2
_RAW_DECODER: Final = json_decoder(msgspec.Raw)
_encode: Final = msgspec.json.Encoder().encode

_NOT_BRACKETS: Final = bytes(set(range(256)) - set(b'[]{}"'))
_BRACES_TO_BRACKETS: Final = bytes.maketrans(b"{}", b"[]")
_BRACKETS_TO_DELTAS: Final = bytes.maketrans(b"[]", b"\x01\xff")  # 1 and -1
_CLOSING: Final = bytes.maketrans(b"[{", b"]}")
_MAX_WHOLE_BYTES: Final = 2 << 20
"""A larger document is checked in pieces."""
_PIECE_BYTES: Final = 64 << 10
_CONTINUED: Final = secrets.token_hex(16)
"""The name of a member that began in an earlier piece. No client can guess it."""
_GC_PAUSE_MIN_BYTES: Final = 4096
"""A larger body can have enough objects to start the garbage collector."""
_SEARCH_MIN_BYTES: Final = 16 << 10
"""From this size on, dozens of calls of `find` are faster than one `count`, which looks at each byte separately."""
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


_decode: Final = json_decoder().decode
_decode_extreme_floats: Final = json_decoder(float_hook=_parse_finite_float).decode
"""For numbers near the limits of a double. Without a hook, msgspec needs 30 µs for each."""
_decode_names: Final = json_decoder(float_hook=len).decode


class _Piece(msgspec.Struct, frozen=True):
    """A part of a document between two commas, with the brackets that make it a document itself.

    `open_before` and `open_after` are the brackets that are open at the start and at the end of the piece. The first
    `shared_levels` of them stay open throughout the piece.
    """

    document: bytes
    open_before: bytes
    open_after: bytes
    shared_levels: int


def check_json(value: bytes) -> None:
    """Check that a value is valid JSON, as `PUT /kv` does.

    Raises:
        InvalidRequestError: it is not.
    """
    parse_json(value, _RAW_DECODER, MAX_DEPTH - _ENVELOPE_DEPTH)


def parse_json[T](body: bytes, decoder: msgspec.json.Decoder[T], max_depth: int = MAX_DEPTH) -> T:
    """Parse a JSON body. `max_depth` limits the depth of its arrays and objects.

    Raises:
        InvalidRequestError: the body is invalid.
    """
    parsed = decode_body(body, decoder, max_depth)
    check_content(body)
    return parsed


def decode_body[T](body: bytes, decoder: msgspec.json.Decoder[T], max_depth: int) -> T:
    """Decode a body, without the checks of `check_content`."""
    is_checked_in_pieces = len(body) > _MAX_WHOLE_BYTES
    if not is_checked_in_pieces:
        check_depth(body, max_depth)
    decoded = decode_unchecked(body, decoder, max_depth)
    if is_checked_in_pieces:  # only a valid document can be split
        check_depth(body, max_depth)
    return decoded


def decode_unchecked[T](body: bytes, decoder: msgspec.json.Decoder[T], max_depth: int) -> T:
    """Decode a body, and raise InvalidRequestError for the errors of the decoder. `max_depth` is for its message."""
    try:
        return decoder.decode(body)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"in the body: {truncate_message(error)}") from None
    except RecursionError:
        raise invalid_json(f"it has more than {max_depth} levels of arrays and objects") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise invalid_json(describe_json_error(body, error)) from None


def check_depth(body: bytes, max_depth: int) -> None:
    """Check the depth of a JSON document. A large document must be valid JSON, because it is split into pieces.

    Raises:
        InvalidRequestError: the document has more levels.
    """
    # A document cannot have more levels than opening brackets, so most documents need no further check.
    opening_brackets = _count_up_to(body, b"[", max_depth + 1) + _count_up_to(body, b"{", max_depth + 1)
    if opening_brackets <= max_depth:
        return

    if len(body) <= _MAX_WHOLE_BYTES:
        _check_depth_at_once(body, max_depth)
    else:
        for piece in _split(body, max_depth):
            _check_depth_at_once(piece.document, max_depth)


def _check_depth_at_once(body: bytes, max_depth: int) -> None:
    """Check the depth. Remove the innermost brackets while that is faster than counting, then count the rest."""
    brackets = _extract_brackets(body, _BRACES_TO_BRACKETS)
    # Each pass removes the innermost level: `[[][]]` becomes `[]`. Stop when a pass removes a quarter or less.
    removed_levels = 0
    while len(reduced := brackets.replace(b"[]", b"")) < len(brackets) * 0.75:
        brackets = reduced
        removed_levels += 1

    # With 1 for `[` and -1 for `]`, the running sum is the depth at each bracket.
    deltas = memoryview(brackets.translate(_BRACKETS_TO_DELTAS)).cast("b")
    if removed_levels + max(accumulate(deltas), default=0) > max_depth:
        raise _too_deep(max_depth)


def _too_deep(max_depth: int) -> InvalidRequestError:
    return InvalidRequestError(
        f"the body has more than {max_depth} levels of arrays and objects", problem="invalid-json"
    )


def check_content(body: bytes, full_body: bytes = b"") -> None:
    """Check a JSON document that msgspec has already decoded as `Raw` or into a Struct.

    `full_body` is the body that contains the document. Error messages give the position in it.

    Raises:
        InvalidRequestError: an object has a member twice, the text is not UTF-8, or a number does not fit into a
            double.
    """
    if len(body) > _MAX_WHOLE_BYTES and not body.startswith(b'"'):
        _check_content_in_pieces(body, full_body or body)
    else:
        _check_content_at_once(body, full_body)


def _check_content_at_once(body: bytes, full_body: bytes) -> None:
    """Do the checks of `check_content` without splitting the document."""
    if not body.isascii():
        try:
            body.decode()
        except UnicodeDecodeError as error:
            raise invalid_json(describe_json_error(full_body or body, error)) from None
    if body.startswith(b'"'):
        return  # a string has no members and no numbers

    # Every digit becomes 0, so that a substring search finds numbers by their shape: `1E+308` becomes `0e-000`.
    normalized = body.translate(_NORMALIZE_NUMBERS)
    # Numbers near the limits of a double have an exponent of three digits.
    has_large_exponent = normalized.find(b"e000") >= 0 or normalized.find(b"e-000") >= 0
    has_many_digits = normalized.find(_LONG_DIGIT_RUN) >= 0  # also for digits in a string
    if not (has_large_exponent or has_many_digits) and _count_up_to(body, b":", 2) < 2:
        return  # no number can overflow, and a repeated member needs two colons

    # Decode the document and encode it again. Decoding fails if a float overflows.
    try:
        encoded = call_without_gc(len(body), _reencode, body, _decode_extreme_floats if has_large_exponent else _decode)
    except msgspec.DecodeError, ValueError:
        raise invalid_json(describe_number_overflow(full_body or body)) from None

    # Decoding keeps only one of two members with the same name, so the new text then has fewer colons.
    if _count_colons(body) != encoded.count(b":"):
        raise invalid_json(describe_duplicate_member(body))
    if has_many_digits and _has_large_integer(encoded):
        raise invalid_json(describe_number_overflow(full_body or body))


def _check_content_in_pieces(body: bytes, full_body: bytes) -> None:
    """Check a large document piece by piece. Also find a member that an object repeats in a later piece."""
    # For each array or object that is still open, outermost first: the names of its members so far.
    names_by_level: list[set[str]] = []
    for piece in _split(body, MAX_DEPTH + 1):
        _check_content_at_once(piece.document, full_body)
        # If only arrays cross the borders of this piece, there are no names to compare or to remember.
        if b"{" not in piece.open_before + piece.open_after:
            names_by_level = [set() for _ in piece.open_after]
            continue

        # The objects that began in earlier pieces must not get a name again. They lie along the first children.
        document = call_without_gc(len(piece.document), _decode_names, piece.document)
        for earlier, members in zip(names_by_level, _list_edge(document, len(piece.open_before), iter), strict=True):
            if not earlier.isdisjoint(members):
                raise invalid_json(describe_duplicate_member(body))

        # Remember the names of the objects that continue in the next piece. They lie along the last children. The
        # shared levels have stayed open and keep their names, and the deeper levels are new.
        names_by_level[piece.shared_levels :] = [set() for _ in piece.open_after[piece.shared_levels :]]
        for earlier, members in zip(names_by_level, _list_edge(document, len(piece.open_after), reversed), strict=True):
            earlier.update(members)
            earlier.discard(_CONTINUED)


def _list_edge(node: Any, levels: int, order: Callable[[Any], Iterator[Any]]) -> Iterator[Iterable[str]]:
    """Yield the names of the members on each level, along the first children in `order`."""
    for _ in range(levels):
        is_object = isinstance(node, dict)
        yield node if is_object else ()
        node = next(order(node.values() if is_object else node))


def _split(body: bytes, max_depth: int) -> Iterator[_Piece]:
    """Yield the pieces of a valid document.

    Raises:
        InvalidRequestError: a piece has so many levels that it would take long to match its brackets.
    """
    # Each piece ends at a comma, and gets the brackets that make it a document. For example, `[[1,2],3]` cut at its
    # first comma gives `[[1]]` and `[[2],3]`.
    masked = _mask_escapes(body)
    start = 0
    open_before = b""
    while start < len(body):
        end = _find_comma(masked, start, start + _PIECE_BYTES)

        # Remove matching pairs. What remains closes levels of earlier pieces, and then opens levels for later ones.
        brackets = _extract_brackets(masked[start:end], None)
        for _ in range(max_depth + 1):
            count = len(brackets)
            brackets = brackets.replace(b"[]", b"").replace(b"{}", b"")
            if len(brackets) == count:
                break
        else:
            raise _too_deep(max_depth)

        opened = brackets.lstrip(b"]}")
        closed_count = len(brackets) - len(opened)
        shared_levels = len(open_before) - closed_count
        open_after = open_before[:shared_levels] + opened

        # Each open object, except on the innermost level, needs a name for the member that continues here.
        outer, innermost = open_before[:-1], open_before[-1:]
        opening = outer.replace(b"{", b'{"%s":' % _CONTINUED.encode()) + innermost
        closing = open_after[::-1].translate(_CLOSING)
        yield _Piece(b"".join((opening, body[start:end], closing)), open_before, open_after, shared_levels)

        start = end + 1
        open_before = open_after


def _find_comma(masked: bytes, start: int, position: int) -> int:
    """Return the first comma from `position` on that is not in a string, or the end. `start` is not in a string."""
    while (comma := masked.find(b",", position)) >= 0:
        is_in_string = masked.count(b'"', start, comma) % 2 == 1
        if not is_in_string:
            return comma
        start = position = masked.index(b'"', comma) + 1
    return len(masked)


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
    # Each member has one colon. If the body has more colons than the decoded parts explain, a member was repeated.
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


def call_without_gc[*Args, T](size_bytes: int, call: Callable[[*Args], T], *args: *Args) -> T:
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


def _mask_escapes(body: bytes) -> bytes:
    """Return a document of the same length in which each quote begins or ends a string."""
    return body.replace(rb"\\", b"__").replace(rb"\"", b"__") if b"\\" in body else body


def _extract_brackets(body: bytes, table: bytes | None) -> bytes:
    """Return the brackets of a document without those in strings, translated with `table`."""
    delimiters = _mask_escapes(body).translate(table, _NOT_BRACKETS)
    # Two adjacent quotes are a string without brackets, or the border of two strings, which can become one.
    delimiters = delimiters.replace(b'""', b"")
    outside_strings = delimiters.split(b'"')[::2]
    return b"".join(outside_strings)


def _count_up_to(body: bytes, character: bytes, enough: int) -> int:
    """Count a character. This may stop at `enough`."""
    if len(body) < _SEARCH_MIN_BYTES:
        return body.count(character)

    count = 0
    position = -1
    while count < enough and (position := body.find(character, position + 1)) >= 0:
        count += 1
    return count


def _count_colons(body: bytes) -> int:
    """Count the colons, including escaped ones: msgspec does not escape them."""
    if body.find(b"\\") < 0:
        return body.count(b":")
    plain = body.replace(rb"\\", b"")
    return plain.count(b":") + plain.count(rb"\u003a") + plain.count(rb"\u003A")


def _has_large_integer(encoded: bytes) -> bool:
    """Return True if an integer overflows a double. `encoded` must come from msgspec, which keeps floats short."""
    numbers = re.split(rb'[^0-9"]+|"(?:[^"\\]++|\\.)*+"', encoded)
    return any(len(number) >= _OVERFLOW_DIGITS and math.isinf(float(number)) for number in numbers)
