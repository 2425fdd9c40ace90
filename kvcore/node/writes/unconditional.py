"""Unconditional writes: puts and deletes that do not depend on what their key has. The highest version wins.

An attempt has three steps:

1. Reserve the key's slot in the cache. The reply shows the newest version that the cache has.
2. Stamp a version above that one.
3. Send the mutation to the queue (`queued`) or to the store (`direct`). Both also update the cache.

A write needs another attempt if the store shows that its version was too low, because the clock of this node is behind
that of an earlier writer. `kvcore.backends.slots` explains why the reservation comes first.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from kvcore.backends.hook_arguments import ProposedWrite
from kvcore.backends.operations import Requester, Write, WriteResult
from kvcore.backends.tracer import REQUEST_CONTEXT
from kvcore.config.settings import Settings
from kvcore.errors import (
    ClockSkewError,
    KvcoreError,
    OverloadedError,
    RejectedByStoreError,
    RequestError,
    UnavailableError,
    copy_error,
)
from kvcore.model import LARGE_VALUE_BYTES, ZERO, Ack, ApplyResult, ApplyStatus, Entry, Mutation, Version
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.cache.leases import Leases
from kvcore.node.clock import HybridClock
from kvcore.node.metrics.families import Metrics
from kvcore.node.requester import abandoned_error, get_requester, poll_requesters
from kvcore.node.writes.checks import WriteChecks
from kvcore.node.writes.direct import DirectWriter
from kvcore.node.writes.queued import QueuedWriter, SendResult
from kvcore.node.writes.requests import EarlyResultCallback, RestoreStatus, check_write
from kvcore.system.backoff import exponential_delays
from kvcore.wire.validation.entries import EntryValidator

__all__ = ("WritePath",)

_APPLIED: Final = ApplyStatus.APPLIED  # in Python 3.11, looking up a member of an enum costs as much as three calls
_MIN_RETRY_DELAY_S: Final = 0.002
_MAX_RETRY_DELAY_S: Final = 0.02

_Send = Callable[[Sequence[Mutation], float, Sequence[Requester]], Awaitable[Sequence[SendResult]]]
_Apply = Callable[[Sequence[Mutation]], Awaitable[Sequence[ApplyResult | KvcoreError]]]


class _PendingWrite(msgspec.Struct, gc=False):
    """A write that is in progress.

    Attributes:
        write: What the client has asked for.
        position: The index of the write in its call.
        result: The final result. As long as there is none, the write needs another attempt.
        superseded_by: The version that has stopped the previous attempt, or `ZERO` before the first reply.
        may_be_queued: A previous attempt was given to the queue, so no failure can promise that nothing was changed.
    """

    write: Write
    position: int
    result: WriteResult | KvcoreError | None = None
    superseded_by: Version = ZERO
    may_be_queued: bool = False


class WritePath:
    """Turns writes into mutations, and sends them until each has a result. Without a queue, `queued_writer` is None."""

    def __init__(
        self,
        settings: Settings,
        *,
        clock: HybridClock,
        cache: CacheCoordinator,
        validator: EntryValidator,
        checks: WriteChecks | None,
        direct_writer: DirectWriter,
        queued_writer: QueuedWriter | None,
        metrics: Metrics,
    ) -> None:
        self._deadline_s = settings.limits.write_deadline_s
        self._clock = clock
        self._cache_writer = cache.writer
        self._validator = validator
        self._checks = checks
        self._direct_writer = direct_writer
        self._queued_writer = queued_writer
        self._metrics = metrics.writes

    async def aclose(self) -> None:
        """Wait for running calls."""
        if self._queued_writer is not None:
            await self._queued_writer.aclose()
        await self._direct_writer.aclose()

    async def write(
        self, writes: Iterable[Write], *, ack: Ack, caller: str, on_early_result: EarlyResultCallback | None = None
    ) -> list[WriteResult | KvcoreError]:
        """Return a result or an error for each write, none of which has a condition. See `KeyValueService.write`."""
        pending_writes = list(map(_PendingWrite, writes, itertools.count()))
        started_ms = self._clock.now_ms()

        # An invalid or refused write gets its error as its result now, and so is never sent.
        for pending in pending_writes:
            write = pending.write
            try:
                check_write(write, self._validator, self._clock)
                if self._checks is not None:
                    # The write has no version yet, and plugins do not see one, so `ZERO` stands in.
                    entry = write.build_entry(ZERO, started_ms)
                    proposed = ProposedWrite.from_entry(write.key, entry, caller, started_ms)
                    pending.result = self._checks.find_refusal(proposed)
            except RequestError as error:
                pending.result = error

        loop = asyncio.get_running_loop()
        deadline_at = loop.time() + self._deadline_s
        delays = exponential_delays(_MIN_RETRY_DELAY_S, _MAX_RETRY_DELAY_S)

        # An attempt leaves a write without a result if its version was too low. It is then sent with a higher version.
        remaining = _without_result(pending_writes)
        while remaining and loop.time() < deadline_at:
            await self._attempt(remaining, ack, started_ms, deadline_at)
            attempted = remaining
            remaining = _without_result(attempted)

            if remaining:
                # Do not let the successful writes wait for the next attempt.
                for pending in attempted:
                    if on_early_result is not None and isinstance(pending.result, WriteResult):
                        on_early_result(pending.position, pending.result)
                self._metrics.retries.inc(len(remaining))
                await asyncio.sleep(next(delays))  # the writer with the higher version may still be busy

        return [
            pending.result if isinstance(pending.result, WriteResult) else _build_error(pending)
            for pending in pending_writes
        ]

    async def restore(
        self, entries: Mapping[str, Entry], caller: str, apply: _Apply | None = None
    ) -> list[RestoreStatus | KvcoreError]:
        """Store entries with their original versions. See `KeyValueService.restore`.

        `apply` replaces the plain write to the store, for keys whose history must record the entry.
        """
        results: dict[str, RestoreStatus | KvcoreError] = {}
        mutations: list[Mutation] = []
        now_ms = self._clock.now_ms()

        for key, entry in entries.items():
            try:
                self._validator.check_key(key)
                self._validator.check_restored(entry, now_ms)
                self._clock.observe(entry.version)  # so that later writes of this node replace the entry
            except (RequestError, ClockSkewError) as error:
                results[key] = error
                continue

            if not entry.is_live(now_ms):
                results[key] = RestoreStatus(entry.version, "expired")
                continue

            refusal = None
            if self._checks is not None:
                refusal = self._checks.find_refusal(ProposedWrite.from_entry(key, entry, caller, now_ms))
            if refusal:
                results[key] = refusal
            else:
                mutations.append(Mutation(key, entry, traceparent=REQUEST_CONTEXT.get().traceparent, restored=True))

        apply = apply or self._apply
        store_results = await apply(mutations)
        for mutation, result in zip(mutations, store_results, strict=True):
            if isinstance(result, KvcoreError):
                results[mutation.key] = result
            elif result.status is ApplyStatus.REJECTED:
                results[mutation.key] = RejectedByStoreError(f"the store refuses this entry: {result.reason}")
            else:
                results[mutation.key] = RestoreStatus(
                    result.version, "restored" if result.status is ApplyStatus.APPLIED else "newer"
                )

        return [results[key] for key in entries]

    async def _apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult | KvcoreError]:
        deadline_at = asyncio.get_running_loop().time() + self._deadline_s
        requester = get_requester()
        poll_requesters([requester])
        return await self._direct_writer.store(mutations, deadline_at, [requester] * len(mutations))

    async def _attempt(self, writes: list[_PendingWrite], ack: Ack, started_ms: int, deadline_at: float) -> None:
        """Send writes once, and set the results of those that need no other attempt.

        A TTL counts from `started_ms`, so that a second attempt does not extend it.
        """
        send: _Send = self._direct_writer.store
        uses_queue = False
        if self._queued_writer and ack == "accepted" and not _has_large_value(writes):
            send = self._queued_writer.accept
            uses_queue = True

        try:
            leases = await self._cache_writer.reserve([pending.write.key for pending in writes])
        except OverloadedError as error:
            for pending in writes:
                pending.result = copy_error(error)
            return

        with leases:
            mutations, requesters = self._build_mutations(writes, leases, started_ms)
            if len(mutations) < len(writes):  # some writes have got an error instead of a version
                writes = _without_result(writes)

            results = await send(mutations, deadline_at, requesters)
            for pending, mutation, result in zip(writes, mutations, results, strict=True):
                # An `ApplyResult` is a reply of the store. Anything else is final: an accepted write, or an error.
                if not isinstance(result, ApplyResult):
                    pending.result = result
                elif result.status is _APPLIED:
                    pending.result = WriteResult(mutation.entry.version, stored=True)
                else:
                    pending.may_be_queued = uses_queue
                    self._record_unapplied(pending, mutation, result)

                if mutation.lease_id and not isinstance(result, KvcoreError):
                    leases.open.discard(mutation.key)  # `send` has updated the slot, which ends the lease

    def _build_mutations(
        self, writes: list[_PendingWrite], leases: Leases, started_ms: int
    ) -> tuple[list[Mutation], list[Requester]]:
        """Give each write a version above the newest known version of its key. Return the mutations and their clients.

        A write gets an error instead if its client has gone, or if the clock of this node is too far behind.
        """
        traceparent = REQUEST_CONTEXT.get().traceparent
        now_ms = self._clock.now_ms()
        current = get_requester()
        requesters = [pending.write.requester or current for pending in writes]
        poll_requesters(requesters)  # after reading the clock: see `kvcore.node.requester`

        mutations: list[Mutation] = []
        for pending, requester in zip(writes, requesters, strict=True):
            if requester.is_gone:
                pending.result = abandoned_error()
                continue

            write = pending.write
            try:
                # Move the clock past the cached version, and past the version that has stopped the previous attempt.
                if write.key in leases.versions:
                    self._clock.observe(leases.versions[write.key])
                if pending.superseded_by != ZERO:
                    self._clock.observe(pending.superseded_by)
                version = self._clock.stamp(now_ms)
            except ClockSkewError as error:
                pending.result = error
                continue

            entry = write.build_entry(version, started_ms)
            trace = write.traceparent or traceparent
            mutations.append(Mutation(write.key, entry, trace, lease_id=leases.id_of(write.key)))

        # Leave out the clients of the failed writes, so that the two lists match.
        if len(mutations) < len(writes):
            requesters = [pending.write.requester or current for pending in _without_result(writes)]
        return mutations, requesters

    def _record_unapplied(self, pending: _PendingWrite, mutation: Mutation, result: ApplyResult) -> None:
        """Set the result of a write that the store has not reported as applied, unless the write must be sent again."""
        if result.status is ApplyStatus.REJECTED:
            pending.result = RejectedByStoreError(f"the store refuses this write: {result.reason}")
        elif result.status is ApplyStatus.UNKNOWN:
            pending.result = UnavailableError("the write may have been applied, and overwritten or deleted since")
        elif self._has_lost_to_concurrent_write(pending, result):
            pending.result = WriteResult(mutation.entry.version, stored=True)
        else:
            pending.superseded_by = result.version

    def _has_lost_to_concurrent_write(self, pending: _PendingWrite, result: ApplyResult) -> bool:
        """Return True if a superseded write counts as stored, and overwritten a moment later.

        Suppose that this write has version 5, and the store has version 7. If version 7 was written while this request
        was running, no client can tell whether version 5 came just before it, so the request has succeeded. Without
        this rule, the writers of a hot key would supersede each other until they time out.

        But version 7 may be an earlier write from a node whose clock is ahead. This write must replace that one, so it
        is sent again with version 8. Version 7 is certainly not earlier in two cases:

        * This node has stamped version 7, and so has stamped it after version 5.
        * This is a second attempt. Its version is above what the store had at the first attempt.
        """
        if result.stopped_by is not None:
            return False  # a deletion by prefix or the purge has stopped the write, and no other write has replaced it

        is_second_attempt = pending.superseded_by != ZERO
        return is_second_attempt or self._clock.is_own_version(result.version)


def _has_large_value(writes: list[_PendingWrite]) -> bool:
    return any(len(pending.write.value or b"") > LARGE_VALUE_BYTES for pending in writes)


def _without_result(writes: list[_PendingWrite]) -> list[_PendingWrite]:
    return [pending for pending in writes if pending.result is None]


def _build_error(pending: _PendingWrite) -> KvcoreError:
    """Return the error of a write that has failed, or that has no result because its deadline has passed."""
    error = pending.result
    if not isinstance(error, KvcoreError):
        error = UnavailableError("the write did not succeed in time: try again", outcome="not-applied")

    error = error.after(may_have_applied=pending.may_be_queued)
    if isinstance(error, UnavailableError) and error.outcome == "unknown":
        return error.with_message(f"{error}; sending it again is safe")
    return error
