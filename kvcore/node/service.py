"""The key-value service: reads and writes through the cache, the queue and the store.

Every operation takes many keys and returns a result or an error for each. A request for one key is a call with one key.
Concurrent calls are joined into bulk calls to each backend (see `kvcore.node.batcher`).

A read asks the cache, then the store, and fills the cache under a lease. A write reserves the key's slot in the cache,
gets a version, and goes to the queue ("accepted") or to the store ("stored"). Conditional writes never use the queue,
where they could succeed after they were refused. `kvcore.slots` explains why the steps have this order.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import logging
import math
import operator
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final, Literal, TypeVar

import msgspec

from kvcore.backends import Cache, CachePage, Capability, Fences, Listing, Queue, ScanPage, Store, require
from kvcore.config.settings import NO_CACHE, Settings
from kvcore.errors import (
    CircuitOpenError,
    ClockSkewError,
    ConditionFailedError,
    KvcoreError,
    OverloadedError,
    Reading,
    RejectedError,
    RequestError,
    ResponseTooLargeError,
    UnavailableError,
    UnsupportedError,
    VersionNotReachedError,
)
from kvcore.model import (
    FENCED,
    JSON,
    MAX_TTL_S,
    NEVER,
    PRESENT,
    ZERO,
    Ack,
    ApplyResult,
    ApplyStatus,
    Entry,
    Mutation,
    Version,
    is_final,
    successor,
    version_at,
    version_base,
    version_ms,
    version_stamp,
)
from kvcore.node.apply import TtlPolicy, WriteReporter
from kvcore.node.bounds import EntryValidator
from kvcore.node.clock import HybridClock
from kvcore.node.invalidator import Invalidator
from kvcore.node.metrics import Metrics
from kvcore.node.read_path import EntryCallback, ReadPath
from kvcore.node.tier import Tier
from kvcore.node.write_path import WritePath
from kvcore.tracing import REQUEST_CONTEXT

__all__ = ("MAX_TTL_S", "Ack", "KeyValueService", "ReadResult", "RestoreStatus", "Write", "WriteResult")

logger = logging.getLogger(__name__)

T = TypeVar("T")
CacheStatus = Literal["hit", "miss", "stale", "bypass", "unconfirmed"]

_MIN_POLL_DELAY_S: Final = 0.002
_MAX_POLL_DELAY_S: Final = 0.2
_MAX_RETRY_DELAY_S: Final = 0.02
_get_stamp: Final = operator.itemgetter(slice(-24, None))  # `version_stamp` for the hot path
_BLIND_WRITE_SUFFIX: Final = "1"
"""The last digit of the version of a conditional write that would have replaced any value. Others have 0."""
_PREFIX_TIMEOUT_S: Final = 2.0
"""The timeout of each call that prepares a deletion by prefix."""
_MAX_SCAN_MS: Final = 30_000
"""A scan of the cache must end before the cache forgets its fence."""
_MAX_POLLS_PER_S: Final = 2500
"""How often all waiting requests together ask the store for a version."""


class ReadResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a read. `entry` is None if the key does not exist. `cache` says how the cache was used."""

    entry: Entry | None
    cache: CacheStatus


class Write(msgspec.Struct, frozen=True, gc=False):
    """A put, or a delete if `value` is None.

    `ttl_s` is in whole seconds. `expected` makes the write conditional (see `Mutation`). With an `idempotency_key`, a
    conditional write that is sent again gets its original result, from any node. `traceparent` is the trace of
    the write, if it is not that of the current task.
    """

    key: str
    value: bytes | None = None
    media_type: str = JSON
    ttl_s: int | None = None
    expected: Version | None = None
    idempotency_key: bytes = b""
    traceparent: str = ""


class WriteResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a write: its version, and whether the store has it. If not, a queue will bring it there."""

    version: Version
    stored: bool


class RestoreStatus(msgspec.Struct, frozen=True, gc=False):
    """The result of restoring an entry, and the version that the key has now."""

    version: Version
    status: Literal["restored", "newer", "expired"]


EarlyResultCallback = Callable[[int, WriteResult], None]


class _PendingWrite(msgspec.Struct, gc=False):
    """A write that is in progress.

    Attributes:
        cached_version: The version in the cache before this attempt.
        stored_version: A version that the store is known to have reached.
        was_superseded: An attempt was superseded.
        store_was_behind: An attempt found an older version in the store than the expected one.
        condition_failed: The condition has failed, but the store has not remembered that for the idempotency key yet.
        in_doubt: An attempt may have been applied, or may still be.
    """

    write: Write
    position: int
    result: WriteResult | KvcoreError | None = None
    cached_version: Version = ZERO
    stored_version: Version = ZERO
    was_superseded: bool = False
    store_was_behind: bool = False
    condition_failed: bool = False
    in_doubt: bool = False


class KeyValueService:
    """Reads and writes keys.

    Results have the order of the keys. An error that concerns one key is the result of that key; an error that concerns
    the whole call is raised. Writes to the same key in one call count as concurrent writes.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        clock: HybridClock,
        cache: Tier[Cache],
        queue: Tier[Queue] | None,
        store: Tier[Store],
        invalidator: Invalidator,
        metrics: Metrics,
        on_applied: Callable[[Sequence[Mutation]], None] = lambda mutations: None,
    ) -> None:
        self._settings = settings
        self._clock = clock
        self._metrics = metrics
        self._reads = metrics.reads.results
        self._writes = metrics.writes
        self._new_token = map(f"{clock.tag}%x".__mod__, itertools.count()).__next__
        # Requests that wait for a version may take half of the concurrency limit, so that others are served meanwhile.
        self._version_waiters, self._max_version_waiters = 0, max(1, settings.limits.concurrent_requests // 2)
        self._store = store.backend
        self.validator = EntryValidator(settings.limits, store.backend)
        # "accepted" must not promise less than the store itself would.
        self.can_queue_writes = queue is not None and (
            Capability.DURABLE in queue.backend.capabilities or Capability.DURABLE not in store.backend.capabilities
        )
        self.default_ack: Ack = (
            "accepted" if queue is not None and Capability.DURABLE in queue.backend.capabilities else "stored"
        )
        ttl_policy = TtlPolicy(settings.cache)
        self._has_cache = cache.settings.backend != NO_CACHE
        self._invalidator = invalidator
        self._cache_may_be_ahead = self.can_queue_writes or Capability.SHARED in cache.backend.capabilities
        self._read_path = ReadPath(cache, store, ttl_policy=ttl_policy, new_token=self._new_token, metrics=metrics)
        self._write_path = WritePath(
            cache,
            queue,
            store,
            invalidator=invalidator,
            ttl_policy=ttl_policy,
            metrics=metrics,
            report=WriteReporter(metrics.writes, on_applied, log_mutations=settings.log.requests),
        )
        self._scan = store.guarded("scan", self._scan_store)
        self._fence_store = store.guarded_slow("fence", _PREFIX_TIMEOUT_S, self._add_fence)
        self._fence_cache = cache.guarded(
            "fence", cache.backend.fence, deadline_s=_PREFIX_TIMEOUT_S, bypass_breaker=True
        )
        self._scan_cache: Callable[[tuple[str, str | None]], Awaitable[CachePage]] = cache.guarded(
            "scan", lambda page: cache.backend.scan(*page), deadline_s=_PREFIX_TIMEOUT_S, bypass_breaker=True
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._read_path.aclose()
        await self._write_path.aclose()

    # --- reading ------------------------------------------------------------------------------------------------------

    async def read(
        self,
        keys: Sequence[str],
        *,
        min_version: Version = ZERO,
        wait_s: float = 0.5,
        from_store: bool = False,
        max_bytes: float = math.inf,
    ) -> list[ReadResult | KvcoreError]:
        """Read keys.

        Args:
            keys: The keys.
            min_version: Return this version or a newer one, and wait for it up to `wait_s` seconds.
            wait_s: How long to wait for `min_version`.
            from_store: Do not ask the cache.
            max_bytes: Stop when the values have more bytes than this. The other keys get `ResponseTooLargeError`.

        Errors of single keys: `RequestError` (not a valid key), `ResponseTooLargeError`, `VersionNotReachedError`,
        `OverloadedError` (too many requests wait), `UnavailableError` (not cached, and the store does not respond).

        Raises:
            RequestError: `min_version` is in the future.
        """
        if min_version != ZERO and self._clock.is_ahead(min_version):
            raise RequestError(f"min_version {min_version} is in the future: send a version from an ETag")
        results: dict[str, ReadResult | KvcoreError] = {}
        on_entry = None if max_bytes == math.inf else _ByteBudget(max_bytes).consume
        async for chunk in self.iter_reads(
            keys, min_version=min_version, wait_s=wait_s, from_store=from_store, on_entry=on_entry
        ):
            results |= chunk
        return [results[key] for key in keys]

    async def iter_reads(
        self,
        keys: Sequence[str],
        *,
        min_version: Version = ZERO,
        wait_s: float = 0.0,
        from_store: bool = False,
        on_entry: EntryCallback | None = None,
    ) -> AsyncIterator[Mapping[str, ReadResult | KvcoreError]]:
        """Yield the results of `read` by key as soon as they are known, so that cached keys do not wait for the store.

        A key that is requested twice may come twice.
        """
        if invalid := self.validator.invalid_keys(keys):
            yield invalid
            keys = [key for key in keys if key not in invalid]
        remaining: dict[str, CacheStatus] = {}
        if from_store or not self._has_cache:
            self._reads["bypass"].inc(len(keys))
            remaining = dict.fromkeys(keys, "bypass")
        elif self._invalidator.trusts_cache():
            async for chunk in self._read_path.from_cache(keys, on_entry):
                yield self._collect_hits(chunk, min_version, remaining)
        else:
            async for chunk in self._read_path.from_cache(keys, on_entry):
                yield await self._revalidate(dict(chunk), min_version, remaining)
            # Another reader's fill could be stale too, so do not wait for one.
            remaining = {
                key: "bypass" if cache_status == "miss" else cache_status for key, cache_status in remaining.items()
            }
        if not remaining:
            return
        deadline_at = asyncio.get_running_loop().time() + self._settings.limits.read_deadline_s
        miss_reads = self._read_path.read_through(
            [key for key in remaining if remaining[key] == "miss"], deadline_at, on_entry
        )
        bypass_reads = self._read_path.from_store(
            [key for key in remaining if remaining[key] != "miss"], deadline_at, on_entry
        )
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
        self._observe_versions(versions)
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
                stored_versions, cache_status = await self._read_path.versions(list(entries), deadline_at), "stale"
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
        self._observe_versions([entry.version for entry in entries.values() if isinstance(entry, Entry)])
        results: dict[str, ReadResult | KvcoreError] = {}
        now_ms = self._clock.now_ms()
        for key, entry in entries.items():
            if isinstance(entry, Entry):
                results[key] = ReadResult(entry if entry.is_live(now_ms) else None, cache_statuses[key])
                continue
            if isinstance(entry, UnavailableError):
                entry.outcome = "not-applied"  # a read changes nothing
            results[key] = entry
        return results

    def _observe_versions(self, versions: Iterable[Version]) -> None:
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
        timed_out = await self._wait_for_versions(outdated, wait_s)
        error = VersionNotReachedError(
            f"the key has not reached version {min_version} within {wait_s:g} s: try again, or wait longer"
        )
        deadline_at = asyncio.get_running_loop().time() + self._settings.limits.read_deadline_s
        reached = [key for key in outdated if key not in timed_out]
        return dict.fromkeys(timed_out, error) | await _merge_chunks(self._read_path.from_store(reached, deadline_at))

    async def _wait_for_versions(self, min_versions: Mapping[str, Version], wait_s: float) -> set[str]:
        """Wait until the store has these versions, or newer ones. Return the keys for which it does not have them in time.

        Raises:
            OverloadedError: too many requests wait for a version.
            UnavailableError: the store does not respond.
        """
        loop = asyncio.get_running_loop()
        deadline_at, delay_s = loop.time() + wait_s, _MIN_POLL_DELAY_S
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
                    min(max(delay_s, self._version_waiters / _MAX_POLLS_PER_S), deadline_at - loop.time())
                )
                delay_s = min(2 * delay_s, _MAX_POLL_DELAY_S)
                missing = await self._missing_versions(missing)
        finally:
            self._version_waiters -= 1
        return set(missing)

    async def _missing_versions(self, min_versions: Mapping[str, Version]) -> dict[str, Version]:
        horizon = self._purge_horizon()
        with Reading():
            versions = await self._read_path.versions(list(min_versions))
        # A key without a version may have been deleted or expired, and purged since.
        return {
            key: min_versions[key]
            for key, version in versions.items()
            if version < min_versions[key] and not (version == ZERO and version_stamp(min_versions[key]) < horizon)
        }

    def _purge_horizon(self) -> Version:
        """Return a version above all that any node has purged, and below all that can still be queued."""
        retention_s = self._settings.store.tombstone_retention_s
        margin_s = min(2 * self._settings.clock.max_ahead_s, retention_s / 2)
        return version_at(self._clock.now_ms() - int((retention_s - margin_s) * 1000))

    async def scan(self, prefix: str, *, after: str | None = None, limit: int) -> ScanPage:
        """List keys as the store has them (see `kvcore.backends.Listing`), without writes that only the queue has.

        Raises:
            RequestError: the prefix is not a valid beginning of a key.
            UnsupportedError: the store cannot list keys.
            UnavailableError: the store does not respond.
        """
        self._check_prefix(prefix)
        with Reading():
            return await self._scan((prefix, after, limit))

    def _check_prefix(self, prefix: str) -> None:
        require(self._store, Capability.LISTING)
        if prefix:
            self.validator.check_key(prefix)

    async def _scan_store(self, arguments: tuple[str, str | None, int]) -> ScanPage:
        listing: Listing = require(self._store, Capability.LISTING)
        return await listing.scan(*arguments)

    # --- writing ------------------------------------------------------------------------------------------------------

    async def write(
        self,
        writes: Iterable[Write],
        *,
        ack: Ack | None = None,
        caller: str = "",
        on_early_result: EarlyResultCallback | None = None,
    ) -> list[WriteResult | KvcoreError]:
        """Write and delete keys. Deleting a key that does not exist succeeds.

        `ack` is the least that a result may mean; None: `default_ack`. A conditional write is always stored. `caller`
        separates the idempotency keys of different callers. If some writes must be sent again, `on_early_result` first gets the position
        and the result of each write that has succeeded.

        Errors of single keys: `RequestError` (the write can never succeed), `ConditionFailedError` (nothing was changed),
        `UnavailableError` (`outcome` says whether the write may have happened).
        """
        pending_writes = list(map(_PendingWrite, writes, itertools.count()))
        use_queue = self.can_queue_writes and (ack or self.default_ack) == "accepted"
        to_queue: list[_PendingWrite] = []
        to_store: list[_PendingWrite] = []
        for pending in pending_writes:
            try:
                self._check_write(pending.write)
            except RequestError as error:
                pending.result = error
            else:
                (to_queue if use_queue and pending.write.expected is None else to_store).append(pending)
        if to_queue and to_store:
            await asyncio.gather(
                self._write(to_queue, caller, on_early_result, accept=True),
                self._write(to_store, caller, on_early_result, accept=False),
            )
        else:
            await self._write(to_queue or to_store, caller, on_early_result, accept=bool(to_queue))
        return [
            pending.result if isinstance(pending.result, WriteResult) else _build_write_error(pending)
            for pending in pending_writes
        ]

    def _check_write(self, write: Write) -> None:
        self.validator.check_key(write.key)
        if write.value is not None:
            self.validator.check_value(write.value)
        if write.ttl_s is not None and not 1 <= write.ttl_s <= MAX_TTL_S:
            raise RequestError(f"the ttl must be from 1 to {MAX_TTL_S} whole seconds")
        if write.idempotency_key:
            if write.expected is None:
                raise RequestError("Idempotency-Key needs a condition: a plain write can be sent again without it")
            if Capability.IDEMPOTENCY not in self._store.capabilities:
                raise UnsupportedError(
                    f"{type(self._store).__name__} does not remember requests: leave out Idempotency-Key"
                )

    async def _write(
        self, remaining: list[_PendingWrite], caller: str, on_early_result: EarlyResultCallback | None, *, accept: bool
    ) -> None:
        """Send writes until each has a result or the deadline has passed."""
        loop = asyncio.get_running_loop()
        deadline_at, delay_s = loop.time() + self._settings.limits.write_deadline_s, _MIN_POLL_DELAY_S
        send = self._write_path.accept if accept else self._write_path.store
        started_ms = self._clock.now_ms()
        while remaining and loop.time() < deadline_at:
            mutations = await self._build_mutations(remaining, caller, started_ms, deadline_at)
            remaining = [pending for pending in remaining if pending.result is None]
            results = await send(mutations, deadline_at)
            for pending, mutation, result in zip(remaining, mutations, results, strict=True):
                if isinstance(result, ApplyResult):
                    pending.result = self._handle_result(pending, mutation, result)
                else:
                    pending.result = result or WriteResult(mutation.entry.version, stored=False)
            attempted, remaining = remaining, [pending for pending in remaining if pending.result is None]
            if remaining:
                for pending in attempted:
                    if on_early_result is not None and isinstance(pending.result, WriteResult):
                        on_early_result(pending.position, pending.result)
                self._writes.retries.inc(len(remaining))
                await asyncio.sleep(delay_s)  # other writers need time to finish
                delay_s = min(delay_s + _MIN_POLL_DELAY_S, _MAX_RETRY_DELAY_S)

    async def _build_mutations(
        self, writes: list[_PendingWrite], caller: str, started_ms: int, deadline_at: float
    ) -> list[Mutation]:
        """Reserve the keys in the cache, and return the mutations to send. Writes that cannot be sent get an error."""
        tokens = [self._new_token() for _ in writes]
        reservations = await self._write_path.reserve([pending.write.key for pending in writes], tokens)
        for pending, reservation in zip(writes, reservations, strict=True):
            pending.cached_version = reservation.version or ZERO
        if conditional := [
            pending for pending in writes if pending.write.expected is not None and not pending.condition_failed
        ]:
            await self._prepare_conditions(conditional, deadline_at)
        traceparent, now_ms = REQUEST_CONTEXT.get().traceparent, self._clock.now_ms()
        mutations: list[Mutation] = []
        for pending, token, reservation in zip(writes, tokens, reservations, strict=True):
            if pending.result is not None:
                continue
            try:
                version = self._new_version(pending, now_ms)
            except ClockSkewError as error:
                pending.result = error
                continue
            write = pending.write
            expires_at_ms = None if write.ttl_s is None else started_ms + 1000 * write.ttl_s
            entry = Entry(version, write.value, write.media_type, expires_at_ms)
            condition = NEVER if pending.condition_failed else write.expected
            # A request that timed out may create its lease much later, when the entry is out of date.
            lease = token if reservation.granted else ""
            trace = write.traceparent or traceparent
            mutations.append(
                Mutation(write.key, entry, condition, _idempotency_digest(write, caller), trace, token=lease)
            )
        return mutations

    def _new_version(self, pending: _PendingWrite, now_ms: int) -> Version:
        """Return the version for the next attempt. If its base is too low, the store responds with SUPERSEDED."""
        if (newest := max(pending.cached_version, pending.stored_version)) != ZERO:
            self._clock.observe(newest)
        stamp, expected = self._clock.stamp(now_ms), pending.write.expected
        if expected is None:
            return stamp
        stamp = Version(stamp[:-1] + (_BLIND_WRITE_SUFFIX if expected == PRESENT else "0"))
        return successor(
            max(pending.stored_version, self._purge_horizon()) if expected in (ZERO, PRESENT) else expected, stamp
        )

    async def _prepare_conditions(self, writes: list[_PendingWrite], deadline_at: float) -> None:
        """Bring the store up to date, so that conditions see accepted writes. If that fails, the writes get an error."""
        if not self._cache_may_be_ahead:
            for pending in writes:
                pending.stored_version = max(pending.stored_version, pending.cached_version)
            return
        # If the cache shows the expected version, the store usually has it too. The first attempt finds out.
        writes = [
            pending
            for pending in writes
            if pending.store_was_behind
            or pending.write.expected == PRESENT  # it needs the base of the stored version
            or (pending.cached_version > pending.stored_version and pending.cached_version != pending.write.expected)
        ]
        if not writes:
            return
        # The expected version may be an accepted write that the cache has lost.
        maybe_queued = {
            pending.write.key: expected
            for pending in writes
            if self.can_queue_writes
            and pending.store_was_behind
            and (expected := pending.write.expected or ZERO) > pending.cached_version
        }
        try:
            stored_versions = await self._store_accepted(
                {pending.write.key: pending.cached_version for pending in writes}, deadline_at
            )
            await self._wait_for_versions(maybe_queued, self._settings.limits.write_deadline_s / 4)
        except UnavailableError as error:
            for pending in writes:
                pending.result = error
        else:
            for pending in writes:
                pending.stored_version = max(pending.stored_version, stored_versions[pending.write.key])

    async def _store_accepted(self, cached: Mapping[str, Version], deadline_at: float) -> dict[str, Version]:
        """Store the cached entries that the workers have not stored yet, given their versions. Return those of the store.

        Raises:
            UnavailableError: the cache or the store does not respond.
        """
        with Reading():  # these writes belong to other requests
            stored_versions, horizon = await self._read_path.versions(list(cached), deadline_at), self._purge_horizon()
            unstored_keys = [
                key
                for key, version in cached.items()
                if version > stored_versions[key] and version_stamp(version) > horizon
            ]
            async for chunk in self._read_path.from_cache(unstored_keys):
                entries = [(key, _unwrap(entry)) for key, entry in chunk if entry is not None]
                writes = [Mutation(key, entry) for key, entry in entries if entry.version > stored_versions[key]]
                for write, result in zip(writes, await self._write_path.store(writes, deadline_at), strict=True):
                    stored_versions[write.key] = _unwrap(result).version
        return stored_versions

    def _handle_result(
        self, pending: _PendingWrite, mutation: Mutation, result: ApplyResult
    ) -> WriteResult | KvcoreError | None:
        """Return the result of a write from the store's result. None: it must be sent again."""
        if result.status is ApplyStatus.APPLIED:
            return WriteResult(result.version if mutation.idempotency_digest else mutation.entry.version, stored=True)
        pending.stored_version = result.version
        if result.status is ApplyStatus.SUPERSEDED:
            must_retry = result.reason == FENCED or not self._is_overwritten(pending, result.version)
            pending.was_superseded = True
        elif result.status is ApplyStatus.REJECTED or is_final(mutation, result):
            must_retry = False
        else:
            # Until the store remembers a response for the idempotency key, a delayed copy of the request can still succeed.
            pending.in_doubt = bool(mutation.idempotency_digest)
            may_arrive = (
                result.status is ApplyStatus.CONFLICT and self._cache_may_be_ahead and not pending.store_was_behind
            )
            if result.status is ApplyStatus.CONFLICT:
                pending.store_was_behind, pending.condition_failed = True, not may_arrive
            must_retry = pending.in_doubt or may_arrive
        return None if must_retry else _final_result(mutation, result, pending.write.expected)

    def _is_overwritten(self, pending: _PendingWrite, winner: Version) -> bool:
        """Return True if a superseded write can count as applied just before a concurrent write that ignored its value.

        At the first attempt, the winner may be an earlier write from a clock that is ahead. The second attempt has a higher
        version, so it only loses to a concurrent write. Without this rule, writes to a hot key would starve.
        """
        write = pending.write
        if write.expected is None:
            return pending.was_superseded or self._clock.is_own_version(winner)
        # A blind winner proves that the key existed just before it. The store could not remember such a result.
        is_blind = winner != version_base(winner) and winner.endswith(_BLIND_WRITE_SUFFIX)
        may_be_overwritten = write.expected == PRESENT and write.value is not None and not write.idempotency_key
        return pending.was_superseded and is_blind and may_be_overwritten

    # --- deleting by prefix -------------------------------------------------------------------------------------------

    async def delete_prefix(
        self, prefix: str, *, after: str | None = None, limit: int, ack: Ack | None = None
    ) -> ScanPage:
        """Delete a page of the keys that begin with a prefix, and return that page.

        Together, the pages cover every write that was acknowledged before the first one began.

        Raises:
            RequestError: the prefix is not a valid beginning of a key.
            UnsupportedError: the store cannot list keys, or this node has a queue and the store has no fences.
            UnavailableError: a tier does not respond. `outcome` says whether some keys may have been deleted.
        """
        self._check_prefix(prefix)
        may_have_applied = self.can_queue_writes and after is None
        if may_have_applied:
            await self._fence(prefix)
        try:
            page = await self.scan(prefix, after=after, limit=limit)
            self._observe_versions(metadata.version for metadata in page.items)
            results = await self.write([Write(metadata.key) for metadata in page.items], ack=ack)
            may_have_applied |= any(
                not isinstance(result, UnavailableError) or result.outcome == "unknown" for result in results
            )
            for result in results:
                _unwrap(result)
        except UnavailableError as error:
            raise error.after(may_have_applied=may_have_applied) from error.__cause__
        return page

    async def _fence(self, prefix: str) -> None:
        """Store the accepted writes under a prefix, so that a listing finds them. Fence off those that the cache has lost."""
        require(self._store, Capability.FENCES)
        version, cursor, started_ms = self._clock.stamp(), None, self._clock.now_ms()
        with Reading():
            await self._fence_cache(version)
            while True:
                page = await self._scan_cache((prefix, cursor))
                await self._store_accepted(page.versions, asyncio.get_running_loop().time() + _PREFIX_TIMEOUT_S)
                if self._clock.now_ms() - started_ms > _MAX_SCAN_MS:
                    raise UnavailableError("scanning the cache took too long: try again, or use a longer prefix")
                if (cursor := page.cursor) is None:
                    break
        await self._fence_store((prefix, version))

    async def _add_fence(self, fence: tuple[str, Version]) -> None:
        fences: Fences = require(self._store, Capability.FENCES)
        await fences.fence(*fence)

    # --- restoring ----------------------------------------------------------------------------------------------------

    async def restore(self, entries: Mapping[str, Entry]) -> list[RestoreStatus | KvcoreError]:
        """Write entries with the versions and expiry times that they had, unless the store has newer ones.

        A restored entry is stored. Restoring it again is safe. The cache gets no entry that it did not have.

        Errors of single keys: `RequestError` (the entry can never be restored), `UnavailableError` (`outcome` says whether
        it may have been restored).
        """
        results: dict[str, RestoreStatus | KvcoreError] = {}
        mutations: list[Mutation] = []
        for key, entry in entries.items():
            try:
                self.validator.check_key(key)
                self._check_restored(entry)
                self._clock.observe(entry.version)  # later writes to the key are newer
            except (RequestError, ClockSkewError) as error:
                results[key] = error
                continue
            if entry.is_live(self._clock.now_ms()):
                mutations.append(Mutation(key, entry, traceparent=REQUEST_CONTEXT.get().traceparent, restored=True))
            else:
                results[key] = RestoreStatus(entry.version, "expired")
        deadline_at = asyncio.get_running_loop().time() + self._settings.limits.write_deadline_s
        apply_results = await self._write_path.store(mutations, deadline_at)
        for mutation, result in zip(mutations, apply_results, strict=True):
            if isinstance(result, KvcoreError):
                results[mutation.key] = result
            elif result.status is ApplyStatus.REJECTED:
                results[mutation.key] = RejectedError(f"the store refuses this entry: {result.reason}")
            else:
                results[mutation.key] = RestoreStatus(
                    result.version, "restored" if result.status is ApplyStatus.APPLIED else "newer"
                )
        return [results[key] for key in entries]

    def _check_restored(self, entry: Entry) -> None:
        if entry.value is None or entry.version <= NEVER:
            raise RequestError("a restored entry must have a value and a version")
        self.validator.check_value(entry.value)
        now_ms = self._clock.now_ms()
        if max(version_ms(entry.version), version_ms(version_base(entry.version))) > now_ms:
            # Other nodes would not know of it, and their next writes would get lower versions.
            raise RequestError(f"version {entry.version} is in the future: check the clocks, or restore it later")
        if entry.expires_at_ms is not None and entry.expires_at_ms > now_ms + 1000 * MAX_TTL_S:
            raise RequestError(f"the entry expires more than {MAX_TTL_S} seconds from now")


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


def _unwrap(result: T | KvcoreError) -> T:
    """Return a result, or raise it if it is an error."""
    if isinstance(result, KvcoreError):
        raise result
    return result


def _idempotency_digest(write: Write, caller: str) -> bytes:
    """Return a digest that is the same for the same request, whenever and to whichever node it is sent."""
    if not write.idempotency_key:
        return b""
    operation = ("DELETE",) if write.value is None else ("PUT", write.value, write.media_type, write.ttl_s)
    parts = (caller, write.idempotency_key, write.key, write.expected, *operation)
    return hashlib.sha256(msgspec.msgpack.encode(parts)).digest()


def _final_result(mutation: Mutation, result: ApplyResult, expected: Version | None) -> WriteResult | KvcoreError:
    if result.status is ApplyStatus.CONFLICT:
        # A store that lags behind the cache may have the expected version: it is not the one to go on with.
        is_known = result.exists and result.version != expected
        return _condition_failed_error(result.version if is_known else None)
    if result.status is ApplyStatus.REJECTED:
        return RejectedError(f"the store refuses this write: {result.reason}")
    if result.status is ApplyStatus.UNKNOWN:
        return UnavailableError("the write was sent twice, and may have been applied and overwritten since")
    return WriteResult(mutation.version, stored=True)  # a concurrent write has replaced it


def _condition_failed_error(version: Version | None) -> ConditionFailedError:
    """Return the error for a failed condition. None: the key does not exist, or its version is not known."""
    detail = f"the key has version {version}" if version else "Key not found, or no longer at the expected version"
    return ConditionFailedError(f"the condition does not hold: {detail}", version=version)


def _build_write_error(pending: _PendingWrite) -> KvcoreError:
    """Return the error of a write, with advice if it may have happened."""
    error = pending.result
    if not isinstance(error, KvcoreError):  # the deadline has passed between two attempts
        error = UnavailableError("the write did not succeed in time: try again", outcome="not-applied")
    if isinstance(error, UnavailableError):
        error = error.after(may_have_applied=pending.in_doubt)
        if error.outcome == "unknown":
            error.args = (f"{error}; {_retry_advice(pending.write)}",)
    return error


def _retry_advice(write: Write) -> str:
    """Return what to do about a write that may have happened. Sent again, a condition may fail because of the write itself."""
    if write.expected is None:
        return "sending it again is safe"
    if write.idempotency_key:
        return "sending it again with the same Idempotency-Key is safe"
    return "read the key before sending it again"
