"""The write path: reserve the slots in the cache, give each write a version, send it, and retry if necessary.

`queued_writes` sends to the queue, and `direct_writes` to the store. `kvcore.backends.slots` explains the order of the steps.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from kvcore.backends import Cache, Capability, ReserveRequest, Store
from kvcore.backends.slots import TAKEN, Reservation
from kvcore.config.settings import NO_CACHE, Settings
from kvcore.errors import ClockSkewError, KvcoreError, RejectedError, RequestError, UnavailableError, UnsupportedError
from kvcore.model import (
    FENCED,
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
    version_base,
)
from kvcore.node.clock import HybridClock
from kvcore.node.metrics.families import Metrics
from kvcore.node.reads.path import ReadPath
from kvcore.node.tiers.tier import Tier, check_result_count
from kvcore.node.writes.apply import TtlPolicy
from kvcore.node.writes.direct import DirectWriter
from kvcore.node.writes.queued import QueuedWriter
from kvcore.node.writes.requests import (
    EarlyResultCallback,
    PendingWrite,
    RestoreStatus,
    Write,
    WriteResult,
    build_final_result,
    build_write_error,
    check_ttl,
    idempotency_digest,
)
from kvcore.tracing import REQUEST_CONTEXT
from kvcore.validation.entries import EntryValidator

__all__ = ("WritePath",)

_RETRY_DELAY_STEP_S: Final = 0.002
_MAX_RETRY_DELAY_S: Final = 0.02
_BLIND_WRITE_SUFFIX: Final = "1"
"""The last digit of the version of a conditional write that would have replaced any value. Others have 0."""


class WritePath:
    """Turns writes into mutations, and sends them until each has a result.

    Args:
        queued_writer: None if this node does not queue writes.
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
        read_path: ReadPath,
        direct_writer: DirectWriter,
        queued_writer: QueuedWriter | None,
        ttl_policy: TtlPolicy,
        new_token: Callable[[], str],
        metrics: Metrics,
    ) -> None:
        self._settings = settings
        self._clock = clock
        self._validator = validator
        self._read_path = read_path
        self._direct_writer = direct_writer
        self._queued_writer = queued_writer
        self._ttl_policy = ttl_policy
        self._new_token = new_token
        self._has_cache = cache.settings.backend != NO_CACHE
        self._store = store.backend
        self._metrics = metrics.writes
        self.cache_may_be_ahead = queued_writer is not None or Capability.SHARED in cache.backend.capabilities
        # Other nodes still read the cache while this node's circuit breaker is open.
        self._reserve = cache.batcher(
            cache.guarded("reserve", check_result_count(cache.backend.reserve), bypass_breaker=True),
            item_size=lambda request: len(request.key),
            observe=metrics.tiers.batch_observer("cache", "reserve"),
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._reserve.aclose()
        if self._queued_writer is not None:
            await self._queued_writer.aclose()
        await self._direct_writer.aclose()

    async def write(
        self, writes: Iterable[Write], *, ack: Ack, caller: str = "", on_early_result: EarlyResultCallback | None = None
    ) -> list[WriteResult | KvcoreError]:
        """Return a result or an error for each write. See `KeyValueService.write`."""
        pending_writes = list(map(PendingWrite, writes, itertools.count()))
        use_queue = self._queued_writer is not None and ack == "accepted"
        to_queue: list[PendingWrite] = []
        to_store: list[PendingWrite] = []
        for pending in pending_writes:
            try:
                self.check_write(pending.write)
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
            pending.result if isinstance(pending.result, WriteResult) else build_write_error(pending)
            for pending in pending_writes
        ]

    async def restore(self, entries: Mapping[str, Entry]) -> list[RestoreStatus | KvcoreError]:
        """Store entries with their original versions. See `KeyValueService.restore`."""
        results: dict[str, RestoreStatus | KvcoreError] = {}
        mutations: list[Mutation] = []
        for key, entry in entries.items():
            try:
                self._validator.check_key(key)
                self._validator.check_restored(entry, self._clock.now_ms())
                self._clock.observe(entry.version)  # later writes to the key are newer
            except (RequestError, ClockSkewError) as error:
                results[key] = error
                continue
            if entry.is_live(self._clock.now_ms()):
                mutations.append(Mutation(key, entry, traceparent=REQUEST_CONTEXT.get().traceparent, restored=True))
            else:
                results[key] = RestoreStatus(entry.version, "expired")
        deadline_at = asyncio.get_running_loop().time() + self._settings.limits.write_deadline_s
        apply_results = await self._direct_writer.store(mutations, deadline_at)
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

    async def reserve(self, keys: Sequence[str], tokens: Sequence[str]) -> list[Reservation]:
        """Announce writes to the cache, with a token for each. If the cache does not respond, no lease is granted."""
        if not self._has_cache:
            return [TAKEN] * len(keys)
        lease_ms = self._ttl_policy.lease_ms
        requests = [
            ReserveRequest(key, token, reader=False, ttl_ms=lease_ms) for key, token in zip(keys, tokens, strict=True)
        ]
        return [
            reservation if isinstance(reservation, Reservation) else TAKEN
            for reservation in await self._reserve.many(requests)
        ]

    def check_write(self, write: Write) -> None:
        """Raise `RequestError` if a write can never succeed."""
        self._validator.check_key(write.key)
        if write.value is not None:
            self._validator.check_value(write.value)
        check_ttl(write.ttl_s)
        if write.idempotency_key:
            if write.expected is None:
                raise RequestError("Idempotency-Key needs a condition: a plain write can be sent again without it")
            if Capability.IDEMPOTENCY not in self._store.capabilities:
                raise UnsupportedError(
                    f"{type(self._store).__name__} does not support idempotency keys: omit Idempotency-Key"
                )

    async def _write(
        self, remaining: list[PendingWrite], caller: str, on_early_result: EarlyResultCallback | None, *, accept: bool
    ) -> None:
        """Send writes until each has a result or the deadline has passed."""
        loop = asyncio.get_running_loop()
        deadline_at, delay_s = loop.time() + self._settings.limits.write_deadline_s, _RETRY_DELAY_STEP_S
        send = self._queued_writer.accept if accept and self._queued_writer else self._direct_writer.store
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
                self._metrics.retries.inc(len(remaining))
                await asyncio.sleep(delay_s)  # other writers need time to finish
                delay_s = min(delay_s + _RETRY_DELAY_STEP_S, _MAX_RETRY_DELAY_S)

    async def _build_mutations(
        self, writes: list[PendingWrite], caller: str, started_ms: int, deadline_at: float
    ) -> list[Mutation]:
        """Reserve the keys in the cache, and return the mutations to send. Writes that cannot be sent get an error."""
        tokens = [self._new_token() for _ in writes]
        reservations = await self.reserve([pending.write.key for pending in writes], tokens)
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
                Mutation(write.key, entry, condition, idempotency_digest(write, caller), trace, token=lease)
            )
        return mutations

    def _new_version(self, pending: PendingWrite, now_ms: int) -> Version:
        """Return the version for the next attempt. If its base is too low, the store responds with SUPERSEDED."""
        if (newest := max(pending.cached_version, pending.stored_version)) != ZERO:
            self._clock.observe(newest)
        stamp, expected = self._clock.stamp(now_ms), pending.write.expected
        if expected is None:
            return stamp
        stamp = Version(stamp[:-1] + (_BLIND_WRITE_SUFFIX if expected == PRESENT else "0"))
        return successor(
            max(pending.stored_version, self._read_path.purge_horizon()) if expected in (ZERO, PRESENT) else expected,
            stamp,
        )

    async def _prepare_conditions(self, writes: list[PendingWrite], deadline_at: float) -> None:
        """Bring the store up to date, so that conditions see accepted writes. If that fails, the writes get an error."""
        if not self.cache_may_be_ahead:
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
            if self._queued_writer is not None
            and pending.store_was_behind
            and (expected := pending.write.expected or ZERO) > pending.cached_version
        }
        try:
            stored_versions = await self._direct_writer.store_accepted(
                {pending.write.key: pending.cached_version for pending in writes}, deadline_at
            )
            await self._read_path.wait_for_versions(maybe_queued, self._settings.limits.write_deadline_s / 4)
        except UnavailableError as error:
            for pending in writes:
                pending.result = error
        else:
            for pending in writes:
                pending.stored_version = max(pending.stored_version, stored_versions[pending.write.key])

    def _handle_result(
        self, pending: PendingWrite, mutation: Mutation, result: ApplyResult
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
                result.status is ApplyStatus.CONFLICT and self.cache_may_be_ahead and not pending.store_was_behind
            )
            if result.status is ApplyStatus.CONFLICT:
                pending.store_was_behind, pending.condition_failed = True, not may_arrive
            must_retry = pending.in_doubt or may_arrive
        return None if must_retry else build_final_result(mutation, result, pending.write.expected)

    def _is_overwritten(self, pending: PendingWrite, winner: Version) -> bool:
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
