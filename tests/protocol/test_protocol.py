"""The protocol of `kvcore.slots`, explored exhaustively, and proof that each of its rules is needed."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from kvcore import slots
from kvcore.backends import Refresh
from kvcore.model import Entry, Mutation, Outcome, Verdict, Version
from kvcore.node.applying import Lifetimes
from kvcore.slots import Lease, Slot
from tests.protocol.interleavings import ACCEPTED, AMBIGUOUS, DIRECT, EARLY, PROMPT, QUEUED, Rules, Setting, explore

PRODUCT = Rules()
CRASH = Setting((DIRECT, DIRECT), api_crashes=1, invalidators=1)
RESTART = Setting((DIRECT,), api_crashes=1, invalidators=2, resets=1)

SMALL = {
    "queued writes": Setting(evictions=1, worker_crashes=1),
    "queued writes, and a node that crashes": Setting(workers=1, evictions=1, api_crashes=1),
    "queued, then direct": Setting((QUEUED, DIRECT), evictions=2, worker_crashes=1),
    "direct, then queued": Setting((DIRECT, QUEUED), evictions=2, worker_crashes=1),
    "direct only": Setting((DIRECT, DIRECT), readers=2, evictions=2),
    "a missing confirm, then queued": Setting((AMBIGUOUS, QUEUED), evictions=1),
    "queued, then a missing confirm": Setting((QUEUED, AMBIGUOUS), evictions=1),
    "late refreshes": Setting(evictions=1, put_off=1),
    "the newer write is rejected": Setting((PROMPT, PROMPT), evictions=1, put_off=1, rejected=2),
    "the older write is rejected": Setting((PROMPT, PROMPT), evictions=1, put_off=1, rejected=1),
    "a queued write is rejected beside a direct one": Setting((PROMPT, DIRECT), evictions=1, rejected=1),
    "a direct write is rejected": Setting((PROMPT, DIRECT), evictions=1, rejected=2),
    "a node crashes between commit and refresh": CRASH,
    "two invalidators, and a cache that restarts": RESTART,
    "a worker cannot reach the cache": Setting((ACCEPTED, DIRECT), readers=0, evictions=1, put_off=1, invalidators=1),
    "a lease is evicted or taken over": Setting((ACCEPTED, ACCEPTED), workers=1, evictions=1, reads_own_writes=True),
}
LARGE = {
    "two invalidators": Setting((ACCEPTED, DIRECT), readers=0, api_crashes=1, put_off=1, invalidators=2),
    "reads beside an invalidator": Setting((ACCEPTED, ACCEPTED), workers=1, invalidators=1, reads_own_writes=True),
    "two readers": Setting(readers=2, evictions=2, api_crashes=1, worker_crashes=1),
    "three writers": Setting((QUEUED,) * 3, evictions=1, api_crashes=1),
    "three workers": Setting(workers=3, evictions=2, api_crashes=1, worker_crashes=2),
    "a missing confirm, and crashes": Setting((AMBIGUOUS, QUEUED), evictions=2, api_crashes=1, worker_crashes=1),
    "a missing confirm last, and crashes": Setting((QUEUED, AMBIGUOUS), evictions=2, api_crashes=1, worker_crashes=1),
    "late refreshes, and crashes": Setting(evictions=2, api_crashes=1, worker_crashes=1, put_off=2),
}


def _check(setting: Setting) -> None:
    fault = explore(setting, PRODUCT)
    assert fault is None, f"{fault.what}:\n  " + "\n  ".join(fault.trace)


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


def _install_into_absent(slot: Slot, entry: Entry, token: str) -> Slot:
    return entry if slot is None else slots.install(slot, entry, token)


def _install_over_newer(slot: Slot, entry: Entry, token: str) -> Slot:
    return entry if isinstance(slot, Entry) else slots.install(slot, entry, token)


def _install_into_any_lease(slot: Slot, entry: Entry, token: str) -> Slot:
    return entry if isinstance(slot, Lease) else slots.install(slot, entry, token)


def _refresh_keeps_leases(slot: Slot, stored: Version, entry: Entry | None, token: str) -> Slot:
    return slot if isinstance(slot, Lease) and slot.token != token else slots.refresh(slot, stored, entry, token)


def _refresh_installs(slot: Slot, stored: Version, entry: Entry | None, token: str) -> Slot:
    return entry if slot is None else slots.refresh(slot, stored, entry, token)


def _refreshes_by_message(
    writes: Sequence[Mutation], outcomes: Sequence[Outcome], lifetimes: Lifetimes
) -> list[Refresh]:
    del outcomes, lifetimes
    return [Refresh(w.key, w.version, w.entry, 1, w.token) for w in writes]


def _refreshes_ignore_rejection(
    writes: Sequence[Mutation], outcomes: Sequence[Outcome], lifetimes: Lifetimes
) -> list[Refresh]:
    del lifetimes
    return [Refresh(w.key, o.version, None, 1, w.token) for w, o in zip(writes, outcomes, strict=True)]


def _unguarded(mutation: Mutation, held: Entry | None, now_ms: int) -> Outcome:
    del held, now_ms
    return Outcome(Verdict.APPLIED, mutation.version, exists=True)


TWO_READERS = Setting((QUEUED,), readers=2, api_crashes=1)
REJECTED = Setting((PROMPT, PROMPT), rejected=2)

BREAKS = {
    "filling a slot needs a lease": (Setting(), Rules(install=_install_into_absent), "stale"),
    "an older entry does not replace a newer one": (Setting(), Rules(install=_install_over_newer), "stale"),
    "a lease belongs to one token": (TWO_READERS, Rules(install=_install_into_any_lease), "stale"),
    "a refresh drops leases": (Setting(), Rules(refresh=_refresh_keeps_leases), "stale"),
    "a refresh does not fill absent slots": (Setting(), Rules(refresh=_refresh_installs), "stale"),
    "a refresh compares with the store": (Setting(), Rules(refreshes=_refreshes_by_message), "stale"),
    "no refresh is lost": (Setting(lost=1), PRODUCT, "stale"),
    "the store compares versions": (Setting(), Rules(judge=_unguarded), "lost"),
    "the confirm comes before the install": (Setting((EARLY, QUEUED)), PRODUCT, "not accepted"),
    "the cache learns of a rejection": (REJECTED, Rules(refreshes=_refreshes_ignore_rejection), "stale"),
    "an invalidator follows the log": (Setting((DIRECT, DIRECT), api_crashes=1), PRODUCT, "stale"),
    "the invalidator reads the ends first": (CRASH, Rules(reads_ends_first=False), "stale"),
    "the invalidator drops leases": (CRASH, Rules(repair=_refresh_keeps_leases), "stale"),
    "a cache without a checkpoint is cleared": (RESTART, Rules(clears=False), "stale"),
    "a superseded write needs its refresh": (Setting((ACCEPTED, DIRECT), lost=1, invalidators=1), PRODUCT, "stale"),
    "a write that the cache does not show is stored": (Setting(reads_own_writes=True), PRODUCT, "misses"),
    # A documented window: the cache stays stale until the entry's lifetime ends.
    "a rejection does not overtake the install": (Setting(rejected=2), PRODUCT, "stale"),
}


@pytest.mark.parametrize("name", BREAKS)
def test_each_rule_is_needed(name: str) -> None:
    """Without any one rule, some interleaving breaks a promise, and the exploration finds it."""
    setting, rules, expected = BREAKS[name]
    fault = explore(setting, rules)
    assert fault is not None
    assert expected in fault.what
