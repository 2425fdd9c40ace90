"""The service as plugins get it. `kvcore.node.plugin_service` implements it."""

import math
from collections.abc import Sequence
from typing import Literal, Protocol, runtime_checkable

from kvcore.backends.key_range import KeyRange
from kvcore.backends.operations import (
    Check,
    DeletionPosition,
    DeletionResult,
    Get,
    Patch,
    ReadResult,
    TransactionRequest,
    Write,
    WriteResult,
)
from kvcore.backends.store import ScanPage
from kvcore.errors import KvcoreError
from kvcore.model import Entry


@runtime_checkable  # Litestar checks the type of what it injects into a route
class Service(Protocol):
    """Reads and writes keys, with the same guarantees as the HTTP API. It checks no permissions.

    `caller` is the name of the writer, such as `Grant.name` or `PluginContext.caller`. The history and the write checks
    of plugins see this name, and each caller has its own idempotency keys.

    Every method checks its arguments before it does anything. A wrong type raises `TypeError`. A value that HTTP would
    refuse, such as invalid JSON, is a `RequestError` of its write or transaction. A call from another event loop than
    the node's raises `RuntimeError`.
    """

    async def read(
        self, keys: Sequence[str], *, from_store: bool = False, max_bytes: float = math.inf
    ) -> list[ReadResult | KvcoreError]:
        """Return a result or an error for each key, in the same order. `from_store` bypasses the cache.

        A key gets `RequestError` if it is not valid, and `UnavailableError` if no tier can provide it now. Once the
        values exceed `max_bytes`, the other keys get `ResponseTooLargeError`.
        """

    async def read_cached(self, keys: Sequence[str]) -> list[ReadResult | None]:
        """Return the results that the cache alone can give, and None for each key that needs `read`.

        If you read for many clients at once, this lets you respond to most of them without waiting for the store.
        """

    async def write(
        self, writes: Sequence[Write], *, ack: Literal["accepted", "stored"] | None = None, caller: str = ""
    ) -> list[WriteResult | KvcoreError]:
        """Write and delete keys independently. Return a result or an error for each write, in the same order.

        `ack` says whether a write is done when the queue or when the store has it. By default, the node decides.

        A write gets `RequestError` if it can never succeed, `ConditionFailedError` if its condition does not hold, and
        `UnavailableError` if a tier fails. The `outcome` of that error says whether the write may have been applied.
        """

    async def transact(
        self, operations: Sequence[Get | Check | Write | Patch], *, idempotency_key: bytes = b"", caller: str = ""
    ) -> list[Entry | None]:
        """Run operations in order, and store all their writes or none.

        Returns the entry after each operation, or None for a `Get` or `Check` of a missing key. The entry of a `Write`
        or `Check` has only a version. If you repeat a call with the same `idempotency_key`, you get the first result.

        Raises:
            ConditionFailedError: `operations` has the conditions that failed.
            RequestError: an operation is not valid or not possible, or another request has used the idempotency key.
            UnavailableError: `outcome` says whether the transaction may have been committed.
        """

    async def transact_many(self, requests: Sequence[TransactionRequest]) -> list[list[Entry | None] | KvcoreError]:
        """Run independent transactions, in any order. Return for each what `transact` would return or raise."""

    async def scan(
        self, prefix: str, *, key_range: KeyRange | None = None, after: str | None = None, limit: int
    ) -> ScanPage:
        """List up to `limit` keys that begin with a prefix. A page can be short or empty although more follow.

        `key_range` narrows the listing and sets its direction. To get the next page, pass the previous page's `after`.

        Raises:
            RequestError: the prefix is not a valid beginning of a key.
            UnsupportedError: the store cannot list keys.
            UnavailableError: the store does not respond.
        """

    async def delete_prefix(
        self,
        prefix: str,
        *,
        after: DeletionPosition | None = None,
        limit: int,
        ack: Literal["accepted", "stored"] | None = None,
        caller: str = "",
        undo: bool = True,
    ) -> DeletionResult:
        """Delete up to `limit` keys that begin with a prefix. To go on, pass the previous page's `after`.

        Together, the pages cover every write that was acknowledged before the first page began. With `undo`, the store
        keeps the values for `history.undo_s`. An error has the outcome "unknown" if keys may have been deleted.

        Raises:
            RequestError: the prefix is not valid, the store cannot list keys, or the history has no space.
            UnavailableError: a tier does not respond.
        """
