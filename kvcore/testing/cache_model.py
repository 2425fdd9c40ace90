"""The reference for caches: one dictionary of slots, and the pure functions of `kvcore.backends.slots`."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from hypothesis import strategies as st

from kvcore.backends import Cache, InstallRequest, RefreshRequest, ReserveRequest, slots
from kvcore.backends.slots import Reservation, Slot
from kvcore.model import Entry, successor
from kvcore.testing.samples import version

__all__ = ("LONG_MS", "Request", "histories", "perform", "transition", "with_prefix")

LONG_MS = 600_000
"""A TTL that no test outlives."""

Request = ReserveRequest | InstallRequest | RefreshRequest
KEYS = ("a", "b", "c")
TOKENS = ("red", "green")


def transition(slot: Slot, request: Request) -> tuple[Slot, Reservation | bool]:
    """Return the slot after a request, and the result."""
    match request:
        case ReserveRequest(token=token, reader=reader):
            return slots.reserve(slot, token, reader=reader)
        case InstallRequest(entry=entry, token=token):
            after = slots.install(slot, entry, token)
            return after, slots.has_at_least(after, entry.version)
        case RefreshRequest(version=stored, entry=fresh, token=token):
            return slots.refresh(slot, stored, fresh, token), slots.is_stale(slot, stored)


async def perform(cache: Cache, requests: Sequence[Request]) -> Sequence[Reservation | bool]:
    """Send requests that are all of one sort in one call, and return the results."""
    reserves = [request for request in requests if isinstance(request, ReserveRequest)]
    installs = [request for request in requests if isinstance(request, InstallRequest)]
    refreshes = [request for request in requests if isinstance(request, RefreshRequest)]
    if reserves:
        return await cache.reserve(reserves)
    if installs:
        return await cache.install(installs)
    return await cache.refresh(refreshes)


def with_prefix(prefix: str, request: Request) -> Request:
    """Return the same request for a key below a prefix."""
    return msgspec.structs.replace(request, key=prefix + request.key)


def histories() -> st.SearchStrategy[list[list[Request]]]:
    """Generate calls with requests of one type each. Keys, tokens and versions are few, so that they collide."""
    keys, tokens, long = st.sampled_from(KEYS), st.sampled_from(TOKENS), st.just(LONG_MS)
    plain = st.integers(0, 3).map(version)
    versions = plain | st.builds(successor, plain, st.integers(4, 5).map(version))
    entries = st.builds(Entry, versions, st.sampled_from((None, b"", b"x")))
    reserves = st.builds(ReserveRequest, keys, tokens, st.booleans(), long)
    installs = st.builds(InstallRequest, keys, entries, tokens, long)
    fresh = st.builds(lambda key, entry, token: RefreshRequest(key, entry.version, entry, LONG_MS, token),
                      keys, entries, st.sampled_from(("", *TOKENS)))  # fmt: skip
    stale = st.builds(RefreshRequest, keys, versions, st.none(), long, st.sampled_from(("", *TOKENS)))
    calls = st.one_of(
        *(st.lists(requests, min_size=1, max_size=4) for requests in (reserves, installs, fresh | stale)),
    )
    return st.lists(calls, min_size=1, max_size=12)
