"""Decoding a stored value as an application's type, with errors that name its key."""

from typing import Any

import msgspec

from kvcore.client._values.state import DECLARABLE_TYPES, PLAIN_TYPES
from kvcore.wire.kv import Value
from kvcore.wire.records import decode_value, get_fields


def decode_or_default(key: str, value: Value | None, type_: Any, default: Any) -> Any:
    """Return the result of `Client.get_json`."""
    if value is None:
        return default

    try:
        return decode_value(value.data, choose_type(type_, default))
    except msgspec.ValidationError as error:
        raise msgspec.ValidationError(f"the value of {key!r} does not match the type: {error}") from error.__cause__
    except msgspec.DecodeError, UnicodeDecodeError:
        raise msgspec.DecodeError(f"the value of {key!r} is {value.media_type}, not JSON: read it with `get`") from None


def choose_type(type_: Any, default: object) -> Any:
    """With `default=Cart()` and no type, the caller expects a `Cart` from an existing key too, not a dict."""
    if type_ is not Any or type(default) in PLAIN_TYPES:
        return type_

    implies_type = isinstance(default, DECLARABLE_TYPES) or get_fields(default) is not None
    return type(default) if implies_type else Any
