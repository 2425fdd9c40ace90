"""Many operations in one request: `/batch`."""

from collections.abc import Sequence
from typing import Annotated, Literal, final

import msgspec
from msgspec import UNSET, Meta, UnsetType, field

from kvcore.wire.kv import (
    ISSUED_VERSION_PATTERN,
    BulkReadHeaders,
    EmbeddedValue,
    ExpiresAt,
    IdempotencyKeyHeader,
    KeyVersion,
    MediaType,
    PatchFields,
    Timestamp,
    Ttl,
    ValueGone,
)
from kvcore.wire.problems import EncodedProblem

BatchKey = Annotated[
    str,
    Meta(
        description="The key: 1 to 65,536 bytes of UTF-8 without NUL. Outside a transaction, only increments can share a key."
    ),
]
"""This type has no pattern, because an invalid key must fail only its own operation, and not the whole request."""
IfMatch = Annotated[
    Annotated[str, Meta(extra_json_schema={"pattern": rf"^(\*|{ISSUED_VERSION_PATTERN})$"})] | None,
    Meta(description="A version: the key must have it. `*`: the key must exist."),
]
IfNoneMatch = Annotated[
    Annotated[str, Meta(pattern=r"^\*$", max_length=1)] | None, Meta(description="`*`: the key must not exist.")
]
IdempotencyKey = Annotated[
    Annotated[str, Meta(extra_json_schema={"pattern": "^[!#-~]{1,255}$", "maxLength": 255})] | None,
    Meta(
        description="The same as the header `Idempotency-Key`. For a patch, or with a condition. Not in a transaction."
    ),
]


class PutOperation(
    EmbeddedValue, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag_field="op", tag="put"
):
    """Write a value: either `value` or `value_base64`."""

    key: BatchKey
    media_type: MediaType = None
    ttl: Ttl = None
    expires_at: ExpiresAt = None
    if_match: IfMatch = None
    if_none_match: IfNoneMatch = None
    idempotency_key: IdempotencyKey = None


@final
class GetOperation(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True, tag_field="op", tag="get"):
    """Read a value."""

    key: BatchKey


@final
class DeleteOperation(
    msgspec.Struct,
    frozen=True,
    forbid_unknown_fields=True,
    kw_only=True,
    omit_defaults=True,
    tag_field="op",
    tag="delete",
):
    """Delete a key."""

    key: BatchKey
    if_match: IfMatch = None
    idempotency_key: IdempotencyKey = None


@final
class PatchOperation(
    PatchFields, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag_field="op", tag="patch"
):
    """Update a key with `increment`, `merge` or `ttl`."""

    key: BatchKey
    if_match: IfMatch = None
    if_none_match: IfNoneMatch = None
    idempotency_key: IdempotencyKey = None


@final
class CheckOperation(
    EmbeddedValue, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag_field="op", tag="check"
):
    """Abort the transaction unless one condition holds: `if_match`, `if_none_match`, `value` or `value_base64`."""

    key: BatchKey
    if_match: IfMatch = None
    if_none_match: IfNoneMatch = None


BatchOperation = Annotated[
    PutOperation | GetOperation | DeleteOperation | PatchOperation | CheckOperation, Meta(title="BatchOperation")
]


class BatchHeaders(BulkReadHeaders, frozen=True):
    """The headers of `POST /batch`."""

    idempotency_key: IdempotencyKeyHeader = field(name="Idempotency-Key", default=None)


class Batch(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True, omit_defaults=True):
    """The body of `POST /batch`."""

    operations: Annotated[list[BatchOperation], Meta(min_length=1)]
    atomic: Annotated[bool, Meta(description="Run the operations in order, as one transaction. Default: false.")] = (
        False
    )


class BatchResult(EmbeddedValue, frozen=True):
    """The result of an operation. `status` is the status that the operation would have had alone.

    A write has `version` and `detail`. A read has `version`, `media_type`, `expires_at` and the value. A patch has all
    of these. A check has `version` if the key exists. An operation that failed has only `problem`.
    """

    status: int
    key: str
    version: KeyVersion | UnsetType = UNSET
    detail: Literal["stored", "queued"] | UnsetType = UNSET
    media_type: str | UnsetType = UNSET
    expires_at: Timestamp | UnsetType | None = UNSET
    value_gone: ValueGone = UNSET
    problem: EncodedProblem = UNSET
    size: Annotated[
        int | UnsetType,
        Meta(description="Only for a read of JSON with white space around it, which parsers drop: its size in bytes."),
    ] = UNSET


class BatchResults(msgspec.Struct, frozen=True):
    """One result for each operation, in the same order."""

    data: Sequence[BatchResult]
