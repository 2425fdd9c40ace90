"""The protocol of `kvcore.backends.slots`, explored exhaustively, and proof that each of its rules is needed."""

from collections.abc import Sequence

import pytest

from kvcore.backends import slots
from kvcore.backends.cache import RefreshRequest
from kvcore.backends.slots import Lease, Slot
from kvcore.model import ApplyResult, ApplyStatus, Entry, Mutation, Version
from kvcore.node.cache.ttl_policy import TtlPolicy
from tests.consistency.interleavings.interleavings import (
    ACCEPTED,
    AMBIGUOUS,
    ATOMIC_INSTALL,
    DIRECT,
    EARLY_INSTALL,
    LATE_RESERVE,
    QUEUED,
    Rules,
    Scenario,
    explore,
)

REAL_RULES = Rules()
CRASH = Scenario((DIRECT, DIRECT), api_crashes=1, invalidators=1)
RESTART = Scenario((DIRECT,), api_crashes=1, invalidators=2, resets=1)
FAILED_READS = Scenario((), readers=2, evictions=1, failures=2)
FAILED_WRITE = Scenario((DIRECT,), readers=0, failures=1, invalidators=1)

SMALL = {
    "reads fail": FAILED_READS,
    "a direct write fails": FAILED_WRITE,
    "a request fails beside a queued write": Scenario((ACCEPTED,), workers=1, evictions=1, failures=2),
    "a request fails beside a direct write": Scenario((DIRECT, DIRECT), failures=1, invalidators=1),
    "a reserve comes late": Scenario((LATE_RESERVE, DIRECT), evictions=1),
    "queued writes": Scenario(evictions=1, worker_crashes=1),
    "queued writes, and a node that crashes": Scenario(workers=1, evictions=1, api_crashes=1),
    "queued, then direct": Scenario((QUEUED, DIRECT), evictions=2, worker_crashes=1),
    "direct, then queued": Scenario((DIRECT, QUEUED), evictions=2, worker_crashes=1),
    "direct only": Scenario((DIRECT, DIRECT), readers=2, evictions=2),
    "a missing confirm, then queued": Scenario((AMBIGUOUS, QUEUED), evictions=1),
    "queued, then a missing confirm": Scenario((QUEUED, AMBIGUOUS), evictions=1),
    "late refreshes": Scenario(evictions=1, deferred=1),
    "the newer write is rejected": Scenario((ATOMIC_INSTALL, ATOMIC_INSTALL), evictions=1, deferred=1, rejected=2),
    "the older write is rejected": Scenario((ATOMIC_INSTALL, ATOMIC_INSTALL), evictions=1, deferred=1, rejected=1),
    "a queued write is rejected beside a direct one": Scenario((ATOMIC_INSTALL, DIRECT), evictions=1, rejected=1),
    "a direct write is rejected": Scenario((ATOMIC_INSTALL, DIRECT), evictions=1, rejected=2),
    "a node crashes between commit and refresh": CRASH,
    "two invalidators, and a cache that restarts": RESTART,
    "a worker cannot reach the cache": Scenario((ACCEPTED, DIRECT), readers=0, evictions=1, deferred=1, invalidators=1),
    "a lease is evicted or taken over": Scenario((ACCEPTED, ACCEPTED), workers=1, evictions=1, reads_own_writes=True),
}
LARGE = {
    "requests fail beside both kinds of write": Scenario((ACCEPTED, DIRECT), workers=1, failures=2, invalidators=1),
    "two invalidators": Scenario((ACCEPTED, DIRECT), readers=0, api_crashes=1, deferred=1, invalidators=2),
    "reads beside an invalidator": Scenario((ACCEPTED, ACCEPTED), workers=1, invalidators=1, reads_own_writes=True),
    "two readers": Scenario(readers=2, evictions=2, api_crashes=1, worker_crashes=1),
    "three writers": Scenario((QUEUED,) * 3, evictions=1, api_crashes=1),
    "three workers": Scenario(workers=3, evictions=2, api_crashes=1, worker_crashes=2),
    "a missing confirm, and crashes": Scenario((AMBIGUOUS, QUEUED), evictions=2, api_crashes=1, worker_crashes=1),
    "a missing confirm last, and crashes": Scenario((QUEUED, AMBIGUOUS), evictions=2, api_crashes=1, worker_crashes=1),
    "late refreshes, and crashes": Scenario(evictions=2, api_crashes=1, worker_crashes=1, deferred=2),
}


def _check(scenario: Scenario) -> None:
    violation = explore(scenario, REAL_RULES)
    assert violation is None, f"{violation.message}:\n  " + "\n  ".join(violation.trace)


@pytest.mark.parametrize("name", SMALL)
def test_the_protocol_holds_in_every_interleaving(name: str) -> None:
    """No acknowledged write is lost, no stale entry stays in the cache, and readers see accepted writes only."""
    _check(SMALL[name])


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", LARGE)
def test_the_protocol_holds_with_more_actors_and_more_faults(name: str) -> None:
    """The same holds for larger systems."""
    _check(LARGE[name])


def _install_into_absent(slot: Slot, entry: Entry, lease_id: str) -> Slot:
    return entry if slot is None else slots.install(slot, entry, lease_id)


def _install_over_newer(slot: Slot, entry: Entry, lease_id: str) -> Slot:
    return entry if isinstance(slot, Entry) else slots.install(slot, entry, lease_id)


def _install_into_any_lease(slot: Slot, entry: Entry, lease_id: str) -> Slot:
    return entry if isinstance(slot, Lease) else slots.install(slot, entry, lease_id)


def _refresh_keeps_leases(slot: Slot, stored: Version, entry: Entry | None, lease_id: str) -> Slot:
    return slot if isinstance(slot, Lease) and slot.id != lease_id else slots.refresh(slot, stored, entry, lease_id)


def _release_any_lease(slot: Slot, stored: Version, entry: Entry | None, lease_id: str) -> Slot:
    return None if isinstance(slot, Lease) else slots.refresh(slot, stored, entry, lease_id)


def _refresh_installs(slot: Slot, stored: Version, entry: Entry | None, lease_id: str) -> Slot:
    return entry if slot is None else slots.refresh(slot, stored, entry, lease_id)


def _refreshes_by_message(
    writes: Sequence[Mutation], results: Sequence[ApplyResult], ttl_policy: TtlPolicy
) -> list[RefreshRequest]:
    del results, ttl_policy
    return [RefreshRequest(w.key, w.version, w.entry, 1, w.lease_id) for w in writes]


def _refreshes_ignore_rejection(
    writes: Sequence[Mutation], results: Sequence[ApplyResult], ttl_policy: TtlPolicy
) -> list[RefreshRequest]:
    del ttl_policy
    return [RefreshRequest(w.key, o.version, None, 1, w.lease_id) for w, o in zip(writes, results, strict=True)]


def _unguarded(mutation: Mutation, current: Entry | None, now_ms: int) -> ApplyResult:
    del current, now_ms
    return ApplyResult(ApplyStatus.APPLIED, mutation.version)


TWO_READERS = Scenario((QUEUED,), readers=2, api_crashes=1)
REJECTED = Scenario((ATOMIC_INSTALL, ATOMIC_INSTALL), rejected=2)

BROKEN_RULES = {
    "filling a slot needs a lease": (Scenario(), Rules(install=_install_into_absent), "stale"),
    "an older entry does not replace a newer one": (Scenario(), Rules(install=_install_over_newer), "stale"),
    "only its holder fills a lease": (TWO_READERS, Rules(install=_install_into_any_lease), "stale"),
    "each attempt has its own lease id": (TWO_READERS, Rules(lease_id=lambda attempt: "node"), "stale"),
    "only a confirmed lease counts": (
        Scenario((("commits", "reserves", "refreshes"), DIRECT), evictions=1),
        REAL_RULES,
        "stale",
    ),
    "a reader that fails releases its lease": (FAILED_READS, Rules(release=lambda slot, *_: slot), "nobody will fill"),
    "a writer that fails releases its lease": (FAILED_WRITE, Rules(release=lambda slot, *_: slot), "nobody will fill"),
    "a release ends only the caller's lease": (FAILED_READS, Rules(release=_release_any_lease), "another request"),
    "a refresh drops leases": (Scenario(), Rules(refresh=_refresh_keeps_leases), "stale"),
    "a refresh does not fill absent slots": (Scenario(), Rules(refresh=_refresh_installs), "stale"),
    "a refresh compares with the store": (Scenario(), Rules(refreshes=_refreshes_by_message), "stale"),
    "no refresh is lost": (Scenario(lost=1), REAL_RULES, "stale"),
    "the store compares versions": (Scenario(), Rules(evaluate=_unguarded), "lost"),
    "the confirm comes before the install": (Scenario((EARLY_INSTALL, QUEUED)), REAL_RULES, "not accepted"),
    "the cache learns of a rejection": (REJECTED, Rules(refreshes=_refreshes_ignore_rejection), "stale"),
    "an invalidator follows the log": (Scenario((DIRECT, DIRECT), api_crashes=1), REAL_RULES, "stale"),
    "the invalidator reads the high watermarks first": (CRASH, Rules(reads_watermarks_first=False), "stale"),
    "the invalidator drops leases": (CRASH, Rules(repair=_refresh_keeps_leases), "stale"),
    "a cache without a checkpoint is cleared": (RESTART, Rules(clears=False), "stale"),
    "a superseded write needs its refresh": (Scenario((ACCEPTED, DIRECT), lost=1, invalidators=1), REAL_RULES, "stale"),
    "a write that the cache does not show is stored": (Scenario(reads_own_writes=True), REAL_RULES, "misses"),
    # A documented window: the cache stays stale until the entry's TTL ends.
    "a rejection does not overtake the install": (Scenario(rejected=2), REAL_RULES, "stale"),
}


@pytest.mark.parametrize("name", BROKEN_RULES)
@pytest.mark.slow
def test_each_rule_is_needed(name: str) -> None:
    """Without any one rule, some interleaving breaks a promise, and the exploration finds it."""
    scenario, rules, expected = BROKEN_RULES[name]
    violation = explore(scenario, rules)
    assert violation is not None
    assert expected in violation.message
