"""The contract of a cache."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import ClassVar, Protocol

import msgspec

from kvcore.backends.capabilities import Capability
from kvcore.model import Entry, Version
from kvcore.slots import Reservation


class ReserveRequest(msgspec.Struct, frozen=True, gc=False):
    """A request for the lease on a key. A writer takes over another's lease, a reader does not."""

    key: str
    token: str
    reader: bool
    ttl_ms: int


class InstallRequest(msgspec.Struct, frozen=True, gc=False):
    """An entry for a key, with the token of a lease. `accepted`: it comes from a write that is still queued."""

    key: str
    entry: Entry
    token: str
    ttl_ms: int
    accepted: bool = False


class RefreshRequest(msgspec.Struct, frozen=True, gc=False):
    """The version that the store has of a key, and its entry if it is known."""

    key: str
    version: Version
    entry: Entry | None
    ttl_ms: int
    token: str = ""


class CachePage(msgspec.Struct, frozen=True):
    """The versions of some cached entries, by key. `cursor` is the argument for the next page. None: this is the last one."""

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
    """Slots with an entry or a lease, each with a TTL. `kvcore.slots` has the rules.

    Each operation is atomic per key. A cache may lose any slot at any time. It must never bring back a slot that it has lost
    or replaced, as a restart from an old snapshot or a failover to an old replica would.

    A full cache is not unavailable. It behaves as if it had evicted each new slot at once, and still drops old entries and
    saves the checkpoint.
    """

    capabilities: ClassVar[frozenset[Capability]]

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Return the entries, including tombstones and entries with version `ZERO`. None: an empty slot or a lease.

        May return results for the first keys only.
        """
        ...

    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        """Take leases, as `slots.reserve` does."""
        ...

    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        """Fill slots, as `slots.install` does. If an entry does not fit into the cache, empty the slot.

        Return for each whether the slot now has this version or a newer one (`slots.has_at_least`).
        """
        ...

    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        """Update slots, as `slots.refresh` does. Return for each whether it had an older entry (`slots.is_stale`)."""
        ...

    async def fence(self, version: Version) -> None:
        """From now on, let `install` skip `accepted` entries below this version. The highest fence counts.

        A deletion by prefix calls this before `scan`, so that no older write appears behind the scan. A cache may forget
        the fence after a minute, or lose it like a slot.
        """
        ...

    async def scan(self, prefix: str, cursor: str | None) -> CachePage:
        """Return a page of the entries whose keys begin with `prefix`, including tombstones, in any order. Start with None.

        The pages have every key that had an entry during the whole scan, at least once. A page may be empty. A call takes a
        fraction of a second at most.
        """
        ...

    async def checkpoint(self) -> str:
        """Return the saved checkpoint, or an empty string. It says how far the cache has followed the store's change log.

        A cache may lose its checkpoint, but should not evict it: the core then clears the cache.
        """
        ...

    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        """Replace the checkpoint atomically if it is still `previous`. Return whether it was. Both are ASCII, below 1 KiB."""
        ...

    async def clear(self) -> None:
        """Empty all slots, including leases. Keep the checkpoint."""
        ...

    async def stats(self) -> CacheStats:
        """Return the statistics of the cache."""
        ...

    async def ping(self) -> str:
        """Return the server's name, such as "Redis 7.0.15, master 10.0.0.4:6379".

        Raises:
            UnavailableError: the server cannot read and write.
        """
        ...


class ReadCounts(Protocol):
    """The capability READ_COUNTS of a cache. Only a node knows which calls of `read` are for clients."""

    async def count_reads(self, hits: int, misses: int) -> None:
        """Add to the hits and misses in `Cache.stats`, which then counts nothing else. A busy node calls this every second."""
        ...
