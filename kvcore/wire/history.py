"""The versions of a key, and deletions that can be undone: `/history`, `/deletions`, `/undo` and `/admin/history`."""

from collections.abc import Sequence
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, field

from kvcore.model import VERSION_PATTERN
from kvcore.wire.keys import Cursor, Prefix
from kvcore.wire.kv import Key, KeyVersion, Timestamp

DAMAGED_RECORD: Final = "(damaged record)"
"""The author of a deletion whose record cannot be read. Its prefix and its number of keys are unknown."""

_DeletionId = Annotated[
    str, Meta(pattern="^[0-9a-f]{24}$", description="The id of a deletion by prefix, as `GET /deletions` lists it.")
]

# --- versions ---------------------------------------------------------------------------------------------------------


class HistoryQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Whose versions to list."""

    key: Key


class VersionQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A version of a key."""

    key: Key
    version: Annotated[str, Meta(pattern=f"^{VERSION_PATTERN}$", description="A `version` from `GET /history`.")]


class KeptVersion(msgspec.Struct, frozen=True, kw_only=True):
    """A write or delete of a key. A delete has the size 0, and no media type."""

    version: KeyVersion
    time: Timestamp
    author: Annotated[
        str | None,
        Meta(
            description="The name of the token, or empty without one. null: the key had no history when this was written."
        ),
    ]
    deleted: bool
    size_bytes: int = field(name="size")
    media_type: str | None
    expires_at: Timestamp | None = None


class KeyHistory(msgspec.Struct, frozen=True):
    """The versions of a key, newest first. If the key exists, the first one is its current value."""

    versions: Sequence[KeptVersion] = field(name="data")
    enabled: Annotated[bool, Meta(description="Whether the key is under `history.prefixes`.")]


# --- deletions --------------------------------------------------------------------------------------------------------


class DeletionsQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A page of the recent deletions."""

    limit: Annotated[int, Meta(ge=1, le=100, description="The maximum number of deletions on this page.")] = 100
    cursor: Cursor = None


class DeletionPath(msgspec.Struct, frozen=True):
    """The rest of the path `/deletions/{id}`."""

    id: _DeletionId


class Deletion(msgspec.Struct, frozen=True, kw_only=True):
    """A deletion by prefix that can be undone until `expires_at`."""

    id: _DeletionId
    prefix: str
    author: Annotated[str, Meta(description="The name of the token, or empty without one.")]
    own: Annotated[bool, Meta(description="Whether the token of this request is the author.")]
    time: Timestamp
    expires_at: Timestamp
    keys: Annotated[int, Meta(description="How many deleted keys it keeps.")]
    restored: Annotated[int, Meta(description="How many of them an undo has restored.")]
    size_bytes: Annotated[int, Meta(description="What it counts towards `history.max_bytes`.")] = field(name="size")
    complete: Annotated[bool, Meta(description="false: it was interrupted, or is still running.")]


class DeletionPage(msgspec.Struct, frozen=True):
    """Deletions, newest first. `cursor` is null on the last page."""

    items: Sequence[Deletion] = field(name="data")
    cursor: str | None
    enabled: Annotated[bool, Meta(description="Whether this node keeps new deletions: see `history.undo_s`.")] = True


class UndoRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Which deletion to undo."""

    id: _DeletionId
    cursor: Cursor = None
    dry_run: Annotated[bool, Meta(description="Only report what would happen.")] = False


class SkippedKey(msgspec.Struct, frozen=True):
    """A key that an undo does not restore."""

    key: str
    reason: Annotated[
        Literal["changed", "expired", "refused"],
        Meta(description="It was written or deleted since; its expiry time has passed; or `detail` says why."),
    ]
    detail: str = ""
    covered_by: Annotated[
        str | None, Meta(description="The id of a later deletion. Once that is undone, the key can be restored.")
    ] = None


class UndoCounts(msgspec.Struct, frozen=True, kw_only=True):
    """What an undo did with the keys of a page."""

    restored: int
    already_restored: Annotated[int, Meta(description="Keys that an earlier request has restored.")]
    skipped: int
    refused: Annotated[
        int, Meta(description="How many of the skipped keys are damaged, or refused by a plugin or a limit.")
    ]
    skipped_keys: Annotated[Sequence[SkippedKey], Meta(description="Empty if the token lacks the scope `read`.")]


class UndoPage(msgspec.Struct, frozen=True):
    """The result for a page of a deletion. `cursor` is null on the last page."""

    data: UndoCounts
    cursor: str | None


# --- erasing ----------------------------------------------------------------------------------------------------------


class EraseQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Whose history to erase: either `key` or `prefix`."""

    key: Key | None = None
    prefix: Prefix | None = None
    cursor: Cursor = None


class ErasedCount(msgspec.Struct, frozen=True):
    """How many values were erased, of versions and of deletions."""

    erased: int


class ErasedPage(msgspec.Struct, frozen=True):
    """The result for a part of the history. `cursor` is null on the last page."""

    data: ErasedCount
    cursor: str | None
