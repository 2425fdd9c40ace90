"""The operations that the service takes from routes and plugins, and their results."""

from collections.abc import Callable, Sequence
from typing import Final, Literal, NamedTuple, Protocol, final

import msgspec
from msgspec import UNSET, UnsetType

from kvcore.model import JSON, Entry, Version


class Requester(msgspec.Struct, eq=False, gc=False):
    """The client at the other end of a connection.

    Attributes:
        fileno: The socket, or -1 if the node has no access to it.
        is_gone: The client has closed the connection, or only its sending side: TCP shows no difference.
    """

    fileno: int = -1
    is_gone: bool = False


class Condition(msgspec.Struct, frozen=True, gc=False):
    """What a request expects of a key: that it exists with `version`, with any version (None), or not at all."""

    version: Version | None = None
    exists: bool = True

    def holds(self, current: Entry | None) -> bool:
        """Return True if the condition holds. `current` is None if the key does not exist."""
        if current is None:
            return not self.exists
        return self.exists and self.version in (None, current.version)


PRESENT: Final = Condition()
"""`If-Match: *`"""
ABSENT: Final = Condition(exists=False)
"""`If-None-Match: *`"""


class Write(msgspec.Struct, frozen=True, gc=False):
    """A put, or a delete if `value` is None.

    With the default `media_type`, the value must be valid JSON. A put may have either `ttl_s`, in whole seconds,
    or `expires_at_ms`, in milliseconds since 1970.

    With a `condition`, the write is a transaction of one operation, and may have an `idempotency_key`: see
    `TransactionRequest`. `traceparent` and `requester` are the trace and the client of the write. They default to those
    of the current task, so only a task that serves several requests must set them.
    """

    key: str
    value: bytes | None = None
    media_type: str = JSON
    ttl_s: int | None = None
    condition: Condition | None = None
    idempotency_key: bytes = b""
    traceparent: str = ""
    requester: Requester | None = None
    expires_at_ms: int | None = None

    def build_entry(self, version: Version, now_ms: int) -> Entry:
        """Return the entry that this write gives its key at `now_ms`, in milliseconds since 1970."""
        expires_at_ms = None
        if self.ttl_s is not None:
            expires_at_ms = now_ms + 1000 * self.ttl_s
        elif self.expires_at_ms is not None:
            # Retention counts from the expiry, so an entry must not seem to have expired long before it was written.
            expires_at_ms = max(self.expires_at_ms, now_ms)

        return Entry(version, self.value, self.media_type, expires_at_ms)


@final
class WriteResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a write: its version, and whether it counts as stored (status 200) or as accepted (202)."""

    version: Version
    stored: bool


class Get(msgspec.Struct, frozen=True, gc=False):
    """A read of a key. Without `needs_value`, the value is not loaded: use only the version and the expiry."""

    key: str
    needs_value: bool = True


class Check(msgspec.Struct, frozen=True, gc=False):
    """A test of a key: either a `condition`, or the `value` that the key must have.

    If the key has a JSON value, whitespace and the order of members do not matter.
    """

    key: str
    condition: Condition | None = None
    value: bytes | None = None


class Patch(msgspec.Struct, frozen=True, gc=False):
    """An update of a key: add `increment` to a counter, apply the JSON merge patch `merge`, or only set the TTL.

    Attributes:
        ttl_s: The new TTL in whole seconds, or None to remove the expiry. Together with `increment` or `merge`, it
            applies only if the patch creates the key.
        condition: As in `Write`.
        idempotency_key: As in `Write`, except that a patch may have one without a condition.
        is_merge_checked: The node has checked the JSON of `merge`. The patch of a plugin is checked in any case.
        requester: As in `Write`.
        minimum: The lowest result that `increment` may have. If the result would be lower, the patch changes nothing
            and gets `ConditionFailedError`.
        maximum: Likewise, the highest result.
    """

    key: str
    increment: int | None = None
    merge: bytes | None = None
    ttl_s: int | UnsetType | None = UNSET
    condition: Condition | None = None
    idempotency_key: bytes = b""
    is_merge_checked: bool = False
    requester: Requester | None = None
    minimum: int | None = None
    maximum: int | None = None


class Draft(Protocol):
    """The keys of a transaction, for `TransactionRequest.compute`.

    A draft keeps each value that it has read in memory until the draft ends, even if a write replaces that value.

    Attributes:
        now_ms: The time of the transaction, in milliseconds since 1970.
        purge_horizon: No tombstone that the store has purged was newer than this version.
    """

    now_ms: int
    purge_horizon: Version

    def get(self, key: str) -> Entry | None:
        """Return the entry of a key after the writes so far, or None if the key does not exist.

        A later write of this key is ordered like a conditional write: an unconditional write that is still on its way
        to the store replaces it. So get only the keys on which your writes depend.
        """

    def exists(self, key: str) -> bool:
        """Return True if a key exists. Unlike `get`, this leaves the writes of the key unconditional."""

    def version(self, key: str) -> Version:
        """Return the version of the last put or delete of a key, even if the key is deleted or has expired.

        The result is `ZERO` if the key was never written, or if the store has purged its tombstone. Like `exists`, this
        leaves the writes of the key unconditional. Deleting a missing key changes its version, but not its `change_id`.
        """

    def write(self, *writes: Write) -> None:
        """Add puts and deletes without conditions to the transaction.

        Raises:
            RequestError: one of the writes is not valid, or a plugin refuses it. None of them was added.
            TypeError: a member has the wrong type. This error is a `RequestError` too, so that it becomes the result.
        """


class TransactionRequest(msgspec.Struct, frozen=True):
    """Operations that succeed or fail together.

    Attributes:
        idempotency_key: If the same `caller` sends the same request with this key again, any node returns the first
            result. A different request with this key gets `IdempotencyKeyReusedError`. Results are kept for at most
            `RESULT_TTL_S` seconds.
        caller: The name of the token.
        requester: As in `Write`.
        compute: Decides what to write. It gets a `Draft` with the keys of the operations, which must all be `Get`. No
            other transaction changes these keys meanwhile, so concurrent requests need no retries. If it raises
            `RequestError`, nothing is written. It must be fast and do no I/O, because it may run in any thread, while
            the store holds locks, and several times; the last run counts. It cannot have an `idempotency_key`.
        computed_bytes: About how many bytes `compute` writes. A large transaction is committed apart from small ones.
    """

    operations: Sequence[Get | Check | Write | Patch]
    idempotency_key: bytes = b""
    caller: str = ""
    requester: Requester | None = None
    compute: Callable[[Draft], None] | None = None
    computed_bytes: int = 0


class DeletionPosition(NamedTuple):
    """A deletion by prefix continues after `key`. `deletion_id` is None if the deletion cannot be undone."""

    key: str
    deletion_id: Version | None


class DeletionResult(NamedTuple):
    """The result of one request of a deletion by prefix.

    Attributes:
        keys: The keys that the request has deleted.
        deletion_id: The id for an undo. None: the values are not kept.
        after: Where the deletion continues. None: this was the last page.
    """

    keys: Sequence[str]
    deletion_id: Version | None
    after: DeletionPosition | None


CacheStatus = Literal["hit", "miss", "stale", "bypass", "unconfirmed"]
"""How a read has used the cache.

* hit: The cache had the answer.
* miss: The cache did not have the key.
* stale: The cached entry was too old or was not trusted, so the store was asked.
* bypass: The cache was skipped, or did not respond.
* unconfirmed: The cached entry was not trusted, but was served because the store is down.
"""


class ReadResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a read. `entry` is None if the key does not exist. `cache` says how the cache was used."""

    entry: Entry | None
    cache: CacheStatus
