"""The contract of a store."""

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
"""The size of the longest key in UTF-8. A store can set a lower limit in its `Limits`."""

MAX_READ_BYTES: Final = 4 << 20
"""The approximate size limit, in bytes, of one result of `Cache.read` or `Store.get`.

If the values are larger, these methods return results for only the first keys, and the core asks again for the rest.
This keeps large values from filling the memory and delaying other requests. A backend whose data is already in the
node's memory may ignore the limit.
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
    """A page of a listing.

    The next page begins after the key `after`. That is the last key that the store has read, even if it was left out of
    `items` because it has expired. On the last page, `after` is None.
    """

    items: Sequence[KeyMetadata]
    after: str | None

    def first(self, count: int) -> ScanPage:
        """Return the page with only its first `count` keys. Unless the page is empty, `count` must be at least 1."""
        return self if count >= len(self.items) else ScanPage(self.items[:count], self.items[count - 1].key)


class PurgeResult(msgspec.Struct, frozen=True, gc=False):
    """`removed` counts the freed values and removed rows. `more` is True if the purge has stopped early."""

    removed: int
    more: bool


class Store(Protocol):
    """Durably keeps the newest entry of each key, including tombstones.

    Inherit from this class, and implement `get`, `transact`, `purge` and `ping`. The methods `versions` and `apply` are
    built on `transact`; override them if the server has a faster way. A store with a server should also override
    `now_ms`.

    A store without the capability SHARED must refuse to open the same data a second time, with `SettingsError` or
    `UnavailableError`.
    """

    capabilities: ClassVar[frozenset[Capability]] = frozenset()

    @abstractmethod
    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Return the entry of each key, even a tombstone or an expired entry, or None if the store has no entry.

        A `get` must see every write that has returned before it started. The result may cover only the first keys: see
        `MAX_READ_BYTES`.
        """

    @abstractmethod
    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        """Read a snapshot, pass it to `decide`, and commit all of its result or nothing. Return when that is durable.

        Between the snapshot and the commit, no other write may change or create one of the keys, or save a result under
        one of the digests. Locking the keys does not protect the digests, because transactions with different keys can
        have the same digest. Either lock the keys in their order, or detect a conflict and start again. Never raise an
        error for a conflict or a deadlock that a new attempt would resolve.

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
        """Free expired values, then remove old rows. Handle at most `limit` values and rows in total.

        An entry that has expired becomes a tombstone with the same version and the same `expires_at_ms`. Tombstones and
        prefix fences are removed if their time is earlier than the time of `before`. Their time is the `version_ms` of
        their version, or a tombstone's `expires_at_ms` if that is later. A deletion that can be undone uses this rule:
        its tombstones have an expiry in the future, so they stay for as long as the undo needs them.

        The store keeps a *purge horizon*: the highest `version_stamp` of all tombstones and fences that it has ever
        removed, or `ZERO`. No write below the horizon can create a key, so a late write cannot bring back a key whose
        tombstone is gone. Any call that finds a row gone must also see a horizon that covers that row. To ensure this,
        the store may raise the horizon in one call, and remove the rows in a later call. The horizon is durable, and
        never falls.

        Saved results are removed once they have expired, whatever `before` is. A store with a server must use the
        server's clock for them, both here and when it saves them. Otherwise one node with a wrong clock could remove
        results early, and a retried request would be applied twice.

        Every node calls this every second. So its cost must depend on how much it finds, not on the size of the store,
        and a call must take no more than a fraction of a second. Set `more` only if the call stopped early.
        """

    @abstractmethod
    async def ping(self) -> str:
        """Return the server's name, as `Cache.ping`. A process is not ready until a ping has succeeded.

        Raises:
            UnavailableError: the store cannot read and write.
        """

    @property
    def limits(self) -> Limits:
        """The largest key and value that the store takes. The core enforces the lower of these and its own limits.

        A store takes at least keys of 255 bytes and values of 64 KiB. While the server is unknown, return the lowest
        limits of all supported servers.
        """
        return _DEFAULT_LIMITS

    async def now_ms(self) -> int:
        """Return the time of the server in Unix milliseconds. The core never purges by a later time than this."""
        return time.time_ns() // 1_000_000

    async def edit_results(self, position: bytes, edit: Callable[[bytes, bytes], bytes | None]) -> bytes | None:
        """Pass the digest and the data of the next saved results to `edit`, and durably store the data that it returns.

        An erasure uses this to remove values from saved results. If `edit` returns None, the result stays as it is. Its
        expiry never changes. `edit` does no I/O. If another call has changed a result meanwhile, do not overwrite that
        change, but pass the new data to `edit`.

        The first `position` is empty. Return the `position` of the next call, with up to 64 bytes, or None at the end.
        A call must take no more than a fraction of a second. By default nothing is edited, so erased values stay in
        saved results until these expire.
        """
        return None

    async def check_scrub(self) -> None:
        """Raise `UnsupportedError`, with a remedy, if `scrub` cannot work. An erasure then changes nothing."""
        return

    async def scrub(self, position: int) -> int | None:
        """Remove the next part of the bytes that deleted and replaced values have left in the store's files.

        An erasure ends with these calls. The first `position` is 0. Return the `position` of the next call, or None at
        the end. A call must not hold up writes for more than a fraction of a second. By default, nothing is removed.
        """
        return None

    async def versions(self, keys: Sequence[str]) -> Sequence[Version]:
        """Return the version of each key.

        For a key without an entry, return the purge horizon, because the key may have had a tombstone up to that
        version.
        """
        snapshot = await read_versions(self.transact, keys)
        entries = snapshot.entries
        return [entries[key].version if key in entries else snapshot.purge_horizon for key in keys]

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        """Let the newest version of each key win, as `evaluate_mutation` decides. Return when durable.

        This is atomic per key, and applying a mutation a second time changes nothing. A mutation that the store refuses
        is REJECTED with a reason, and the others are still applied. A store may repeat a call that got no reply from
        its server. If the repeat finds a mutation superseded, report UNKNOWN, because the first attempt may have been
        applied and then overwritten.

        Raises:
            RejectedByStoreError: the store refuses one of the mutations, but cannot tell which. The core then splits
                the call until it has found that mutation.
        """
        limits = self.limits
        # Reject oversized mutations now. `decide` adds the results of the others during the transaction.
        results: dict[str, ApplyResult] = {}
        for mutation in mutations:
            reason = limits.size_error(mutation)
            if reason:
                results[mutation.key] = ApplyResult(ApplyStatus.REJECTED, ZERO, reason)
        valid = {mutation.key: mutation for mutation in mutations if mutation.key not in results}

        def decide(snapshot: Snapshot) -> Commit:
            now_ms = time.time_ns() // 1_000_000
            writes = []
            for key, mutation in valid.items():
                current = snapshot.entries.get(key)
                fences = [snapshot.prefix_fences.get(key, ZERO)]
                result = evaluate_mutation(mutation, current, now_ms, fences, snapshot.purge_horizon)
                results[key] = result

                # A repeated mutation is APPLIED too, but needs no second write.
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

        The cost must not depend on the size of the range, because to list folders, the core makes one small call for
        each folder. It should not depend on the number of tombstones or the sizes of values either. A call must take no
        more than a fraction of a second. So if the store has to skip many keys, such as expired keys that the purge has
        not reached, it may return fewer than `limit` keys, or none, with `after` set to where it stopped.
        """
        ...


class PrefixFences(Protocol):
    """The capability FENCES of a store. A node with a queue needs it to delete by prefix.

    A deletion by prefix lists the keys to delete, and so misses a key whose first write is still being accepted. A
    *prefix fence* keeps such a write from creating its key afterwards: see "The three lower bounds of versions".
    """

    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        """Durably add a fence for the keys that begin with `prefix`. No entry changes, and a repeat does nothing.

        `Store.apply` passes the fences of each key to `evaluate_mutation`, and `Store.transact` puts them
        into its snapshot. When this method returns, every concurrent `apply` or `transact` must either have committed,
        or be certain to see the fence. The core never adds two fences with the same version.

        Raises:
            ClockSkewError: the version is far ahead of the server's clock, so the fence would stop future writes.
        """
        ...
