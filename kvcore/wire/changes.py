"""The change feed: `/changes`."""

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
from msgspec import UNSET, Meta, UnsetType, field

from kvcore.errors import UnreadableValueError
from kvcore.wire.keys import Prefix
from kvcore.wire.kv import EmbeddedValue, KeyVersion, Timestamp, Value

NOW: Final = "now"
"""In place of a cursor: start with the next change."""
BEGINNING: Final = "beginning"
"""In place of a cursor: start with all existing keys, then follow their changes."""
MAX_CHANGES: Final = 10_000
LISTING_SEPARATOR: Final = "_"
"""In a cursor, this separates the position in the log from the cursor of a listing that is not finished."""

PageTime = Annotated[
    Timestamp,
    Meta(
        description="If `more` is false, the node's time of the moment that your copy shows. The keys in your copy whose"
        " `expires_at` is not later have expired."
    ),
]


class ChangesQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Which changes to return, and how long to wait for them."""

    prefix: Prefix = ""
    after: Annotated[
        str, Meta(description="The last `cursor` that you got, `now`, or `beginning` to get all existing keys first.")
    ] = NOW
    values: Annotated[bool, Meta(description="Whether to return the values too.")] = False
    wait: Annotated[int, Meta(ge=0, le=60, description="How long to wait for a change, in seconds.")] = 0
    limit: Annotated[int, Meta(ge=1, le=MAX_CHANGES, description="The maximum number of changes on this page.")] = (
        MAX_CHANGES
    )


class StreamHeaders(msgspec.Struct, frozen=True):
    """The headers of a request that resumes an event stream."""

    last_event_id: Annotated[str | None, Meta(description="A cursor. It overrides `after`.")] = field(
        name="Last-Event-ID", default=None
    )


class Change(EmbeddedValue, frozen=True):
    """The state of a key after a change. If it is `deleted`, then `size`, `media_type` and `expires_at` are null."""

    key: str
    version: KeyVersion
    deleted: bool
    size_bytes: int | None = field(name="size")
    media_type: str | None
    expires_at: Timestamp | None
    cursor: Annotated[str, Meta(description="Send this as `after` to continue after this change.")]
    unreadable: Annotated[
        str | UnsetType, Meta(description="In place of a value that the node cannot decode: the reason.")
    ] = UNSET

    @property
    def value(self) -> Value | None:
        """The value, or None if the key was deleted or the request did not ask for values.

        Raises:
            UnreadableValueError: the node cannot decode it.
        """
        if self.unreadable:
            raise UnreadableValueError(self.unreadable)
        return self.to_value(self.media_type or "", self.version, self.expires_at)


class ChangePage(msgspec.Struct, frozen=True):
    """Changes, oldest first. Send `cursor` as `after` in the next request. `more` is false once you have caught up."""

    changes: Sequence[Change] = field(name="data")
    cursor: str
    more: bool
    time: PageTime


class Heartbeat(msgspec.Struct, frozen=True):
    """The data of the event `heartbeat`: a page without its changes."""

    cursor: str
    more: bool
    time: PageTime
