"""The contract of a cache."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import ClassVar, Protocol

import msgspec

from kvcore.backends.capabilities import Capability
from kvcore.backends.slots import Reservation
from kvcore.model import Entry, Version


class ReserveRequest(msgspec.Struct, frozen=True, gc=False):
    """A request for the lease on a key. A writer takes over another's lease, a reader does not."""

    key: str
    lease_id: str
    reader: bool
    ttl_ms: int


class InstallRequest(msgspec.Struct, frozen=True, gc=False):
    """An entry for a key, with the id of a lease. `accepted`: it comes from a write that is still queued."""

    key: str
    entry: Entry
    lease_id: str
    ttl_ms: int
    accepted: bool = False


class RefreshRequest(msgspec.Struct, frozen=True, gc=False):
    """The version that the store has of a key, and its entry if it is known."""

    key: str
    version: Version
    entry: Entry | None
    ttl_ms: int
    lease_id: str = ""


class CachePage(msgspec.Struct, frozen=True):
    """The versions of some cached entries, by key.

    `cursor` is the argument for the next page. None: this is the last one.
    """

    versions: Mapping[str, Version]
    cursor: str | None


class CacheStats(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The statistics of a cache since its server started. None: no limit, or not known."""

    keys_count: int
    max_keys: int | None = None
    memory_used_bytes: int
    max_memory_bytes: int | None = None
    hits: int
    misses: int
    evictions: int


class Cache(Protocol):
    """Slots with an entry or a lease, each with a TTL. `kvcore.backends.slots` has the rules.

    Each operation is atomic per key. A cache may lose any slot at any time. It must never bring back a slot that it has
    lost or replaced, as a restart from an old snapshot or a failover to an old replica would.

    A full cache is not unavailable. It behaves as if it had evicted each new slot at once, and still drops old entries.

    Attributes:
        capabilities: What the cache can do beyond this contract.
        in_process: `read`, `reserve`, `install` and `refresh` never wait. A node then calls them without a
            deadline.
    """

    capabilities: ClassVar[frozenset[Capability]] = frozenset()
    in_process: ClassVar[bool] = False

    @abstractmethod
    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Return the entries, including tombstones and entries with version `ZERO`. None: an empty slot or a lease.

        May return results for the first keys only.
        """

    @abstractmethod
    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        """Take leases, as `slots.reserve` does."""

    @abstractmethod
    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        """Fill slots, as `slots.install` does. If an entry does not fit into the cache, empty the slot.

        Return for each whether the slot now has this version or a newer one (`slots.has_at_least`).
        """

    @abstractmethod
    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        """Update slots, as `slots.refresh` does. Return for each whether it had an older entry (`slots.is_stale`)."""

    @abstractmethod
    async def clear(self) -> None:
        """Empty all slots, including leases. Keep the checkpoint."""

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


class AcceptedWrites(Protocol):
    """The capability ACCEPTED_WRITES of a cache: it shows writes that are still queued.

    With a cache that lacks it, a node also stores each accepted write before it responds.
    """

    async def raise_cache_floor(self, version: Version) -> None:
        """From now on, let `install` skip `accepted` entries below this version. The highest floor counts.

        A deletion by prefix calls this before `scan`, so that no older write appears behind the scan. A cache may
        forget the floor after a minute, or lose it like a slot.
        """
        ...

    async def scan(self, prefix: str, cursor: str | None) -> CachePage:
        """Return a page of the entries whose keys begin with `prefix`, with tombstones, in any order. Start with None.

        The pages have every key that had an entry during the whole scan, at least once. A page may be empty. A call
        takes a fraction of a second at most.
        """
        ...
