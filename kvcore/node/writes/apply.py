"""The last steps of every write: apply it to the store, then tell the cache what the store has."""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

import msgspec

from kvcore.backends import RefreshRequest
from kvcore.config.settings import CacheSettings
from kvcore.errors import UnavailableError
from kvcore.logs import log_fields
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Entry, Mutation, Version, successor
from kvcore.node.metrics.families import WriteMetrics
from kvcore.tracing import RequestContext, merge_contexts

__all__ = (
    "ApplyFunction",
    "TtlPolicy",
    "WriteReporter",
    "apply_all",
    "build_refreshes",
    "build_trace_context",
    "mutation_log_fields",
    "result_for_writer",
)

logger = logging.getLogger(__name__)

ApplyFunction = Callable[[Sequence[Mutation]], Awaitable[Sequence[ApplyResult]]]


class TtlPolicy:
    """TTLs of slots in the cache, in milliseconds, with jitter."""

    def __init__(self, settings: CacheSettings, *, rng: Callable[[], float] = random.random) -> None:
        self._settings = settings
        self._random = rng
        self.lease_ms = int(1000 * settings.lease_ttl_s) or 1

    def entry_ms(self, entry: Entry | None) -> int:
        """Return the TTL of an entry from the store. Keys that were never written get a short one."""
        is_missing = entry is not None and entry.version == ZERO
        return self._add_jitter(self._settings.missing_ttl_s if is_missing else self._settings.ttl_s)

    def pending_ms(self) -> int:
        """Return the TTL of an accepted entry that the store may not have yet."""
        return self._add_jitter(self._settings.pending_ttl_s)

    def _add_jitter(self, seconds: float) -> int:
        return int(1000 * seconds * (1.0 + self._settings.ttl_jitter * self._random())) or 1


async def apply_all(apply: ApplyFunction, mutations: Sequence[Mutation]) -> list[ApplyResult]:
    """Apply mutations that may share keys. Each call to `apply` has each key once.

    Of consecutive plain mutations of a key, only the newest is sent. Other mutations keep their place in the order.
    Returns one result for each mutation.

    Raises:
        UnavailableError: with outcome "unknown" if any mutation was applied.
    """
    if mutations and len({mutation.key for mutation in mutations}) == len(mutations):
        return list(await apply(mutations))
    # Restored entries of several keys may share a version.
    results_by_version: dict[tuple[str, Version], ApplyResult] = {}
    remaining: Sequence[Mutation] = mutations
    while remaining:
        batch, remaining = _split_first_batch(remaining)
        newest = [max(run, key=_get_version) for run in batch]
        try:
            results = await apply(newest)
        except UnavailableError as error:
            raise error.after(may_have_applied=bool(results_by_version)) from error.__cause__
        retries: list[Mutation] = []
        for run, winner, result in zip(batch, newest, results, strict=True):
            results_by_version[winner.key, winner.version] = result
            others = [mutation for mutation in run if mutation.version != winner.version]
            if result.status is ApplyStatus.REJECTED:
                retries += others  # the store does not have the newer one, so these count again
            else:
                superseded = ApplyResult(ApplyStatus.SUPERSEDED, result.version, result.exists, result.reason)
                results_by_version |= {(mutation.key, mutation.version): superseded for mutation in others}
        remaining = [*retries, *remaining]
    return [results_by_version[mutation.key, mutation.version] for mutation in mutations]


def _split_first_batch(mutations: Iterable[Mutation]) -> tuple[list[list[Mutation]], list[Mutation]]:
    """Return the first run of each key, and the other mutations. A run is consecutive plain mutations, or one that is not plain."""
    runs: dict[str, list[Mutation]] = {}
    remaining: list[Mutation] = []
    deferred_keys: set[str] = set()
    for mutation in mutations:
        run = runs.get(mutation.key)
        if run is None:
            runs[mutation.key] = [mutation]
        elif mutation.key not in deferred_keys and mutation.is_plain and run[-1].is_plain:
            run.append(mutation)
        else:
            deferred_keys.add(mutation.key)
            remaining.append(mutation)
    return list(runs.values()), remaining


def _get_version(mutation: Mutation) -> Version:
    return mutation.version


def result_for_writer(mutation: Mutation, result: ApplyResult, *, repeated: bool) -> ApplyResult:
    """Return the result for the writer. A `repeated` mutation may have been applied the first time, and overwritten since.

    Then it must not count as failed, or be sent again with a higher version. A store remembers the result for each `idempotency_digest`.
    """
    if repeated and not mutation.idempotency_digest and result.status in (ApplyStatus.CONFLICT, ApplyStatus.SUPERSEDED):
        return msgspec.structs.replace(result, status=ApplyStatus.UNKNOWN)
    return result


def build_refreshes(
    mutations: Sequence[Mutation], results: Sequence[ApplyResult], ttl_policy: TtlPolicy
) -> list[RefreshRequest]:
    """Return what to tell the cache after an apply: for each key the highest version that the store is known to have.

    The cache may have a rejected mutation, since it was accepted. A refresh with a version just above drops it, and keeps
    newer ones.
    """
    by_key: dict[str, RefreshRequest] = {}
    for mutation, result in zip(mutations, results, strict=True):
        stored_version, entry = result.version, None
        if result.status is ApplyStatus.REJECTED:
            stored_version = max(stored_version, successor(mutation.version, ZERO))
        elif stored_version == mutation.entry.version and not mutation.restored:
            # The store may have had the version of a restored entry before, with another value.
            entry = mutation.entry
        existing = by_key.get(mutation.key)
        if (
            existing is None
            or existing.version < stored_version
            or (existing.version == stored_version and existing.entry is None)
        ):
            by_key[mutation.key] = RefreshRequest(
                mutation.key, stored_version, entry, ttl_policy.entry_ms(entry), mutation.token
            )
    return list(by_key.values())


class WriteReporter:
    """Counts and logs what a store did with mutations, and passes the applied ones to plugins.

    Args:
        metrics: The counters.
        on_applied: Called with the mutations that the store has applied.
        log_mutations: Log a line for each mutation (`log.requests`).
    """

    def __init__(
        self, metrics: WriteMetrics, on_applied: Callable[[Sequence[Mutation]], None], *, log_mutations: bool
    ) -> None:
        self._metrics = metrics
        self._on_applied = on_applied
        self._log_mutations = log_mutations

    def add(self, mutations: Sequence[Mutation], results: Sequence[ApplyResult]) -> None:
        """Report mutations with their results."""
        pairs = list(zip(mutations, results, strict=True))
        self._metrics.count([result for mutation, result in pairs if not mutation.is_probe])
        if self._log_mutations:
            for mutation, result in pairs:
                status = result.status.value
                logger.info("a mutation was %s", status, extra=mutation_log_fields(mutation, apply_status=status))
        # Another version means that the request is a retry of one that was applied before.
        self._on_applied(
            [
                mutation
                for mutation, result in pairs
                if result.status is ApplyStatus.APPLIED and result.version == mutation.entry.version
            ]
        )


def build_trace_context(mutations: Iterable[Mutation]) -> RequestContext:
    """Return the traces that mutations belong to."""
    return merge_contexts(RequestContext("", (mutation.traceparent,)) for mutation in mutations if mutation.traceparent)


def mutation_log_fields(mutation: Mutation, **fields: str | float) -> dict[str, Any]:
    """Return `extra` for a log line about one mutation: its key, version and trace, and other fields."""
    return log_fields(key=mutation.key, traceparent=mutation.traceparent, version=mutation.version, **fields)
