"""The contract of a store."""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import ClassVar, Final, Protocol

import msgspec

from kvcore.backends.capabilities import Capability
from kvcore.backends.key_range import KeyRange
from kvcore.backends.transactions import Commit, Snapshot, Transaction, read_versions
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Entry, Limits, Mutation, Version, evaluate_mutation

MAX_KEY_BYTES: Final = 65_536

MAX_READ_BYTES: Final = 4 << 20
"""The approximate size limit, in bytes, of one result of `Cache.read` or `Store.get`.

It keeps large values from filling the memory and delaying other requests. A backend that has its data in memory can
return all of it.
"""

_DEFAULT_LIMITS: Final = Limits(max_key_bytes=MAX_KEY_BYTES, max_value_bytes=1 << 30)


class KeyMetadata(msgspec.Struct, frozen=True, gc=False):
    """An existing key, without its value."""

    key: str
    version: Version
    size_bytes: int
    media_type: str
    expires_at_ms: int | None


class ScanPage(msgspec.Struct, frozen=True, gc=False):
    """A page of a listing. `after` is the last key that was read, even if not listed. None: this is the last page."""

    items: Sequence[KeyMetadata]
    after: str | None

    def first(self, count: int) -> ScanPage:
        """Return the page with only its first keys. If it has any, `count` is at least 1."""
        return self if count >= len(self.items) else ScanPage(self.items[:count], self.items[count - 1].key)


class PurgeResult(msgspec.Struct, frozen=True, gc=False):
    """The number of freed values and removed rows, and whether there may be `more`."""

    removed: int
    more: bool


class Store(Protocol):
    """Durably keeps the newest entry of each key, including tombstones.

    Inherit from this class, and implement `get`, `transact`, `purge` and `ping`. `versions` and `apply` are built on
    these. Override them if the server has a faster way. If there is a server, override `now_ms` too.

    A store without the capability SHARED refuses a second `open` of the same data, with `SettingsError` or
    `UnavailableError`.
    """

    capabilities: ClassVar[frozenset[Capability]] = frozenset()

    @abstractmethod
    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Return the entries, including tombstones and expired ones. None: the store has no entry for the key.

        Every `get` that starts after a write has returned sees its result. May return results for the first keys only.
        """

    @abstractmethod
    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        """Read a snapshot, pass it to `decide`, and commit all of its result or nothing. Return when that is durable.

        Between the snapshot and the commit, no other write may change or create one of the keys, or save a result under
        one of the digests. Transactions with different keys can have the same digest. Either lock the keys in their
        order, or detect the conflict and start again. Never raise for a conflict or a deadlock that a new attempt
        resolves.

        `decide` does no I/O. The store may call it from any thread, and again after a rollback; the last call counts.
        Never start again if the commit may have succeeded. If `decide` raises, roll back and pass the exception on.

        With the capability CHANGES, all writes appear in the change log at the same moment.

        Raises:
            ResponseTooLargeError: the values exceed `max_bytes`. Nothing was changed.
            RejectedByStoreError: the store refuses a key or a value, and always will. Nothing was changed.
            UnavailableError: with outcome "unknown" if the commit may have succeeded.
        """

    @abstractmethod
    async def purge(self, before: Version, limit: int) -> PurgeResult:
        """Free expired values, then remove old rows: up to `limit` of both together.

        An entry that has expired becomes a tombstone with the same version. Tombstones and fences are removed if they
        are older than the time of `before`. Their time is `version_ms`, or their `expires_at_ms` if that is later. An
        expired key keeps its expiry, and a deletion that can be undone writes tombstones with one in the future.

        The store keeps its *horizon*: the highest `version_stamp` of the tombstones and fences that it has ever
        removed, or `ZERO`. No write below it can create a key, so a late write cannot undo a forgotten delete. A call
        that finds a row gone must see the horizon that covers it. So the store may raise it first, and remove the rows
        in a later call. The horizon is durable, and never falls.

        Saved results are removed once they have expired, whatever `before` is. A store with a server asks the server
        for the time, both here and in the commit. Otherwise one node with a wrong clock could let retries count twice.

        Every node calls this every second. So its cost must depend on what it finds, not on the size of the store. A
        call takes a fraction of a second at most. `more` is True only if it stopped early.
        """

    @abstractmethod
    async def ping(self) -> str:
        """Return the server's name, as `Cache.ping`.

        Raises:
            UnavailableError: the store cannot read and write.
        """

    @property
    def limits(self) -> Limits:
        """The largest key and value that the store takes. The core enforces the lower of these and its own limits.

        While the server is unknown, return the lowest limits of all supported servers.
        """
        return _DEFAULT_LIMITS

    async def now_ms(self) -> int:
        """Return the time of the server in Unix milliseconds. It limits what counts as old enough to purge."""
        return time.time_ns() // 1_000_000

    async def versions(self, keys: Sequence[str]) -> Sequence[Version]:
        """Return the versions of all keys. A key without an entry gets the horizon, since it may have been purged."""
        snapshot = await read_versions(self.transact, keys)
        return [entry.version if (entry := snapshot.entries.get(key)) else snapshot.purge_horizon for key in keys]

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        """Let the newest version of each key win, as `kvcore.model.evaluate_mutation` decides. Return when durable.

        This is atomic per key, and applying a mutation again changes nothing. A mutation that the store refuses is
        REJECTED with a reason, and the others are applied. A store may repeat a call that got no reply. If a mutation
        is then superseded, its result is UNKNOWN: the first attempt may have been applied, and overwritten since.

        Raises:
            RejectedByStoreError: the store refuses one of the mutations, but cannot tell which. The core finds it.
        """
        limits = self.limits
        reasons = {mutation.key: reason for mutation in mutations if (reason := limits.size_error(mutation))}
        results = {key: ApplyResult(ApplyStatus.REJECTED, ZERO, reason) for key, reason in reasons.items()}
        valid = {mutation.key: mutation for mutation in mutations if mutation.key not in reasons}

        def decide(snapshot: Snapshot) -> Commit:
            now_ms, writes = time.time_ns() // 1_000_000, []
            for key, mutation in valid.items():
                current = snapshot.entries.get(key)
                fences = [snapshot.prefix_fences.get(key, ZERO)]
                result = results[key] = evaluate_mutation(mutation, current, now_ms, fences, snapshot.purge_horizon)
                if result.status is ApplyStatus.APPLIED and (current is None or current.version != mutation.version):
                    writes.append(mutation)
            return Commit(writes)

        if valid:
            await self.transact(Transaction(keys=sorted(valid), value_keys=frozenset(), max_bytes=0), decide)
        return [results[mutation.key] for mutation in mutations]


class Listing(Protocol):
    """The capability LISTING of a store."""

    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        """Return the first `limit` existing keys of a range in byte order of UTF-8, descending if it is `reverse`.

        The cost must not depend on the size of the range: the core makes a small call for each folder. It should not
        depend on tombstones or the sizes of values either. A call takes a fraction of a second at most. So if it has to
        pass many keys, such as expired ones that await the purge, it may return fewer, or none, and where to continue.
        """
        ...


class PrefixFences(Protocol):
    """The capability FENCES of a store. A node with a queue needs it to delete by prefix.

    A listing misses the keys whose writes are still queued. A fence keeps these writes from creating their keys later.
    """

    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        """Durably add a fence for the keys that begin with `prefix`. It changes no entry. Adding it again does nothing.

        `Store.apply` passes the fences of each key to `kvcore.model.evaluate_mutation`. When this returns, every
        concurrent `apply` has either committed or will see the fence. The same holds for transactions. No two fences
        have the same version.

        Raises:
            ClockSkewError: the version is far ahead of the server's clock, so the fence would stop future writes.
        """
        ...
