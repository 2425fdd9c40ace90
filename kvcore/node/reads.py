"""The read path: the cache, then the store, from which the cache is filled.

A reader that misses a key in the cache asks the cache for a lease on that key. The reader that gets the lease reads the
store and fills the cache, and the others wait a moment for that fill. So however many readers miss a key at once, the
store is asked once.

An expiry is compared with the time *before* a server is asked. Suppose that a key expires at second 10, a read begins
at 9, a client renews the key at 9.5, and the slow reply with the old entry arrives at 11. By the time of the reply the
key would look expired, although it has existed at every moment. The cache also learns of a renewal later than the
store. So if a cached value has just expired, the store is asked whether it has a newer version.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from functools import partial
from itertools import repeat
from typing import Final, Literal

from kvcore.backends import Store
from kvcore.backends.operations import CacheStatus, ReadResult
from kvcore.backends.wrapper import find_unreadable
from kvcore.config.settings import Settings
from kvcore.errors import (
    CircuitOpenError,
    KvcoreError,
    OverloadedError,
    RequestError,
    ResponseTooLargeError,
    UnavailableError,
    VersionNotReachedError,
    copy_error,
    outcome_not_applied,
    unwrap,
)
from kvcore.model import TIMESTAMP_DIGITS, ZERO, Entry, Version
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.cache.reader import EntryCallback
from kvcore.node.clock import HybridClock
from kvcore.node.memory import CURRENT_CLAIM, NoMemoryError, response_bytes
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.batcher import Batcher, BatcherFullError
from kvcore.node.tiers.poison import isolated
from kvcore.node.tiers.tier import Tier
from kvcore.system.backoff import exponential_delays
from kvcore.wire.validation.entries import EntryValidator

__all__ = ("ReadPath",)

logger = logging.getLogger(__name__)

_MIN_POLL_DELAY_S: Final = 0.002
_MAX_POLL_DELAY_S: Final = 0.2
_MAX_POLLS_PER_S: Final = 2500
"""All requests that wait for a version together ask the store at most this often."""
_CLAIM_STEP_BYTES: Final = 2048
"""Small values are added to the memory of their request in steps of this size, because each step takes time."""
_FILL_WAIT_S: Final = 0.2
"""How long a reader waits for another reader's fill. After that, the reader asks the store itself."""


class ReadPath:
    """Reads many keys. A key that was never written has version `ZERO`.

    Results come in chunks, so that a caller need not hold many large values at once.

    Attributes:
        cache_is_in_process: Awaiting `read_hits` does not suspend the task.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        clock: HybridClock,
        cache: CacheCoordinator,
        store: Tier[Store],
        validator: EntryValidator,
        metrics: Metrics,
    ) -> None:
        self.cache_is_in_process = cache.reader.is_in_process
        self._deadline_s = settings.limits.read_deadline_s
        self._clock = clock
        self._cache = cache.reader
        self._validator = validator
        self._invalidator = cache.invalidator
        self._metrics = metrics
        self._reads = metrics.reads.results
        self._max_staleness_ms = 1000 * settings.cache.max_staleness_s

        # Requests that wait for a version may take half of the concurrency limit, so that others are served meanwhile.
        self._max_version_waiters = max(1, settings.limits.concurrent_requests // 2)
        self._version_waiters = 0

        self._store_get = store.guarded("get", store.backend.get, results_for="first")
        observer = metrics.tiers.batch_observer
        self._store_batcher: Batcher[str, Entry] = store.batcher(
            isolated(self._load), item_size=len, coalesce=True, observe=observer("store", "get")
        )
        self._version_batcher: Batcher[str, Version] = store.batcher(
            isolated(store.guarded("versions", store.backend.versions, results_for="all")),
            item_size=len,
            coalesce=True,
            observe=observer("store", "versions"),
        )
        self._fill_batcher: Batcher[str, Entry | None] = store.batcher(
            isolated(partial(cache.reader.fill, load=self._load)),
            item_size=len,
            coalesce=True,
            observe=observer("store", "fill"),
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        for batcher in (self._fill_batcher, self._store_batcher, self._version_batcher):
            await batcher.aclose()

    async def read(
        self, keys: Sequence[str], *, min_version: Version, wait_s: float, from_store: bool, max_bytes: float
    ) -> list[ReadResult | KvcoreError]:
        """Return a result or an error for each key. See `KeyValueService.read`."""
        if min_version != ZERO and self._clock.is_ahead(min_version):
            raise RequestError(f"min_version {min_version} is in the future: send a version from an ETag")

        counter = _ValueCounter(max_bytes, min_version)
        # A cache in this process answers without waiting, so take its hits first. None marks a key that is still open.
        hits: Sequence[ReadResult | None] = [None] * len(keys)
        if self.cache_is_in_process and not from_store:
            hits = await self.read_hits(keys, [min_version] * len(keys), counter.count)

        results: dict[str, ReadResult | KvcoreError] = {}
        other_keys = [] if counter.refusal else [key for key, hit in zip(keys, hits, strict=True) if hit is None]
        if other_keys:
            async for chunk in self.iter_reads(
                other_keys, min_version=min_version, wait_s=wait_s, from_store=from_store, on_entry=counter.count
            ):
                results |= chunk

        counter.claim_small_values()
        if counter.refusal:  # the whole read fails, so the values that did fit are freed too
            return [copy_error(counter.refusal) for _ in keys]
        return [hit or results[key] for key, hit in zip(keys, hits, strict=True)]

    async def read_hits(
        self, keys: Sequence[str], min_versions: Sequence[Version], on_entry: EntryCallback | None = None
    ) -> list[ReadResult | None]:
        """Return the results that the cache alone can give. Each key has its own `min_version`, or `ZERO`.

        The result is None for a key that needs the store. Call `read` for such a key, which also counts it in the
        metrics. `on_entry` is called with each hit. If it raises an error, the result for that key is None.
        """
        if not keys:
            return []

        can_use_cache = self._cache.exists and self._invalidator.trusts_cache()
        if not can_use_cache or self._validator.invalid_keys(keys):
            return [None] * len(keys)

        now_ms = self._clock.now_ms()
        try:
            entries = await self._cache.read_all(keys)
        except UnavailableError:
            return [None] * len(keys)

        # True if any key asks for a version other than `ZERO`.
        has_min_version = min_versions.count(ZERO) < len(keys)
        if has_min_version:
            # If either timestamp of a `min_version` is in the future, the key is no hit, because `read` must refuse it.
            future = self._clock.future_version()
            entries = [
                entry if version < future and version[TIMESTAMP_DIGITS:] < future else None
                for entry, version in zip(entries, min_versions, strict=False)
            ]

        hits = self._find_hits(entries, min_versions, now_ms, on_entry)
        if len(hits) != len(keys):  # the cache has returned only the first keys
            hits += [None] * (len(keys) - len(hits))
        return hits

    def _find_hits(
        self,
        entries: Iterable[Entry | KvcoreError | None],
        min_versions: Iterable[Version],
        now_ms: int,
        on_entry: EntryCallback | None = None,
    ) -> list[ReadResult | None]:
        """Return the result for each reply of a trusted cache, or None if it is no hit. Count hits in the metrics."""
        hits: list[ReadResult | None] = []
        versions: list[Version] = []
        reads = self._reads

        for entry, min_version in zip(entries, min_versions):  # noqa: B905 - a keyword makes this hot call slower
            if not isinstance(entry, Entry) or entry.version < min_version:
                hits.append(None)
                continue

            # A key that is cached as missing is a hit too (a "negative" one), unless its value has only just expired.
            is_live = entry.is_live(now_ms)
            needs_store = not is_live and self._may_be_renewed(entry, now_ms)
            if needs_store or (on_entry and not _accepts(on_entry, entry)):
                hits.append(None)
                continue

            hits.append(ReadResult(entry if is_live else None, "hit"))
            reads["hit" if is_live else "negative"].value += 1
            versions.append(entry.version)

        # Later writes of this node must get higher versions than those that it has served.
        self._clock.observe_all(versions)
        return hits

    def _may_be_renewed(self, entry: Entry, now_ms: int) -> bool:
        """Return True if a value has expired so recently that the cache may not know of its renewal yet."""
        return entry.value is not None and now_ms - (entry.expires_at_ms or 0) < self._max_staleness_ms

    async def iter_reads(
        self,
        keys: Sequence[str],
        *,
        min_version: Version = ZERO,
        wait_s: float = 0.0,
        from_store: bool = False,
        on_entry: EntryCallback | None = None,
        inline: bool = False,
    ) -> AsyncIterator[Mapping[str, ReadResult | KvcoreError]]:
        """Yield results by key: first the results from the cache, then the results from the store.

        A key that is requested twice may be yielded twice. `on_entry` is called with each entry that arrives, and may
        stop the read by raising an error. For that and for `inline`, see `Batcher.iter_results`.
        """
        invalid = self._validator.invalid_keys(keys)
        if invalid:
            yield invalid
            keys = [key for key in keys if key not in invalid]

        remaining: dict[str, CacheStatus] = {}  # the keys that need the store, each with the reason
        expired: dict[str, Entry] = {}  # the keys that have just expired in the cache, and may have been renewed
        now_ms = self._clock.now_ms()

        if from_store or not self._cache.exists:
            self._reads["bypass"].inc(len(keys))
            remaining = dict.fromkeys(keys, "bypass")
        elif self._invalidator.trusts_cache():
            # `_collect_hits` adds each key that gets no result to `remaining` or `expired`.
            async for chunk in self._cache.read(keys, on_entry, inline=inline):
                yield self._collect_hits(list(chunk), min_version, now_ms, remaining, expired)
                del chunk  # free outdated values now, because the wait for newer ones may be long
            if expired:
                yield await self._revalidate(expired, min_version, now_ms, remaining)
        else:
            # The cache is not trusted, so its values stay in memory until the store has confirmed their versions. They
            # are therefore counted here, even for a caller that sends each value at once and passes no `on_entry`.
            count = on_entry or _ValueCounter(math.inf, min_version).count
            cached = {key: entry async for chunk in self._cache.read(keys, count) for key, entry in chunk}
            yield await self._revalidate(cached, min_version, now_ms, remaining)
            del cached

            # A key that another reader fills would not be trusted either, so read missing keys from the store.
            remaining = {
                key: "bypass" if cache_status == "miss" else cache_status for key, cache_status in remaining.items()
            }

        if remaining:
            async for results in self._read_remaining(remaining, min_version, wait_s, now_ms, on_entry):
                yield results

    async def _read_remaining(
        self,
        remaining: Mapping[str, CacheStatus],
        min_version: Version,
        wait_s: float,
        now_ms: int,
        on_entry: EntryCallback | None,
    ) -> AsyncIterator[Mapping[str, ReadResult | KvcoreError]]:
        """Yield the results that the cache could not give. `remaining` says why, for each key."""
        deadline_at = asyncio.get_running_loop().time() + self._deadline_s
        # Only the misses fill the cache. Both generators read nothing until they are iterated.
        miss_reads = self._read_through([key for key in remaining if remaining[key] == "miss"], deadline_at, on_entry)
        bypass_reads = self._from_store([key for key in remaining if remaining[key] != "miss"], deadline_at, on_entry)

        if min_version == ZERO:
            for chunks in (miss_reads, bypass_reads):
                async for entries in chunks:
                    yield self._build_results(entries, remaining, now_ms)
            return

        # Even the store may not have `min_version` yet. Collect all entries, and wait for those that are too old.
        entries = await _merge_chunks(miss_reads, min_version) | await _merge_chunks(bypass_reads, min_version)
        results = self._build_results(entries, remaining, now_ms)

        outdated = [key for key, entry in entries.items() if isinstance(entry, Entry) and entry.version < min_version]
        if outdated:
            results |= await self._reread(outdated, remaining, min_version, wait_s, on_entry)
        yield results

    def _collect_hits(
        self,
        cached: Sequence[tuple[str, Entry | KvcoreError | None]],
        min_version: Version,
        now_ms: int,
        remaining: dict[str, CacheStatus],
        expired: dict[str, Entry],
    ) -> dict[str, ReadResult | KvcoreError]:
        """Return the results that the cache has.

        Keys whose values have just expired are added to `expired`, because they may have been renewed. All other keys
        without a result are added to `remaining`, with the reason.
        """
        results: dict[str, ReadResult | KvcoreError] = {}
        hits = self._find_hits([entry for _, entry in cached], repeat(min_version), now_ms)

        for (key, entry), hit in zip(cached, hits, strict=True):
            if hit is not None:
                results[key] = hit
            elif isinstance(entry, (ResponseTooLargeError, NoMemoryError, BatcherFullError)):
                results[key] = entry  # the cache is not down and may have an accepted write, so do not ask the store
            elif isinstance(entry, Entry) and entry.version >= min_version:
                # The entry is new enough, so it can only have failed to be a hit because it has just expired.
                expired[key] = Entry(entry.version)  # only the version is compared with the store
            elif isinstance(entry, KvcoreError):
                remaining[key] = "bypass"
                self._reads["bypass" if isinstance(entry, CircuitOpenError) else "error"].value += 1
            else:
                reason: Literal["miss", "stale"] = "miss" if entry is None else "stale"
                remaining[key] = reason
                self._reads[reason].value += 1

        return results

    async def _revalidate(
        self,
        cached: Mapping[str, Entry | KvcoreError | None],
        min_version: Version,
        now_ms: int,
        remaining: dict[str, CacheStatus],
    ) -> dict[str, ReadResult | KvcoreError]:
        """Return the results for cached entries that are not trusted, and add the other keys to `remaining`.

        A cached entry is served only if the store has no newer version, or if the store is down. The cache cannot
        simply be skipped, because only the cache has the accepted writes that are still in the queue.
        """
        entries = {
            key: entry for key, entry in cached.items() if isinstance(entry, Entry) and entry.version >= min_version
        }
        # Misses, errors and entries below `min_version` need no check, and are treated as with a trusted cache.
        unusable = [(key, entry) for key, entry in cached.items() if key not in entries]
        results = self._collect_hits(unusable, min_version, now_ms, remaining, expired={})

        # "stale" means that the store was asked, even if it confirms the entry. If the store is down, `stored_versions`
        # stays empty, so every entry passes as "unconfirmed".
        cache_status: CacheStatus = "unconfirmed"
        stored_versions: dict[str, Version] = {}
        if not self._invalidator.store_is_down:
            deadline_at = asyncio.get_running_loop().time() + self._deadline_s
            try:
                stored_versions = await self.versions(list(entries), deadline_at)
                cache_status = "stale"
            except OverloadedError as error:
                return results | dict.fromkeys(entries, error)
            except UnavailableError as error:
                logger.debug("serving unconfirmed entries: %s", error)

        self._reads[cache_status].inc(len(entries))
        current = {key: entry for key, entry in entries.items() if entry.version >= stored_versions.get(key, ZERO)}
        remaining.update((key, "stale") for key in entries if key not in current)
        return results | self._build_results(current, dict.fromkeys(current, cache_status), now_ms)

    def _build_results(
        self, entries: Mapping[str, Entry | KvcoreError], cache_statuses: Mapping[str, CacheStatus], now_ms: int
    ) -> dict[str, ReadResult | KvcoreError]:
        """Turn entries into results. An entry that is deleted or has expired becomes a missing key."""
        self._clock.observe_all([entry.version for entry in entries.values() if isinstance(entry, Entry)])

        results: dict[str, ReadResult | KvcoreError] = {}
        for key, entry in entries.items():
            if isinstance(entry, Entry):
                results[key] = ReadResult(entry if entry.is_live(now_ms) else None, cache_statuses[key])
            elif isinstance(entry, UnavailableError):
                results[key] = entry.with_outcome("not-applied")  # a read changes nothing
            else:
                results[key] = entry
        return results

    async def _reread(
        self,
        outdated: Sequence[str],
        cache_statuses: Mapping[str, CacheStatus],
        min_version: Version,
        wait_s: float,
        on_entry: EntryCallback | None,
    ) -> dict[str, ReadResult | KvcoreError]:
        """Wait until the store has `min_version` for these keys, and read them again."""
        timed_out = await self.wait_for_versions(dict.fromkeys(outdated, min_version), wait_s)
        error = VersionNotReachedError(
            f"the key has not reached version {min_version} within {wait_s:g} s: try again, or wait longer"
        )

        deadline_at = asyncio.get_running_loop().time() + self._deadline_s
        reached = [key for key in outdated if key not in timed_out]
        now_ms = self._clock.now_ms()
        newer = await _merge_chunks(self._from_store(reached, deadline_at, on_entry), ZERO)
        return self._build_results(dict.fromkeys(timed_out, error) | newer, cache_statuses, now_ms)

    async def wait_for_versions(self, min_versions: Mapping[str, Version], wait_s: float) -> set[str]:
        """Wait until the store has these versions, or newer ones.

        Return the keys that have not reached their versions after `wait_s` seconds.

        Raises:
            OverloadedError: too many requests wait for a version.
            UnavailableError: the store does not respond.
        """
        loop = asyncio.get_running_loop()
        deadline_at = loop.time() + wait_s
        delays = exponential_delays(_MIN_POLL_DELAY_S, _MAX_POLL_DELAY_S)

        missing = await self._missing_versions(min_versions)
        if not missing:
            return set()

        if self._version_waiters >= self._max_version_waiters:
            self._metrics.http.count_limit_hit("waiting-readers")
            raise OverloadedError("too many requests wait for a version: try again")

        self._version_waiters += 1
        try:
            while missing and loop.time() < deadline_at:
                # A store does not announce new versions, so poll it. With more waiters, each polls less often.
                delay_s = max(next(delays), self._version_waiters / _MAX_POLLS_PER_S)
                await asyncio.sleep(min(delay_s, deadline_at - loop.time()))
                missing = await self._missing_versions(missing)
        finally:
            self._version_waiters -= 1

        return set(missing)

    async def _missing_versions(self, min_versions: Mapping[str, Version]) -> dict[str, Version]:
        """Return the items of `min_versions` that the store has not reached yet."""
        with outcome_not_applied():
            versions = await self.versions(list(min_versions))
        return {key: min_versions[key] for key, version in versions.items() if version < min_versions[key]}

    async def _from_store(
        self, keys: Sequence[str], deadline_at: float, on_entry: EntryCallback | None
    ) -> AsyncIterator[dict[str, Entry | KvcoreError]]:
        """Yield what the store has, without using the cache. `deadline_at` is a time of the event loop."""
        async for chunk in self._store_batcher.iter_results(keys, deadline_at, on_entry):
            yield dict(chunk)

    async def versions(self, keys: Sequence[str], deadline_at: float | None = None) -> dict[str, Version]:
        """Return the versions that the store has, or its purge horizon for a key without a row.

        Raises:
            UnavailableError: the store does not respond.
        """
        versions = await self._version_batcher.many(keys, deadline_at)
        return {key: unwrap(version) for key, version in zip(keys, versions, strict=True)}

    async def _read_through(
        self, keys: Sequence[str], deadline_at: float, on_entry: EntryCallback | None
    ) -> AsyncIterator[dict[str, Entry | KvcoreError]]:
        """Yield what the store has, and fill the cache with it. Keys that another reader fills come a moment later."""
        loop = asyncio.get_running_loop()
        delays = exponential_delays(_MIN_POLL_DELAY_S, _MAX_POLL_DELAY_S)
        fill_deadline_at = loop.time() + _FILL_WAIT_S

        # `keys` shrinks to the keys without a result. A fill gives None for a key that another reader is filling.
        while keys and loop.time() < fill_deadline_at:
            async for chunk in self._fill_batcher.iter_results(keys, deadline_at, on_entry):
                by_key = {key: entry for key, entry in chunk if entry is not None}
                keys = [key for key in keys if key not in by_key]
                yield by_key
            if not keys:
                return

            await asyncio.sleep(next(delays))  # the reader with the lease may be on another node, so poll the cache
            async for chunk in self._cache.read(keys, on_entry):
                by_key = {key: entry for key, entry in chunk if isinstance(entry, Entry)}
                keys = [key for key in keys if key not in by_key]
                yield by_key

        # The other reader has not filled these keys in time.
        async for by_key in self._from_store(keys, deadline_at, on_entry):
            yield by_key

    async def _load(self, keys: Sequence[str]) -> list[Entry | KvcoreError]:
        """Make one call to the store. It may return entries for the first keys only."""
        pairs = zip(keys, await self._store_get(keys), strict=False)
        return [Entry(ZERO) if entry is None else find_unreadable(key, entry) or entry for key, entry in pairs]


class _ValueCounter:
    """Counts the values of a read as they arrive, against `max_bytes` and in the memory of the current request.

    The first value may exceed `max_bytes`. Values that are older than `min_version` are dropped, so they do not count.

    Attributes:
        refusal: The error, once a value has not fitted into the memory budget.
    """

    def __init__(self, max_bytes: float, min_version: Version) -> None:
        self._max_bytes = max_bytes
        self._min_version = min_version
        self._claim = CURRENT_CLAIM.get()
        self._total_bytes = self._unclaimed_bytes = 0
        self.refusal: NoMemoryError | None = None

    def count(self, entry: Entry | None) -> None:
        """Count an entry.

        Raises:
            ResponseTooLargeError: the values exceed `max_bytes` with this one.
            NoMemoryError: the value does not fit into the memory budget.
        """
        if entry is None or entry.value is None or entry.version < self._min_version:
            return

        # The first value is always allowed, so that even a value above `max_bytes` can be read.
        if self._total_bytes and self._total_bytes + len(entry.value) > self._max_bytes:
            raise ResponseTooLargeError(
                f"the values of one batch may have {self._max_bytes} bytes together: read this key in another request"
            )

        self._total_bytes += len(entry.value)
        claim = self._claim
        if claim is None:
            return

        size_bytes = response_bytes(len(entry.value))
        # Updating the request's memory claim takes time, so collect small values and claim them together.
        if self._unclaimed_bytes + size_bytes < _CLAIM_STEP_BYTES:
            self._unclaimed_bytes += size_bytes
            return

        self.claim_small_values()
        if not claim.fits(size_bytes):
            self.refusal = self.refusal or claim.budget.refuse()
            raise copy_error(self.refusal)
        claim.add(size_bytes)

    def claim_small_values(self) -> None:
        """Add the small values since the last step to the memory of the request."""
        if self._claim is not None and self._unclaimed_bytes:
            self._claim.add(self._unclaimed_bytes)
            self._unclaimed_bytes = 0


def _accepts(on_entry: EntryCallback, entry: Entry) -> bool:
    """Pass an entry to the callback. Return False if the callback refuses the entry by raising an error."""
    try:
        on_entry(entry)
    except KvcoreError:
        return False
    return True


async def _merge_chunks(
    chunks: AsyncIterator[dict[str, Entry | KvcoreError]], min_version: Version
) -> dict[str, Entry | KvcoreError]:
    """Return all entries. Entries that are older than `min_version` lose their values, to free memory."""
    return {
        key: Entry(entry.version) if isinstance(entry, Entry) and entry.version < min_version else entry
        async for chunk in chunks
        for key, entry in chunk.items()
    }
