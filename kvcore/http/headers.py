"""Strict reading of headers. A condition that kvcore does not support is refused, and never ignored."""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final
from wsgiref.handlers import format_date_time

import msgspec

from kvcore.backends.operations import ABSENT, PRESENT, Condition
from kvcore.model import JSON, ZERO, Version
from kvcore.wire.kv import ETAG_PATTERN
from kvcore.wire.validation.errors import InvalidRequestError

RawHeaders = Iterable[tuple[bytes, bytes]]

# --- reads ------------------------------------------------------------------------------------------------------------

_ETAGS: Final = re.compile(r'\*|(?:[ \t,]*+(?:W/)?"[!#-~\x80-\xff]*")++[ \t,]*+')
"""A valid If-None-Match (RFC 9110, section 13.1.2), with the ETags of any service."""
_WRITE_ONLY_HEADERS: Final = frozenset((b"if-match", b"if-unmodified-since", b"idempotency-key"))
READ_OPTION_HEADERS: Final = _WRITE_ONLY_HEADERS | {b"range"}
"""The fast path leaves a GET with one of these to the handlers."""


class ReadHeaders(msgspec.Struct, frozen=True, gc=False):
    """The headers of a read: whether to read from the store, and the versions that the client has."""

    from_store: bool = False
    if_none_match: str = ""

    def has_version(self, version: Version) -> bool:
        """Return True if the client has this version."""
        return _names_version(self.if_none_match, version)


def parse_read_headers(headers: RawHeaders) -> ReadHeaders:
    """Read the headers of a read.

    Raises:
        InvalidRequestError: there is an invalid If-None-Match, another condition or an Idempotency-Key.
    """
    from_store = False
    etags = ""
    for name, value in headers:
        if name == b"cache-control":
            from_store = from_store or _is_no_cache(value)
        elif name == b"if-none-match":
            # Repeated headers form one list, separated by commas.
            etags = f"{etags},{value.decode('latin-1')}" if etags else value.decode("latin-1").strip()
        elif name in _WRITE_ONLY_HEADERS:
            raise InvalidRequestError(f"this read cannot have {name.decode().title()}")

    if etags and not _ETAGS.fullmatch(etags):
        raise InvalidRequestError("If-None-Match must have ETags of this service (versions in quotes), or *")
    return ReadHeaders(from_store, etags)


def split_if_match(headers: RawHeaders) -> tuple[str | None, RawHeaders]:
    """Return the If-Match of a request that reads one key, or None, and the other headers.

    Raises:
        InvalidRequestError: If-Match is invalid.
    """
    values = [value.strip() for name, value in headers if name == b"if-match"]
    if not values:
        return None, headers

    etags = b",".join(values).decode("latin-1")
    if not _ETAGS.fullmatch(etags):
        raise InvalidRequestError("If-Match must have ETags of this service (versions in quotes), or *")

    # Browsers resume a download with If-Match and If-Unmodified-Since. The date is then ignored (RFC 9110, 13.1.4).
    return etags, [header for header in headers if header[0] not in (b"if-match", b"if-unmodified-since")]


def if_match_holds(etags: str, version: Version, headers: RawHeaders) -> bool:
    """Return True if the valid If-Match of a read holds. `headers` are the other headers of the request."""
    wants_part = any(name == b"range" for name, _ in headers)
    if not wants_part:
        return _names_version(etags, version)

    # A range needs the exact ETag, not `W/"…"` or `"…-gzip"`. A client with such an ETag may have compressed bytes, and
    # must not join them with a part of the plain value. The first count includes the weak ETags.
    strong_etags = etags.count(f'"{version}"') - etags.count(f'W/"{version}"')
    return etags == "*" or strong_etags > 0


def _names_version(etags: str, version: Version) -> bool:
    """Return True if a valid list of ETags is `*`, or has this version in any form of `ETAG_PATTERN`."""
    # A loop over the ETags would be too slow, because a request can have 125,000 of them.
    return etags == "*" or f'"{version}"' in etags or f'"{version}-' in etags


def bypasses_cache(headers: RawHeaders) -> bool:
    """Return True if the request must be served from the store."""
    return any(name == b"cache-control" and _is_no_cache(value) for name, value in headers)


def _is_no_cache(value: bytes) -> bool:
    # A loop over the directives would be too slow, because a request can have 250,000 of them.
    directives = value.lower().translate(None, b" \t")  # without white space
    return b",no-cache," in b",%s," % directives


# --- writes -----------------------------------------------------------------------------------------------------------

_SINGLETON_HEADERS: Final = frozenset(
    (
        b"if-match",
        b"if-none-match",
        b"if-modified-since",
        b"if-unmodified-since",
        b"idempotency-key",
        b"content-encoding",
        b"content-type",
    )
)
WRITE_OPTION_HEADERS: Final = (_SINGLETON_HEADERS - {b"content-type"}) | {b"content-range"}
"""A write without these headers has no condition and no idempotency key, and `parse_write_headers` cannot refuse it."""
_IDEMPOTENCY_KEY: Final = re.compile(rb'("?)(?P<key>[!#-~]{1,255})\1').fullmatch
_ETAG: Final = re.compile(ETAG_PATTERN.encode()).fullmatch


class WriteHeaders(msgspec.Struct, frozen=True, gc=False):
    """The headers of a write."""

    condition: Condition | None
    idempotency_key: bytes
    content_type: bytes

    def refuse_condition(self, subject: str) -> None:
        """Raise InvalidRequestError if a request for many keys has a condition or an Idempotency-Key."""
        if self.condition is not None or self.idempotency_key:
            raise InvalidRequestError(f"{subject} cannot have a condition or an Idempotency-Key")


def parse_write_headers(headers: RawHeaders) -> WriteHeaders:
    """Read the headers of a write.

    Raises:
        InvalidRequestError: a header is invalid, repeated or not supported.
    """
    values: dict[bytes, bytes] = {}
    for name, value in headers:
        if name in _SINGLETON_HEADERS:
            stripped = value.strip()
            first_value = values.setdefault(name, stripped)
            if first_value != stripped:
                raise InvalidRequestError(f"{name.decode().title()} appears twice with different values")
        elif name == b"content-range":
            raise InvalidRequestError("Content-Range is not supported: write or delete the whole value")

    encoding = values.get(b"content-encoding")
    if encoding is not None and encoding.lower() != b"identity":
        raise InvalidRequestError(
            f"Content-Encoding {encoding[:40].decode('latin-1')} is not supported: send the body without encoding",
            problem="unsupported-encoding",
        )

    return WriteHeaders(_parse_condition(values), _parse_idempotency_key(values), values.get(b"content-type", b""))


def _parse_condition(values: Mapping[bytes, bytes]) -> Condition | None:
    """Return the condition of a write, or None if it has none. `values` has the headers by name."""
    if_match = values.get(b"if-match")
    if_none_match = values.get(b"if-none-match")
    if b"if-modified-since" in values or b"if-unmodified-since" in values:
        raise InvalidRequestError("a write cannot have a condition on a time: use If-Match with an ETag")
    if if_match is not None and if_none_match is not None:
        raise InvalidRequestError("a write can have either If-Match or If-None-Match")

    if if_none_match is not None:
        if if_none_match != b"*":
            raise InvalidRequestError("If-None-Match of a write must be *: create the key, do not replace it")
        return ABSENT

    if if_match is None:
        return None
    if if_match == b"*":
        return PRESENT

    # RFC 9110 lets no weak ETag match here, because a weak ETag may stand for several values. A version never does, so
    # accepting it is safe, and a client behind a proxy that compresses can send back the ETag that it has received.
    etag = _ETAG(if_match)
    version = Version(etag[1].decode()) if etag else ZERO
    # No key has the version ZERO, so it is refused like an ETag that cannot be parsed.
    if version != ZERO:
        return Condition(version)
    raise InvalidRequestError("If-Match must be an ETag of this service (a version in quotes), or *")


def _parse_idempotency_key(values: Mapping[bytes, bytes]) -> bytes:
    key = values.get(b"idempotency-key")
    if key is None:
        return b""

    match = _IDEMPOTENCY_KEY(key)
    if match is None:
        raise InvalidRequestError("an Idempotency-Key must have 1 to 255 visible ASCII characters")
    return match["key"]


def is_idempotency_key(text: str) -> bool:
    """Return True if a string is a valid Idempotency-Key without quotes."""
    return text.isascii() and '"' not in text and _IDEMPOTENCY_KEY(text.encode()) is not None


def check_json_headers(headers: RawHeaders, subject: str) -> None:
    """Check the headers of a request with a JSON body that is not about a single key. Errors call it `subject`.

    Requiring JSON keeps foreign web pages out, because a browser sends JSON to another site only after a preflight.

    Raises:
        InvalidRequestError: there is a condition, or Content-Type is not JSON.
    """
    parsed = parse_write_headers(headers)
    parsed.refuse_condition(subject)
    check_json_type(parsed.content_type)


def check_json_type(content_type: bytes) -> None:
    """Raise InvalidRequestError unless a Content-Type is JSON."""
    if not _ANY_JSON_TYPE.fullmatch(content_type):
        raise InvalidRequestError(f"send this request with Content-Type: {JSON}", problem="unsupported-media-type")


# --- dates and media types --------------------------------------------------------------------------------------------


@lru_cache(maxsize=4096)
def http_date(unix_s: int) -> bytes:
    """Return a time in the format of HTTP: "Sun, 06 Nov 1994 08:49:37 GMT"."""
    return format_date_time(unix_s).encode()


_ANY_JSON_TYPE: Final = re.compile(rb"(?:application|text)/json[ \t]*+(?:;.*)?", re.IGNORECASE)
"""JSON with any parameters, which have no meaning (RFC 8259, section 11)."""
