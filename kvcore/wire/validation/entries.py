"""Checks of keys, values, media types and restored entries."""

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, Protocol

from msgspec import UNSET, Raw

from kvcore.errors import InvalidKeyError, KeyTooLongError, RequestError, ValueTooLargeError, without_frames
from kvcore.model import JSON, MAX_TTL_S, RESERVED_PREFIX, ZERO, Entry, Limits, is_version, version_base, version_ms
from kvcore.wire.kv import EmbeddedValue
from kvcore.wire.validation.errors import InvalidRequestError
from kvcore.wire.validation.strict_json import check_json

_TOKEN: Final = rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+"
# As in RFC 9110. Possessive quantifiers (`*+`) keep the time linear.
_MEDIA_TYPE: Final = re.compile(
    rb"TOKEN/TOKEN(?:[ \t]*+;[ \t]*+(?:TOKEN=(?:TOKEN|\"(?:[ !#-\[\]-~]|\\[ -~])*+\"))?)*+".replace(b"TOKEN", _TOKEN)
)
BINARY: Final = "application/octet-stream"
_MAX_MEDIA_TYPE_BYTES: Final = 255
_JSON_TYPE: Final = re.compile(
    rb"(?:application|text)/json[ \t]*+(?:;(?!.*charset=[\"']?+(?!utf-?8|us-ascii|iso-8859-1)).*)?", re.IGNORECASE
)
"""The media types that clients send with JSON in UTF-8. Many name a charset that they do not use."""
_MAY_BE_JSON: Final = re.compile(rb'\s*+(?:[-0-9"\[{]|true|false|null)')
"""Spares most other values the full check, which is slow when it has to explain an error."""


class _Store(Protocol):
    @property
    def limits(self) -> Limits: ...


class EntryValidator:
    """Checks keys and values.

    Args:
        limits: The configured limits.
        store: Has limits too, which may change while it is open. The lower limit applies.
    """

    def __init__(self, limits: Limits, store: _Store | None = None) -> None:
        self._limits = self._configured_limits = self._store_limits = limits
        self._store = store

    @property
    def limits(self) -> Limits:
        """The largest key and value, in bytes."""
        store_limits = self._store_limits if self._store is None else self._store.limits
        if store_limits is not self._store_limits:
            self._limits = Limits(
                max_key_bytes=min(self._configured_limits.max_key_bytes, store_limits.max_key_bytes),
                max_value_bytes=min(self._configured_limits.max_value_bytes, store_limits.max_value_bytes),
            )
            self._store_limits = store_limits
        return self._limits

    @property
    def value_limit_source(self) -> str:
        """What limits the size of a value, for error messages."""
        if self.limits.max_value_bytes < self._configured_limits.max_value_bytes:
            return "the limit of the store, which no setting raises"
        return "limits.max_value_bytes"

    def check_key(self, key: str) -> None:
        """Check a key.

        Raises:
            InvalidKeyError: the key is empty, has a NUL, is not valid Unicode, or is reserved.
            KeyTooLongError: the key is too long.
        """
        if not key or "\0" in key:
            raise InvalidKeyError("a key must have at least 1 byte and no NUL")

        limit = self.limits.max_key_bytes
        if key.isascii():
            size = len(key)
        else:
            try:
                size = len(key.encode())
            except UnicodeEncodeError:
                raise InvalidKeyError("the key is not valid Unicode: it has half of a surrogate pair") from None
            if key.startswith(RESERVED_PREFIX):
                raise InvalidKeyError("keys that begin with four times U+10FFFF are reserved for the history")

        if size > limit:
            raise KeyTooLongError(f"the key has {size} bytes, and at most {limit} are allowed", limit_bytes=limit)

    def invalid_keys(self, keys: Sequence[str]) -> dict[str, RequestError]:
        """Return the keys that `check_key` refuses, with their errors."""
        # Test all keys at once, which is faster. Keys in ASCII are valid unless one has a NUL, is empty or is too long.
        text = "".join(keys)
        max_bytes = self.limits.max_key_bytes
        are_short = len(text) <= max_bytes or max(map(len, keys)) <= max_bytes
        if are_short and text.isascii() and "\0" not in text and all(keys):
            return {}

        errors: dict[str, RequestError] = {}
        for key in keys:
            try:
                self.check_key(key)
            except RequestError as error:
                errors[key] = without_frames(error)
        return errors

    def check_value(self, value: bytes) -> None:
        """Check a value.

        Raises:
            ValueTooLargeError: the value is too large.
        """
        limit = self.limits.max_value_bytes
        if len(value) > limit:
            raise ValueTooLargeError(
                f"the value has {len(value)} bytes, and at most {limit} are allowed ({self.value_limit_source})",
                limit_bytes=limit,
            )

    def check_entry(self, key: str, value: bytes) -> None:
        """Check a key and its value. Raises the errors of `check_key` and `check_value`, and is faster than both."""
        limits = self.limits
        is_plain_key = key.isascii() and 0 < len(key) <= limits.max_key_bytes and "\0" not in key
        if not is_plain_key:
            self.check_key(key)
        if len(value) > limits.max_value_bytes:
            self.check_value(value)

    def check_restored(self, entry: Entry, now_ms: int) -> None:
        """Check an entry that keeps its version and its expiry time. `now_ms` is in milliseconds since 1970.

        Raises:
            RequestError: its value, its version or its expiry time is not valid.
        """
        if not is_version(entry.version):
            raise RequestError(f"{entry.version!r} is not a version")
        if entry.version <= ZERO:
            raise RequestError("a restored entry must have a version")
        self.check_value(entry.value or b"")

        # The version of a conditional write has two timestamps. Neither may be in the future.
        latest_ms = max(version_ms(entry.version), version_ms(version_base(entry.version)))
        if latest_ms > now_ms:
            # Other nodes would not know of this version, and their next writes would get lower versions.
            raise RequestError(f"version {entry.version} is in the future: check the clocks, or restore it later")
        check_expiry(entry.expires_at_ms, now_ms)


def check_expiry(expires_at_ms: int | None, now_ms: int) -> None:
    """Check an expiry time. Both times are in milliseconds since 1970.

    Raises:
        RequestError: it is too far in the future.
    """
    if expires_at_ms is not None and expires_at_ms > now_ms + 1000 * MAX_TTL_S:
        raise RequestError(f"the entry expires more than {MAX_TTL_S} seconds from now")


class ParsedJson(str):
    """A `str` that equals `application/json`, and remembers the `value` that has passed `check_json`."""

    __slots__ = ("value",)
    value: bytes


def detect_media_type(value: bytes, *, for_write: bool = False) -> str:
    """Return the media type for bytes that come without one, such as a string of Redis.

    The result is `application/json` if a node accepts the bytes as JSON, and otherwise `application/octet-stream`. For
    example, a node accepts `41`, but not `007`, `1e999` or an object with a repeated member.

    With `for_write`, use the result only as the `media_type` of a `Write`. It remembers the value, so that the service
    need not parse that value again.
    """
    if not _MAY_BE_JSON.match(value):
        return BINARY
    try:
        check_json(value)
    except RequestError:
        return BINARY

    if not for_write:
        return JSON
    media_type = ParsedJson(JSON)
    media_type.value = bytes(value)
    return media_type


@lru_cache(maxsize=256)
def parse_media_type(content_type: bytes) -> str:
    """Return the media type of a value. Every JSON type becomes `application/json`; others are unchanged.

    Raises:
        InvalidRequestError: it is invalid or too long.
    """
    if not content_type:
        return BINARY
    if len(content_type) > _MAX_MEDIA_TYPE_BYTES or not _MEDIA_TYPE.fullmatch(content_type):
        raise InvalidRequestError(
            f"Content-Type must be a media type, such as text/plain, of at most {_MAX_MEDIA_TYPE_BYTES} bytes"
        )
    return JSON if _JSON_TYPE.fullmatch(content_type) else content_type.decode()


def parse_embedded_value(embedded: EmbeddedValue, media_type: str | None) -> tuple[bytes, str]:
    """Return the value in a request, and its media type.

    Raises:
        InvalidRequestError: there is not exactly one value, or it does not have this media type.
    """
    if media_type is None and embedded.binary_value is UNSET and embedded.json_value is not UNSET:  # the usual case
        return bytes(embedded.json_value), JSON

    if media_type is not None:
        try:
            media_type = parse_media_type(media_type.encode())
        except InvalidRequestError:
            raise InvalidRequestError("media_type must be a valid media type of at most 255 bytes") from None
    # The two tests are equal if the request has both members, or neither.
    if isinstance(embedded.json_value, Raw) == isinstance(embedded.binary_value, bytes):
        raise InvalidRequestError("there must be either value or value_base64")

    if isinstance(embedded.json_value, Raw):
        if media_type not in (None, JSON):
            raise InvalidRequestError(f"value always has the media_type {JSON}: send other values as value_base64")
        return bytes(embedded.json_value), JSON

    value = embedded.binary_value or b""
    if media_type == JSON:
        check_json(value)
    return value, media_type or BINARY
