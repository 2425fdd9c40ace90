"""Transactions and patches. Concurrent requests form a group, which is one transaction of the store.

`kvcore.node.transactions.evaluation` decides what a group writes. This module does the I/O before and after.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from kvcore.backends import Capability, Commit, RefreshRequest, Snapshot, Store, Transaction, Transactions, require
from kvcore.config.settings import Settings
from kvcore.errors import (
    BackendError,
    DiskFullError,
    KvcoreError,
    OverloadedError,
    RejectedError,
    RequestError,
    ResponseTooLargeError,
    UnavailableError,
    copy_error,
)
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Version
from kvcore.node.clock import HybridClock
from kvcore.node.metrics.families import Metrics
from kvcore.node.reads.path import ReadPath
from kvcore.node.tiers.tier import Tier
from kvcore.node.transactions.evaluation import (
    Decision,
    PendingTransaction,
    ResponseBudget,
    operation_error,
    response_too_large_error,
)
from kvcore.node.transactions.json_values import COUNTER_RANGE
from kvcore.node.transactions.operations import Check, Operation, Patch, TransactionRequest, TransactionResult
from kvcore.node.writes.apply import TtlPolicy
from kvcore.node.writes.direct import DirectWriter
from kvcore.node.writes.path import WritePath
from kvcore.node.writes.requests import Write, check_ttl
from kvcore.tracing import REQUEST_CONTEXT
from kvcore.validation.entries import EntryValidator
from kvcore.validation.strict_json import check_json

__all__ = ("TransactionPath",)

_Group = Sequence[PendingTransaction]

_UNLIMITED_BYTES: Final = 1 << 62
_BUDGET_MESSAGE: Final = "the patches of this batch return too many bytes: send this one again in another request"


class TransactionPath:
    """Checks requests, and commits them in groups. `new_token` returns a token that no lease has had."""

    def __init__(
        self,
        settings: Settings,
        *,
        clock: HybridClock,
        store: Tier[Store],
        validator: EntryValidator,
        read_path: ReadPath,
        write_path: WritePath,
        direct_writer: DirectWriter,
        ttl_policy: TtlPolicy,
        new_token: Callable[[], str],
        metrics: Metrics,
    ) -> None:
        self._limits = settings.limits
        self._max_bytes = max(settings.limits.page_bytes, settings.limits.max_value_bytes)
        self._clock = clock
        self._store = store.backend
        self._validator = validator
        self._read_path = read_path
        self._write_path = write_path
        self._direct_writer = direct_writer
        self._ttl_policy = ttl_policy
        self._new_token = new_token
        self._metrics = metrics.writes
        self._transact = store.guarded("transact", self._call_store)
        # With this min size, the limit on the bytes of a group also keeps it within `store.batch` operations.
        operation_bytes = max(1, store.settings.batch_bytes // store.settings.batch)
        # Readers have their own groups, so they never wait for a lock.
        self._readers, self._writers = (
            store.batcher(
                self._run_group,
                item_size=lambda pending: max(pending.size_bytes, operation_bytes * len(pending.operations)),
                observe=metrics.tiers.batch_observer("store", "transact"),
            )
            for _ in range(2)
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._readers.aclose()
        await self._writers.aclose()

    async def run(
        self, requests: Sequence[TransactionRequest], *, is_batch: bool, max_bytes: int | None = None
    ) -> list[TransactionResult]:
        """Return the result of each request. See `KeyValueService.transact`, and `KeyValueService.patch` for `max_bytes`.

        Without `is_batch`, each request is a single patch.
        """
        budget = ResponseBudget(_UNLIMITED_BYTES if max_bytes is None else max_bytes)
        deadline_at = asyncio.get_running_loop().time() + self._limits.write_deadline_s
        traceparent = REQUEST_CONTEXT.get().traceparent
        results: list[TransactionResult] = [[] for _ in requests]
        readers: dict[int, PendingTransaction] = {}
        writers: dict[int, PendingTransaction] = {}
        for position, request in enumerate(requests):
            try:
                self._check_request(request, is_batch=is_batch)
            except RequestError as error:
                results[position] = error
                continue
            if request.operations:
                pending = PendingTransaction(request, deadline_at, traceparent, budget, is_batch=is_batch)
                (readers if is_read_only(pending) else writers)[position] = pending

        async def submit(by_position: Mapping[int, PendingTransaction]) -> None:
            batcher = self._readers if by_position is readers else self._writers
            outcomes = await batcher.many(list(by_position.values()), deadline_at)
            for (position, pending), result in zip(by_position.items(), outcomes, strict=True):
                results[position] = _with_advice(pending, result) if isinstance(result, UnavailableError) else result

        if readers and writers:
            await asyncio.gather(submit(readers), submit(writers))
        else:
            await submit(readers or writers)
        self._metrics.count_transactions(results)
        return results

    def _check_request(self, request: TransactionRequest, *, is_batch: bool) -> None:
        require(self._store, Capability.TRANSACTIONS)
        if len(request.operations) > self._limits.batch_operations:
            raise RequestError(f"a transaction may have at most {self._limits.batch_operations} operations")
        for index, operation in enumerate(request.operations):
            try:
                self._check_operation(operation, is_batch=is_batch)
            except RequestError as error:
                raise operation_error(error, index, is_batch=is_batch) from None

    def _check_operation(self, operation: Operation, *, is_batch: bool) -> None:
        if is_batch and isinstance(operation, (Write, Patch)) and operation.idempotency_key:
            raise RequestError("a transaction has one idempotency key for all operations: send Idempotency-Key")
        if isinstance(operation, Write):
            self._write_path.check_write(operation)
            return
        self._validator.check_key(operation.key)
        if isinstance(operation, Patch):
            self._check_patch(operation)
        elif isinstance(operation, Check):
            if (operation.expected is None) == (operation.value is None):
                raise RequestError("a check needs exactly one condition")
            self._validator.check_value(operation.value or b"")

    def _check_patch(self, patch: Patch) -> None:
        if patch.ttl_s is not UNSET:
            check_ttl(patch.ttl_s)
        elif patch.increment is None and patch.merge is None:
            raise RequestError("a patch needs increment, merge or ttl")
        if patch.merge is not None:
            if patch.increment is not None:
                raise RequestError("a patch takes either increment or merge")
            self._validator.check_value(patch.merge)
            check_json(patch.merge)
        elif patch.increment is not None and patch.increment not in COUNTER_RANGE:
            raise RequestError("increment must be a signed 64-bit integer")

    async def _run_group(self, group: _Group) -> list[TransactionResult]:
        """Return the results of the first requests, or of all.

        Errors are returned, never raised: after a `BackendError`, the batcher would run the requests a second time.
        """
        if over_budget := list(takewhile(lambda pending: pending.budget.remaining_bytes < 0, group)):
            # Not a RequestError: that is final, but an earlier copy of the request may have been applied.
            return [OverloadedError(_BUDGET_MESSAGE) for _ in over_budget]
        group = list(takewhile(lambda pending: pending.budget.remaining_bytes >= 0, group))
        try:
            return await self._commit(group)
        except KvcoreError as error:
            if len(group) > 1 and is_refusal(error):
                middle = len(group) // 2
                results = await self._run_group(group[:middle])
                return results if len(results) < middle else results + await self._run_group(group[middle:])
            if isinstance(error, ResponseTooLargeError) and group[0].refusal is None:
                # An earlier copy of the request may have succeeded, so look for its result without the values.
                group[0].refusal, group[0].value_keys = response_too_large_error(self._max_bytes), set()
                return await self._run_group(group)
            return [copy_error(error) for _ in group]

    async def _commit(self, group: _Group) -> list[TransactionResult]:
        """Reserve the keys in the cache, run the group in the store, and refresh the cache."""
        keys = sorted({operation.key for pending in group for operation in pending.operations})
        transaction = Transaction(
            keys=keys,
            value_keys=frozenset(key for pending in group for key in pending.value_keys),
            # A refused request runs alone and reads only its saved result, which may be a little larger than its values.
            max_bytes=_UNLIMITED_BYTES if group[0].refusal else self._max_bytes,
            digests=list(dict.fromkeys(pending.digest for pending in group if pending.digest)),
            read_only=is_read_only(group[0]),
        )
        token = self._new_token()
        reservations = list(zip(keys, await self._write_path.reserve(keys, [token] * len(keys)), strict=True))
        cached = {key: reservation.version for key, reservation in reservations if reservation.version}
        leases = {key: token for key, reservation in reservations if reservation.granted}
        try:
            decision = await self._attempt(group, transaction, cached, may_defer=self._write_path.cache_may_be_ahead)
            if not decision.results:
                deadline_at = max(pending.deadline_at for pending in group)
                await self._direct_writer.store_accepted(decision.unstored_versions(group), deadline_at)
                decision = await self._attempt(group, transaction, cached, may_defer=False)
        except KvcoreError as error:
            if leases and is_refusal(error):
                await self._direct_writer.refresh_and_report([], [], self._refreshes(dict.fromkeys(leases, ZERO)))
            raise
        for pending, result in zip(group, decision.results, strict=False):
            pending.budget.charge(result)
        await self._finish(decision, keys, cached, leases)
        return decision.results

    async def _attempt(
        self, group: _Group, transaction: Transaction, cached: Mapping[str, Version], *, may_defer: bool
    ) -> Decision:
        """Call the store once. With `may_defer`, no request runs if the snapshot lacks an accepted write."""
        clock, loop_time = self._clock.fork(), asyncio.get_running_loop().time
        validator = EntryValidator(self._validator.limits)
        decision: Decision | None = None

        def decide(snapshot: Snapshot) -> Commit:
            nonlocal decision
            horizon = self._read_path.purge_horizon()
            decision = Decision(
                snapshot, cached, clock=clock, horizon=horizon, validator=validator, max_bytes=self._max_bytes
            )
            if not (may_defer and decision.unstored_versions(group)):
                decision.run(group, loop_time())
            return Commit(list(decision.writes.values()), decision.saved_results)

        try:
            refusal = await self._transact((transaction, decide))
        except UnavailableError as error:
            if not transaction.read_only:
                self._direct_writer.record_failure(error)
            raise
        finally:
            self._clock.absorb(clock)
        if refusal is not None:
            raise refusal
        if decision is None:
            raise BackendError("the store did not run the transaction")
        return decision

    async def _call_store(self, arguments: tuple[Transaction, Callable[[Snapshot], Commit]]) -> RequestError | None:
        """Return the store's refusal, if any. If it were raised, the tier would take it for a bug."""
        store: Transactions = require(self._store, Capability.TRANSACTIONS)
        try:
            await store.transact(*arguments)
        except (ResponseTooLargeError, RejectedError) as error:
            return error
        return None

    async def _finish(
        self, decision: Decision, keys: Sequence[str], cached: Mapping[str, Version], leases: Mapping[str, str]
    ) -> None:
        """Refresh all keys. For unwritten keys, this drops the leases and repairs what a lost response has left stale."""
        writes = [replace(write, token=leases.get(key, "")) for key, write in decision.writes.items()]
        results = [
            ApplyResult(ApplyStatus.APPLIED, write.entry.version, write.entry.value is not None) for write in writes
        ]
        unwritten = {key: decision.version(key) for key in keys if key not in decision.writes}
        self._read_path.observe_versions(unwritten.values())
        outdated = {key: version for key, version in unwritten.items() if cached.get(key) != version}
        if writes or outdated:
            await self._direct_writer.refresh_and_report(writes, results, self._refreshes(outdated))

    def _refreshes(self, versions: Mapping[str, Version]) -> list[RefreshRequest]:
        return [RefreshRequest(key, version, None, self._ttl_policy.lease_ms) for key, version in versions.items()]


def is_read_only(pending: PendingTransaction) -> bool:
    """Return True if a request commits nothing, not even its result."""
    return not (pending.has_writes or pending.digest)


def is_refusal(error: KvcoreError) -> bool:
    """Return True if the store changed nothing, and may accept a part of the group."""
    return isinstance(error, RequestError) or (isinstance(error, DiskFullError) and error.outcome == "not-applied")


def _with_advice(pending: PendingTransaction, error: UnavailableError) -> UnavailableError:
    """Return the error of a request, with advice if it may have been committed."""
    if not pending.has_writes or error.outcome == "not-applied":
        return error.with_outcome("not-applied")
    if pending.digest:
        return error.with_message(f"{error}; sending it again with the same Idempotency-Key is safe")
    return error.with_message(f"{error}; without an Idempotency-Key, sending it again may apply it twice")
