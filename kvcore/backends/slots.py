"""What happens to a slot of the cache, as pure functions.

A *slot* is the place of a key in the cache. It is empty (None), or has a `Lease` or an `Entry`. The rules below make
one promise: once all writes have been processed, a slot never has an entry that differs from the store's. This holds
whatever was evicted, repeated or reordered, and whatever crashed.

The naive way is "write the store, then the cache; on a miss, read the store, then fill the cache". It breaks the
promise if a reader is delayed:

1. A reader misses the key, and reads version 4 from the store.
2. A writer stores version 5, and puts it into the cache.
3. The reader puts version 4 into the cache.

Comparing versions in step 3 is not enough, because version 5 may have been evicted by then. So there are these rules:

* An empty slot is never filled directly. A reader or writer first leaves a lease there, before it uses the store.
* A lease allows one fill, by the caller that has its id. If another version is stored meanwhile, the refresh for that
  version drops the lease. So in the example, step 2 removes the reader's lease, and step 3 does nothing.
* A caller that cannot fill its lease releases it, so that no reader waits for it.
* A refresh uses the version that the *store* has, not the version in the message, because messages may be reordered.
* A worker acknowledges a message only after the refresh, so after a crash both the write and the refresh are repeated.
* The invalidator repeats the refresh for every write in the change log, in case the writer could not do it.

A cache backend makes each transition atomically. If a transition changes nothing, its function returns the slot that it
was given, and the slot keeps its TTL. Otherwise the slot gets the TTL of the request.
"""

from typing import final

import msgspec

from kvcore.model import ZERO, Entry, Version

__all__ = ("Lease", "Reservation", "Slot", "has_at_least", "install", "is_stale", "read", "refresh", "reserve")


@final  # so that `type(slot) is Lease` works, which is five times as fast as an `isinstance` that fails
class Lease(msgspec.Struct, frozen=True, gc=False):
    """The right to fill a slot once."""

    id: str


class Reservation(msgspec.Struct, frozen=True, gc=False):
    """The result of `reserve`.

    Attributes:
        granted: The caller has the lease.
        version: If the slot has an entry, the version of that entry. No lease is granted then.
        holder: If a reader was refused because another caller has the lease, the id of that lease.
        is_unpinned: The entry is certainly not pinned: see `Pinning`. A cache that says so spares transactions a call.
    """

    granted: bool
    version: Version | None = None
    holder: str = ""
    is_unpinned: bool = False


Slot = Entry | Lease | None
"""What a cache has for a key: an entry, a lease, or nothing."""

GRANTED = Reservation(granted=True)


def read(slot: Slot) -> Entry | None:
    """Return the entry in a slot, or None if the slot is empty or has a lease."""
    return slot if isinstance(slot, Entry) else None


def has_at_least(slot: Slot, version: Version) -> bool:
    """Return True if a reader of the slot gets this version or a newer one."""
    return isinstance(slot, Entry) and slot.version >= version


def is_stale(slot: Slot, stored: Version) -> bool:
    """Return True if a reader of the slot gets an older version than the store has."""
    return slot is not None and type(slot) is not Lease and slot.version < stored


def reserve(slot: Slot, lease_id: str, *, reader: bool) -> tuple[Slot, Reservation]:
    """Ask for the lease on a slot.

    A writer takes over another caller's lease, because the value that the other caller is about to install will soon be
    out of date. A reader does not, because one fill is enough.
    """
    if slot is None:
        return Lease(lease_id), GRANTED
    if isinstance(slot, Entry):
        return slot, Reservation(granted=False, version=slot.version)
    if reader:
        return slot, GRANTED if slot.id == lease_id else Reservation(granted=False, holder=slot.id)
    return Lease(lease_id), GRANTED


def install(slot: Slot, entry: Entry, lease_id: str) -> Slot:
    """Replace an older entry, or fill the slot if the caller has its lease."""
    if isinstance(slot, Entry):
        return entry if slot.version < entry.version else slot
    if isinstance(slot, Lease):
        return entry if slot.id == lease_id else slot
    return None


def refresh(slot: Slot, stored: Version, entry: Entry | None = None, lease_id: str = "") -> Slot:
    """Update a slot, given that the store has the version `stored`.

    `entry` is the entry of that version, if the caller has it. An older entry in the slot is replaced by `entry`, or
    else dropped. `lease_id` is the lease that the writer of this version took: if the slot still has that lease, it is
    filled with `entry`. Any other lease is dropped, because its holder may have read an older value.

    The version `ZERO` is a special case, because no value can be older. A refresh with `ZERO` and without an entry
    leaves other callers' leases alone, and so only *releases* the caller's own lease.
    """
    if slot is None:
        return None
    if type(slot) is Lease:
        if slot.id == lease_id:
            return entry
        return slot if stored == ZERO else None

    if slot.version > stored:
        return slot
    if slot.version == stored:
        return slot if entry is None else entry
    return entry
