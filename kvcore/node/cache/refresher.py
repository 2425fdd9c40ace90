"""Tells the cache what the store has, after a node or worker has written to the store."""

import logging
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Final

from kvcore.backends.cache import RefreshRequest
from kvcore.errors import UnavailableError
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Mutation, Version, just_above
from kvcore.node.cache.calls import BACKGROUND_DEADLINE_S, CacheCalls, background_refresh, refresh_slots
from kvcore.node.cache.invalidator import Invalidator, refresh_version
from kvcore.node.cache.leases import LEASE_TTL_MS, LeaseIssuer
from kvcore.node.cache.ttl_policy import TtlPolicy

logger = logging.getLogger(__name__)

_is_restored: Final = attrgetter("restored")


class CacheRefresher:
    """Refreshes the slots of written keys.

    Attributes:
        exists: False with `cache.backend = "none"`. There is nothing to refresh then.
    """

    def __init__(self, calls: CacheCalls, issuer: LeaseIssuer, ttl_policy: TtlPolicy, invalidator: Invalidator) -> None:
        self.exists = calls.exists
        cache = calls.tier
        self._calls = calls
        self._issuer = issuer
        self._ttl_policy = ttl_policy
        self._invalidator = invalidator

        self._refresh = calls.with_patience("refresh", cache.backend.refresh, ignores_open_breaker=True)
        # A worker uses the circuit breaker, so that a cache that hangs does not delay every delivery.
        self._refresh_for_worker = background_refresh(cache)
        self._invalidate = background_refresh(cache.without_breaker())

    # --- nodes --------------------------------------------------------------------------------------------------------

    async def refresh(
        self, mutations: Sequence[Mutation], results: Sequence[ApplyResult], stored: Mapping[str, Version] | None = None
    ) -> bool:
        """Tell the cache the results of a node's writes, and the `stored` versions of keys that it has only read.

        This ends the leases on all these keys. Return False if the cache fails. The writes have succeeded anyway, but
        this node then distrusts the cache until the invalidator has repaired it.
        """
        if not self.exists:
            return True

        requests = build_refreshes(mutations, results, self._ttl_policy, drops_rejected=False)
        if stored:
            requests += _build_invalidations(stored.items())

        try:
            if any(map(_is_restored, mutations)):
                requests += await self._build_tombstone_invalidations(mutations, results)
            await refresh_slots(self._refresh, requests)
        except UnavailableError:
            self._invalidator.distrust_cache()
            self._issuer.release((mutation.key, mutation.lease_id) for mutation in mutations)
            return False

        return True

    def record_failed_write(self, error: UnavailableError) -> None:
        """Record that a write to the store has failed.

        If the store still applies it, no writer refreshes its key, so the invalidator must wake up. The invalidator of
        a shared cache is always awake.
        """
        if error.outcome == "unknown" and self.exists and not self._invalidator.is_shared:
            self._invalidator.distrust_cache()

    # --- workers ------------------------------------------------------------------------------------------------------

    async def refresh_queued(self, mutations: Sequence[Mutation], results: Sequence[ApplyResult]) -> dict[str, Version]:
        """Tell the cache the results of queued writes.

        If the cache is down, return the keys and versions that some process must `invalidate` later.
        """
        if not self.exists:
            return {}

        requests = build_refreshes(mutations, results, self._ttl_policy)
        pairs = list(zip(mutations, results, strict=True))

        try:
            rejected = [mutation.version for mutation, result in pairs if result.status is ApplyStatus.REJECTED]
            if rejected:
                await self._prevent_installs(up_to=max(rejected))

            if any(map(_is_restored, mutations)):
                requests += await self._build_tombstone_invalidations(mutations, results)
            await self._refresh_for_worker(requests)
        except UnavailableError as error:
            logger.debug("could not refresh the cache: %s", error)

            # The invalidators repair the keys in the change log. Superseded and rejected writes are not in that log.
            # Only a shared cache is sure to have an invalidator running, so for any other cache, return all keys.
            unlogged = {
                mutation.key
                for mutation, result in pairs
                if result.status is not ApplyStatus.APPLIED or not self._invalidator.is_shared
            }
            return {request.key: request.version for request in requests if request.key in unlogged}

        return {}

    async def invalidate(self, stored: Iterable[tuple[str, Version]]) -> None:
        """Drop the entries that are older than the stored versions, given as pairs of a key and a version.

        Raises:
            UnavailableError: the cache does not respond.
        """
        await self._invalidate(_build_invalidations(stored))

    async def _prevent_installs(self, up_to: Version) -> None:
        """Raise the cache floor above a rejected write.

        A worker can reject a write before the node that accepted it has installed it. The worker's refresh would then
        find nothing to drop, and the rejected write would stay in the cache.
        """
        backend = self._calls.pinning
        if backend is not None:
            raise_floor = self._calls.tier.guarded("floor", backend.raise_cache_floor, deadline_s=BACKGROUND_DEADLINE_S)
            await raise_floor(just_above(up_to))

    # --- both ---------------------------------------------------------------------------------------------------------

    async def _build_tombstone_invalidations(
        self, mutations: Sequence[Mutation], results: Sequence[ApplyResult]
    ) -> list[RefreshRequest]:
        """Return the requests that drop cached tombstones which would hide restored entries: see `refresh_version`."""
        pairs = zip(mutations, results, strict=True)
        restored = [write for write, result in pairs if write.restored and result.status is ApplyStatus.APPLIED]
        if not restored:
            return []

        purge_horizon = await self._invalidator.read_purge_horizon()
        return _build_invalidations((write.key, refresh_version(write.version, purge_horizon)) for write in restored)


def build_refreshes(
    mutations: Sequence[Mutation], results: Sequence[ApplyResult], ttl_policy: TtlPolicy, *, drops_rejected: bool = True
) -> list[RefreshRequest]:
    """Return one request for each key, with the highest version that the store is known to have.

    For a mutation that a prefix fence or the purge horizon has stopped, that bound counts as the stored version.

    The cache may show a rejected mutation, because the queue had accepted it. Its request has a version just above the
    rejected one, which drops that entry and keeps newer entries. It also drops the pin of an earlier write, so only a
    worker, which has handled the earlier writes, sets `drops_rejected`. A node only releases its lease.
    """
    by_key: dict[str, RefreshRequest] = {}
    rejected = ApplyStatus.REJECTED

    for mutation, result in zip(mutations, results, strict=True):
        stored_version = result.version
        entry = None  # without an entry, the request only drops older entries
        if result.status is rejected:
            stored_version = max(stored_version, just_above(mutation.version) if drops_rejected else ZERO)
        elif stored_version == mutation.entry.version != ZERO and not mutation.restored:
            # A restored entry is not cached, because the store may already have had its version with another value.
            entry = None if mutation.entry.is_large else mutation.entry

        # If a key has several mutations, the highest version wins. At equal versions, prefer a request with an entry.
        earlier_request = by_key.get(mutation.key)
        is_best_request = (
            earlier_request is None
            or earlier_request.version < stored_version
            or (earlier_request.version == stored_version and earlier_request.entry is None)
        )
        if is_best_request:
            by_key[mutation.key] = RefreshRequest(
                mutation.key, stored_version, entry, ttl_policy.entry_ms(entry), mutation.lease_id
            )

    return list(by_key.values())


def _build_invalidations(stored: Iterable[tuple[str, Version]]) -> list[RefreshRequest]:
    return [RefreshRequest(key, version, None, LEASE_TTL_MS) for key, version in stored]
