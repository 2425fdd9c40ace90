"""Checking and encoding what a caller passes."""

import math
import re
from collections import UserString
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from numbers import Integral, Real
from typing import Any, Final, overload
from urllib.parse import quote

import msgspec

from kvcore.client._values.state import (
    COPY_THE_ROW,
    Difference,
    find_difference,
    is_plain_json,
    is_table,
    suggest_conversion,
)
from kvcore.errors import InvalidKeyError, RequestError
from kvcore.model import JSON
from kvcore.wire.decoding import json_decoder
from kvcore.wire.kv import embed_value
from kvcore.wire.records import decode_value, encode_model, get_fields, is_model_class, walk

_MASKED_SECRET: Final = b'"**********"'  # what Pydantic writes instead of a secret
_VISIBLE_ASCII: Final = re.compile(r"[!-~]([ -~]*[!-~])?")
_is_safe_in_query: Final = re.compile(r"[A-Za-z0-9/:_.~-]*").fullmatch
_ALWAYS_JSON_TYPES: Final = frozenset((str, int, bool, type(None), msgspec.Raw))
_build_datetime: Final = datetime.combine  # bound now, because freezegun replaces the name `datetime` with a subclass


# --- strings and numbers ----------------------------------------------------------------------------------------------
# Subclasses and enums become built-in types. Each function raises TypeError for an argument of another type.


def to_str(name: str, argument: object) -> str:
    """Return the characters of a string. `str()` would return the name of an enum member instead."""
    if type(argument) is str:
        return argument

    if isinstance(argument, UserString):
        argument = argument.data
    if not isinstance(argument, str):
        raise TypeError(f"{name} must be a string, not {type(argument).__name__}")
    return str.__str__(argument)


def to_optional_str(name: str, argument: object) -> Any:
    """Return a string or None."""
    return None if argument is None else to_str(name, argument)


def to_key(argument: object) -> str:
    """Return a key.

    Raises:
        InvalidKeyError: the key is empty.
    """
    key = to_str("key", argument)
    if not key:
        raise InvalidKeyError("a key must not be empty")
    return key


def to_float(name: str, argument: Any) -> float:
    """Return a number as a float. A bool is refused, because it is probably a mistake.

    Raises:
        RequestError: the number is NaN.
    """
    if isinstance(argument, bool) or not isinstance(argument, Real | Decimal):
        raise TypeError(f"{name} must be a number, not {type(argument).__name__}")

    try:
        number = float(argument)
    except OverflowError:
        return -math.inf if argument < 0 else math.inf
    except ValueError:  # a signaling NaN
        number = math.nan

    if math.isnan(number):
        raise RequestError(f"{name} must not be NaN")
    return number


def to_int(name: str, argument: Any) -> int:
    """Return a whole number, which may be written as 2.0.

    Raises:
        RequestError: the number has a fraction, or is infinite.
    """
    if type(argument) is int:
        return argument
    if math.isinf(to_float(name, argument)) or int(argument) != argument:
        raise RequestError(f"{name} must be a whole number, not {argument}")
    return int(argument)


@overload
def to_whole_seconds(name: str, argument: float | timedelta) -> int: ...
@overload
def to_whole_seconds(name: str, argument: float | timedelta | None) -> int | None: ...
def to_whole_seconds(name: str, argument: float | timedelta | None) -> int | None:
    """Return a duration, rounded up to the whole seconds that a node takes.

    Raises:
        RequestError: the duration is not finite.
    """
    if argument is None or type(argument) is int:
        return argument

    if isinstance(argument, timedelta):
        argument = argument.total_seconds()
    seconds = to_float(name, argument)
    if math.isinf(seconds):
        raise RequestError(f"{name} must be finite")
    return math.ceil(seconds)


def to_expiry(argument: object) -> datetime | None:
    """Return the argument `expires_at` in UTC.

    Raises:
        RequestError: the time has no time zone, or no equivalent in UTC.
    """
    if argument is None:
        return None
    if not isinstance(argument, datetime):
        raise TypeError(f"expires_at must be a datetime, not {type(argument).__name__}; for a duration, use ttl_s")
    if argument.utcoffset() is None:
        raise RequestError("expires_at must have a time zone, as datetime.now(UTC) has")

    try:
        in_utc = argument.astimezone(UTC)
    except OverflowError:
        raise RequestError("expires_at is out of range. For a key that never expires, leave it out") from None
    return _build_datetime(in_utc.date(), in_utc.time(), UTC)  # msgspec refuses subclasses, such as pandas.Timestamp


# --- values -----------------------------------------------------------------------------------------------------------


def encode_body(value: Any, media_type: str | None) -> tuple[bytes, str]:
    """Return a value as bytes, and its media type. Everything except bytes is written as JSON.

    Raises:
        RequestError: the value cannot be written as JSON, or has a media type although it is not bytes.
    """
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value), to_optional_str("media_type", media_type) or "application/octet-stream"
    if media_type is not None:
        raise RequestError(f"a value with a media type must be bytes, not {type(value).__name__}")
    return encode_value(value, is_read_back=False), JSON


def encode_value(value: Any, *, is_read_back: bool, is_plain: bool = False) -> bytes:
    """Return a value as JSON, or raise RequestError.

    `is_read_back`: the caller decodes the JSON and compares the copy with the value, so dates and sets are allowed.
    `is_plain`: the caller knows that `is_plain_json` holds.
    """
    try:
        if not (is_plain or is_plain_json(value)):
            _check_json(value, is_read_back=is_read_back)
        return _encode_json(value)
    except (TypeError, ValueError, OverflowError, msgspec.MsgspecError, RecursionError) as error:
        raise RequestError(f"the value cannot be written as JSON: {error}") from None


def _check_json(value: Any, *, is_read_back: bool) -> None:
    """Raise an error if a value would come back from JSON as something else.

    msgspec writes NaN as null, a set as a list, dates and bytes as text, and the dict key 1 as "1". If the value
    `is_read_back`, that comparison finds what a type does not restore, so only NaN and infinity are refused here.
    """
    if type(value) in _ALWAYS_JSON_TYPES or (type(value) is float and math.isfinite(value)):
        return

    # No JSON can be read as a class that SQLAlchemy maps, not even as a dataclass. Only a model of SQLModel can be.
    if is_table(type(value)) and not is_model_class(type(value)):
        raise TypeError(f"{type(value).__name__} is a row of SQLAlchemy. {COPY_THE_ROW}")

    _check_storage(value)
    if isinstance(value, (dict, Mapping)):
        if not is_read_back:
            invalid_keys = [key for key in value if not isinstance(key, (str, UserString))]
            if invalid_keys:
                raise TypeError(f"the keys of a dict must be str, not {type(invalid_keys[0]).__name__}: use `str(key)`")
        members: Any = value.values()
    elif isinstance(value, (list, tuple)) or (is_read_back and isinstance(value, (set, frozenset))):
        members = value
    else:
        fields = get_fields(value)
        if fields is None:
            _check_scalar(value, is_read_back=is_read_back)
            return
        if not is_read_back:
            _check_record(value)
            return
        members = fields.values()

    for member in members:
        _check_json(member, is_read_back=is_read_back)


def _check_storage(value: Any) -> None:
    """Refuse a subclass that loads its items on demand, because msgspec reads only the storage of a dict or a list."""
    if type(value) not in (dict, list) and issubclass(type(value), (dict, list)):
        items = list(value.items() if isinstance(value, dict) else iter(value))  # this may fill the storage
        base: Any = dict if isinstance(value, dict) else list
        if len(items) != base.__len__(value):
            copy = "dict(value.items())" if base is dict else "list(value)"
            raise TypeError(f"{type(value).__name__} loads its items late. Pass a copy: `{copy}`")


def _check_record(record: Any) -> None:
    """Raise an error unless the class of a record restores all its fields from JSON."""
    _check_json(record, is_read_back=True)
    data = _encode_json(record)
    if _MASKED_SECRET in data and any(hasattr(part, "get_secret_value") for _, part in walk(record)):
        raise ValueError("Pydantic writes a secret as asterisks. Give its field a serializer: `@field_serializer(...)`")

    try:
        difference = _find_loss(record, data)
    except msgspec.ValidationError as error:
        remedy = COPY_THE_ROW if is_table(type(record)) else "Make the field's value and its declared type agree"
        raise ValueError(f"{type(record).__name__} could not be read back ({error}). {remedy}") from None

    if difference:
        raise ValueError(difference.explain())


def _find_loss(record: Any, data: bytes) -> Difference | None:
    class_ = type(record)
    if not getattr(class_, "__parameters__", None):  # only the reader knows the `T` of a `Box[T]`
        # An annotation may be unsupported, imported only for type checkers, or missing, as attrs allows.
        with suppress(TypeError, NameError, KeyError):
            return find_difference(record, decode_value(data, class_), as_declared=True, path=class_.__name__)

    # The reader's type is unknown, but no type restores the zone of a time.
    times = [part for _, part in walk(record) if type(part) is datetime]
    return find_difference(times, decode_value(_encode_json(times), list[datetime]), as_declared=True, path="times")


def _check_scalar(value: Any, *, is_read_back: bool) -> None:
    if isinstance(value, (str, UserString, int, Integral)):
        return
    if isinstance(value, (float, Decimal, Real)):
        if not math.isfinite(value):
            raise ValueError(f"JSON has no {value}: use `None`")
        if not (is_read_back or isinstance(value, Decimal) or float(value) == value):
            raise ValueError(f"this {type(value).__name__} would be rounded: convert it with `str(value)`")
    elif not is_read_back:
        raise TypeError(f"JSON has no {type(value).__name__}. {suggest_conversion(value)}")


def _to_builtin(value: Any) -> object:
    if is_model_class(type(value)):
        return encode_model(value)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, (str, UserString)):
        return to_str("value", value)
    if isinstance(value, Real):
        return int(value) if isinstance(value, Integral) else float(value)
    raise TypeError(f"JSON has no {type(value).__name__}, even if that type is declared. {suggest_conversion(value)}")


_encode_json: Final = msgspec.json.Encoder(enc_hook=_to_builtin, decimal_format="number").encode


def build_embedded_value(key: str, value: bytes, media_type: str) -> dict[str, Any]:
    """Return the members of an `EmbeddedValue`. JSON with white space around it is sent in base64, to keep its bytes.

    Raises:
        RequestError: the media type is JSON, but the value is not.
    """
    if media_type == JSON:
        try:
            _skip_json(value)  # a value such as `1},{` would change the request that contains it
            if not value.isascii():  # check UTF-8 only if needed, because decoding makes a copy
                value.decode()
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise RequestError(f"the value of {key!r} is not valid JSON: {error}") from None

    is_trimmed_json = media_type == JSON and value.strip(b" \t\r\n") == value
    return embed_value(value, as_json=is_trimmed_json)


_skip_json: Final = json_decoder(msgspec.Raw).decode


# --- queries and headers ----------------------------------------------------------------------------------------------


def build_query(**parameters: str | int | None) -> str:
    """Return a query string of the parameters that are not None."""
    pairs = [
        f"{name}={value if type(value) is int else percent_encode(name, to_str(name, value))}"
        for name, value in parameters.items()
        if value is not None
    ]
    return "?" + "&".join(pairs) if pairs else ""


def percent_encode(name: str, text: str) -> str:
    """Return text for a query.

    Raises:
        InvalidKeyError: the text has half of a surrogate pair, which UTF-8 cannot encode.
    """
    if _is_safe_in_query(text):
        return text
    try:
        return quote(text, safe="/:")
    except UnicodeEncodeError:
        raise InvalidKeyError(f"the {name} is not valid Unicode: it has half of a surrogate pair") from None


def build_headers(headers: Mapping[str, str | None]) -> dict[str, str]:
    """Return the headers that are not None.

    Raises:
        RequestError: a header is not visible ASCII, for example because it has a line break.
    """
    result = {name: to_str(name, text) for name, text in headers.items() if text is not None}
    for name, text in result.items():
        if not _VISIBLE_ASCII.fullmatch(text):
            raise RequestError(f"{name} must be visible ASCII without line breaks")
    return result
