"""The contract of a cache."""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import ClassVar, Protocol

import msgspec

from kvcore.backends.capabilities import Capability
from kvcore.backends.key_range import KeyRange
from kvcore.backends.slots import Reservation
from kvcore.model import Entry, Version


class ReserveRequest(msgspec.Struct, frozen=True, gc=False):
    """A request for the lease on a key: see `slots.reserve`.

    Attributes:
        key: The key.
        lease_id: The id that the lease gets.
        reader: True for a reader, which gets no lease if another caller has one. A writer takes that lease over.
        ttl_ms: How long the lease lasts, in milliseconds.
    """

    key: str
    lease_id: str
    reader: bool
    ttl_ms: int


class InstallRequest(msgspec.Struct, frozen=True, gc=False):
    """A request to put an entry into the slot of a key: see `slots.install`.

    Attributes:
        key: The key.
        entry: The entry.
        lease_id: The id of the caller's lease. Without a matching lease, the entry can only replace an older entry.
        ttl_ms: How long the entry stays in the cache, in milliseconds.
        accepted: The entry is a write that is still queued, so it is refused if it is below the cache floor. The
            cache pins it, and ignores `ttl_ms`. Only a cache with the capability PINNING gets such an entry.
        patient: The store has not taken this accepted write, so it fails unless the cache keeps it safely. The cache
            may take up to two seconds for that, for example to wait for a slow replica: see `Inheritance`.
    """

    key: str
    entry: Entry
    lease_id: str
    ttl_ms: int
    accepted: bool = False
    patient: bool = False


class RefreshRequest(msgspec.Struct, frozen=True, gc=False):
    """Tells the cache which version of a key the store has: see `slots.refresh`.

    Attributes:
        key: The key.
        version: The version in the store.
        entry: The entry of that version, or None if the caller does not have it.
        ttl_ms: How long that entry stays in the cache, in milliseconds.
        lease_id: The id of the lease that the writer of this version took, if it took one.
    """

    key: str
    version: Version
    entry: Entry | None
    ttl_ms: int
    lease_id: str = ""


class CachePage(msgspec.Struct, frozen=True, gc=False):
    """The first pinned entries in a range of keys: see `Pinning.pinned` and `Inheritance.inherited`.

    Attributes:
        entries: The entries by key, in the order of the range.
        more: The range may have further pinned entries. `entries` is not empty then.
        gap: The id of the cache's open gap, or an empty string if the cache has none.
    """

    entries: Mapping[str, Entry]
    more: bool = False
    gap: str = ""


class CacheStats(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The statistics of a cache since its server started. A maximum is None if there is none, or it is unknown."""

    keys_count: int
    max_keys: int | None = None
    memory_used_bytes: int
    max_memory_bytes: int | None = None
    hits: int
    misses: int
    evictions: int


class Cache(Protocol):
    """A slot for each key, which holds an entry or a lease until its TTL ends. `slots` has the rules.

    Each operation is atomic per key. A cache may lose any slot at any time, unless it has pinned the entry: see
    `Pinning`. But it must never bring back content that it has lost or replaced, as would happen after a restart from
    an old snapshot, or a failover to a replica that is behind.

    A full cache must not raise an error. It acts as if it had filled each slot and evicted it at once. In particular,
    it must still remove an entry that a newer version replaces.

    Attributes:
        capabilities: What the cache can do beyond this contract.
        in_process: `read`, `reserve`, `install` and `refresh` never wait. A node then calls them without a
            deadline.
    """

    capabilities: ClassVar[frozenset[Capability]] = frozenset()
    in_process: ClassVar[bool] = False

    @abstractmethod
    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Return the entry of each key, or None if its slot is empty or has a lease.

        An entry can be a tombstone, or have the version `ZERO`, which says that the key was never written. The result
        may cover only the first keys: see `MAX_READ_BYTES`.
        """

    @abstractmethod
    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        """Take leases, as `slots.reserve` does."""

    @abstractmethod
    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool | None]:
        """Fill slots, as `slots.install` does. If an entry does not fit into the cache, empty the slot.

        Return for each request whether its slot now has this version or a newer one (`slots.has_at_least`). For an
        `accepted` entry, return None instead of True if a failover could lose its pin: see `Inheritance`.
        """

    @abstractmethod
    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        """Update slots, as `slots.refresh` does.

        Return for each request whether its slot had an older entry than the store (`slots.is_stale`).
        """

    @abstractmethod
    async def clear(self) -> None:
        """Empty all slots, including leases. Keep the checkpoint, and the entries that are pinned: see `Pinning`."""

    @abstractmethod
    async def checkpoint(self) -> str:
        """Return the checkpoint, which says how far the cache has followed the change log, or an empty string.

        A cache may lose its checkpoint. But it should not evict it, even when it is full, because a node that finds no
        checkpoint clears the cache.
        """

    @abstractmethod
    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        """Replace the checkpoint atomically if it is still `previous`, and return whether it was.

        Both strings are ASCII, and shorter than 1 KiB.
        """

    async def count_reads(self, hits: int, misses: int) -> None:
        """Add a node's hits and misses to the statistics. A busy node calls this every second on a shared cache.

        By default this does nothing, and `stats` must count the calls of `read`. A cache that overrides it counts more
        exactly, because only a node knows which calls of `read` are for clients.
        """
        del hits, misses  # without a statement, type checkers would take this method for an abstract one

    @abstractmethod
    async def stats(self) -> CacheStats:
        """Return the statistics of the cache."""

    @abstractmethod
    async def ping(self) -> str:
        """Return the server's name, such as "Redis 7.0.15, master 10.0.0.4:6379".

        Raises:
            UnavailableError: the server cannot read and write.
        """


class Pinning(Protocol):
    """The capability PINNING of a cache: it keeps each accepted write until the store has it, and can list these.

    A node queues writes only if its cache has this capability, because other requests could not see them otherwise.

    `install` *pins* each `accepted` entry that it puts into a slot. No TTL, no limit and no `clear` removes a pinned
    entry. If there is no room to pin an entry, `install` returns False, and leaves an older pinned entry in its place.
    A pin ends when a newer entry replaces it, or with a `refresh` for its version or a newer one. If that refresh has
    no entry, it empties the slot.

    A cache has a *gap* if it may lack a pinned entry: because it is new, or has lost data all the same. The cache must
    notice each such loss before `pinned` leaves the entry out, and then opens a gap with a new id. Nodes do not rely on
    a cache with a gap. They wait until the workers have stored all earlier writes, and then close the gap.
    """

    async def raise_cache_floor(self, version: Version) -> None:
        """Raise the cache floor to `version`, unless it is higher already.

        From then on, `install` must skip each `accepted` entry below the floor. A deletion by prefix calls this before
        it stores the accepted writes of its prefix, so that no older write appears afterwards. A cache may forget the
        floor after a minute, or lose it as it may lose any slot.
        """
        ...

    async def pinned(self, ranges: Sequence[KeyRange]) -> Sequence[CachePage]:
        """Return the first pinned entries of each range, including tombstones. A range may be empty or reversed.

        To keep a call short, return about 1,000 entries and 1 MiB at most. So the result may cover only the first
        ranges, and its last page may be incomplete.
        """
        ...

    async def close_gap(self, gap: str) -> None:
        """Close the open gap if its id is `gap`. Otherwise do nothing, because the cache has lost data again since."""
        ...


class Inheritance(Protocol):
    """The capability INHERITANCE of a cache with PINNING: its pins outlast a failover of the cache or of the store.

    After a failover, the cache is empty and has a gap, but keeps the earlier pins apart. Such an *inherited* pin may be
    outdated, so only `inherited` returns it, and nodes send it to the store. It outlasts `clear` and further failovers.
    It ends with a `refresh` for its version or a newer one, or when the gap is closed.

    The inheritance is *complete* if it has every acknowledged write that the store lacks, or a newer write of its key.
    Nodes then close the gap without waiting for workers that do not reply. So `install` must return None for a pin that
    a failover could lose, for example because no replica has it yet. The node then stores that write itself.
    """

    async def inherited(self, ranges: Sequence[KeyRange]) -> Sequence[CachePage]:
        """Return the first inherited pins of each range, as `Pinning.pinned` does. No range is reversed.

        If the cache has a gap, so has each page, unless the inheritance is complete as far as that page goes.
        If the inheritance becomes complete later, the cache opens a gap with a new id, so that nodes look again.
        """
        ...
