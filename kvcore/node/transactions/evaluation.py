"""Runs a group of transactions on a snapshot, one after the other, and collects what to commit.

A store may run an evaluation in another thread, while it holds locks, and again after a conflict. So an evaluation does
no I/O and changes nothing that the node shares, except that it notes which clients have disconnected.
"""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Callable, Container, Coroutine, Generator, Mapping, Sequence
from operator import attrgetter
from typing import Final

from msgspec import UNSET

from kvcore.backends.hook_arguments import ProposedWrite
from kvcore.backends.operations import Check, Draft, Get, Patch, Write
from kvcore.backends.transactions import Transaction
from kvcore.backends.wrapper import find_unreadable, find_unreadable_result, is_damaged
from kvcore.errors import (
    ClockSkewError,
    ConditionFailedError,
    FailedCondition,
    KeyNotFoundError,
    RequestError,
    ResponseTooLargeError,
    UnavailableError,
    UnreadableValueError,
    WrongTypeError,
    without_frames,
)
from kvcore.model import (
    JSON,
    ZERO,
    Entry,
    Limits,
    Mutation,
    Version,
    is_repeated_delete,
    repeated_delete,
    successor,
    version_base,
)
from kvcore.node.commits.builder import CommitBuilder
from kvcore.node.commits.history_rows import list_name
from kvcore.node.memory import MemoryClaim, NoMemoryError, response_bytes
from kvcore.node.requester import abandoned_error, poll_requesters
from kvcore.node.tiers.deadlines import describe_request_deadline
from kvcore.node.transactions.draft import ComputeTypeError, TransactionDraft
from kvcore.node.transactions.json_values import JsonWork, increment_counter, max_parsed_bytes
from kvcore.node.transactions.operations import (
    TransactionOperation,
    TransactionResult,
    conditions_error,
    describe_failure,
)
from kvcore.node.transactions.pending import UNCOUNTED_BYTES, PendingTransaction, value_size
from kvcore.node.transactions.saved_results import decode_result, encode_result
from kvcore.node.writes.checks import WriteChecks
from kvcore.node.writes.requests import check_write
from kvcore.wire.validation.entries import EntryValidator

logger = logging.getLogger(__name__)

_TOO_LATE: Final = f"the store did not begin the transaction within {describe_request_deadline('store')}"
_MAX_COMPUTE_S: Final = 0.025
"""A group ends when the functions of plugins have taken this long, because they hold locks or even the event loop."""

_NEVER_WRITTEN: Final = Entry(ZERO)
_get_requester: Final = attrgetter("requester")


def _patch_entry(patch: Patch, current: Entry | None, version: Version, now_ms: int, json: JsonWork) -> Entry:
    """Return the entry after a patch. `current` is None if the key does not exist.

    Raises:
        RequestError: `KeyNotFoundError`, `WrongTypeError`, `CounterOverflowError` or `TooMuchWorkError`.
        ConditionFailedError: the result of an increment is outside its bounds.
        UnreadableValueError: a store wrapper has not decoded the value.
    """
    expires_at_ms = None if patch.ttl_s is UNSET or patch.ttl_s is None else now_ms + 1000 * patch.ttl_s

    sets_only_ttl = patch.increment is None and patch.merge is None
    if sets_only_ttl:
        if current is None:
            raise KeyNotFoundError("Key not found")
        return Entry(version, _readable(patch.key, current).value, current.media_type, expires_at_ms)

    value = b"0" if patch.merge is None else b"{}"  # for a missing key
    if current is not None:
        if current.media_type != JSON:
            _readable(patch.key, current)  # an undecoded value has another media type too, but its own error
            raise WrongTypeError(f"the value has the media type {current.media_type}, and this update needs {JSON}")
        value = current.value or b""
        expires_at_ms = current.expires_at_ms  # an increment or a merge sets the TTL only if it creates the key

    if patch.merge is None:
        value = increment_counter(value, patch.increment or 0, patch.minimum, patch.maximum)
    else:
        value = json.merge(value, patch.merge)
    return Entry(version, value, JSON, expires_at_ms)


def operation_error(error: RequestError, index: int, *, is_batch: bool) -> RequestError:
    """Return an operation's error as the error of its request. In a batch, add the operation's index."""
    return error.with_message(f"operation {index}: {error}") if is_batch else error


def response_too_large_error(max_bytes: int) -> ResponseTooLargeError:
    """Return the error of a transaction that reads too much."""
    return ResponseTooLargeError(
        f"a transaction may read and update {max_bytes} bytes of values: use fewer operations, or raise limits.page_bytes"
    )


class Evaluation:
    """Decides what a group of transactions commits.

    Args:
        group: The requests.
        transaction: What the store reads for them. Its `max_bytes` also limits the values that one request reads and
            updates, and the group ends when its requests have reached that size together.
        cached: The versions that the cache had before the store read the snapshot.
        leased_keys: The keys whose leases the group may have.
        now_ms: The time before the store was called. Expiry is compared with this time, so that a key does not expire
            merely because the store was slow.
    """

    _json: JsonWork  # set for each request that needs values

    def __init__(
        self,
        group: Sequence[PendingTransaction],
        transaction: Transaction,
        cached: Mapping[str, Version],
        leased_keys: Container[str],
        *,
        now_ms: int,
        limits: Limits,
        checks: WriteChecks | None,
    ) -> None:
        self._group = group
        self._keys = transaction.keys
        self._max_bytes = transaction.max_bytes
        self._cached = cached
        self._leased_keys = leased_keys
        self._now_ms = now_ms
        self._validator = EntryValidator(limits)  # the node's validator is not safe to use from another thread
        self._max_parsed_bytes = max_parsed_bytes(limits.max_value_bytes)
        self._checks = checks
        self._loop = asyncio.get_running_loop()

    def _begin(self, builder: CommitBuilder) -> None:
        """Start from the snapshot of a builder, and forget any earlier run."""
        self._builder = builder
        self._clock = builder.clock
        self._snapshot = snapshot = builder.snapshot
        self._current = dict(snapshot.entries)
        self._last_writes: dict[str, Mutation] = {}
        self._returned_bytes: dict[MemoryClaim, int] = {}
        self._all_returned_bytes = 0
        self._compute_s = 0.0

        # Suppose that a renewal begins at second 9, its key expires at 10, and a deletion by prefix runs at 11. The
        # deletion does not list the expired key, so it writes no tombstone. If the renewal reaches the store at 12, it
        # still sees a live key, because `now_ms` is 9. So an expired key below a prefix fence counts as deleted.
        # The test uses `builder.now_ms`, the time when the store has locked the keys: 12 in this example.
        for key, fence in snapshot.prefix_fences.items():
            entry = self._current.get(key)
            if entry and entry.version < fence and not entry.is_live(builder.now_ms):
                self._current[key] = Entry(entry.version)  # a tombstone

    def run(self, builder: CommitBuilder) -> list[TransactionResult]:
        """Run the requests in order on the snapshot of `builder`, fill the builder, and return the results.

        The group ends when it reaches its limit of values, of parsed JSON or of time. The other requests get no result.
        """
        self._begin(builder)
        loop_time = self._loop.time()
        results: list[TransactionResult] = []
        group_bytes = parsed_bytes = 0

        # Versions get `builder.now_ms`, which is from before this check: see `kvcore.node.requester`.
        poll_requesters(set(map(_get_requester, self._group)))
        for pending in self._group:
            self._request_bytes = 0  # of the values that the request has read and updated
            pending.may_have_run = True
            if loop_time >= pending.deadline_at:
                results.append(UnavailableError(_TOO_LATE, outcome="not-applied"))
            elif pending.requester.is_gone and pending.write_keys:
                results.append(abandoned_error())
            elif pending.value_keys:
                # Only a request that needs values can parse JSON. Each gets its own allowance for that.
                self._json = JsonWork(self._max_parsed_bytes)
                results.append(self._replay_or_run(pending))
                parsed_bytes += self._json.parsed_bytes
            else:
                results.append(self._replay_or_run(pending))

            group_bytes += self._request_bytes
            is_full = group_bytes >= self._max_bytes or parsed_bytes >= self._max_parsed_bytes
            if is_full or self._compute_s >= _MAX_COMPUTE_S:
                break

        builder.writes += self._last_writes.values()
        if len(self._last_writes) < len(self._keys):
            builder.outdated = self._find_outdated()
        return results

    def _find_outdated(self) -> dict[str, Version]:
        """Return the stored versions of the keys that no request has written, but whose slots need a refresh.

        Either the group has the lease on such a slot, or its entry is stale, as after a commit whose reply was lost.
        """
        unwritten = [key for key in self._keys if key not in self._last_writes]
        stored = {key: self._current.get(key, _NEVER_WRITTEN).version for key in unwritten}
        self._clock.observe_all(stored.values())
        return {
            key: version
            for key, version in stored.items()
            if (key in self._cached or key in self._leased_keys) and self._cached.get(key, ZERO) < version
        }

    def _saved_result(self, digest: bytes) -> bytes | None:
        saved = self._builder.results.get(digest)
        return self._snapshot.results.get(digest) if saved is None else saved.data

    def _read_for_retry(self, key: str) -> Entry:
        """Return the entry of a key for a retry. Its size counts for the group, but never fails the retry."""
        entry = self._current.get(key, _NEVER_WRITTEN)
        self._request_bytes += value_size(entry)
        return entry

    def _replay_or_run(self, pending: PendingTransaction) -> TransactionResult:
        """Return the saved result of a request, or run it and save its result."""
        saved = self._saved_result(pending.digest) if pending.digest else None
        if saved:
            self._request_bytes = len(saved)
            first_result = find_unreadable_result(saved) or decode_result(
                saved, pending.request, pending.fingerprint, self._read_for_retry, is_batch=pending.is_batch
            )
            overload = self._count_response(pending, first_result)
            if overload:
                return overload.after(may_have_applied=True)  # the first attempt was committed
            return first_result

        try:
            result = pending.refusal or self._run_request(pending)
        except (ClockSkewError, UnreadableValueError) as error:
            return error  # do not save this result, because a retry on another node may succeed

        if pending.digest and not isinstance(result, NoMemoryError):  # a retry may find enough memory
            self._builder.results[pending.digest] = encode_result(result, pending.request, pending.fingerprint)
        return result

    def _count_response(self, pending: PendingTransaction, result: TransactionResult) -> NoMemoryError | None:
        """Return an error if the values of a result do not fit into the memory budget.

        This thread must not change the budget, so the values are only added up here, and charged after the commit.
        """
        claim = pending.budget.claim
        if claim is None or not isinstance(result, list):
            return None

        value_bytes = sum(map(value_size, result))
        if value_bytes <= UNCOUNTED_BYTES:
            return None

        size_bytes = response_bytes(value_bytes)
        # The budget does not know the earlier results of this group yet. Those of the same claim add to the size of
        # this request, and the rest counts as the memory of others. A group's claim stands for separate requests.
        own_bytes = 0 if claim.is_group else self._returned_bytes.get(claim, 0)
        if not claim.fits(own_bytes + size_bytes, uncounted_bytes=self._all_returned_bytes - own_bytes):
            return NoMemoryError()

        self._returned_bytes[claim] = own_bytes + size_bytes
        self._all_returned_bytes += size_bytes
        return None

    def _run_request(self, pending: PendingTransaction) -> TransactionResult:
        """Run the operations of a request. Keep its writes only if all operations succeed."""
        self._check_version_lists(pending)

        own_writes: dict[str, Entry] = {}
        results: list[Entry | None] = []
        failures: list[FailedCondition] = []
        message = ""
        for index, operation in enumerate(pending.operations):
            key = operation.key
            current = self._live_or_none(own_writes.get(key) or self._current.get(key))
            try:
                if self._condition_holds(operation, current):
                    results.append(self._run_operation(pending, operation, current, own_writes))
                else:
                    failures.append(self._build_failure(index, key))
            except ConditionFailedError as error:  # a bound
                if not failures:
                    message = describe_failure(index, str(error), is_batch=pending.is_batch)
                failures.append(self._build_failure(index, key))
            except RequestError as error:
                if not failures:  # report a failed condition instead, because it may exist to prevent this error
                    return operation_error(error, index, is_batch=pending.is_batch)

        if failures:
            return conditions_error(failures, is_batch=pending.is_batch, message=message)

        refusal = None if self._checks is None else self._check(self._checks, pending, own_writes)
        if refusal:
            return refusal

        overload = self._count_response(pending, results) if pending.value_keys else None
        compute = pending.request.compute
        failure = overload or (None if compute is None else self._compute(compute, pending, own_writes))
        if failure:
            return failure

        self._keep_writes(pending, own_writes)
        return results

    def _check_version_lists(self, pending: PendingTransaction) -> None:
        """Raise the error of a list or value that the history could not keep. It fails this request, not the group."""
        for key in pending.history_keys:
            for entry in (self._current.get(list_name(key)), self._live_or_none(self._current.get(key))):
                if entry is not None and not is_damaged(entry):
                    _readable(key, entry)

    def _build_failure(self, index: int, key: str) -> FailedCondition:
        """Report the version from before this request, because the request's own writes will be discarded."""
        stored = self._live_or_none(self._current.get(key))
        return FailedCondition(index, key, None if stored is None else stored.version)

    def _compute(
        self, compute: Callable[[Draft], object], pending: PendingTransaction, own_writes: dict[str, Entry]
    ) -> RequestError | None:
        """Let the function of a request add its writes to `own_writes`. Return the error that it raises, if any."""
        started_at = time.perf_counter()
        try:
            returned = compute(self._build_draft(pending, own_writes))
            if returned is not None and isinstance(returned, Coroutine | Generator | AsyncGenerator):
                if isinstance(returned, Coroutine):
                    returned.close()  # or Python would warn that it was never awaited
                raise ComputeTypeError("TransactionRequest.compute must not be async or a generator: it would not run")
        except RequestError as error:
            return without_frames(error)
        except ClockSkewError:
            raise
        except Exception:  # the other transactions of the group must not fail
            logger.exception("a plugin crashed in the compute function of a transaction")
            return RequestError("a plugin crashed while it computed this transaction: see the node's log")
        finally:
            self._compute_s += time.perf_counter() - started_at

        self._request_bytes += sum(map(value_size, own_writes.values()))  # large values end the group
        return None

    def _build_draft(self, pending: PendingTransaction, own_writes: dict[str, Entry]) -> Draft:
        """Return a draft that adds its writes to `own_writes`."""

        def build_entry(write: Write, was_read: bool) -> Entry:
            key = write.key
            check_write(write, self._validator, self._clock)

            if key in own_writes:
                version = own_writes[key].version
                if write.value is not None and is_repeated_delete(version):  # the key changes after all
                    version = version_base(version)
            else:
                version = self._new_version(key, was_read=was_read, is_delete=write.value is None)

            entry = write.build_entry(version, self._now_ms)
            if self._checks is not None:
                self._checks.check_all([ProposedWrite.from_entry(key, entry, pending.request.caller, self._now_ms)])
            return entry

        entries = {key: self._current.get(key) for key in pending.write_keys & pending.read_keys}
        purge_horizon = self._snapshot.purge_horizon
        return TransactionDraft(entries, pending.value_keys, own_writes, build_entry, self._now_ms, purge_horizon)

    def _check(
        self, checks: WriteChecks, pending: PendingTransaction, own_writes: Mapping[str, Entry]
    ) -> RequestError | None:
        """Return the error of a request if a plugin refuses the last entry that it gives a key.

        Puts and deletes could be checked before the store takes locks. They are checked here because a retry must get
        its saved result, even if a plugin would refuse the request now.
        """
        for key, entry in own_writes.items():
            proposed = ProposedWrite.from_entry(key, entry, pending.request.caller, self._now_ms)
            refusal = checks.find_refusal(proposed)
            if refusal:
                last_write_index = max(
                    index
                    for index, operation in enumerate(pending.operations)
                    if operation.key == key and isinstance(operation, Write | Patch)
                )
                return operation_error(refusal, last_write_index, is_batch=pending.is_batch)
        return None

    def _keep_writes(self, pending: PendingTransaction, own_writes: Mapping[str, Entry]) -> None:
        for key, entry in own_writes.items():
            self._current[key] = entry
            self._last_writes[key] = Mutation(key, entry, traceparent=pending.traceparent)

        for key in pending.history_keys:
            if key in own_writes:  # `compute` need not write all its keys
                self._builder.versions.append((self._last_writes[key], pending.request.caller))

    def _live_or_none(self, entry: Entry | None) -> Entry | None:
        return entry if entry is not None and entry.is_live(self._now_ms) else None

    def _condition_holds(self, operation: TransactionOperation, current: Entry | None) -> bool:
        if isinstance(operation, Get):
            return True
        if isinstance(operation, Check) and operation.value is not None:
            return current is not None and self._has_value(_readable(operation.key, current), operation.value)
        return operation.condition is None or operation.condition.holds(current)

    def _has_value(self, entry: Entry, value: bytes) -> bool:
        if entry.value == value:
            return True
        self._count_bytes(value_size(entry))
        return entry.media_type == JSON and self._json.is_same(entry.value or b"", value)

    def _run_operation(
        self,
        pending: PendingTransaction,
        operation: TransactionOperation,
        current: Entry | None,
        own_writes: dict[str, Entry],
    ) -> Entry | None:
        """Return the result of an operation whose condition holds. Add its write to `own_writes`."""
        if isinstance(operation, Get):
            if not operation.needs_value:
                return current and Entry(current.version, b"", expires_at_ms=current.expires_at_ms)
            self._count_bytes(value_size(current))
            return None if current is None else _readable(operation.key, current)
        if isinstance(operation, Check):
            return None if current is None else Entry(current.version)

        key = operation.key
        # All writes of a key within one request share one version.
        version = (
            own_writes[key].version if key in own_writes else self._new_version(key, was_read=key in pending.read_keys)
        )
        if isinstance(operation, Write):
            own_writes[key] = operation.build_entry(version, self._now_ms)
            return Entry(version)

        # The operation is a patch. The larger of its old and its new value counts towards the limit of the request.
        old_bytes = value_size(current)
        self._count_bytes(old_bytes)
        entry = _patch_entry(operation, current, version, self._now_ms, self._json)
        added_bytes = value_size(entry) - old_bytes
        if added_bytes > 0:
            self._validator.check_value(entry.value or b"")
            self._count_bytes(added_bytes)

        own_writes[key] = entry
        return entry

    def _new_version(self, key: str, *, was_read: bool, is_delete: bool = False) -> Version:
        """Return the version of a write. `was_read` is True if the request depends on the state of the key.

        Suppose that a request reads version 4 while a delete with version 5 is on its way. With version 6, its write
        would undo a delete that it has never seen. So after a read, the new version is the successor of version 4: it
        sorts directly after 4 and before 5, and the delete wins. A blind write simply gets a new timestamp. With
        `is_delete`, that of a missing key shows that nothing has changed: see `repeated_delete`.

        If the key does not exist, the new version must also be above the prefix fence and the purge horizon, because no
        write below them may create a key.
        """
        entry = self._current.get(key, _NEVER_WRITTEN)
        is_live = entry.is_live(self._now_ms)
        prefix_fence = self._snapshot.prefix_fences.get(key, ZERO)
        lower_bound = max(prefix_fence, ZERO if is_live else self._snapshot.purge_horizon)

        # Move the clock past everything that is known about the key, so that the new timestamp is higher.
        for version in (entry.version, lower_bound):
            if version != ZERO:
                self._clock.observe(version)
        cached = self._cached.get(key, entry.version)
        if cached != entry.version:
            self._clock.observe(cached)
        stamp = self._clock.stamp(self._builder.now_ms)

        if not was_read:
            changes_nothing = is_delete and not is_live and cached == entry.version
            return repeated_delete(entry.version, stamp) if changes_nothing else stamp
        replaced = entry.version if is_live else max(entry.version, lower_bound, self._clock.creation_floor())
        return successor(replaced, stamp)

    def _count_bytes(self, size_bytes: int) -> None:
        self._request_bytes += size_bytes
        if self._request_bytes > self._max_bytes:
            raise response_too_large_error(self._max_bytes)


def _readable(key: str, entry: Entry) -> Entry:
    """Return the entry, or raise the error that says why its value cannot be read."""
    if error := find_unreadable(key, entry):
        raise error
    return entry
