"""Collects concurrent transactions, patches and conditional writes into groups, and commits each group at once.

This module batches requests and runs them again. `evaluation` decides what a group writes, and `Committer` calls the
store. The docstring of the package follows one conditional write through all three.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Final

from msgspec import UNSET

from kvcore.backends import Store, Transaction
from kvcore.backends.operations import Check, Patch, Write
from kvcore.backends.tracer import REQUEST_CONTEXT
from kvcore.config.settings import Settings
from kvcore.errors import (
    BackendError,
    DiskFullError,
    KvcoreError,
    OverloadedError,
    RequestError,
    ResponseTooLargeError,
    UnavailableError,
    copy_error,
)
from kvcore.model import ZERO, Version
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.cache.leases import Leases
from kvcore.node.clock import HybridClock
from kvcore.node.commits.committer import Committer
from kvcore.node.commits.history_rows import CommitBuilder
from kvcore.node.memory import CURRENT_CLAIM
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tiers.poison import bisect, split_on_damage
from kvcore.node.tiers.tier import Tier
from kvcore.node.transactions.evaluation import (
    Deferral,
    Evaluation,
    PendingTransaction,
    ResponseBudget,
    operation_error,
    response_too_large_error,
)
from kvcore.node.transactions.json_values import COUNTER_RANGE
from kvcore.node.transactions.operations import Operation, TransactionRequest, TransactionResult
from kvcore.node.writes.backlog import Backlog
from kvcore.node.writes.checks import WriteChecks
from kvcore.node.writes.requests import check_ttl, check_write
from kvcore.wire.validation.entries import EntryValidator
from kvcore.wire.validation.strict_json import check_json

__all__ = ("ResultCallback", "TransactionPath")

ResultCallback = Callable[[int, TransactionResult], None]
"""Gets the position and result of a finished request, while other requests of the same call must run again."""

_Group = Sequence[PendingTransaction]
_GroupResults = Sequence[TransactionResult | Deferral]
_GroupBatcher = Batcher[PendingTransaction, TransactionResult | Deferral]

_BUDGET_MESSAGE: Final = "the patches of this batch return too many bytes: send this one again in another request"


class _Call:
    """The results of one call of `TransactionPath.run`, by position. `deadline_at` is a time of the event loop."""

    def __init__(self, deadline_at: float, on_early_result: ResultCallback | None) -> None:
        self.deadline_at = deadline_at
        self.results: dict[int, TransactionResult] = {}
        self._on_early_result = on_early_result
        self._deliver: ResultCallback | None = None

    def finish(self, position: int, pending: PendingTransaction, result: TransactionResult) -> None:
        """Set the result of a request."""
        if isinstance(result, UnavailableError):
            result = _with_advice(pending, result.after(may_have_applied=pending.in_doubt))

        self.results[position] = result
        if self._deliver is not None:
            self._deliver(position, result)

    def deliver_early(self) -> None:
        """From now on, pass on each result at once, so that it does not wait for the requests that must run again."""
        if self._deliver is None and self._on_early_result is not None:
            self._deliver = self._on_early_result
            for position, result in self.results.items():
                self._deliver(position, result)


class TransactionPath:
    """Validates requests, and commits them in groups."""

    def __init__(
        self,
        settings: Settings,
        *,
        clock: HybridClock,
        cache: CacheCoordinator,
        store: Tier[Store],
        validator: EntryValidator,
        checks: WriteChecks | None,
        backlog: Backlog,
        committer: Committer,
        metrics: Metrics,
    ) -> None:
        self._settings = settings
        self._limits = settings.limits
        self._max_bytes = max(settings.limits.page_bytes, settings.limits.max_value_bytes)
        self._clock = clock
        self._cache = cache
        self._validator = validator
        self._checks = checks
        self._backlog = backlog
        self._committer = committer
        self._has_history = bool(settings.history.prefixes)
        self._metrics = metrics.writes

        # A batcher counts requests and bytes, but not operations. Each operation counts as at least this many bytes, so
        # that the limit on the bytes of a group also limits its operations.
        operation_bytes = max(1, store.tuning.batch_bytes // store.tuning.batch)

        def item_size(pending: PendingTransaction) -> int:
            count = len(pending.operations)
            if pending.history_keys:  # each counts as several operations, because it writes more rows
                count += len(pending.history_keys) * store.tuning.batch // committer.max_history_keys
            # No request counts as more than one full group, or two large ones would reach the limit on waiting bytes.
            return min(max(pending.size_bytes, operation_bytes * count), store.tuning.batch_bytes)

        def build_batcher(in_flight: int | None = None) -> _GroupBatcher:
            return store.batcher(
                self._run_group,
                item_size=item_size,
                observe=metrics.tiers.batch_observer("store", "transact"),
                in_flight=in_flight,
            )

        # Requests that only read have their own groups, so that they never wait for a lock.
        self._readers = build_batcher()
        self._writers = build_batcher()
        # Long-running requests are committed apart, one group at a time, so that other writes do not wait behind them.
        self._long_running_writers = build_batcher(in_flight=1)

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._readers.aclose()
        await self._writers.aclose()
        await self._long_running_writers.aclose()

    async def run(
        self,
        requests: Sequence[TransactionRequest],
        *,
        is_batch: bool,
        max_bytes: int | None = None,
        on_early_result: ResultCallback | None = None,
    ) -> list[TransactionResult]:
        """Return the result or the error of each request, in order. See `KeyValueService.transact`.

        Args:
            requests: The requests. Each succeeds or fails by itself.
            is_batch: The requests are transactions of clients. If False, each is a single patch or conditional write.
            max_bytes: Once the results have more bytes of values than this, the remaining requests get
                `OverloadedError`. None: there is no such limit.
            on_early_result: If some requests must run again, this gets each result as soon as it is known.
        """
        budget = ResponseBudget(max_bytes, CURRENT_CLAIM.get())
        deadline_at = asyncio.get_running_loop().time() + self._limits.write_deadline_s
        traceparent = REQUEST_CONTEXT.get().traceparent
        call = _Call(deadline_at, on_early_result)

        waiting: dict[int, PendingTransaction] = {}
        for position, request in enumerate(requests):
            try:
                self._check_request(request, is_batch=is_batch)
            except RequestError as error:
                call.results[position] = error
                continue

            if request.operations:
                pending = PendingTransaction(request, deadline_at, traceparent, budget, is_batch=is_batch)
                waiting[position] = pending
                if self._has_history:
                    pending.history_keys = self._committer.filter_history_keys(sorted(pending.write_keys))
                    pending.is_long_running |= len(pending.history_keys) > self._committer.max_history_keys
            else:
                call.results[position] = []

        await self._submit(call, waiting)
        results = [call.results[position] for position in range(len(requests))]
        self._metrics.count_transactions(results)
        return results

    async def _submit(self, call: _Call, waiting: Mapping[int, PendingTransaction]) -> None:
        """Run requests until each has a result in `call`. `waiting` has the requests by their position in the call."""
        parts: dict[_GroupBatcher, dict[int, PendingTransaction]] = defaultdict(dict)
        for position, pending in waiting.items():
            if pending.is_read_only:
                parts[self._readers][position] = pending
            elif pending.is_long_running:
                parts[self._long_running_writers][position] = pending
            else:
                parts[self._writers][position] = pending

        if len(parts) != 1:  # submit the requests of each batcher separately
            await asyncio.gather(*(self._submit(call, part) for part in parts.values()))
            return

        (batcher,) = parts
        outcomes = await batcher.many(list(waiting.values()), call.deadline_at)

        # Two kinds of requests run again. A deferred request needs accepted writes that the store lacks. A repeated
        # request has lost the reply to its commit.
        deferred: dict[int, tuple[PendingTransaction, Deferral]] = {}
        repeated: dict[int, PendingTransaction] = {}
        for (position, pending), outcome in zip(waiting.items(), outcomes, strict=True):
            if isinstance(outcome, Deferral):
                deferred[position] = pending, outcome
            elif isinstance(outcome, UnavailableError) and self._should_repeat(pending, outcome):
                pending.in_doubt = True
                repeated[position] = pending
            else:
                call.finish(position, pending, outcome)

        if deferred or repeated:
            call.deliver_early()

            # The node can store a cached write at once, but must wait for a worker if the cache has lost the write, and
            # waits in vain if a client has named a version that never existed. So resume the two kinds separately.
            slow = {
                position: deferred[position] for position, (_, deferral) in deferred.items() if deferral.needs_workers
            }
            fast = {position: pair for position, pair in deferred.items() if position not in slow}
            await asyncio.gather(
                self._submit(call, repeated), *(self._resume(call, part) for part in (fast, slow) if part)
            )

    def _should_repeat(self, pending: PendingTransaction, error: UnavailableError) -> bool:
        """Return True if a request should run a second time, because the connection broke during its commit.

        That is safe only with an idempotency key: if the commit has succeeded, the second run finds the saved result.
        A request that failed late has probably timed out, and repeating it would only add load to a slow store.
        """
        # `digest` is empty without an idempotency key, and `in_doubt` means that the request was repeated already.
        if error.outcome == "not-applied" or not pending.digest or pending.in_doubt:
            return False

        started_at = pending.deadline_at - self._limits.write_deadline_s
        age_s = asyncio.get_running_loop().time() - started_at
        return age_s < self._settings.store.deadline_s / 2

    async def _resume(self, call: _Call, deferred: Mapping[int, tuple[PendingTransaction, Deferral]]) -> None:
        """Bring the store up to date, and run deferred requests again. No lock of the store is held meanwhile."""
        waiting = {position: pending for position, (pending, _) in deferred.items()}
        cached = _newest(deferral.cached for _, deferral in deferred.values())
        expected = _newest(deferral.expected for _, deferral in deferred.values())

        try:
            await self._backlog.catch_up(cached, expected, call.deadline_at)
        except UnavailableError as error:
            for position, pending in waiting.items():
                call.finish(position, pending, copy_error(error))
            return

        # Defer only once. Otherwise a key that keeps getting accepted writes could hold up a request again and again.
        for pending in waiting.values():
            pending.may_defer = False
        await self._submit(call, waiting)

    def _check_request(self, request: TransactionRequest, *, is_batch: bool) -> None:
        if len(request.operations) > self._limits.batch_operations:
            raise RequestError(f"a transaction may have at most {self._limits.batch_operations} operations")

        for index, operation in enumerate(request.operations):
            try:
                self._check_operation(operation, is_batch=is_batch)
            except RequestError as error:
                raise operation_error(error, index, is_batch=is_batch) from None

    def _check_operation(self, operation: Operation, *, is_batch: bool) -> None:
        """Raise `RequestError` if an operation is invalid, whatever the store has."""
        if is_batch and isinstance(operation, (Write, Patch)) and operation.idempotency_key:
            raise RequestError("a transaction has one idempotency key for all operations: send Idempotency-Key")

        if isinstance(operation, Write):
            check_write(operation, self._validator, self._clock)
            return

        self._validator.check_key(operation.key)
        if isinstance(operation, Patch):
            self._check_patch(operation)
        elif isinstance(operation, Check):
            # A check tests either the key's version or existence (`condition`), or its value, but not both.
            if (operation.condition is None) == (operation.value is None):
                raise RequestError("a check needs exactly one condition")
            self._validator.check_value(operation.value or b"")

    def _check_patch(self, patch: Patch) -> None:
        """Raise `RequestError` unless a patch is valid. It needs an increment, a merge or a TTL."""
        if patch.ttl_s is not UNSET:
            check_ttl(patch.ttl_s)
        elif patch.increment is None and patch.merge is None:
            raise RequestError("a patch needs increment, merge or ttl")

        if patch.merge is not None:
            if patch.increment is not None:
                raise RequestError("a patch takes either increment or merge")
            self._validator.check_value(patch.merge)
            if not patch.is_merge_checked:
                check_json(patch.merge)
        elif patch.increment is not None and patch.increment not in COUNTER_RANGE:
            raise RequestError("increment must be a signed 64-bit integer")

    async def _run_group(self, group: _Group) -> _GroupResults:
        """Return the results of a group. If the group ends early, the batcher puts the other requests into the next."""
        return await bisect(self._reserve_and_commit, group, self._recover)

    async def _recover(self, group: _Group, error: KvcoreError) -> _GroupResults | None:
        """Return the results of a group whose commit has failed, or None to make `bisect` try each half of it."""
        # After a refusal, the store has changed nothing, and may accept a part of the group.
        is_refused_for_space = isinstance(error, DiskFullError) and error.outcome == "not-applied"
        if isinstance(error, RequestError) or is_refused_for_space:
            is_reduced = _reduce_history(group, error)
            if is_reduced:
                return await self._run_group(group)
            if len(group) > 1:
                return None

        # With this error, the group has only one request here, because larger groups were split above.
        if isinstance(error, ResponseTooLargeError) and group[0].refusal is None:
            # The values are too large now, but this may be a retry of a request that succeeded when they were smaller.
            # So run the request without reading values: it gets its saved result if there is one, or else this error.
            group[0].refusal = response_too_large_error(self._max_bytes)
            return await self._run_group(group)

        # `BackendError` can mean that one value triggers a bug in the store, so the halves should run separately. But
        # the commit may have succeeded, so that is safe only if every request has an idempotency key.
        may_be_one_value = isinstance(error, BackendError) and error.outcome != "not-applied" and len(group) > 1
        if may_be_one_value and all(pending.digest for pending in group):
            for pending in group:
                pending.in_doubt = True
            return None

        return await split_on_damage(group, error)

    async def _reserve_and_commit(self, group: _Group) -> _GroupResults:
        """Find the cached versions of a group's keys, and run the group. This may return only the first results."""
        # The patches of one batch share a budget for the size of their response. Refuse the leading requests whose
        # budget is used up. The batcher puts the other requests into the next group.
        over_budget = list(takewhile(lambda pending: pending.budget.remaining_bytes < 0, group))
        if over_budget:
            # A `RequestError` would say that the request has failed for good. But this may be a retry of a request that
            # was applied, so the client must send it again to learn its result.
            return [OverloadedError(_BUDGET_MESSAGE) for _ in over_budget]

        # End the group before the first request that has used up its budget.
        end = next((index for index, pending in enumerate(group) if pending.budget.remaining_bytes < 0), None)
        group = group[:end]
        keys = sorted({operation.key for pending in group for operation in pending.operations})
        write_keys = {key for pending in group for key in pending.write_keys}

        with await self._cache.writer.reserve(sorted(write_keys)) as leases:
            # Do not reserve keys that are only read: that would take the lease of a reader that is filling the cache.
            cached = leases.versions | await self._backlog.peek([key for key in keys if key not in write_keys])
            results = await self._commit(group, keys, cached, leases)

        for pending, result in zip(group, results, strict=False):
            if pending.value_keys:
                pending.budget.charge(result)
        return results

    async def _commit(
        self, group: _Group, keys: Sequence[str], cached: Mapping[str, Version], leases: Leases
    ) -> _GroupResults:
        """Run a group on a snapshot of the store, and commit its writes. `cached` has the versions in the cache."""
        # Read the values that the requests need, and the replaced values that the history may have to keep.
        value_keys = [key for pending in group if pending.refusal is None for key in pending.value_keys]
        history_keys: Collection[str] = ()
        if self._has_history:
            history_keys = {key for pending in group for key in pending.history_keys}
            value_keys += [key for pending in group if pending.reads_replaced for key in pending.history_keys]

        transaction = Transaction(
            keys=keys,
            value_keys=frozenset(value_keys),
            max_bytes=self._max_bytes,
            digests=sorted({pending.digest for pending in group if pending.digest}),
            read_only=group[0].is_read_only,
            deadline_s=self._settings.store.deadline_s,
        )
        loop_time = asyncio.get_running_loop().time
        now_ms = self._clock.now_ms()
        # `decide` may run in another thread, so give it a validator of its own, with the limits as they are now.
        validator = EntryValidator(self._validator.limits)

        def decide(builder: CommitBuilder) -> _GroupResults:
            evaluation = Evaluation(
                builder,
                cached,
                now_ms=now_ms,
                may_have_backlog=self._backlog.may_exist,
                validator=validator,
                checks=self._checks,
                max_bytes=self._max_bytes,
            )
            results = evaluation.run(group, loop_time())

            # A key that is not written needs a refresh too in two cases: the group has its lease, or its cached entry
            # is stale, as after a commit whose reply was lost.
            unwritten = evaluation.unwritten_versions(keys)
            builder.clock.observe_all(unwritten.values())
            builder.outdated = {
                key: version
                for key, version in unwritten.items()
                # An uncached key counts as `ZERO` if the group has its lease, and otherwise as up to date.
                if cached.get(key, ZERO if key in leases.open else version) < version
            }
            return results

        return await self._committer.commit(
            transaction, decide, history_keys=history_keys, leases=leases, is_long_running=group[0].is_long_running
        )


def _reduce_history(group: _Group, error: KvcoreError) -> bool:
    """Make a failed group keep less history, if that can let it succeed. Return True if the group should run again."""
    if not any(pending.history_keys for pending in group):
        return False

    if isinstance(error, ResponseTooLargeError) and len(group) == 1 and group[0].reads_replaced:
        group[0].reads_replaced = False  # the values that it replaces are too large to read together
        return True

    operations = (operation for pending in group for operation in pending.operations)
    if isinstance(error, DiskFullError) and not any(map(_is_put, operations)):
        # Deletes must work on a full disk, because they are the way to free it.
        for pending in group:
            pending.history_keys = ()
        return True

    return False


def _is_put(operation: Operation) -> bool:
    return isinstance(operation, Patch) or (isinstance(operation, Write) and operation.value is not None)


def _newest(mappings: Iterable[Mapping[str, Version]]) -> dict[str, Version]:
    """Return the highest version of each key, in the order of the keys."""
    return dict(sorted(item for versions in mappings for item in versions.items()))


def _with_advice(pending: PendingTransaction, error: UnavailableError) -> UnavailableError:
    """Return the error of a request. If the request may have been committed, say whether a retry is safe."""
    if not pending.write_keys or error.outcome == "not-applied":
        return error.with_outcome("not-applied")

    if pending.digest:
        return error.with_message(f"{error}; sending it again with the same Idempotency-Key is safe")

    if not pending.is_batch and isinstance(pending.operations[0], Write):
        # If the first attempt was committed, the condition of a retry would fail on the version of that attempt.
        advice = "read the key before sending it again" if pending.read_keys else "sending it again is safe"
        return error.with_message(f"{error}; {advice}")

    return error.with_message(f"{error}; without an Idempotency-Key, sending it again may apply it twice")
