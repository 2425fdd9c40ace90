"""What happens to a slot of the cache, as pure functions.

A slot is empty (None), a `Lease`, or an `Entry`. Once all writes have gone through, a slot is empty, a lease, or the
entry that the store has, whatever was evicted, repeated or reordered, and whatever crashed.

The naive way ("write the store, then the cache; on a miss, read the store, then fill the cache") breaks this: a delayed
reader puts an old value over a new one, or into the gap that an eviction has left. Comparing versions only prevents the
first case. So there are these rules:

* An empty slot is never filled. A reader or writer leaves a lease there before it looks at the store.
* A lease allows one fill, with its id. If a worker applies a newer version meanwhile, it drops the lease.
* A holder that cannot fill its lease releases it, so that no reader waits for it.
* A refresh compares with the version in the *store*, not with that of the message, since messages may be reordered.
* A worker acknowledges a message after the refresh, so a crash repeats both.
* The invalidator repeats the refresh for every write in the change log, in case its writer could not.

A cache backend does each transition atomically. If a transition changes nothing, it returns the same object, and the
slot keeps its TTL. Otherwise the slot gets the TTL of the operation.
"""

from __future__ import annotations

import msgspec

from kvcore.model import ZERO, Entry, Version

__all__ = ("Lease", "Reservation", "Slot", "has_at_least", "install", "is_stale", "read", "refresh", "reserve")


class Lease(msgspec.Struct, frozen=True, gc=False):
    """The right to fill a slot once."""

    id: str


class Reservation(msgspec.Struct, frozen=True, gc=False):
    """The result of `reserve`: the caller has the lease, or the slot has an entry's `version`, or a `holder`."""

    granted: bool
    version: Version | None = None
    holder: str = ""


Slot = Entry | Lease | None

GRANTED = Reservation(granted=True)


def read(slot: Slot) -> Entry | None:
    """Return the entry. None: the slot is empty or a lease."""
    return slot if isinstance(slot, Entry) else None


def has_at_least(slot: Slot, version: Version) -> bool:
    """Return True if a reader of the slot gets this version or a newer one."""
    return isinstance(slot, Entry) and slot.version >= version


def is_stale(slot: Slot, stored: Version) -> bool:
    """Return True if a reader of the slot gets an older version than the store has."""
    return isinstance(slot, Entry) and slot.version < stored


def reserve(slot: Slot, lease_id: str, *, reader: bool) -> tuple[Slot, Reservation]:
    """Ask for the lease on a slot.

    A writer takes over another's lease, since the value that its holder reads will soon be old. A reader does not: one
    fill is enough.
    """
    if isinstance(slot, Entry):
        return slot, Reservation(granted=False, version=slot.version)
    if isinstance(slot, Lease) and reader:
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
    """Update a slot: the store has the version `stored`.

    `entry` is the entry of that version, if the caller has it. `lease_id` is that of the writer of this version, and
    turns its lease into the entry. Other leases are dropped, since their holders may have read an older value.

    Nothing is older than `ZERO`. So a refresh with `ZERO` and without an entry only *releases* the caller's own lease.
    """
    if isinstance(slot, Entry):
        if slot.version > stored:
            return slot
        if slot.version == stored:
            return slot if entry is None else entry
        return entry
    if isinstance(slot, Lease) and slot.id == lease_id:
        return entry
    return slot if stored == ZERO else None
