"""Applying mutations to the store, and counting and logging the results. Nodes and workers share this."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

from kvcore.backends.tracer import RequestContext, merge_contexts
from kvcore.errors import UnavailableError
from kvcore.model import ApplyResult, ApplyStatus, Mutation, Version
from kvcore.node.logs import log_fields
from kvcore.node.metrics.families import WriteMetrics

__all__ = (
    "ApplyFunction",
    "WriteObserver",
    "apply_all",
    "build_trace_context",
    "mutation_log_fields",
)

logger = logging.getLogger(__name__)

ApplyFunction = Callable[[Sequence[Mutation]], Awaitable[Sequence[ApplyResult]]]


async def apply_all(apply: ApplyFunction, mutations: Sequence[Mutation]) -> list[ApplyResult]:
    """Apply mutations that may share keys. Each call to `apply` has each key once.

    Of consecutive mutations of a key, only the newest is sent. Restored ones keep their place in the order.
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
                superseded = ApplyResult(ApplyStatus.SUPERSEDED, result.version, result.reason)
                results_by_version |= {(mutation.key, mutation.version): superseded for mutation in others}
        remaining = [*retries, *remaining]
    return [results_by_version[mutation.key, mutation.version] for mutation in mutations]


def _split_first_batch(mutations: Iterable[Mutation]) -> tuple[list[list[Mutation]], list[Mutation]]:
    """Return the first run of each key, and the other mutations. A restored mutation is a run of its own."""
    runs: dict[str, list[Mutation]] = {}
    remaining: list[Mutation] = []
    deferred_keys: set[str] = set()
    for mutation in mutations:
        run = runs.get(mutation.key)
        if run is None:
            runs[mutation.key] = [mutation]
        elif mutation.key not in deferred_keys and not (mutation.restored or run[-1].restored):
            run.append(mutation)
        else:
            deferred_keys.add(mutation.key)
            remaining.append(mutation)
    return list(runs.values()), remaining


def _get_version(mutation: Mutation) -> Version:
    return mutation.version


class WriteObserver:
    """Counts and logs what a store did with mutations.

    Args:
        metrics: The counters.
        on_write: Called after each write to the store, to wake the change feed.
        log_mutations: Log a line for each mutation (`log.requests`).
    """

    def __init__(self, metrics: WriteMetrics, on_write: Callable[[], None], *, log_mutations: bool) -> None:
        self._metrics = metrics
        self._on_write = on_write
        self._log_mutations = log_mutations

    def add(self, mutations: Sequence[Mutation], results: Sequence[ApplyResult]) -> None:
        """Count and log mutations, given their results."""
        pairs = list(zip(mutations, results, strict=True))
        self._metrics.count([result for mutation, result in pairs if not mutation.is_probe])
        if self._log_mutations:
            for mutation, result in pairs:
                status = result.status.value
                logger.info("a mutation was %s", status, extra=mutation_log_fields(mutation, apply_status=status))
        self._on_write()


def build_trace_context(mutations: Iterable[Mutation]) -> RequestContext:
    """Return the traces that mutations belong to."""
    return merge_contexts(RequestContext("", (mutation.traceparent,)) for mutation in mutations if mutation.traceparent)


def mutation_log_fields(mutation: Mutation, **fields: str | float) -> dict[str, Any]:
    """Return `extra` for a log line about one mutation: its key, version and trace, and other fields."""
    return log_fields(key=mutation.key, traceparent=mutation.traceparent, version=mutation.version, **fields)
