"""Checking and encoding what a caller passes."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from types import UnionType
from typing import Any, Final
from urllib.parse import quote

import msgspec

from kvcore.errors import InvalidKeyError, RequestError
from kvcore.model import JSON
from kvcore.wire.kv import embed_value

__all__ = (
    "build_embedded_value",
    "build_headers",
    "build_key_path",
    "build_query",
    "check_type",
    "encode_body",
    "percent_encode",
)

_VISIBLE_ASCII: Final = re.compile(r"[!-~]([ -~]*[!-~])?")


def check_type(name: str, argument: object, expected_type: type | UnionType) -> None:
    """Raise TypeError if an argument has another type. A bool is not an int."""
    if not isinstance(argument, expected_type) or isinstance(argument, bool):
        raise TypeError(
            f"{name} must be {getattr(expected_type, '__name__', expected_type)}, not {type(argument).__name__}"
        )


def encode_body(value: Any, media_type: str | None) -> tuple[bytes, str]:
    """Return a value as bytes, and its media type. Everything except bytes is written as JSON.

    Raises:
        RequestError: the value cannot be written as JSON, or has a media type although it is not bytes.
    """
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value), media_type or "application/octet-stream"
    if media_type is not None:
        raise RequestError(f"a value with a media type must be bytes, not {type(value).__name__}")
    try:
        _check_json(value)
        return msgspec.json.encode(value), JSON
    except (TypeError, ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise RequestError(f"the value cannot be written as JSON: {error}") from None


def _check_json(value: Any) -> None:
    """Raise an error if JSON cannot represent a value.

    msgspec would convert it: sets to lists, dates and bytes to text, NaN to null, the key 1 to "1".
    """
    if isinstance(value, dict):
        for key, member in value.items():
            if not isinstance(key, str):
                raise TypeError(f"the keys of a dict must be str, not {type(key).__name__}")
            _check_json(member)
    elif isinstance(value, list | tuple):
        for item in value:
            _check_json(item)
    elif isinstance(value, float):
        if not math.isfinite(value):
            raise ValueError(f"JSON has no {value}")
    elif not (value is None or isinstance(value, str | int | msgspec.Raw)):
        raise TypeError(f"JSON has no {type(value).__name__}")


def build_embedded_value(key: str, value: bytes, media_type: str) -> dict[str, Any]:
    """Return the members of an `EmbeddedValue`. JSON with white space around it is sent in base64, which keeps it.

    Raises:
        RequestError: the media type is JSON, but the value is not.
    """
    if media_type == JSON:
        try:
            msgspec.json.decode(value)  # invalid JSON could end the document that contains it
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise RequestError(f"the value of {key!r} is not valid JSON: {error}") from None
    return embed_value(value, as_json=media_type == JSON and value.strip(b" \t\r\n") == value)


def build_key_path(key: str) -> str:
    """Return the path of a key, with everything percent-encoded that a client or proxy could change.

    Raises:
        InvalidKeyError: the key is empty or not valid Unicode.
        TypeError: the key is not a str.
    """
    check_type("key", key, str)
    if not key:
        raise InvalidKeyError("a key must not be empty")
    path = percent_encode("key", key)
    # Clients and proxies remove the path segments `.` and `..`, even between encoded slashes.
    if {".", ".."} & set(key.split("/")):
        path = path.replace(".", "%2E")
    return f"/kv/{path}"


def build_query(**parameters: object) -> str:
    """Return a query string of the parameters that are not None."""
    pairs = [f"{name}={percent_encode(name, str(value))}" for name, value in parameters.items() if value is not None]
    return "?" + "&".join(pairs) if pairs else ""


def percent_encode(name: str, text: str) -> str:
    """Return percent-encoded text.

    Raises:
        InvalidKeyError: the text has half of a surrogate pair, which UTF-8 cannot encode.
    """
    try:
        return quote(text, safe="")
    except UnicodeEncodeError:
        raise InvalidKeyError(f"the {name} is not valid Unicode: it has half of a surrogate pair") from None


def build_headers(headers: Mapping[str, str | None]) -> dict[str, str]:
    """Return the headers that are not None.

    Raises:
        RequestError: one is not visible ASCII, for example because it has a line break.
    """
    result = {name: text for name, text in headers.items() if text is not None}
    for name, text in result.items():
        if not _VISIBLE_ASCII.fullmatch(text):
            raise RequestError(f"{name} must be visible ASCII, not {text!r}")
    return result
