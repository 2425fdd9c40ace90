"""Entries in JSON: their values and times."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

from msgspec import Raw

from kvcore.http.headers import parse_media_type
from kvcore.http.problems import InvalidRequestError
from kvcore.http.requests import check_json
from kvcore.model import JSON
from kvcore.wire.kv import EmbeddedValue

__all__ = ("parse_embedded_value", "to_datetime", "to_unix_ms")

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def to_datetime(unix_ms: int | None) -> datetime | None:
    """Return the time that a number of milliseconds since 1970 stands for."""
    return None if unix_ms is None else _EPOCH + timedelta(milliseconds=unix_ms)


def to_unix_ms(timestamp: datetime | None) -> int | None:
    """Return a time as milliseconds since 1970."""
    return None if timestamp is None else (timestamp - _EPOCH) // timedelta(milliseconds=1)


def parse_embedded_value(embedded: EmbeddedValue, media_type: str | None) -> tuple[bytes, str]:
    """Return the value in a request, and its media type.

    Raises:
        InvalidRequestError: there is not exactly one value, or it does not have this media type.
    """
    if media_type is not None:
        try:
            media_type = parse_media_type(media_type.encode())
        except InvalidRequestError:
            raise InvalidRequestError("media_type must be a valid media type of at most 255 bytes") from None
    if isinstance(embedded.json_value, Raw) == isinstance(embedded.binary_value, bytes):
        raise InvalidRequestError("there must be either value or value_base64")
    if isinstance(embedded.json_value, Raw):
        if media_type not in (None, JSON):
            raise InvalidRequestError(f"value always has the media_type {JSON}: send other values as value_base64")
        return bytes(embedded.json_value), JSON
    value = embedded.binary_value or b""
    if media_type == JSON:
        check_json(value)
    return value, media_type or "application/octet-stream"
