"""Applying mutations to the store, and counting and logging the results. Nodes and workers share this."""

import logging
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace

from kvcore.backends.store import Store
from kvcore.errors import BackendError, KvcoreError, RejectedByStoreError, UnavailableError
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Mutation, Version
from kvcore.node.changes.feed import Feed
from kvcore.node.logs import log_fields
from kvcore.node.metrics.families import WriteMetrics
from kvcore.node.tiers.bisection import PROBE, BulkCall, FailedCall, Resend, bisect, probe
from kvcore.node.tiers.tier import Tier

logger = logging.getLogger(__name__)

KEY_UNAVAILABLE: Final = ApplyResult(ApplyStatus.UNKNOWN, ZERO)
"""The result of a mutation that got no reply although the store works for other keys. It must be sent again."""
_get_key: Final = attrgetter("key")


class StoreApplier:
    """Calls `Store.apply`. A mutation that the store refuses, or that triggers a bug, gets the status REJECTED.

    A store may be unavailable for a single key, as CockroachDB is if a range has lost its majority. With
    `skip_unavailable_keys`, the other mutations are applied, and the result of such a mutation is `KEY_UNAVAILABLE`.
    """

    def __init__(self, store: Tier[Store], *, deadline_s: float = 0, skip_unavailable_keys: bool = False) -> None:
        self._skip_unavailable_keys = skip_unavailable_keys
        self._store_apply = store.guarded(
            "apply", store.backend.apply, results_for="all", deadline_s=deadline_s, refusals=(RejectedByStoreError,)
        )

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        """Return the result of each mutation.

        Raises:
            UnavailableError: with the outcome "unknown" if any mutation may have been applied.
        """
        has_repeated_key = len(set(map(_get_key, mutations))) < len(mutations)
        if has_repeated_key or not mutations:
            return await apply_in_rounds(self.apply, mutations)

        try:
            return await self._store_apply(mutations)
        except KvcoreError as error:
            if not (_may_blame_a_mutation(error) or self._skip_unavailable_keys):
                raise
            return await self._apply_in_parts(FailedCall(mutations, error))

    async def _apply_in_parts(self, failure: FailedCall[Mutation]) -> list[ApplyResult]:
        """Apply the mutations of a failed call, which may have stored some of them."""
        try:
            results = await bisect(self._store_apply, failure, self._recover)
        except UnavailableError as error:
            raise error.after(may_have_applied=True) from error.__cause__
        return list(map(result_of_repeat, results))

    async def _recover(self, failure: FailedCall[Mutation]) -> Sequence[ApplyResult] | Resend:
        if not _may_blame_a_mutation(failure.error):
            await self._raise_unless_other_keys_work(failure.error)
        if len(failure.items) > 1:
            return Resend.IN_HALVES

        # Blame the mutation only if it fails right after the store has worked.
        await probe(self._store_apply, PROBE)
        try:
            return await self._store_apply(failure.items)
        except KvcoreError as error:
            if _may_blame_a_mutation(error):
                return [ApplyResult(ApplyStatus.REJECTED, reason=str(error))]
            await self._raise_unless_other_keys_work(error)
            return [KEY_UNAVAILABLE]

    async def _raise_unless_other_keys_work(self, error: KvcoreError) -> None:
        if not self._skip_unavailable_keys:
            raise error
        await probe(self._store_apply, PROBE)


def _may_blame_a_mutation(error: KvcoreError) -> bool:
    return isinstance(error, (BackendError, RejectedByStoreError))


def result_of_repeat(result: ApplyResult) -> ApplyResult:
    """Return the result of a mutation that was sent before. It may have been applied then, and overwritten since.

    So it must not count as superseded: its writer would send it a third time, with a higher version.
    """
    return replace(result, status=ApplyStatus.UNKNOWN) if result.status is ApplyStatus.SUPERSEDED else result


async def apply_in_rounds(apply: BulkCall[Mutation, ApplyResult], mutations: Sequence[Mutation]) -> list[ApplyResult]:
    """Apply mutations that may share keys, and return one result for each. A store takes each key once in a call.

    If a key has several mutations in a row, only the newest is sent, because it would overwrite the others at once.
    A restored mutation is always sent by itself and in its place, because its version alone does not decide whether
    the store applies it (see `Mutation.restored`).

    Raises:
        UnavailableError: with the outcome "unknown" if any mutation may have been applied.
    """
    # The key is part of the index, because restored entries of different keys can have the same version.
    results_by_version: dict[tuple[str, Version], ApplyResult] = {}
    remaining: Sequence[Mutation] = mutations
    while remaining:
        # A run is a series of mutations of one key. Each call sends the newest mutation of each key's first run.
        runs, remaining = _split_first_runs(remaining)
        sent = [max(run, key=attrgetter("version")) for run in runs]
        try:
            results = await apply(sent)
        except UnavailableError as error:
            raise error.after(may_have_applied=bool(results_by_version)) from error.__cause__

        retries: list[Mutation] = []
        for run, newest, result in zip(runs, sent, results, strict=True):
            results_by_version[newest.key, newest.version] = result
            older = [mutation for mutation in run if mutation.version != newest.version]

            # Only a write that was stored can supersede the older ones. If version 6 is rejected, version 5 must still
            # be applied. If the store is unavailable for the key, version 5 must be tried again, as version 6 is.
            if result.status is ApplyStatus.REJECTED:
                retries += older
                continue

            if result.version >= newest.version:
                result = replace(result, status=ApplyStatus.SUPERSEDED)
            results_by_version |= {(mutation.key, mutation.version): result for mutation in older}

        remaining = [*retries, *remaining]

    return [results_by_version[mutation.key, mutation.version] for mutation in mutations]


def _split_first_runs(mutations: Iterable[Mutation]) -> tuple[list[list[Mutation]], list[Mutation]]:
    """Return the first run of each key, and the mutations that must wait for a later call.

    A run is either one restored mutation, or all mutations of a key up to its next restored one.
    """
    runs: dict[str, list[Mutation]] = {}
    remaining: list[Mutation] = []
    ended_keys: set[str] = set()

    for mutation in mutations:
        run = runs.get(mutation.key)
        if run is None:
            runs[mutation.key] = [mutation]
        elif mutation.key not in ended_keys and not (mutation.restored or run[-1].restored):
            run.append(mutation)
        else:
            # All later mutations of this key must wait too, so that none overtakes this mutation.
            ended_keys.add(mutation.key)
            remaining.append(mutation)

    return list(runs.values()), remaining


class WriteObserver:
    """Counts what a store did with mutations, and wakes the change feed. `log_mutations` is `log.requests`."""

    def __init__(self, metrics: WriteMetrics, feed: Feed | None, *, log_mutations: bool) -> None:
        self._counters = metrics.by_status
        self._feed = feed
        self._log_mutations = log_mutations

    def add(self, mutations: Sequence[Mutation], results: Sequence[ApplyResult]) -> None:
        """Count and log mutations, given their results."""
        for mutation, result in zip(mutations, results, strict=True):
            if mutation.entry.version != ZERO:  # not a probe
                self._counters[result.status].value += 1
            if self._log_mutations:
                status = result.status.value
                logger.info("a mutation was %s", status, extra=mutation_log_fields(mutation, apply_status=status))

        if self._feed is not None:
            self._feed.wake()


def mutation_log_fields(mutation: Mutation, **fields: str | float) -> dict[str, Any]:
    """Return `extra` for a log line about one mutation: its key, version and trace, and other fields."""
    return log_fields(key=mutation.key, traceparent=mutation.traceparent, version=mutation.version, **fields)
