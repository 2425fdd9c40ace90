"""Listing and deleting many keys: `/keys`."""

from collections.abc import Sequence
from typing import Annotated

import msgspec
from msgspec import Meta, field

from kvcore.wire.kv import EmbeddedValue, KeyVersion, Timestamp, Value, WriteQuery

Prefix = Annotated[
    str,
    Meta(description="The key prefix. An empty prefix matches all keys.", extra_json_schema={"pattern": r"^[^\x00]*$"}),
]
_Bound = Annotated[str, Meta(pattern=r"^[^\x00]*$")]
_Delimiter = Annotated[str, Meta(pattern=r"^[^\x00]+$")]
Limit = Annotated[int, Meta(ge=1, le=1000, description="The maximum number of keys and folders on this page.")]
Cursor = Annotated[
    str | None,
    Meta(
        description="The `cursor` of the previous page, with the same parameters. `limit` and `values` may change.",
        extra_json_schema={"minLength": 8},
    ),
]


class ListQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of a listing."""

    prefix: Prefix = ""
    start: Annotated[_Bound, Meta(description="List only this key and higher ones, also with `reverse`.")] = ""
    end: Annotated[_Bound | None, Meta(description="List only keys below this one, also with `reverse`.")] = None
    reverse: Annotated[bool, Meta(description="Whether to list in descending order.")] = False
    delimiter: Annotated[
        _Delimiter | None, Meta(description="Non-empty text. Keys that have it after the prefix form folders.")
    ] = None
    other_delimiter: Annotated[
        _Delimiter | None, Meta(description="A second delimiter. A folder ends with the one that comes first.")
    ] = None
    limit: Limit = 100
    cursor: Cursor = None
    values: Annotated[bool, Meta(description="Whether to return the values too.")] = False


class DeletePageQuery(WriteQuery, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Which keys to delete, and how. The prefix is required, to avoid deleting all keys by mistake."""

    prefix: Prefix
    limit: Limit = 100
    cursor: Cursor = None
    undo: Annotated[
        bool, Meta(description="Whether to keep the values, so that the deletion can be undone. It is then stored.")
    ] = True


class DeletePageHeaders(msgspec.Struct, frozen=True):
    """The headers of a deletion by prefix."""

    idempotency_key: Annotated[
        Annotated[str, Meta(pattern="^[!#-~]{1,255}$")] | None,
        Meta(description="With the same key, a retry of the first page continues its deletion and starts no other."),
    ] = field(name="Idempotency-Key", default=None)


class ListedKey(EmbeddedValue, frozen=True):
    """A key that exists. It has its value only if the request asked for values."""

    key: str
    version: KeyVersion
    size_bytes: int = field(name="size")
    media_type: str
    expires_at: Timestamp | None = None

    @property
    def value(self) -> Value | None:
        """The value, or None if the request did not ask for values."""
        return self.to_value(self.media_type, self.version, self.expires_at)


class KeyPage(msgspec.Struct, frozen=True, omit_defaults=True):
    """A page of a listing. `cursor` is null on the last page."""

    items: Sequence[ListedKey] = field(name="data")
    cursor: str | None
    prefixes: Annotated[
        Sequence[str], Meta(description="Only with `delimiter`: the folders, each with the prefix and the delimiter.")
    ] = ()


class DeletedCount(msgspec.Struct, frozen=True):
    """How many keys were deleted."""

    deleted: int
    deletion_id: Annotated[
        str | None, Meta(description="The id for `POST /undo`, the same on every page. null: nothing is kept.")
    ] = None


class DeletedPage(msgspec.Struct, frozen=True):
    """The result for a page of keys. `cursor` is null on the last page."""

    data: DeletedCount
    cursor: str | None
