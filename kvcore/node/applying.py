"""The last steps of every write: apply it to the store, then tell the cache what the store has."""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

import msgspec

from kvcore.backends import Refresh
from kvcore.config.settings import CacheSettings
from kvcore.errors import UnavailableError
from kvcore.logs import about
from kvcore.model import ZERO, Entry, Mutation, Outcome, Verdict, Version, successor
from kvcore.node.metrics import WriteMetrics
from kvcore.tracing import Origin, joined

__all__ = (
    "Apply",
    "Lifetimes",
    "WriteReport",
    "about_mutation",
    "answer_to",
    "apply_all",
    "origin_of",
    "refreshes",
)

logger = logging.getLogger(__name__)

Apply = Callable[[Sequence[Mutation]], Awaitable[Sequence[Outcome]]]


class Lifetimes:
    """Lifetimes of slots in the cache, in milliseconds, with jitter."""

    def __init__(self, settings: CacheSettings, *, draw: Callable[[], float] = random.random) -> None:
        self._settings = settings
        self._draw = draw
        self.lease_ms = int(1000 * settings.lease_ttl_s) or 1

    def entry_ms(self, entry: Entry | None) -> int:
        """Return the lifetime of an entry from the store. Keys that were never written get a short one."""
        unknown = entry is not None and entry.version == ZERO
        return self._jittered(self._settings.missing_ttl_s if unknown else self._settings.ttl_s)

    def pending_ms(self) -> int:
        """Return the lifetime of an accepted entry that the store may not have yet."""
        return self._jittered(self._settings.pending_ttl_s)

    def _jittered(self, seconds: float) -> int:
        return int(1000 * seconds * (1.0 + self._settings.ttl_jitter * self._draw())) or 1


async def apply_all(apply: Apply, mutations: Sequence[Mutation]) -> list[Outcome]:
    """Apply mutations that may share keys. Each call to `apply` has each key once.

    Of consecutive plain mutations of a key, only the newest is sent. Other mutations keep their place in the order.
    Returns one outcome for each mutation.

    Raises:
        UnavailableError: with outcome "unknown" if any mutation was applied.
    """
    if mutations and len({mutation.key for mutation in mutations}) == len(mutations):
        return list(await apply(mutations))
    # Restored entries of several keys may share a version.
    decided: dict[tuple[str, Version], Outcome] = {}
    rest: Sequence[Mutation] = mutations
    while rest:
        wave, rest = _first_wave(rest)
        newest = [max(run, key=_version) for run in wave]
        try:
            outcomes = await apply(newest)
        except UnavailableError as error:
            raise error.after(may_have_applied=bool(decided)) from error.__cause__
        again: list[Mutation] = []
        for run, sent, outcome in zip(wave, newest, outcomes, strict=True):
            decided[sent.key, sent.version] = outcome
            others = [mutation for mutation in run if mutation.version != sent.version]
            if outcome.verdict is Verdict.REJECTED:
                again += others  # the store does not have the newer one, so these count again
            else:
                beaten = Outcome(Verdict.SUPERSEDED, outcome.version, outcome.exists, outcome.reason)
                decided |= {(mutation.key, mutation.version): beaten for mutation in others}
        rest = [*again, *rest]
    return [decided[mutation.key, mutation.version] for mutation in mutations]


def _first_wave(mutations: Iterable[Mutation]) -> tuple[list[list[Mutation]], list[Mutation]]:
    """Return the first run of each key, plain mutations or a single other one, and the rest."""
    runs: dict[str, list[Mutation]] = {}
    rest: list[Mutation] = []
    later: set[str] = set()
    for mutation in mutations:
        run = runs.get(mutation.key)
        if run is None:
            runs[mutation.key] = [mutation]
        elif mutation.key not in later and mutation.is_plain and run[-1].is_plain:
            run.append(mutation)
        else:
            later.add(mutation.key)
            rest.append(mutation)
    return list(runs.values()), rest


def _version(mutation: Mutation) -> Version:
    return mutation.version


def answer_to(mutation: Mutation, outcome: Outcome, *, repeated: bool) -> Outcome:
    """Return the outcome for the writer. A `repeated` mutation may have been applied the first time, and overwritten since.

    Then it must not count as failed, or be sent again with a higher version. A store remembers the answer to a `request_id`.
    """
    if repeated and not mutation.request_id and outcome.verdict in (Verdict.CONFLICT, Verdict.SUPERSEDED):
        return msgspec.structs.replace(outcome, verdict=Verdict.UNKNOWN)
    return outcome


def refreshes(mutations: Sequence[Mutation], outcomes: Sequence[Outcome], lifetimes: Lifetimes) -> list[Refresh]:
    """Return what to tell the cache after an apply: for each key the highest version that the store is known to have.

    The cache may have a rejected mutation, since it was accepted. A refresh with a version just above drops it, and keeps
    newer ones.
    """
    found: dict[str, Refresh] = {}
    for mutation, outcome in zip(mutations, outcomes, strict=True):
        stored, entry = outcome.version, None
        if outcome.verdict is Verdict.REJECTED:
            stored = max(stored, successor(mutation.version, ZERO))
        elif stored == mutation.entry.version and not mutation.restored:
            # The store may have had the version of a restored entry before, with another value.
            entry = mutation.entry
        known = found.get(mutation.key)
        if known is None or known.version < stored or (known.version == stored and known.entry is None):
            found[mutation.key] = Refresh(mutation.key, stored, entry, lifetimes.entry_ms(entry), mutation.token)
    return list(found.values())


class WriteReport:
    """Counts and logs what a store did with mutations, and passes the applied ones to plugins.

    Args:
        metrics: The counters.
        applied: Is called with the mutations that the store has applied.
        logs_mutations: Log a line for each mutation (`log.requests`).
    """

    def __init__(
        self, metrics: WriteMetrics, applied: Callable[[Sequence[Mutation]], None], *, logs_mutations: bool
    ) -> None:
        self._metrics = metrics
        self._applied = applied
        self._logs_mutations = logs_mutations

    def add(self, mutations: Sequence[Mutation], outcomes: Sequence[Outcome]) -> None:
        """Report mutations with their outcomes."""
        pairs = list(zip(mutations, outcomes, strict=True))
        self._metrics.count([outcome for one, outcome in pairs if not one.is_probe])
        if self._logs_mutations:
            for mutation, outcome in pairs:
                verdict = outcome.verdict.value
                logger.info("a mutation was %s", verdict, extra=about_mutation(mutation, verdict=verdict))
        # Another version means that the request was answered before.
        self._applied(
            [
                one
                for one, outcome in pairs
                if outcome.verdict is Verdict.APPLIED and outcome.version == one.entry.version
            ]
        )


def origin_of(mutations: Iterable[Mutation]) -> Origin:
    """Return the traces that mutations belong to."""
    return joined(Origin("", (mutation.traceparent,)) for mutation in mutations if mutation.traceparent)


def about_mutation(mutation: Mutation, **others: str | float) -> dict[str, Any]:
    """Return `extra` for a log line about one mutation: its key, version and trace, and other members."""
    return about(key=mutation.key, traceparent=mutation.traceparent, version=mutation.version, **others)
