"""Reading and writing one key: `/kv`, `/kv/{key}` and `/raw`.

Also the parts that other requests and responses share.
"""

from datetime import datetime
from typing import Annotated, Any, Final, Literal, overload

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType, field

from kvcore.model import JSON, MAX_TTL_S, VERSION_PATTERN, Ack
from kvcore.wire.records import decode_value

# --- members ----------------------------------------------------------------------------------------------------------

ETAG_PATTERN: Final = f'(?:W/)?"({VERSION_PATTERN})(?:-[!#-~]+)?"'
"""The ETag of a key. The group is the version.

A node sends `"<version>"`, but a proxy that compresses the response must change the ETag (RFC 9110, section 8.8.3.3).
NGINX makes it `W/"<version>"`. Caddy and Apache append the encoding, as in `"<version>-gzip"`.
"""
MERGE_PATCH: Final = "application/merge-patch+json"
EXAMPLE_VERSION: Final = "019ab3f2c4d80000a1b2c3d4"
_TIMESTAMP_PATTERN: Final = "(0[1-9a-f]|[1-9a-f][0-9a-f])[0-9a-f]{22}"  # 00 would be a time before 2005
ISSUED_VERSION_PATTERN: Final = f"({_TIMESTAMP_PATTERN}([0-9a-f]{{24}})?|0{{24}}{_TIMESTAMP_PATTERN})"
"""The versions that nodes create. If a conditional write or an increment creates a key, the first timestamp is zero."""

Key = Annotated[
    str,
    Meta(
        description="The key: 1 to 65,536 bytes of UTF-8 without NUL.",
        extra_json_schema={"minLength": 1, "pattern": r"^[^\x00]+$"},
    ),
]
KeyVersion = Annotated[
    str,
    Meta(
        description="An opaque string. A newer version of a key sorts after an older one of the same key.",
        examples=[EXAMPLE_VERSION],
    ),
]
Ttl = Annotated[
    Annotated[int, Meta(ge=1, le=MAX_TTL_S)] | None,
    Meta(description="The number of seconds until the key expires. Default: it does not expire."),
]
MediaType = Annotated[str | None, Meta(description="The media type of the bytes. Default: `application/octet-stream`.")]
# msgspec would derive the same schema, but does not recognize `datetime` while a test of an application uses freezegun.
Timestamp = Annotated[datetime, Meta(tz=True, extra_json_schema={"type": "string", "format": "date-time"})]
"""A time in the format of RFC 3339."""
ExpiresAt = Annotated[
    Timestamp | None,
    Meta(
        description="Instead of `ttl`: the time when the key expires, such as `2031-01-31T12:00:00.250Z`. If the time has"
        " passed, the key expires at once. In a query, write a plus sign as `%2B`."
    ),
]


class Data[T](msgspec.Struct, frozen=True):
    """The envelope of a response."""

    data: T


class Value(msgspec.Struct, frozen=True, kw_only=True):
    """The value of a key at one version. `expires_at` has a time zone, and is None if the key does not expire.

    `is_stale` is True if kvcore was unavailable, and the client has returned the last value that it knew. This happens
    only with the client's option `stale_if_error_s`.
    """

    data: bytes
    media_type: str
    version: str
    expires_at: datetime | None = None
    is_stale: bool = False

    @property
    def is_json(self) -> bool:
        """True if the value was written as JSON."""
        return self.media_type == JSON

    def text(self) -> str:
        """Return the value as text. A JSON string has its quotes.

        Raises:
            UnicodeDecodeError: the value is not UTF-8.
        """
        return self.data.decode()

    @overload
    def json[T](self, type: type[T]) -> T: ...
    @overload
    def json(self, type: Any = ...) -> Any: ...
    def json(self, type: Any = Any) -> Any:  # noqa: A002 - as in msgspec
        """Return the value, decoded from JSON. `type` can be a dataclass, a Pydantic model, `list[int]` and so on.

        Raises:
            msgspec.DecodeError: the value is not JSON, or does not match `type`.
        """
        return decode_value(self.data, type)


class EmbeddedValue(msgspec.Struct, frozen=True, kw_only=True):
    """A value inside a JSON document: in `value` if it is JSON, otherwise in `value_base64`."""

    json_value: Annotated[
        Raw | UnsetType, Meta(description="Any JSON value, including `null`. It is stored byte for byte.")
    ] = field(name="value", default=UNSET)
    binary_value: Annotated[
        bytes | UnsetType,
        Meta(
            description="Any bytes, in base64.",
            extra_json_schema={"pattern": "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"},
        ),
    ] = field(name="value_base64", default=UNSET)

    def to_value(self, media_type: str, version: str, expires_at: datetime | None) -> Value | None:
        """Return the value, or None if the document does not have it."""
        data = bytes(self.json_value) if isinstance(self.json_value, Raw) else self.binary_value
        if isinstance(data, UnsetType):
            return None
        return Value(data=data, media_type=media_type, version=version, expires_at=expires_at)


def embed_value(value: bytes, *, as_json: bool) -> dict[str, Any]:
    """Return the members of an `EmbeddedValue` that hold a value."""
    return {"json_value": Raw(value)} if as_json else {"binary_value": value}


# --- requests ---------------------------------------------------------------------------------------------------------


class NoQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """No parameters."""


class WriteQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """How to write."""

    ack: Annotated[
        Ack | None,
        Meta(
            description="When to respond: `accepted` as soon as a durable queue has the write, `stored` when the store has it."
            " Default: the setting `queue.default_ack`, or `stored` without a durable queue. Conditional writes, patches and"
            " transactions are always `stored`."
        ),
    ] = None


_IGNORED: Final = Meta(description="Has no effect here. It lets a program use the URL of its writes for all requests.")


class DeleteQuery(WriteQuery, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """How to delete."""

    ttl: Annotated[Annotated[int, Meta(ge=1, le=MAX_TTL_S)] | None, _IGNORED] = None
    expires_at: Annotated[Timestamp | None, _IGNORED] = None


class KeyDeleteQuery(DeleteQuery, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Which key to delete, and how."""

    key: Key


class RawPutQuery(WriteQuery, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """How to write the value in the body, and when it expires."""

    ttl: Ttl = None
    expires_at: ExpiresAt = None


class KeyRawPutQuery(RawPutQuery, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Which key gets the value in the body, how to write it, and when it expires."""

    key: Key


class ReadQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """How recent the value must be."""

    min_version: Annotated[
        # Python's $ would allow a final newline, and JSON Schema has no \Z.
        Annotated[str, Meta(pattern=rf"^{VERSION_PATTERN}\Z", extra_json_schema={"pattern": f"^{VERSION_PATTERN}$"})]
        | None,
        Meta(description="The oldest version to return, for example the version of your last write."),
    ] = None
    wait: Annotated[int, Meta(ge=0, le=10_000, description="How long to wait for `min_version`, in milliseconds.")] = (
        500
    )
    ack: Annotated[Ack | None, _IGNORED] = None
    ttl: Annotated[Annotated[int, Meta(ge=1, le=MAX_TTL_S)] | None, _IGNORED] = None
    expires_at: Annotated[Timestamp | None, _IGNORED] = None


class KeyReadQuery(ReadQuery, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Which key to read, and how recent the value must be."""

    key: Key


class KeyPath(msgspec.Struct, frozen=True):
    """The rest of the path `/kv/{key}`."""

    key: Key


IdempotencyKeyHeader = Annotated[
    Annotated[str, Meta(pattern="^[!#-~]{1,255}$")] | None,
    Meta(
        description="Makes a conditional write, a patch or a transaction safe to repeat: the same request with the same"
        " key gets the first response again. Another request of the same token with that key gets 422, and changes"
        " nothing. The response is kept for a day, or for 10 minutes if the key begins with `kvcore-10m:`. Large values"
        " are not kept: see `value_gone`. 1 to 255 visible ASCII characters."
    ),
]


class WriteConditions(msgspec.Struct, frozen=True):
    """The headers of a conditional write."""

    if_match: Annotated[
        Annotated[str, Meta(pattern=rf'^(\*|"{ISSUED_VERSION_PATTERN}")$')] | None,
        Meta(description="An ETag: write only if the key has this version. `*`: write only if the key exists."),
    ] = field(name="If-Match", default=None)
    if_none_match: Annotated[
        Annotated[str, Meta(pattern=r"^\*$")] | None,
        Meta(description="`*`: write only if the key does not exist. Not together with `If-Match`."),
    ] = field(name="If-None-Match", default=None)
    idempotency_key: IdempotencyKeyHeader = field(name="Idempotency-Key", default=None)


CacheControl = Annotated[str | None, Meta(description="`no-cache`: read from the store, not from the cache.")]


class BulkReadHeaders(msgspec.Struct, frozen=True):
    """The headers of a request that reads many keys."""

    cache_control: CacheControl = field(name="Cache-Control", default=None)


class ReadConditions(msgspec.Struct, frozen=True):
    """The headers of a read."""

    if_none_match: Annotated[
        Annotated[str, Meta(pattern=r'^(\*|([ \t,]*(W/)?"[!#-~\x80-\xff]*")+[ \t,]*)?$')] | None,
        Meta(description="One or more ETags. The response is 304 if the key still has one of these versions."),
    ] = field(name="If-None-Match", default=None)
    if_match: Annotated[
        Annotated[str, Meta(pattern=r'^(\*|([ \t,]*(W/)?"[!#-~\x80-\xff]*")+[ \t,]*)$')] | None,
        Meta(description="One or more ETags. The response is 412 if the key has another version."),
    ] = field(name="If-Match", default=None)
    cache_control: CacheControl = field(name="Cache-Control", default=None)


class RawReadHeaders(ReadConditions, frozen=True):
    """The headers of a read of any bytes."""

    range: Annotated[
        str | None,
        Meta(description="One range, such as `bytes=0-99`, `bytes=100-` or `bytes=-8`. Anything else is ignored."),
    ] = field(name="Range", default=None)
    if_range: Annotated[
        str | None, Meta(description="An ETag. If the key has another version, the response has the whole value.")
    ] = field(name="If-Range", default=None)


class PutData(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A key, its value and when it expires."""

    key: Key
    value: Annotated[Raw, Meta(description="Any JSON value, including `null`. It is stored byte for byte.")]
    ttl: Ttl = None
    expires_at: ExpiresAt = None


class PutBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The body of `PUT /kv`."""

    data: PutData


_Int64 = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]


class PatchFields(msgspec.Struct, frozen=True, kw_only=True):
    """How to update a key."""

    increment: Annotated[
        _Int64 | UnsetType, Meta(description="Add this to a counter. It can be negative. A missing key counts as 0.")
    ] = UNSET
    minimum: Annotated[
        _Int64 | UnsetType,
        Meta(description="With `increment`: if the result would be lower, nothing changes, and the status is 412."),
    ] = UNSET
    maximum: Annotated[
        _Int64 | UnsetType,
        Meta(description="With `increment`: if the result would be higher, nothing changes, and the status is 412."),
    ] = UNSET
    merge: Annotated[
        Raw | UnsetType,
        Meta(description="An object, as a JSON merge patch (RFC 7396). A member that is `null` is removed."),
    ] = UNSET
    ttl: Annotated[
        Annotated[int, Meta(ge=1, le=MAX_TTL_S)] | UnsetType | None,
        Meta(
            description="The number of seconds until the key expires. `null` removes the expiry. With `increment` or"
            " `merge`, it applies only if they create the key."
        ),
    ] = UNSET


class PatchData(PatchFields, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A key and its update: `increment`, `merge` or `ttl`."""

    key: Key


class PatchBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The body of `PATCH /kv`."""

    data: PatchData


# --- responses --------------------------------------------------------------------------------------------------------


class WrittenVersion(msgspec.Struct, frozen=True):
    """The key that was written, and its new version."""

    key: str
    version: KeyVersion


class WriteResponse(msgspec.Struct, frozen=True):
    """The response to a write: `stored` if the store has it, `queued` if a durable queue has it."""

    data: WrittenVersion
    detail: Literal["stored", "queued"]


ValueGone = Annotated[
    bool | UnsetType,
    Meta(
        description="Only in the response to a retry with an idempotency key. The operation has succeeded, but its value"
        " was erased, or was large and has changed since. The value, `media_type` and `expires_at` are left out."
    ),
]


class PatchedValue(EmbeddedValue, frozen=True):
    """A key after an update. It has a value, `media_type` and `expires_at`, or else `value_gone`."""

    key: str
    version: KeyVersion
    media_type: str | UnsetType = UNSET
    expires_at: Timestamp | UnsetType | None = UNSET
    value_gone: ValueGone = UNSET


class PatchResponse(msgspec.Struct, frozen=True):
    """The response to `PATCH`."""

    data: PatchedValue
    detail: Literal["stored"]


class ValueData(msgspec.Struct, frozen=True):
    """A JSON value, as it was written."""

    value: Raw


class ValueResponse(msgspec.Struct, frozen=True):
    """The response to `GET /kv`."""

    data: ValueData
