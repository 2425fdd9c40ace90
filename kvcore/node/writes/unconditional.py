"""Unconditional writes: puts and deletes that do not depend on what their key has. The highest version wins.

An attempt has three steps:

1. Reserve the key's slot in the cache. The reply shows the newest version that the cache has.
2. Stamp a version above that one.
3. Send the mutation to the queue (`queued`) or to the store (`direct`). Both also update the cache.

A write needs another attempt if the store shows that its version was too low, because the clock of this node is behind
that of an earlier writer. `kvcore.backends.slots` explains why the reservation comes first.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final

from kvcore.backends.hook_arguments import ProposedWrite
from kvcore.backends.operations import WriteResult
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
    without_frames,
)
from kvcore.model import LARGE_VALUE_BYTES, ZERO, Ack, ApplyResult, ApplyStatus, Entry, Mutation
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.cache.leases import Leases
from kvcore.node.clock import HybridClock
from kvcore.node.items import WriteItem
from kvcore.node.metrics.families import Metrics
from kvcore.node.requester import abandoned_error, get_requester, poll_requesters
from kvcore.node.tiers.deadlines import describe_request_deadline
from kvcore.node.writes.checks import WriteChecks
from kvcore.node.writes.direct import DirectWriter
from kvcore.node.writes.queued import QueuedWriter, SendResult
from kvcore.node.writes.requests import RestoreStatus, check_write
from kvcore.wire.validation.entries import EntryValidator

_MIN_RETRY_DELAY_S: Final = 0.002
_MAX_RETRY_DELAY_S: Final = 0.02
_TOO_LATE: Final = f"the write needed another attempt, which did not fit into {describe_request_deadline('store')}"

_Apply = Callable[[Sequence[Mutation]], Awaitable[Sequence[ApplyResult | KvcoreError]]]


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

    async def write(self, items: Iterable[WriteItem], ack: Ack, caller: str) -> None:
        """Finish writes, none of which has a condition. See `KeyValueService.write`."""
        loop = asyncio.get_running_loop()
        started_ms = self._clock.now_ms()
        allowed = self._check(items, caller, started_ms)
        if not allowed:
            return

        deadline_at = loop.time() + self._deadline_s
        superseded = await self._attempt(allowed, ack, started_ms, deadline_at)

        delay_s = _MIN_RETRY_DELAY_S
        while superseded:
            self._metrics.retries.inc(len(superseded))
            await asyncio.sleep(delay_s)  # the writer with the higher version may still be busy
            delay_s = min(2 * delay_s, _MAX_RETRY_DELAY_S)

            if loop.time() >= deadline_at:
                break
            superseded = await self._attempt(superseded, ack, started_ms, deadline_at)

        for item in superseded:
            _fail(item, UnavailableError(_TOO_LATE, outcome="not-applied"))

    def _check(self, items: Iterable[WriteItem], caller: str, now_ms: int) -> list[WriteItem]:
        """Fail the writes that are invalid or that a plugin refuses, and return the others."""
        allowed = []
        for item in items:
            write = item.write
            try:
                check_write(write, self._validator, self._clock)
                if self._checks is not None:
                    unstamped = write.build_entry(ZERO, now_ms)
                    self._checks.check_all([ProposedWrite.from_entry(write.key, unstamped, caller, now_ms)])
            except RequestError as error:
                _fail(item, error)
            else:
                allowed.append(item)
        return allowed

    async def _attempt(self, items: list[WriteItem], ack: Ack, started_ms: int, deadline_at: float) -> list[WriteItem]:
        """Send writes once. Return those that need another attempt with a higher version, and finish the others."""
        queued_writer = self._queued_writer if ack == "accepted" and not _has_large_value(items) else None

        try:
            leases = await self._cache_writer.reserve([item.write.key for item in items])
        except OverloadedError as error:
            for item in items:
                _fail(item, copy_error(error))
            return []

        try:
            items = self._stamp(items, leases, started_ms)

            replies: Iterable[tuple[WriteItem, SendResult]]
            if queued_writer is None:
                replies = await self._direct_writer.store(items, deadline_at)
            else:
                replies = await queued_writer.accept(items, deadline_at)

            return self._finish(replies, leases, used_queue=queued_writer is not None)
        finally:
            leases.release()

    def _stamp(self, items: list[WriteItem], leases: Leases, started_ms: int) -> list[WriteItem]:
        """Give each write a mutation whose version is above the newest known version of its key, and return the writes.

        A write fails instead if its client has gone, or if the clock of this node is too far behind. A TTL counts from
        `started_ms`, so that a second attempt does not extend it.
        """
        traceparent = REQUEST_CONTEXT.get().traceparent
        current_requester = get_requester()
        requesters = set()
        for item in items:
            item.requester = item.write.requester or current_requester
            requesters.add(item.requester)

        now_ms = self._clock.now_ms()
        poll_requesters(requesters)  # after reading the clock: see `kvcore.node.requester`

        stamped = []
        for item in items:
            if item.requester.is_gone:
                _fail(item, abandoned_error())
                continue

            write = item.write
            try:
                if write.key in leases.versions:
                    self._clock.observe(leases.versions[write.key])
                if item.superseded_by is not None:
                    self._clock.observe(item.superseded_by)
                version = self._clock.stamp(now_ms)
            except ClockSkewError as error:
                _fail(item, error)
                continue

            entry = write.build_entry(version, started_ms)
            trace = write.traceparent or traceparent
            item.mutation = Mutation(write.key, entry, trace, lease_id=leases.id_of(write.key))
            stamped.append(item)
        return stamped

    def _finish(
        self, replies: Iterable[tuple[WriteItem, SendResult]], leases: Leases, *, used_queue: bool
    ) -> list[WriteItem]:
        """Finish the writes whose replies are final, and return the superseded writes."""
        superseded = []
        for item, reply in replies:
            mutation = item.mutation
            if mutation.lease_id and not isinstance(reply, KvcoreError):
                leases.open.discard(mutation.key)  # the writer has updated the slot, which ends the lease

            if type(reply) is WriteResult:  # the queue has accepted the write
                item.finish(reply)
            elif not isinstance(reply, ApplyResult):
                _fail(item, reply)
            elif reply.status is ApplyStatus.APPLIED or self._has_lost_to_concurrent_write(item, reply):
                item.finish(WriteResult(mutation.entry.version, stored=True))
            else:
                item.may_be_queued = used_queue
                if reply.status is ApplyStatus.SUPERSEDED:
                    item.superseded_by = reply.version
                    superseded.append(item)
                else:
                    _fail(item, _describe_unapplied(reply))
        return superseded

    def _has_lost_to_concurrent_write(self, item: WriteItem, result: ApplyResult) -> bool:
        """Return True if a superseded write counts as stored, and overwritten a moment later.

        Suppose that this write has version 5, and the store has version 7. If version 7 was written while this request
        was running, no client can tell whether version 5 came just before it, so the request has succeeded. Without
        this rule, the writers of a hot key would supersede each other until they time out.

        But version 7 may be an earlier write from a node whose clock is ahead. This write must replace that one, so it
        is sent again with version 8. Version 7 is certainly not earlier in two cases:

        * This node has stamped version 7, and so has stamped it after version 5.
        * This is a second attempt. Its version is above what the store had at the first attempt.
        """
        if result.status is not ApplyStatus.SUPERSEDED:
            return False
        if result.stopped_by is not None:
            return False  # a deletion by prefix or the purge has stopped the write, and no other write has replaced it

        is_second_attempt = item.superseded_by is not None
        return is_second_attempt or self._clock.is_own_version(result.version)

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

            if entry.value is not None and not entry.is_live(now_ms):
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
        poll_requesters({requester})
        return await self._direct_writer.store_mutations(mutations, deadline_at, requester)


def _has_large_value(items: list[WriteItem]) -> bool:
    return max([len(item.write.value or b"") for item in items]) > LARGE_VALUE_BYTES


def _describe_unapplied(result: ApplyResult) -> KvcoreError:
    if result.status is ApplyStatus.REJECTED:
        return RejectedByStoreError(f"the store refuses this write: {result.reason}")
    return UnavailableError("the write may have been applied, and overwritten or deleted since")


def _fail(item: WriteItem, error: KvcoreError) -> None:
    error = error.after(may_have_applied=item.may_be_queued)
    if isinstance(error, UnavailableError) and error.outcome == "unknown":
        error = error.with_message(f"{error}; sending it again is safe")
    item.finish(without_frames(error))
