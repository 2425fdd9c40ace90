"""An *item* carries one read, write or transaction from the HTTP layer to the tiers, and its result back.

The service calls `finish` once for each item, as soon as the result is known. By default, `finish` keeps the result for
the caller. The fast path overrides `finish` to respond at once, so that no request waits for a slower request.
"""

from typing import Any, Final

import msgspec

from kvcore.backends.operations import CacheStatus, Patch, ReadResult, Requester, TransactionRequest, Write, WriteResult
from kvcore.errors import KvcoreError
from kvcore.model import ZERO, Entry, Mutation, Version

_NOT_YET: Final[Any] = object()


class Item[Result](msgspec.Struct, eq=False, kw_only=True):
    """What a client has asked for. `claimed_bytes` is the part of the memory claim that is for this item."""

    result: Result | KvcoreError = _NOT_YET
    claimed_bytes: int = 0

    def finish(self, result: Result | KvcoreError) -> None:
        """Take the final result. An override must not raise, because other items share the task."""
        self.result = result


class ReadItem(Item[ReadResult]):
    """A read of a key. If the read needs the store, `cache_status` says why."""

    key: str
    min_version: Version = ZERO
    cache_status: CacheStatus = "bypass"


class WriteItem(Item[WriteResult]):
    """A put or a delete.

    Attributes:
        write: What the client has asked for.
        is_heavy: The request of this write is heavy as a whole: see `HEAVY_BYTES`.
        mutation: The write with the version of its current attempt.
        requester: The client that waits for this attempt.
        superseded_by: The version that has stopped the previous attempt, if there was one.
        may_be_queued: A previous attempt was given to the queue, so no failure can promise that nothing was changed.
    """

    write: Write
    is_heavy: bool = False
    mutation: Mutation = _NOT_YET
    requester: Requester = _NOT_YET
    superseded_by: Version | None = None
    may_be_queued: bool = False


class PatchItem(Item[Entry]):
    """A patch. Its result is the new entry."""

    patch: Patch


class TransactionItem(Item[list[Entry | None]]):
    """Operations that succeed or fail together. Their result has the entry after each operation."""

    transaction: TransactionRequest
