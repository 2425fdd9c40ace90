"""The arguments of `Store.transact`. The core builds conditional writes, patches and atomic batches on it."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

import msgspec

from kvcore.errors import ResponseTooLargeError
from kvcore.model import ZERO, Entry, Mutation, Version


class Transaction(msgspec.Struct, frozen=True, kw_only=True):
    """What a transaction needs from the store.

    Attributes:
        keys: All keys that the transaction may read or write, each once, in the order of their bytes.
        value_keys: The keys whose values it needs. For the other keys, the store may replace a value with `b""`.
        max_bytes: The maximum total size of the values of `value_keys`.
        digests: The digests of idempotency keys whose saved results it needs: 16 bytes each, each once, sorted.
        read_only: Its `Commit` will be empty, so a snapshot is enough and the store need not lock anything.
        deadline_s: How long other calls wait for the store, in seconds, or more for a large transaction. If this node
            hangs in the middle of the transaction, the store should release its locks in less time, so that those calls
            still succeed.
        frees_space: It is a small step of a deletion. If the store keeps space for deletes on a full disk, it may use
            that space.
    """

    keys: Sequence[str]
    value_keys: frozenset[str]
    max_bytes: int
    digests: Sequence[bytes] = ()
    read_only: bool = False
    deadline_s: float = 0.8
    frees_space: bool = False

    def check_size(self, size_bytes: int) -> None:
        """Raise `ResponseTooLargeError` if values of this total size exceed `max_bytes`."""
        if size_bytes > self.max_bytes:
            raise ResponseTooLargeError(f"the values that a transaction reads may have {self.max_bytes} bytes together")


class Snapshot(msgspec.Struct, frozen=True):
    """What the store has at one moment. Each mapping leaves out what the store does not have.

    Attributes:
        entries: The entries by key, including tombstones and expired ones.
        results: The `data` of the results that earlier transactions have saved, by digest. This includes those that
            have expired, until `Store.purge` removes them.
        prefix_fences: The version of the highest prefix fence that covers each key: see `PrefixFences`. A store may
            leave a fence out where it cannot matter: if the transaction is read-only, if the key has a higher version
            than the fence, or if the key has a value that never expires.
        purge_horizon: The purge horizon of the store: see `Store.purge`.
    """

    entries: Mapping[str, Entry]
    results: Mapping[bytes, bytes] = {}
    prefix_fences: Mapping[str, Version] = {}
    purge_horizon: Version = ZERO


class SavedResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a request with an idempotency key, saved so that a retry gets the same response.

    Attributes:
        data: The result in a format that only the core reads. It usually has about 70 bytes, and at most 1,700 bytes
            plus 60 for each operation of the request.
        ttl_s: The result expires this many seconds after the commit, by the clock of the server if there is one.
    """

    data: bytes
    ttl_s: int


class Commit(msgspec.Struct, frozen=True):
    """What a transaction writes.

    Attributes:
        writes: At most one mutation for each key. The core has already checked them, so the store must write each entry
            without comparing versions, even if the key has the same version already.
        results: Results to save, for digests that have none in the snapshot.
    """

    writes: Sequence[Mutation] = ()
    results: Mapping[bytes, SavedResult] = {}


async def read_versions(
    transact: Callable[[Transaction, Callable[[Snapshot], Commit]], Awaitable[None]], keys: Iterable[str]
) -> Snapshot:
    """Return a snapshot of keys without their values, and with the purge horizon. Pass a store's `transact`."""
    snapshots: list[Snapshot] = []

    def decide(snapshot: Snapshot) -> Commit:
        snapshots.append(snapshot)
        return Commit()

    await transact(Transaction(keys=sorted(set(keys)), value_keys=frozenset(), max_bytes=0, read_only=True), decide)
    return snapshots[-1]  # the store calls `decide` again after a rollback, and the last call counts
