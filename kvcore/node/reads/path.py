"""The read path: the cache, then the store, from which the cache is filled.

A node that misses a key in the cache asks there for the lease on filling it. The holder reads the store and fills the
cache; the others wait for that for a moment. So however many readers miss a key at once, the store is asked once.
"""

from __future__ import annotations

import asyncio
import logging
import math
import operator
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Literal

import msgspec

from kvcore.backends import Cache, Capability, InstallRequest, RefreshRequest, ReserveRequest, Store
from kvcore.backoff import exponential_delays
from kvcore.config.settings import NO_CACHE, Settings
from kvcore.errors import (
    CircuitOpenError,
    ClockSkewError,
    KvcoreError,
    OverloadedError,
    RequestError,
    ResponseTooLargeError,
    UnavailableError,
    VersionNotReachedError,
    read_only_call,
)
from kvcore.model import ZERO, Entry, Version, version_at, version_stamp
from kvcore.node.cache.invalidator import Invalidator
from kvcore.node.clock import HybridClock
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tiers.tier import Tier, check_result_count
from kvcore.node.writes.apply import TtlPolicy
from kvcore.validation.entries import EntryValidator

__all__ = ("EntryCallback", "ReadPath", "ReadResult")

logger = logging.getLogger(__name__)

_MIN_POLL_DELAY_S: Final = 0.002
_MAX_POLL_DELAY_S: Final = 0.2
_MAX_POLLS_PER_S: Final = 2500
"""How often all waiting requests together ask the store for a version."""
_get_stamp: Final = operator.itemgetter(slice(-24, None))  # `version_stamp` for the hot path
_FILL_WAIT_S: Final = 0.2
"""How long a reader waits for another reader's fill. Then it asks the store itself."""

CacheStatus = Literal["hit", "miss", "stale", "bypass", "unconfirmed"]
EntryCallback = Callable[[Entry | None], None]
"""Called with each entry. If it raises, the remaining keys are not read."""


class ReadResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a read. `entry` is None if the key does not exist. `cache` says how the cache was used."""

    entry: Entry | None
    cache: CacheStatus


class ReadPath:
    """Reads many keys. A key that was never written has version `ZERO`.

    Results come in chunks, so that a caller need not hold many large values at once.

    Args:
        new_token: Returns a unique lease token.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        clock: HybridClock,
        cache: Tier[Cache],
        store: Tier[Store],
        validator: EntryValidator,
        invalidator: Invalidator,
        ttl_policy: TtlPolicy,
        new_token: Callable[[], str],
        metrics: Metrics,
    ) -> None:
        self._settings = settings
        self._clock = clock
        self._validator = validator
        self._invalidator = invalidator
        self._metrics = metrics
        self._has_cache = cache.settings.backend != NO_CACHE
        self._reads = metrics.reads.results
        # Requests that wait for a version may take half of the concurrency limit, so that others are served meanwhile.
        self._version_waiters, self._max_version_waiters = 0, max(1, settings.limits.concurrent_requests // 2)
        self._ttl_policy = ttl_policy
        self._new_token = new_token
        self._leases_refused = metrics.reads.leases_refused
        self._reserve = cache.guarded("reserve", check_result_count(cache.backend.reserve))
        self._install = cache.guarded("install", cache.backend.install)
        self._refresh = cache.guarded("refresh", cache.backend.refresh)
        self._store_get = store.guarded("get", check_result_count(store.backend.get, may_end_early=True))
        batch_observer = metrics.tiers.batch_observer
        self.cache_is_in_process = Capability.IN_PROCESS in cache.backend.capabilities
        self._cache_read = cache.guarded(
            "read",
            check_result_count(cache.backend.read, may_end_early=True),
            deadline_s=math.inf if self.cache_is_in_process else None,
        )
        self._observe_cache_read = batch_observer("cache", "read")
        self._cache_batcher = cache.batcher(
            self._cache_read, item_size=len, coalesce=True, observe=self._observe_cache_read
        )
        self._store_batcher = store.batcher(
            self._store_get, item_size=len, coalesce=True, observe=batch_observer("store", "get")
        )
        self._version_batcher = store.batcher(
            store.guarded("versions", check_result_count(store.backend.versions)),
            item_size=len,
            coalesce=True,
            observe=batch_observer("store", "versions"),
        )
        self._fill_batcher = store.batcher(
            self._fill_all, item_size=len, coalesce=True, observe=batch_observer("store", "fill")
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        batchers: tuple[Batcher[Any, Any], ...] = (
            self._cache_batcher,
            self._fill_batcher,
            self._store_batcher,
            self._version_batcher,
        )
        for batcher in batchers:
            await batcher.aclose()

    async def read(
        self, keys: Sequence[str], *, min_version: Version, wait_s: float, from_store: bool, max_bytes: float
    ) -> list[ReadResult | KvcoreError]:
        """Return a result or an error for each key. See `KeyValueService.read`."""
        if min_version != ZERO and self._clock.is_ahead(min_version):
            raise RequestError(f"min_version {min_version} is in the future: send a version from an ETag")
        on_entry = None if max_bytes == math.inf else _ByteBudget(max_bytes).consume
        hits: Sequence[ReadResult | None] = [None] * len(keys)
        if self.cache_is_in_process and not from_store:
            hits = await self.read_hits(keys, [min_version] * len(keys), on_entry)
        results: dict[str, ReadResult | KvcoreError] = {}
        if others := [key for key, hit in zip(keys, hits, strict=True) if hit is None]:
            async for chunk in self.iter_reads(
                others, min_version=min_version, wait_s=wait_s, from_store=from_store, on_entry=on_entry
            ):
                results |= chunk
        return [hit or results[key] for key, hit in zip(keys, hits, strict=True)]

    async def read_hits(
        self, keys: Sequence[str], min_versions: Sequence[Version], on_entry: EntryCallback | None = None
    ) -> list[ReadResult | None]:
        """Return the results that the cache alone can give. See `KeyValueService.read_hits`."""
        hits: list[ReadResult | None] = [None] * len(keys)
        if not (keys and self._has_cache and self._invalidator.trusts_cache()) or self._validator.invalid_keys(keys):
            return hits
        entries: Sequence[Entry | KvcoreError | None]
        if self.cache_is_in_process:
            self._observe_cache_read(len(keys))
            try:
                entries = await self._cache_read(keys)
            except UnavailableError:
                return hits
        else:
            entries = await self._cache_batcher.many(keys)
        versions: list[Version] = []
        now_ms, reads, future = self._clock.now_ms(), self._reads, ""
        for position, entry in enumerate(entries):
            min_version = min_versions[position]
            if not isinstance(entry, Entry) or entry.version < min_version:
                continue
            if min_version != ZERO:
                future = future or self._clock.future_version()
                if min_version >= future or min_version[24:] >= future:  # `is_ahead`, with one look at the clock
                    continue
            if on_entry is not None:
                try:
                    on_entry(entry)
                except KvcoreError:
                    continue
            is_live = entry.is_live(now_ms)
            hits[position] = ReadResult(entry if is_live else None, "hit")
            reads["hit" if is_live else "negative"].value += 1
            versions.append(entry.version)
        self.observe_versions(versions)
        return hits

    async def iter_reads(
        self,
        keys: Sequence[str],
        *,
        min_version: Version,
        wait_s: float,
        from_store: bool,
        on_entry: EntryCallback | None,
    ) -> AsyncIterator[Mapping[str, ReadResult | KvcoreError]]:
        """Yield results by key: first those from the cache, then those from the store."""
        if invalid := self._validator.invalid_keys(keys):
            yield invalid
            keys = [key for key in keys if key not in invalid]
        remaining: dict[str, CacheStatus] = {}
        if from_store or not self._has_cache:
            self._reads["bypass"].inc(len(keys))
            remaining = dict.fromkeys(keys, "bypass")
        elif self._invalidator.trusts_cache():
            async for chunk in self.from_cache(keys, on_entry):
                yield self._collect_hits(chunk, min_version, remaining)
        else:
            async for chunk in self.from_cache(keys, on_entry):
                yield await self._revalidate(dict(chunk), min_version, remaining)
            # Another reader's fill could be stale too, so do not wait for one.
            remaining = {
                key: "bypass" if cache_status == "miss" else cache_status for key, cache_status in remaining.items()
            }
        if not remaining:
            return
        deadline_at = asyncio.get_running_loop().time() + self._settings.limits.read_deadline_s
        miss_reads = self._read_through([key for key in remaining if remaining[key] == "miss"], deadline_at, on_entry)
        bypass_reads = self._from_store([key for key in remaining if remaining[key] != "miss"], deadline_at, on_entry)
        if min_version == ZERO:
            for chunks in (miss_reads, bypass_reads):
                async for entries in chunks:
                    yield self._build_results(entries, remaining)
        else:
            entries = await _merge_chunks(miss_reads) | await _merge_chunks(bypass_reads)
            yield self._build_results(entries | await self._reread_outdated(entries, min_version, wait_s), remaining)

    def _collect_hits(
        self,
        cached: Iterable[tuple[str, Entry | KvcoreError | None]],
        min_version: Version,
        remaining: dict[str, CacheStatus],
    ) -> dict[str, ReadResult | KvcoreError]:
        """Return the results that the cache has. Add each other key to `remaining`, with the reason to ask the store."""
        results: dict[str, ReadResult | KvcoreError] = {}
        versions: list[Version] = []
        now_ms, reads = self._clock.now_ms(), self._reads
        for key, entry in cached:
            if entry is None:
                remaining[key] = "miss"
                reads["miss"].value += 1
            elif isinstance(entry, Entry) and entry.version >= min_version:
                is_live = entry.is_live(now_ms)
                results[key] = ReadResult(entry if is_live else None, "hit")
                reads["hit" if is_live else "negative"].value += 1
                versions.append(entry.version)
            elif isinstance(entry, Entry):
                remaining[key] = "stale"
                reads["stale"].value += 1
            elif isinstance(entry, ResponseTooLargeError):
                results[key] = entry
            else:
                remaining[key] = "bypass"
                reads["bypass" if isinstance(entry, CircuitOpenError) else "error"].value += 1
        self.observe_versions(versions)
        return results

    async def _revalidate(
        self, cached: Mapping[str, Entry | KvcoreError | None], min_version: Version, remaining: dict[str, CacheStatus]
    ) -> dict[str, ReadResult | KvcoreError]:
        """Do what `_collect_hits` does for a cache that is not trusted: serve an entry only if the store has no newer one, or is down.

        Reading only the store would miss accepted writes.
        """
        entries = {
            key: entry for key, entry in cached.items() if isinstance(entry, Entry) and entry.version >= min_version
        }
        results = self._collect_hits(
            [item for item in cached.items() if item[0] not in entries], min_version, remaining
        )
        cache_status: CacheStatus = "unconfirmed"
        stored_versions: dict[str, Version] = {}
        if not self._invalidator.store_is_down:
            deadline_at = asyncio.get_running_loop().time() + self._settings.limits.read_deadline_s
            try:
                stored_versions, cache_status = await self.versions(list(entries), deadline_at), "stale"
            except OverloadedError as error:
                return results | dict.fromkeys(entries, error)
            except UnavailableError as error:
                logger.debug("serving unconfirmed entries: %s", error)
        self._reads[cache_status].inc(len(entries))
        current = {key: entry for key, entry in entries.items() if entry.version >= stored_versions.get(key, ZERO)}
        remaining.update((key, "stale") for key in entries if key not in current)
        return results | self._build_results(current, dict.fromkeys(current, cache_status))

    def _build_results(
        self, entries: Mapping[str, Entry | KvcoreError], cache_statuses: Mapping[str, CacheStatus]
    ) -> dict[str, ReadResult | KvcoreError]:
        """Return the results for entries from the store."""
        self.observe_versions([entry.version for entry in entries.values() if isinstance(entry, Entry)])
        results: dict[str, ReadResult | KvcoreError] = {}
        now_ms = self._clock.now_ms()
        for key, entry in entries.items():
            if isinstance(entry, Entry):
                results[key] = ReadResult(entry if entry.is_live(now_ms) else None, cache_statuses[key])
            elif isinstance(entry, UnavailableError):
                results[key] = entry.with_outcome("not-applied")  # a read changes nothing
            else:
                results[key] = entry
        return results

    def observe_versions(self, versions: Iterable[Version]) -> None:
        """Make later writes newer than the versions that were read, except those that are too far in the future."""
        for version in sorted(versions, key=_get_stamp, reverse=True):
            try:
                self._clock.observe(version)
            except ClockSkewError as error:
                logger.debug("read a version from the future: %s", error)
            else:
                return

    async def _reread_outdated(
        self, entries: Mapping[str, Entry | KvcoreError], min_version: Version, wait_s: float
    ) -> dict[str, Entry | KvcoreError]:
        """Wait for the entries that are older than `min_version`, and read them again."""
        outdated = {
            key: min_version
            for key, entry in entries.items()
            if isinstance(entry, Entry) and entry.version < min_version
        }
        if not outdated:
            return {}
        timed_out = await self.wait_for_versions(outdated, wait_s)
        error = VersionNotReachedError(
            f"the key has not reached version {min_version} within {wait_s:g} s: try again, or wait longer"
        )
        deadline_at = asyncio.get_running_loop().time() + self._settings.limits.read_deadline_s
        reached = [key for key in outdated if key not in timed_out]
        return dict.fromkeys(timed_out, error) | await _merge_chunks(self._from_store(reached, deadline_at))

    async def wait_for_versions(self, min_versions: Mapping[str, Version], wait_s: float) -> set[str]:
        """Wait until the store has these versions, or newer ones. Return the keys for which it does not have them in time.

        Raises:
            OverloadedError: too many requests wait for a version.
            UnavailableError: the store does not respond.
        """
        loop = asyncio.get_running_loop()
        deadline_at, delays = loop.time() + wait_s, exponential_delays(_MIN_POLL_DELAY_S, _MAX_POLL_DELAY_S)
        missing = await self._missing_versions(min_versions)
        if not missing:
            return set()
        if self._version_waiters >= self._max_version_waiters:
            self._metrics.http.count_limit_hit("waiting-readers")
            raise OverloadedError("too many requests wait for a version: try again")
        self._version_waiters += 1
        try:
            while missing and loop.time() < deadline_at:
                # A store does not tell when a version arrives.
                await asyncio.sleep(
                    min(max(next(delays), self._version_waiters / _MAX_POLLS_PER_S), deadline_at - loop.time())
                )
                missing = await self._missing_versions(missing)
        finally:
            self._version_waiters -= 1
        return set(missing)

    async def _missing_versions(self, min_versions: Mapping[str, Version]) -> dict[str, Version]:
        horizon = self.purge_horizon()
        with read_only_call():
            versions = await self.versions(list(min_versions))
        # A key without a version may have been deleted or expired, and purged since.
        return {
            key: min_versions[key]
            for key, version in versions.items()
            if version < min_versions[key] and not (version == ZERO and version_stamp(min_versions[key]) < horizon)
        }

    def purge_horizon(self) -> Version:
        """Return a version above all that any node has purged, and below all that can still be queued."""
        retention_s = self._settings.store.tombstone_retention_s
        margin_s = min(2 * self._settings.clock.max_ahead_s, retention_s / 2)
        return version_at(self._clock.now_ms() - int((retention_s - margin_s) * 1000))

    def from_cache(
        self, keys: Sequence[str], on_entry: EntryCallback | None = None
    ) -> AsyncIterator[Iterator[tuple[str, Entry | KvcoreError | None]]]:
        """Yield the keys with what the cache has. None: nothing."""
        return self._cache_batcher.iter_results(keys, on_result=on_entry)

    async def _from_store(
        self, keys: Sequence[str], deadline_at: float, on_entry: EntryCallback | None = None
    ) -> AsyncIterator[dict[str, Entry | KvcoreError]]:
        """Yield what the store has, without the use of the cache. `deadline_at` is a time of the event loop."""
        async for chunk in self._store_batcher.iter_results(keys, deadline_at, on_entry):
            yield {key: entry or Entry(ZERO) for key, entry in chunk}

    async def versions(self, keys: Sequence[str], deadline_at: float | None = None) -> dict[str, Version]:
        """Return the versions that the store has.

        Raises:
            UnavailableError: the store does not respond.
        """
        versions: dict[str, Version] = {}
        for key, version in zip(keys, await self._version_batcher.many(keys, deadline_at), strict=True):
            if isinstance(version, KvcoreError):
                raise version
            versions[key] = version or ZERO
        return versions

    async def _read_through(
        self, keys: Sequence[str], deadline_at: float, on_entry: EntryCallback | None = None
    ) -> AsyncIterator[dict[str, Entry | KvcoreError]]:
        """Yield what the store has, and fill the cache with it. Keys that another reader fills come a moment later."""
        loop = asyncio.get_running_loop()
        delays, fill_deadline_at = exponential_delays(_MIN_POLL_DELAY_S, _MAX_POLL_DELAY_S), loop.time() + _FILL_WAIT_S
        while keys and loop.time() < fill_deadline_at:
            async for chunk in self._fill_batcher.iter_results(keys, deadline_at, on_entry):
                by_key = {key: entry for key, entry in chunk if entry is not None}
                keys = [key for key in keys if key not in by_key]
                yield by_key
            if not keys:
                return
            await asyncio.sleep(next(delays))  # another node's fill cannot be awaited
            async for chunk in self.from_cache(keys, on_entry):
                by_key = {key: entry for key, entry in chunk if isinstance(entry, Entry)}
                keys = [key for key in keys if key not in by_key]
                yield by_key
        async for by_key in self._from_store(keys, deadline_at, on_entry):
            yield by_key

    async def _fill_all(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Take the leases on keys, read the store, and fill the cache. None: another reader fills it.

        Like `Store.get`, this may return results for the first keys only.
        """
        lease_ms = self._ttl_policy.lease_ms
        requests = [ReserveRequest(key, self._new_token(), reader=True, ttl_ms=lease_ms) for key in keys]
        try:
            leases = await self._reserve(requests)
        except UnavailableError:
            return await self._read_store(keys)
        granted = [request for request, lease in zip(requests, leases, strict=True) if lease.granted]
        self._leases_refused.inc(len(requests) - len(granted))
        if not granted:
            return [None] * len(keys)
        entries = await self._read_store([request.key for request in granted])
        loaded, remaining = granted[: len(entries)], granted[len(entries) :]
        by_key = {request.key: entry for request, entry in zip(loaded, entries, strict=True)}
        installs = [
            InstallRequest(
                request.key, by_key[request.key], request.token, self._ttl_policy.entry_ms(by_key[request.key])
            )
            for request in loaded
        ]
        try:
            await self._install(installs)
            if remaining:  # drop these leases, so that no reader waits for them
                await self._refresh([RefreshRequest(request.key, ZERO, None, lease_ms) for request in remaining])
        except UnavailableError as error:
            logger.debug("could not fill the cache: %s", error)
        return [by_key.get(key) for key in (keys[: keys.index(remaining[0].key)] if remaining else keys)]

    async def _read_store(self, keys: Sequence[str]) -> list[Entry]:
        return [entry or Entry(ZERO) for entry in await self._store_get(keys)]


class _ByteBudget:
    """Stops a read when its values have too many bytes. A single value is never too large."""

    def __init__(self, max_bytes: float) -> None:
        self._max_bytes = max_bytes
        self._total = 0

    def consume(self, entry: Entry | None) -> None:
        """Count an entry.

        Raises:
            ResponseTooLargeError: it does not fit.
        """
        size = len(entry.value) if entry is not None and entry.value is not None else 0
        if self._total and self._total + size > self._max_bytes:
            raise ResponseTooLargeError(
                f"the values of one batch may have {self._max_bytes} bytes together: read this key in another request"
            )
        self._total += size


async def _merge_chunks(chunks: AsyncIterator[dict[str, Entry | KvcoreError]]) -> dict[str, Entry | KvcoreError]:
    return {key: entry async for chunk in chunks for key, entry in chunk.items()}
