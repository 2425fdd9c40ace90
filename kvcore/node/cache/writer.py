"""What a write does in the cache before the store has it: it reserves its slot and, if it is accepted, fills it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import Final

from kvcore.backends import InstallRequest, ReserveRequest
from kvcore.backends.slots import Reservation
from kvcore.errors import KvcoreError
from kvcore.model import Mutation, Version
from kvcore.node.cache.calls import CacheCalls
from kvcore.node.cache.leases import LeaseIssuer, Leases
from kvcore.node.cache.ttl_policy import TtlPolicy
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.batcher import Batcher, BatcherFullError
from kvcore.node.tiers.poison import isolated

__all__ = ("CacheWriter",)

_SCAN_DEADLINE_S: Final = 2.0


class CacheWriter:
    """Reserves slots for writes, and puts accepted writes into the cache."""

    def __init__(self, calls: CacheCalls, issuer: LeaseIssuer, ttl_policy: TtlPolicy, metrics: Metrics) -> None:
        cache = calls.tier
        backend = cache.backend
        observer = metrics.tiers.batch_observer

        self._cache = cache
        self._exists = calls.exists
        self._accepted_writes = calls.accepted_writes
        self._issuer = issuer
        self._ttl_ms = ttl_policy.accepted_ms

        # `Leases.id_of` explains why a `reserve` must not be repeated.
        self._reserve = isolated(calls.guarded("reserve", backend.reserve, is_repeatable=False, always=True))
        self._observe_reserve = observer("cache", "reserve")
        self._reserves: Batcher[ReserveRequest, Reservation] = cache.batcher(
            self._reserve, item_size=lambda request: len(request.key), observe=self._observe_reserve
        )

        self._installs: Batcher[InstallRequest, bool] = cache.batcher(
            isolated(calls.guarded("install", backend.install)),
            item_size=lambda install: len(install.key) + len(install.entry.value or b"") + 64,
            observe=observer("cache", "install"),
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._reserves.aclose()
        await self._installs.aclose()

    async def reserve(self, keys: Iterable[str]) -> Leases:
        """For each key that is about to be written, learn its cached version or, if it has none, take its lease.

        This is not a lock: a writer takes the lease even from another holder. If the cache is down, the write goes on
        without a lease or a version.

        Raises:
            BatcherFullError: too many requests wait for the cache. The cache may have accepted writes of the keys.
        """
        leases = self._issuer.for_writer()
        if not self._exists:
            return leases

        unique_keys = dict.fromkeys(keys)
        requests = leases.build_requests(unique_keys)
        try:
            if self._cache.backend.in_process and requests:  # such a call never waits, so a batcher would only slow it
                self._observe_reserve(len(requests))
                reservations = await self._reserve(requests)
            else:
                reservations = await self._reserves.many(requests)
        except asyncio.CancelledError:
            # The cache may have granted any of the leases already, so release them all.
            leases.open.update(unique_keys)
            leases.release()
            raise

        # Each key has got an error, its cached version, or its lease. `leases.open` collects the leases to release.
        overload = None
        for key, reservation in zip(unique_keys, reservations, strict=True):
            if not isinstance(reservation, Reservation):
                if isinstance(reservation, BatcherFullError):
                    overload = reservation
                leases.open.add(key)  # the cache may have granted the lease before the call failed
            elif reservation.version is not None:
                leases.versions[key] = reservation.version
            elif reservation.granted:
                leases.granted.add(key)
        leases.open |= leases.granted

        if overload is not None:
            leases.release()
            raise overload
        return leases

    async def install_accepted(self, mutations: Sequence[Mutation]) -> Sequence[bool | KvcoreError]:
        """Cache mutations that the queue has confirmed, and end their leases.

        Return for each mutation whether readers now see its version or a newer one, or the error of the cache.
        """
        # A cache without the capability ACCEPTED_WRITES must not get a write before the store has it.
        if self._accepted_writes is None:
            self._issuer.release((write.key, write.lease_id) for write in mutations)
            return [False] * len(mutations)

        results = await self._installs.many(
            [InstallRequest(write.key, write.entry, write.lease_id, self._ttl_ms, accepted=True) for write in mutations]
        )
        # Release the leases of the writes that the cache has refused (False) or has failed to take (an error).
        if not all(result is True for result in results):
            pairs = zip(mutations, results, strict=True)
            self._issuer.release((write.key, write.lease_id) for write, result in pairs if result is not True)
        return results

    async def raise_floor_and_scan(self, prefix: str, cache_floor: Version) -> AsyncIterator[Mapping[str, Version]]:
        """Raise the cache floor, and then yield pages of the cached versions under a prefix.

        The cache takes no accepted write below its floor, so no such write can appear behind the scan.

        Raises:
            UnavailableError: the cache does not respond.
        """
        backend = self._accepted_writes
        if backend is None:
            return

        cache = self._cache.without_breaker()
        raise_floor = cache.guarded("floor", backend.raise_cache_floor, deadline_s=_SCAN_DEADLINE_S)
        await raise_floor(cache_floor)

        scan = cache.guarded("scan", backend.scan, deadline_s=_SCAN_DEADLINE_S)
        page = await scan(prefix, None)
        yield page.versions
        while page.cursor is not None:
            page = await scan(prefix, page.cursor)
            yield page.versions
