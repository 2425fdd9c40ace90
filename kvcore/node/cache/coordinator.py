"""The one owner of the cache protocol: read, reserve, install, refresh and release.

`kvcore.backends.slots` has the rules, and explains the order of the steps. A lease ends with the block that took it, so
no reader waits for a request that has failed.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from typing import Any, Final, Self

from kvcore.backends import MAX_READ_BYTES, Cache, Capability, InstallRequest, RefreshRequest, ReserveRequest, require
from kvcore.backends.slots import Reservation
from kvcore.config.settings import NO_CACHE
from kvcore.errors import KvcoreError, UnavailableError
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Entry, Mutation, Version, successor
from kvcore.node.cache.invalidator import Invalidator, refresh_version
from kvcore.node.cache.ttl_policy import TtlPolicy
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tiers.poison import isolated, isolated_refresh
from kvcore.node.tiers.tier import Tier

__all__ = ("CacheCoordinator", "EntryCallback", "Leases", "build_refreshes")

logger = logging.getLogger(__name__)

_BACKGROUND_TIMEOUT_S: Final = 1.0
"""The timeout of calls that no client waits for.

It is short, because other processes may be able to reach the cache.
"""
_SCAN_TIMEOUT_S: Final = 2.0
_WRITER: Final = "w"
"""How the lease ids of writers begin. Those of readers are hex digits."""

EntryCallback = Callable[[Entry | None], None]
"""Called with each entry. If it raises, the remaining keys are not read."""
CachedChunks = AsyncIterator[Iterator[tuple[str, Entry | KvcoreError | None]]]
"""Keys with what the cache has, in chunks. None: nothing."""


class Leases:
    """The leases of one attempt to read or write some keys. Use it in a `with` block, which releases what is left.

    Attributes:
        id: The id of all these leases. No other attempt has it.
        granted: The keys whose lease the attempt has.
        versions: The versions of the keys that are cached, and so have no lease.
        open: The keys whose lease may exist, and has not been filled or dropped yet.
    """

    __slots__ = ("_release", "granted", "id", "open", "versions")

    def __init__(self, lease_id: str, release: Callable[[Iterable[tuple[str, str]]], None]) -> None:
        self.id = lease_id
        self.granted: set[str] = set()
        self.versions: dict[str, Version] = {}
        self.open: set[str] = set()
        self._release = release

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.release()

    def id_of(self, key: str) -> str:
        """Return the id with which the attempt may fill a slot, or an empty string.

        A `reserve` that has timed out may reach the cache much later, and leave its lease after newer writes have come
        and gone. Filling that lease would bring back an old entry. So only a lease that the cache has confirmed counts.
        """
        return self.id if key in self.granted else ""

    def release(self) -> None:
        """Release the open leases, without waiting for the cache."""
        if self.open:
            self._release((key, self.id) for key in sorted(self.open))
            self.open.clear()


class CacheCoordinator:
    """Makes all calls to the cache for reads, writes and workers. `tag` is unique to the process.

    Attributes:
        exists: False with `cache.backend = "none"`. All methods work then, and find nothing.
        is_in_process: `read_all`, `reserve` and `refresh` never wait for the cache.
        is_shared: Other processes use the cache too.
        shows_accepted_writes: The cache can have entries that are still queued.
        invalidator: Knows whether the cache can be trusted.
    """

    def __init__(
        self, ttl_policy: TtlPolicy, cache: Tier[Cache], *, invalidator: Invalidator, metrics: Metrics, tag: str
    ) -> None:
        backend, observer = cache.backend, metrics.tiers.batch_observer
        self.exists = cache.settings.backend != NO_CACHE
        self.is_in_process = backend.in_process
        self.is_shared = Capability.SHARED in backend.capabilities
        self.shows_accepted_writes = Capability.ACCEPTED_WRITES in backend.capabilities
        self.invalidator = invalidator
        self._cache = cache
        self._ttl_policy = ttl_policy
        self._new_lease_id = map(f"{tag}%x".__mod__, itertools.count()).__next__
        self._leases_refused = metrics.reads.leases_refused
        deadline_s = math.inf if self.is_in_process else 0

        # Readers go to the store while the circuit breaker is open.
        self._read = cache.guarded("read", backend.read, results_for="first", deadline_s=deadline_s)
        self._observe_read = observer("cache", "read")
        self._reads = cache.batcher(isolated(self._read), item_size=len, coalesce=True, observe=self._observe_read)
        self._reserve_for_fill = cache.guarded("reserve", backend.reserve, results_for="all")
        self._install = cache.guarded("install", backend.install, results_for="all")
        self._installs: Batcher[InstallRequest, bool] = cache.batcher(
            isolated(self._install),
            item_size=lambda install: len(install.key) + len(install.entry.value or b"") + 64,
            observe=observer("cache", "install"),
        )

        # Writers and transactions always try the cache, since other nodes still use it.
        self._peeks: Batcher[str, Entry | None] = cache.batcher(
            isolated(cache.guarded("read", backend.read, results_for="first", bypass_breaker=True)),
            item_size=len,
            coalesce=True,
        )
        self._reserve = isolated(
            cache.guarded("reserve", backend.reserve, results_for="all", deadline_s=deadline_s, bypass_breaker=True)
        )
        self._observe_reserve = observer("cache", "reserve")
        self._reserves: Batcher[ReserveRequest, Reservation] = cache.batcher(
            self._reserve, item_size=lambda request: len(request.key), observe=self._observe_reserve
        )
        self._refresh = isolated_refresh(cache, deadline_s=deadline_s, bypass_breaker=True)

        self._timeout_s = timeout_s = max(_BACKGROUND_TIMEOUT_S, cache.settings.deadline_s)
        self._refresh_for_worker = isolated_refresh(cache, deadline_s=timeout_s)
        self._invalidate = isolated_refresh(cache, deadline_s=timeout_s, bypass_breaker=True)
        self._send_releases = isolated_refresh(cache.without_breaker(), deadline_s=timeout_s)
        self._releases: list[RefreshRequest] = []
        self._release_task: asyncio.Task[None] | None = None

    async def aclose(self) -> None:
        """Wait for running calls."""
        batchers: tuple[Batcher[Any, Any], ...] = (self._reads, self._peeks, self._reserves, self._installs)
        for batcher in batchers:
            await batcher.aclose()
        if self._release_task is not None:
            await asyncio.wait([self._release_task])

    # --- readers ------------------------------------------------------------------------------------------------------

    def read(self, keys: Sequence[str], on_entry: EntryCallback | None = None, *, inline: bool = False) -> CachedChunks:
        """Yield the keys with their entries or errors, as soon as they are known. For `inline`, see `Batcher`."""
        return self._reads.iter_results(keys, on_result=on_entry, inline=inline)

    def read_all(self, keys: Sequence[str]) -> Awaitable[Sequence[Entry | KvcoreError | None]]:
        """Return what `read` yields for the first keys, or for all. May raise `UnavailableError`."""
        if not self.is_in_process:
            return _read_first(self._reads, keys)
        self._observe_read(len(keys))
        return self._read(keys)

    async def fill(
        self, keys: Sequence[str], load: Callable[[Sequence[str]], Awaitable[Sequence[Entry | KvcoreError]]]
    ) -> Sequence[Entry | KvcoreError | None]:
        """Take the leases on keys, `load` their entries from the store, and cache them. None: another reader fills it.

        A key with a writer's lease is loaded, but not cached. Waiting would not help: the write may fail, and the
        writers of a hot key take the lease from each other before any of them fills it.

        Like `Store.get`, this may return results for the first keys only. It raises only the errors of `load`.
        """
        with Leases(self._new_lease_id(), self._release) as leases:
            try:
                reservations = await self._reserve_for_fill(self._build_reserves(keys, leases, reader=True))
            except UnavailableError as error:
                if error.outcome == "unknown":
                    leases.open.update(keys)
                return await load(keys)
            wanted: list[str] = []
            for key, reservation in zip(keys, reservations, strict=True):
                if reservation.granted:
                    leases.open.add(key)
                if reservation.granted or reservation.holder.startswith(_WRITER):
                    wanted.append(key)
            self._leases_refused.inc(len(keys) - len(wanted))
            if not wanted:
                return [None] * len(keys)
            entries = dict(zip(wanted, await load(wanted), strict=False))
            await self._install_loaded({key: entry for key, entry in entries.items() if key in leases.open}, leases)
        count = len(keys) if len(entries) == len(wanted) else keys.index(wanted[len(entries)])
        return [entries.get(key) for key in keys[:count]]

    async def _install_loaded(self, loaded: Mapping[str, Entry | KvcoreError], leases: Leases) -> None:
        entries = {key: entry for key, entry in loaded.items() if isinstance(entry, Entry) and not entry.is_large}
        if not entries:
            return
        ttl_ms = self._ttl_policy.entry_ms
        try:
            await self._install(
                [InstallRequest(key, entry, leases.id, ttl_ms(entry)) for key, entry in entries.items()]
            )
        except UnavailableError as error:
            logger.debug("could not fill the cache: %s", error)
        else:
            leases.open.difference_update(entries)

    # --- writers ------------------------------------------------------------------------------------------------------

    def peek(self, keys: Sequence[str]) -> CachedChunks:
        """Yield what `read` does, even if the circuit breaker is open. Transactions find accepted writes with this."""
        return self._peeks.iter_results(keys)

    def peek_first(self, keys: Sequence[str]) -> Awaitable[Sequence[Entry | KvcoreError | None]]:
        """Return what `peek` yields for the first keys, or for all. It reads no further while the caller is busy."""
        return _read_first(self._peeks, keys)

    async def reserve(self, keys: Iterable[str]) -> Leases:
        """Announce writes: take the leases on keys, also from others.

        If the cache does not respond, none is granted.
        """
        leases = Leases(_WRITER + self._new_lease_id(), self._release)
        if not self.exists:
            return leases
        unique_keys = dict.fromkeys(keys)
        try:
            reservations = await self._reserve_all(self._build_reserves(unique_keys, leases, reader=False))
        except asyncio.CancelledError:
            leases.open.update(unique_keys)
            leases.release()
            raise
        for key, reservation in zip(unique_keys, reservations, strict=True):
            if isinstance(reservation, KvcoreError):
                leases.open.add(key)
            elif reservation.version is not None:
                leases.versions[key] = reservation.version
            elif reservation.granted:
                leases.granted.add(key)
        leases.open |= leases.granted
        return leases

    def _reserve_all(self, requests: Sequence[ReserveRequest]) -> Awaitable[Sequence[Reservation | KvcoreError]]:
        if not (self.is_in_process and requests):
            return self._reserves.many(requests)
        self._observe_reserve(len(requests))
        return self._reserve(requests)

    async def install_accepted(self, mutations: Sequence[Mutation]) -> Sequence[bool | KvcoreError]:
        """Cache mutations that the queue has confirmed. Return for each whether readers now see it, or a newer one."""
        if not self.shows_accepted_writes:
            self._release((write.key, write.lease_id) for write in mutations)
            return [False] * len(mutations)
        ttl_ms = self._ttl_policy.pending_ms
        results = await self._installs.many(
            [InstallRequest(write.key, write.entry, write.lease_id, ttl_ms(), accepted=True) for write in mutations]
        )
        if not all(result is True for result in results):
            pairs = zip(mutations, results, strict=True)
            self._release((write.key, write.lease_id) for write, result in pairs if result is not True)
        return results

    async def refresh(
        self, mutations: Sequence[Mutation], results: Sequence[ApplyResult], stored: Mapping[str, Version] | None = None
    ) -> bool:
        """Tell the cache the results of a node's writes, and the `stored` versions of keys that it did not write.

        This ends the leases on all these keys. Return False if the cache fails. That never fails a write, but this node
        then stops trusting the cache.
        """
        if not self.exists:
            return True
        requests = build_refreshes(mutations, results, self._ttl_policy)
        if stored:
            requests += self._build_invalidations(stored.items())
        try:
            if restored := _find_restored(mutations, results):
                requests += await self._invalidate_purged(restored)
            await self._refresh(requests)
        except UnavailableError:
            self.invalidator.distrust_cache()
            self._release((mutation.key, mutation.lease_id) for mutation in mutations)
            return False
        return True

    def record_failed_write(self, error: UnavailableError) -> None:
        """Expect that the store still applies a write whose outcome is unknown, and that nobody refreshes its key."""
        if error.outcome == "unknown" and self.exists:
            self.invalidator.expect_late_write()

    async def list_accepted(self, prefix: str, cache_floor: Version) -> AsyncIterator[Mapping[str, Version]]:
        """Take no more accepted writes below `cache_floor`. Then yield pages of the cached versions under a prefix.

        Raises:
            UnavailableError: the cache does not respond.
        """
        if not self.shows_accepted_writes:
            return
        await self._raise_cache_floor(cache_floor, _SCAN_TIMEOUT_S, bypass_breaker=True)
        backend = require(self._cache.backend, Capability.ACCEPTED_WRITES)
        scan = self._cache.guarded("scan", backend.scan, deadline_s=_SCAN_TIMEOUT_S, bypass_breaker=True)
        page = await scan(prefix, None)
        yield page.versions
        while page.cursor is not None:
            page = await scan(prefix, page.cursor)
            yield page.versions

    # --- workers ------------------------------------------------------------------------------------------------------

    async def refresh_queued(self, mutations: Sequence[Mutation], results: Sequence[ApplyResult]) -> dict[str, Version]:
        """Tell the cache the results of queued writes. If it is down, return the versions to `invalidate` later."""
        if not self.exists:
            return {}
        requests = build_refreshes(mutations, results, self._ttl_policy)
        pairs = list(zip(mutations, results, strict=True))
        rejected = [mutation.version for mutation, result in pairs if result.status is ApplyStatus.REJECTED]
        try:
            if rejected and self.shows_accepted_writes:  # their nodes may not have installed them yet
                await self._raise_cache_floor(successor(max(rejected), ZERO), self._timeout_s)
            if restored := _find_restored(mutations, results):
                requests += await self._invalidate_purged(restored)
            await self._refresh_for_worker(requests)
        except UnavailableError as error:
            logger.debug("could not refresh the cache: %s", error)
            # The invalidators repair what the change log has. It has no record of superseded or rejected writes.
            unlogged = {
                mutation.key
                for mutation, result in pairs
                if result.status is not ApplyStatus.APPLIED or not self.invalidator.follows_log
            }
            return {request.key: request.version for request in requests if request.key in unlogged}
        return {}

    async def invalidate(self, stored: Iterable[tuple[str, Version]]) -> None:
        """Drop the entries of keys that are older than the stored versions. Raise `UnavailableError` if that fails."""
        await self._invalidate(self._build_invalidations(stored))

    # --- requests to the backend --------------------------------------------------------------------------------------

    async def _raise_cache_floor(self, version: Version, deadline_s: float, *, bypass_breaker: bool = False) -> None:
        backend = require(self._cache.backend, Capability.ACCEPTED_WRITES)
        await self._cache.guarded(
            "floor", backend.raise_cache_floor, deadline_s=deadline_s, bypass_breaker=bypass_breaker
        )(version)

    def _build_reserves(self, keys: Iterable[str], leases: Leases, *, reader: bool) -> list[ReserveRequest]:
        lease_id, ttl_ms = leases.id, self._ttl_policy.lease_ms
        return [ReserveRequest(key, lease_id, reader, ttl_ms) for key in keys]

    def _build_invalidations(self, stored: Iterable[tuple[str, Version]]) -> list[RefreshRequest]:
        return [RefreshRequest(key, version, None, self._ttl_policy.lease_ms) for key, version in stored]

    async def _invalidate_purged(self, restored: Iterable[Mutation]) -> list[RefreshRequest]:
        """Return the requests that drop cached tombstones which would hide restored entries."""
        purge_horizon = await self.invalidator.read_purge_horizon()
        return self._build_invalidations(
            (write.key, refresh_version(write.version, purge_horizon)) for write in restored
        )

    def _release(self, leases: Iterable[tuple[str, str]]) -> None:
        """Release leases, given as keys and ids. This happens in a task, since the holder may be cancelled or late."""
        ttl_ms = self._ttl_policy.lease_ms
        self._releases += [RefreshRequest(key, ZERO, None, ttl_ms, lease_id) for key, lease_id in leases if lease_id]
        if self._releases and self._release_task is None:
            self._release_task = asyncio.create_task(self._run_releases(), context=contextvars.Context())

    async def _run_releases(self) -> None:
        try:
            while self._releases:
                releases, self._releases = self._releases, []
                try:
                    await self._send_releases(releases)
                except UnavailableError as error:
                    logger.debug("could not release leases, which will expire: %s", error)
        finally:
            self._release_task = None


async def _read_first(batcher: Batcher[str, Entry | None], keys: Sequence[str]) -> list[Entry | KvcoreError | None]:
    """Read keys until their values have `MAX_READ_BYTES`."""
    entries: list[Entry | KvcoreError | None] = []
    async with aclosing(batcher.iter_results(keys)) as chunks:
        async for chunk in chunks:
            entries += [entry for _, entry in chunk]
            sizes = (len(entry.value or b"") for entry in entries if isinstance(entry, Entry))
            if len(entries) < len(keys) and sum(sizes) > MAX_READ_BYTES:
                break
    return entries


def _find_restored(mutations: Sequence[Mutation], results: Sequence[ApplyResult]) -> list[Mutation]:
    pairs = zip(mutations, results, strict=True)
    return [mutation for mutation, result in pairs if mutation.restored and result.status is ApplyStatus.APPLIED]


def build_refreshes(
    mutations: Sequence[Mutation], results: Sequence[ApplyResult], ttl_policy: TtlPolicy
) -> list[RefreshRequest]:
    """Return for each key the highest version that the store is known to have.

    The cache may have a rejected mutation, since it was accepted. A refresh with a version just above drops it, and
    keeps newer ones.
    """
    by_key: dict[str, RefreshRequest] = {}
    for mutation, result in zip(mutations, results, strict=True):
        stored_version, entry = result.version, None
        if result.status is ApplyStatus.REJECTED:
            stored_version = max(stored_version, successor(mutation.version, ZERO))
        elif stored_version == mutation.entry.version != ZERO and not mutation.restored:
            # The store may have had the version of a restored entry before, with another value.
            entry = None if mutation.entry.is_large else mutation.entry
        existing = by_key.get(mutation.key)
        if (
            existing is None
            or existing.version < stored_version
            or (existing.version == stored_version and existing.entry is None)
        ):
            by_key[mutation.key] = RefreshRequest(
                mutation.key, stored_version, entry, ttl_policy.entry_ms(entry), mutation.lease_id
            )
    return list(by_key.values())
