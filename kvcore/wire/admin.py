"""Administration of a node: `/admin/…`."""

from collections.abc import Sequence
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType, field

from kvcore.model import JSON, VERSION_PATTERN
from kvcore.wire.batch import BatchKey
from kvcore.wire.kv import (
    EXAMPLE_VERSION,
    ISSUED_VERSION_PATTERN,
    EmbeddedValue,
    KeyVersion,
    MediaType,
    Timestamp,
    Value,
)
from kvcore.wire.problems import EncodedProblem

MAX_DEAD_LETTERS: Final = 1000
"""The maximum number of dead letters in one request or response."""


class Nothing(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """An empty object."""


# --- the node ---------------------------------------------------------------------------------------------------------


class Setting(msgspec.Struct, frozen=True):
    """A setting, with its path, its value, and where the value comes from. The value of a secret is hidden.

    `description` says what the setting does. It has code between backticks. `agreement` is `required` or
    `recommended` if all nodes need the same value, and empty if their values may differ.
    """

    setting: str
    value: Any
    source: str
    description: str = ""
    agreement: str = ""


class NodeSettings(msgspec.Struct, frozen=True):
    """The settings of a node, with its id and address. Behind a load balancer, any node can respond."""

    settings: Sequence[Setting] = field(name="data")
    node: str
    address: str


class Backend(msgspec.Struct, frozen=True):
    """A backend of a plugin. `kind` is cache, queue or store."""

    kind: str
    name: str
    capabilities: list[str]


class Plugin(msgspec.Struct, frozen=True):
    """A plugin that was loaded, with its backends and the names of its hooks."""

    name: str
    distribution: str
    backends: list[Backend]
    hooks: list[str]


class Plugins(msgspec.Struct, frozen=True):
    """The installed plugins. A node with a broken plugin does not start."""

    loaded: Sequence[Plugin] = field(name="data")


class Cleared(msgspec.Struct, frozen=True):
    """The cache was cleared."""

    detail: Literal["cleared"]


class Purged(msgspec.Struct, frozen=True):
    """How many expired values and old rows were removed, and whether there may be more."""

    removed: int
    more: bool


# --- the queue --------------------------------------------------------------------------------------------------------


class Channel(msgspec.Struct, frozen=True):
    """Messages that wait, messages that are delivered but not acknowledged, and the number of consumers.

    Null: unknown.
    """

    waiting: int | None = None
    unacked: int | None = None
    consumers: int | None = None


class QueueStats(msgspec.Struct, frozen=True):
    """The channels of the queue, `writes` and `refreshes`, and the number of dead letters. Null: unknown."""

    channels: dict[str, Channel]
    dead_letters: int | None = None


class Lag(msgspec.Struct, frozen=True):
    """How many seconds a write takes through the queue to the store."""

    lag_s: float


class DeadLettersQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """How many dead letters to list."""

    limit: Annotated[int, Meta(ge=1, le=MAX_DEAD_LETTERS, description="The maximum number of dead letters.")] = 100


class DeadLetterPath(msgspec.Struct, frozen=True):
    """The rest of the path `/admin/dead-letters/{id}`."""

    id: Annotated[
        str,
        Meta(
            description="An `id` from `GET /admin/dead-letters`.",
            extra_json_schema={"minLength": 1, "pattern": r"^[^\x00]+$"},
        ),
    ]


class DeadLetter(EmbeddedValue, frozen=True):
    """A write or delete that the store rejected, and why.

    `version` is the version that the key would have. Only a put has a media type, and its value is only in the response
    for a single dead letter.
    """

    id: str
    key: str
    op: Literal["put", "delete"]
    version: KeyVersion
    reason: str
    size_bytes: int = field(name="size")
    media_type: str | None = None
    expires_at: Timestamp | None = None

    @property
    def value(self) -> Value | None:
        """The value, or None for a delete and in a list."""
        return self.to_value(self.media_type or JSON, self.version, self.expires_at)


class DeadLetterSelection(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The ids of dead letters. Ids that do not exist are ignored."""

    ids: Annotated[list[str], Meta(min_length=1, max_length=MAX_DEAD_LETTERS)]


class ReplayRequest(DeadLetterSelection, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The ids of dead letters to replay. Ids that do not exist are ignored."""

    force: Annotated[bool, Meta(description="Also store the skipped dead letters that have `can_force`.")] = False


ReplayOutcome = Literal["stored", "superseded", "expired", "refused", "skipped"]
SkipReason = Literal["deleted", "too-old"]


class SkippedLetter(msgspec.Struct, frozen=True):
    """A dead letter that a replay has left in place, because it could bring back a deleted key."""

    id: str
    key: str
    reason: Annotated[
        SkipReason,
        Meta(description="The key was deleted since; or the write is older than the deletes that the store remembers."),
    ]
    can_force: Annotated[
        bool, Meta(description="Whether `force` stores it. False if the store has a newer delete of this very key.")
    ] = False


class ReplayResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a replay has done with a dead letter.

    `stored`: the key has the value now, or is deleted if the letter `is_delete`. Only such a letter is removed. A
    letter stays if its key has a newer write (`superseded`), if its TTL has ended (`expired`), if it is `skipped`, or
    if the store, a limit or a plugin has `refused` it again. `reason` has the error, or the reason for the skip.
    """

    id: str
    key: str
    result: ReplayOutcome
    reason: str = ""
    is_delete: bool = False

    @property
    def stays(self) -> bool:
        """Whether the write is still a dead letter."""
        return self.result != "stored"


class Replayed(msgspec.Struct, frozen=True, omit_defaults=True):
    """How many dead letters were stored, which were skipped, and the result of each that was found.

    `remaining` has the ids for which the time of the request was not enough. Send them again.
    """

    replayed: int
    skipped: list[SkippedLetter] = []
    results: list[ReplayResult] = []
    remaining: list[str] = []


class Discarded(msgspec.Struct, frozen=True):
    """How many dead letters were deleted."""

    discarded: int


# --- restoring --------------------------------------------------------------------------------------------------------


class RestoreEntry(EmbeddedValue, frozen=True, forbid_unknown_fields=True):
    """A key with its value (either `value` or `value_base64`), its version and when it expires."""

    key: BatchKey
    version: Annotated[
        str,
        Meta(
            description="The version that the key had.",
            pattern=rf"^(?!0+\Z){VERSION_PATTERN}\Z",
            extra_json_schema={"pattern": f"^{ISSUED_VERSION_PATTERN}$"},
            examples=[EXAMPLE_VERSION],
        ),
    ]
    media_type: MediaType = None
    expires_at: Annotated[
        Timestamp | None, Meta(description="When the key expires, to the millisecond. Default: it does not expire.")
    ] = None


class RestoreRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The body of `POST /admin/restore`."""

    entries: Annotated[list[RestoreEntry], Meta(min_length=1)]


class RestoreResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result for an entry: `version` and `detail`, or the `problem` if it could not be restored.

    `restored`: the store has the entry. `newer`: the store has a newer `version`. `expired`: the entry has expired.
    """

    status: int
    key: str
    version: KeyVersion | UnsetType = UNSET
    detail: Literal["restored", "newer", "expired"] | UnsetType = UNSET
    problem: EncodedProblem = UNSET


class RestoreResults(msgspec.Struct, frozen=True):
    """One result for each entry, in the same order."""

    data: Sequence[RestoreResult]
