"""The reference for caches: one dictionary of slots, and the pure functions of `kvcore.backends.slots`."""

from collections.abc import Sequence

import msgspec
from hypothesis import strategies as st

from kvcore.backends import slots
from kvcore.backends.cache import Cache, InstallRequest, RefreshRequest, ReserveRequest
from kvcore.backends.slots import Reservation, Slot
from kvcore.model import Entry, successor
from kvcore.testing.samples import version

LONG_MS = 600_000
"""A TTL that no test outlives."""

Request = ReserveRequest | InstallRequest | RefreshRequest
KEYS = ("a", "b", "c")
LEASE_IDS = ("red", "green")


def transition(slot: Slot, request: Request) -> tuple[Slot, Reservation | bool]:
    """Return the slot after a request, and the result."""
    match request:
        case ReserveRequest(lease_id=lease_id, reader=reader):
            return slots.reserve(slot, lease_id, reader=reader)
        case InstallRequest(entry=entry, lease_id=lease_id):
            after = slots.install(slot, entry, lease_id)
            return after, slots.has_at_least(after, entry.version)
        case RefreshRequest(version=stored, entry=fresh, lease_id=lease_id):
            return slots.refresh(slot, stored, fresh, lease_id), slots.is_stale(slot, stored)


async def perform(cache: Cache, requests: Sequence[Request]) -> Sequence[Reservation | bool | None]:
    """Send requests that are all of one sort in one call, and return the results."""
    reserves = [request for request in requests if isinstance(request, ReserveRequest)]
    installs = [request for request in requests if isinstance(request, InstallRequest)]
    refreshes = [request for request in requests if isinstance(request, RefreshRequest)]
    if reserves:
        # The pure functions know no pins, and a cache need not report them.
        return [msgspec.structs.replace(result, is_unpinned=False) for result in await cache.reserve(reserves)]
    if installs:
        return await cache.install(installs)
    return await cache.refresh(refreshes)


def with_prefix(prefix: str, request: Request) -> Request:
    """Return the same request for a key below a prefix."""
    return msgspec.structs.replace(request, key=prefix + request.key)


def histories() -> st.SearchStrategy[list[list[Request]]]:
    """Generate calls with requests of one type each. Keys, lease ids and versions are few, so that they collide."""
    keys, lease_ids, long = st.sampled_from(KEYS), st.sampled_from(LEASE_IDS), st.just(LONG_MS)
    unconditional = st.integers(0, 3).map(version)
    versions = unconditional | st.builds(successor, unconditional, st.integers(4, 5).map(version))
    entries = st.builds(Entry, versions, st.sampled_from((None, b"", b"x")))

    reserves = st.builds(ReserveRequest, keys, lease_ids, st.booleans(), long)
    installs = st.builds(InstallRequest, keys, entries, lease_ids, long)
    own_or_none = st.sampled_from(("", *LEASE_IDS))
    fresh = st.builds(_refresh_with_entry, keys, entries, own_or_none)
    stale = st.builds(RefreshRequest, keys, versions, st.none(), long, own_or_none)

    calls = st.one_of(
        *(st.lists(requests, min_size=1, max_size=4) for requests in (reserves, installs, fresh | stale)),
    )
    return st.lists(calls, min_size=1, max_size=12)


def _refresh_with_entry(key: str, entry: Entry, lease_id: str) -> RefreshRequest:
    return RefreshRequest(key, entry.version, entry, LONG_MS, lease_id)
