"""Versions, entries, mutations and results. All are immutable.

They are encoded as arrays in the queue and the cache, so new fields must be appended, with a default.

**The three lower bounds of versions.** Writes can arrive late and out of order. A deleted key therefore keeps a
tombstone, whose version stops older writes. Three lower bounds stop an old write where no tombstone can:

* The *cache floor* is one version in the cache. The cache refuses accepted writes below it. A deletion by prefix raises
  the floor before it stores the accepted writes of its prefix, so that no older write appears in the cache afterwards.
* A *prefix fence* is a prefix and a version in the store. No write below the version can create a key under the prefix.
  A deletion by prefix adds a fence, because it cannot write tombstones for keys that exist only in the queue.
* The *purge horizon* is one version in the store: the newest tombstone or fence that the purge has removed. No write
  below it can create any key, because the store no longer knows which keys were deleted before that version.

For example, a deletion of the prefix `a/` gets version 10, while three older writes of new keys are in the queue:

1. `a/1` (version 7) is also in the cache. The deletion stores it, and then writes a tombstone.
2. `a/2` (version 8) reaches the cache only after that step. The cache floor of 10 refuses it, so its node writes it to
   the store before responding. If the write arrives there before the fence, the deletion finds the key. Otherwise the
   fence stops it, and the node sends it again with a new version, as a write that comes after the deletion.
3. `a/3` (version 9) never reaches the cache, because its node crashes, so the deletion never sees it. When a worker
   applies it, the prefix fence of 10 stops it.

A day later the purge removes the fence, and raises the purge horizon to at least 10. If the queue now delivers `a/3`
again, the horizon stops it.

`evaluate_mutation` enforces the fences and the horizon, and `Cache.install` enforces the floor. A worker also raises
the floor above a write that the store has rejected, so that a slow node cannot put that write into the cache
afterwards.
"""

import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from typing import Final, Literal, NewType, overload
from zlib import crc32

import msgspec

Version = NewType("Version", str)
"""One or two timestamps in lowercase hex. The versions of a key sort as text.

A timestamp has 24 digits: 48 bits of Unix milliseconds, 16 bits of counter, 32 bits of node tag. An unconditional write
has one. A write that depends on what it replaces has two: see `successor`.
"""

TIMESTAMP_DIGITS: Final = 24
_TAG_DIGITS: Final = 8
_MS_DIGITS: Final = slice(-TIMESTAMP_DIGITS, -12)
"""Where a version has the milliseconds of its last timestamp. The counter and the node tag take the last 12 digits."""

VERSION_PATTERN: Final = "[0-9a-f]{24}(?:[0-9a-f]{24})?"

ZERO: Final = Version("0" * TIMESTAMP_DIGITS)
"""The version of a key that was never written."""

JSON: Final = "application/json"
"""The media type of every JSON value."""

LARGE_VALUE_BYTES: Final = 4 << 20
"""A value with more bytes is *large*. Only the store gets it: it would hold up the queue and empty the cache."""

MAX_TTL_S: Final = 100 * 366 * 86_400
"""The maximum TTL of a key."""

RESERVED_PREFIX: Final = "\U0010ffff" * 4
"""The keys that begin with this are kvcore's own rows, and no client can name them. They sort after all others."""

TOKENS_ROW: Final = RESERVED_PREFIX + "t"
"""The row with the digests of the stored tokens. The reserved rows before it belong to the history."""

DEPENDENCY_ROWS: Final = RESERVED_PREFIX + "u"
"""Begins the rows that say what the store depends on. The name of a `Dependency` follows it."""

WRITER_ROWS: Final = RESERVED_PREFIX + "w"
"""Begins the rows that show how processes have written values: see `Dependency.describe_writes`."""

Ack = Literal["accepted", "stored"]
"""When a write is acknowledged: as soon as the queue has it, or when the store has it.

A node uses its queue only if the queue is at least as durable as the store.
"""

_VERSION: Final = re.compile(VERSION_PATTERN)
_MUTATION_OVERHEAD_BYTES: Final = 64
"""About the size of an encoded mutation, besides its key and value."""


def is_version(text: str) -> bool:
    """Return True if a string has the form of a version."""
    return _VERSION.fullmatch(text) is not None


def version_base(version: Version) -> Version:
    """Return the first timestamp of a version. It orders the write among unconditional writes."""
    return Version(version[:TIMESTAMP_DIGITS])


def version_stamp(version: Version) -> Version:
    """Return the last timestamp of a version. It says when the write was made."""
    return Version(version[-TIMESTAMP_DIGITS:])


def successor(replaced: Version, stamp: Version) -> Version:
    """Return the version of a conditional write. `stamp` must be above the last timestamp of `replaced`.

    No unconditional write sorts between the two versions, so one that is still on its way is not lost. These are the
    "carstamps" of Burke, Cheng and Lloyd, "Gryff: Unifying Consensus and Shared Registers" (NSDI 2020).
    """
    return Version(version_base(replaced) + stamp)


def repeated_delete(missing: Version, stamp: Version) -> Version:
    """Return the version of a delete that finds its key missing, with the version `missing`.

    Like any unconditional write, it sorts at `stamp`, and so stops older writes that are still on their way. Its second
    timestamp repeats the time of `stamp`, and has the `change_id` of `missing` in place of the node tag.
    """
    return Version(stamp + stamp[:-_TAG_DIGITS] + change_id(missing))


def is_repeated_delete(version: Version) -> bool:
    """Return True for a result of `repeated_delete`."""
    return version[TIMESTAMP_DIGITS:-_TAG_DIGITS] == version[: TIMESTAMP_DIGITS - _TAG_DIGITS]


def change_id(version: Version) -> str:
    """Return a checksum of a version. It stays the same if a `Draft` deletes a key that is missing already."""
    return version[-_TAG_DIGITS:] if is_repeated_delete(version) else f"{crc32(version.encode()):08x}"


def just_above(version: Version) -> Version:
    """Return a bound that is above an unconditional write's version, and below every later version."""
    return successor(version, ZERO)


def version_ms(version: Version) -> int:
    """Return the time of a write in Unix milliseconds."""
    return int(version[_MS_DIGITS], 16)


def version_at(ms: int) -> Version:
    """Return the lowest version of a millisecond."""
    return Version(f"{max(ms, 0):012x}{0:012x}")  # the counter and the node tag are 0


# `KeyValueService.__init__`, `EntryValidator.limits` and `StoreWrapper.limits` build this field by field, so a new
# field must be added there too.
class Limits(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The largest key, in bytes of UTF-8, and the largest value in bytes."""

    max_key_bytes: int
    max_value_bytes: int

    def size_error(self, mutation: Mutation) -> str:
        """Return why a mutation exceeds the limits, or an empty string if it does not."""
        key_bytes = len(mutation.key.encode())
        if key_bytes > self.max_key_bytes:
            return f"the key has {key_bytes} bytes; the limit is {self.max_key_bytes}"

        value_bytes = len(mutation.entry.value or b"")
        if value_bytes > self.max_value_bytes:
            return f"the value has {value_bytes} bytes; the limit is {self.max_value_bytes}"

        return ""


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The content of a key at one version.

    `value` is None for a tombstone (a deleted key), and for a key that was never written (version `ZERO`). The key does
    not exist from `expires_at_ms` on, in Unix milliseconds, even if the entry is still stored.
    """

    version: Version
    value: bytes | None = None
    media_type: str = JSON
    expires_at_ms: int | None = None

    @property
    def is_large(self) -> bool:
        """True if the value has more than `LARGE_VALUE_BYTES`."""
        return self.value is not None and len(self.value) > LARGE_VALUE_BYTES

    def is_live(self, now_ms: int) -> bool:
        """Return True if the key exists at this time."""
        return self.value is not None and (self.expires_at_ms is None or now_ms < self.expires_at_ms)


class Mutation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A write or delete of a key. It has no condition: the newest version wins.

    Attributes:
        key: The key.
        entry: The new entry. A tombstone deletes the key.
        traceparent: The trace of the write, or nothing. See `Tracer`.
        restored: The entry has an old version, from an import or a replayed dead letter, but never from an undo.
            It never replaces an entry that was written later, even if that entry has a lower base. Prefix fences and
            the purge horizon do not stop it.
        lease_id: The writer's lease in the cache, if it has one. If a worker stores the write before the writer has
            cached it, the worker fills the slot with this lease.
    """

    key: str
    entry: Entry
    traceparent: str = ""
    restored: bool = False
    lease_id: str = ""

    @property
    def version(self) -> Version:
        """The new version of the key."""
        return self.entry.version

    @property
    def is_probe(self) -> bool:
        """Whether this only tests the queue or the store. Its version is `ZERO`, so it replaces and creates nothing."""
        return self.entry.version == ZERO

    @property
    def size_bytes(self) -> int:
        """The approximate size of the encoded mutation."""
        return len(self.key) + len(self.entry.value or b"") + _MUTATION_OVERHEAD_BYTES


class ApplyStatus(StrEnum):
    """What a store did with a mutation."""

    APPLIED = "applied"
    """The key has the new version."""
    SUPERSEDED = "superseded"
    """The store has a newer version, or `ApplyResult.stopped_by` names what else has stopped the mutation."""
    REJECTED = "rejected"
    """The store refuses this mutation, and always will. `ApplyResult.reason` says why."""
    UNKNOWN = "unknown"
    """The key has another version, but an earlier attempt got no reply, and may have applied the mutation."""


class ApplyResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a store did with a mutation.

    Attributes:
        status: Whether the mutation was applied.
        version: The version that the key has now, or `ZERO` if the store has no such key. With `stopped_by`, the
            version of that prefix fence or purge horizon.
        reason: Why the mutation was REJECTED, for people to read. No code depends on this text.
        stopped_by: The lower bound that kept the mutation from creating its key. No other write has replaced such a
            mutation, so a writer that is still waiting can send it again with a higher version.
    """

    status: ApplyStatus
    version: Version = ZERO
    reason: str = ""
    stopped_by: Literal["prefix_fence", "purge_horizon"] | None = None


def evaluate_mutation(
    mutation: Mutation,
    current: Entry | None,
    now_ms: int,
    prefix_fences: Iterable[Version] = (),
    purge_horizon: Version = ZERO,
) -> ApplyResult:
    """Decide what a store that has the entry `current` does with a mutation.

    If the status is APPLIED, the store writes `mutation.entry`, unless it has that version already. Otherwise it does
    not change the key. `prefix_fences` are the versions of the fences that cover the key, and `purge_horizon` is the
    purge horizon of the store.
    """
    stored_version = ZERO if current is None else current.version
    version = mutation.version
    if stored_version > version or mutation.is_probe:
        return ApplyResult(ApplyStatus.SUPERSEDED, stored_version)

    # Versions sort by their first timestamp, but the last timestamp says when a write was made. So a restored version 5
    # sorts above the conditional write (4, 9), although it is older and must not replace that write.
    restores_earlier_write = mutation.restored and version_stamp(stored_version) > version_stamp(version)
    if restores_earlier_write:
        return ApplyResult(ApplyStatus.SUPERSEDED, stored_version)

    # The lower bounds only keep a mutation from creating a key. A key that exists now was created before the prefix
    # fence or above it. In the first case the deletion will list and delete the key, so the mutation does no harm.
    would_create_key = stored_version != version and (current is None or not current.is_live(now_ms))
    if would_create_key and not mutation.restored:
        prefix_fence = max(prefix_fences, default=ZERO)
        if prefix_fence > version:
            return ApplyResult(ApplyStatus.SUPERSEDED, prefix_fence, stopped_by="prefix_fence")
        if purge_horizon > version:  # the store may have purged a tombstone or a fence that would stop the mutation
            return ApplyResult(ApplyStatus.SUPERSEDED, purge_horizon, stopped_by="purge_horizon")

    return ApplyResult(ApplyStatus.APPLIED, version)


_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@overload
def to_datetime(unix_ms: int) -> datetime: ...
@overload
def to_datetime(unix_ms: int | None) -> datetime | None: ...
def to_datetime(unix_ms: int | None) -> datetime | None:
    """Return the time that a number of milliseconds since 1970 stands for."""
    return None if unix_ms is None else _EPOCH + timedelta(milliseconds=unix_ms)


def to_unix_ms(timestamp: datetime | None) -> int | None:
    """Return a time as milliseconds since 1970."""
    return None if timestamp is None else (timestamp - _EPOCH) // timedelta(milliseconds=1)
