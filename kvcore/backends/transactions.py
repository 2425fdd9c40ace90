"""The arguments of `Store.transact`. The core builds conditional writes, patches and atomic batches on it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

import msgspec

from kvcore.errors import ResponseTooLargeError
from kvcore.model import ZERO, Entry, Mutation, Version


class Transaction(msgspec.Struct, frozen=True, kw_only=True):
    """What a transaction needs from the store.

    Attributes:
        keys: All keys that it may read or write, each once, in the order of their bytes.
        value_keys: The keys whose values it needs. For the others, the store may replace a value with `b""`.
        max_bytes: The max size of these values together.
        digests: The digests of idempotency keys whose saved results it needs: 16 bytes each, each once, sorted.
        read_only: Its `Commit` will be empty, so a snapshot is enough and the store need not lock anything.
        deadline_s: How long other calls wait for the store. If this node falls silent, release its locks before that.
    """

    keys: Sequence[str]
    value_keys: frozenset[str]
    max_bytes: int
    digests: Sequence[bytes] = ()
    read_only: bool = False
    deadline_s: float = 0.8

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
        prefix_fences: The highest fence of each key: see `PrefixFences`. A store may leave it out if the
            transaction is read-only, or if the key has a higher version, or a value that never expires.
        purge_horizon: The horizon: see `Store.purge`.
    """

    entries: Mapping[str, Entry]
    results: Mapping[bytes, bytes] = {}
    prefix_fences: Mapping[str, Version] = {}
    purge_horizon: Version = ZERO


class SavedResult(msgspec.Struct, frozen=True, gc=False):
    """What a retry of a request needs.

    Attributes:
        data: Bytes that the store does not look into. Usually there are about 50. At most, there are 60 for each
            operation of the request, and 600 more.
        ttl_s: The result expires this many seconds after the commit, by the clock of the server if there is one.
    """

    data: bytes
    ttl_s: int


class Commit(msgspec.Struct, frozen=True):
    """What a transaction writes.

    Attributes:
        writes: At most one mutation for each key. The core has checked them, so the store writes their entries as they
            are, even if it has the same version already.
        results: Results to save, for digests that have none in the snapshot.
    """

    writes: Sequence[Mutation] = ()
    results: Mapping[bytes, SavedResult] = {}


async def read_versions(
    transact: Callable[[Transaction, Callable[[Snapshot], Commit]], Awaitable[None]], keys: Iterable[str]
) -> Snapshot:
    """Return the horizon and the entries of keys at one moment, without their values. `transact` is that of a store."""
    snapshots: list[Snapshot] = []

    def decide(snapshot: Snapshot) -> Commit:
        snapshots.append(snapshot)
        return Commit()

    await transact(Transaction(keys=sorted(set(keys)), value_keys=frozenset(), max_bytes=0, read_only=True), decide)
    return snapshots[-1]
