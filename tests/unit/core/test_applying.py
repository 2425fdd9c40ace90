"""Applying mutations that share keys, and what the cache learns from the outcomes."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from kvcore.config.settings import CacheSettings
from kvcore.errors import UnavailableError
from kvcore.model import ZERO, Entry, Mutation, Outcome, Verdict, Version
from kvcore.node.applying import Lifetimes, apply_all, refreshes
from tests.unit.core.fakes import FakeStore

LIFETIMES = Lifetimes(
    CacheSettings(backend="fake", ttl_s=10, missing_ttl_s=2, pending_ttl_s=100, lease_ttl_s=1), draw=lambda: 1.0
)
APPLIED, SUPERSEDED, CONFLICT, REJECTED = Verdict.APPLIED, Verdict.SUPERSEDED, Verdict.CONFLICT, Verdict.REJECTED


def v(number: int) -> Version:
    """Return a version."""
    return Version(f"{number:024x}")


def m(key: str, number: int, *, expected: Version | None = None, value: bytes = b"value") -> Mutation:
    """Return a mutation."""
    return Mutation(key, Entry(v(number), value), expected)


class Calls(FakeStore):
    """A store that records the versions of each call."""

    def __init__(self) -> None:
        super().__init__()
        self.poison.add(b"poison")
        self.calls: list[list[int]] = []

    async def __call__(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        self.calls.append([int(mutation.version, 16) for mutation in mutations])
        return await self.apply(mutations)


WAVES: dict[str, tuple[list[Mutation], list[list[int]], list[Verdict]]] = {
    "nothing": ([], [], []),
    "different keys go together": ([m("a", 1), m("b", 2)], [[1, 2]], [APPLIED] * 2),
    "only the newest of a run is sent": (
        [m("a", 1), m("a", 3), m("a", 2), m("b", 4)],
        [[3, 4]],
        [SUPERSEDED, APPLIED, SUPERSEDED, APPLIED],
    ),
    "a condition ends a run": ([m("a", 1), m("a", 2, expected=v(1)), m("a", 3)], [[1], [2], [3]], [APPLIED] * 3),
    "other keys do not wait": (
        [m("a", 1, expected=ZERO), m("a", 2), m("b", 3), m("b", 4), m("c", 5, expected=v(9))],
        [[1, 4, 5], [2]],
        [APPLIED, APPLIED, SUPERSEDED, APPLIED, CONFLICT],
    ),
    "the same mutation twice is sent once": ([m("a", 1), m("a", 1)], [[1]], [APPLIED] * 2),
    "the next older is applied where the newest is rejected": (
        [m("a", 1), m("a", 2), m("a", 3, value=b"poison"), m("b", 4)],
        [[3, 4], [2]],
        [SUPERSEDED, APPLIED, REJECTED, APPLIED],
    ),
}


@pytest.mark.parametrize("name", WAVES)
async def test_mutations_are_sent_in_as_few_calls_as_possible(name: str) -> None:
    """A key appears once in a call, conditions keep their order, and each mutation gets its own outcome."""
    mutations, calls, verdicts = WAVES[name]
    store = Calls()
    outcomes = await apply_all(store, mutations)
    assert store.calls == calls
    assert [outcome.verdict for outcome in outcomes] == verdicts


@pytest.mark.parametrize(("healthy_calls", "outcome"), [(0, "not-applied"), (1, "unknown")])
async def test_an_error_after_a_part_was_applied_says_unknown(healthy_calls: int, outcome: str) -> None:
    """The outcome is "not-applied" only if no mutation was applied."""
    store = Calls()
    store.faults.planned.extend([None] * healthy_calls)
    store.faults.always = "before"
    with pytest.raises(UnavailableError) as raised:
        await apply_all(store, [m("a", 1, expected=ZERO), m("a", 2, expected=v(1))])
    assert raised.value.outcome == outcome


A2, A3 = (m("a", 2), Outcome(APPLIED, v(2))), (m("a", 3), Outcome(APPLIED, v(3)))


@pytest.mark.parametrize(
    ("pairs", "version", "entry"),
    [
        ([A2], v(2), A2[0].entry),
        ([(m("a", 2), Outcome(SUPERSEDED, v(5)))], v(5), None),
        ([(m("a", 2), Outcome(CONFLICT, ZERO))], ZERO, None),
        ([(m("a", 2), Outcome(REJECTED))], v(2) + ZERO, None),
        ([(m("a", 2), Outcome(REJECTED, v(7)))], v(7), None),
        ([A2, A3], v(3), A3[0].entry),
        ([A3, (m("a", 2), Outcome(SUPERSEDED, v(3)))], v(3), A3[0].entry),
        ([(m("a", 2), Outcome(SUPERSEDED, v(3))), A3], v(3), A3[0].entry),
        ([A2, (m("a", 3), Outcome(REJECTED))], v(3) + ZERO, None),
    ],
    ids=["applied", "superseded", "conflict", "rejected", "rejected below newer", "two applied", "newest first",
         "newest last", "rejected above applied"],
)  # fmt: skip
def test_the_cache_learns_the_highest_version_that_the_store_holds(
    pairs: list[tuple[Mutation, Outcome]], version: Version, entry: Entry | None
) -> None:
    """There is one refresh for each key, with the entry if it is known; rejected entries are dropped."""
    other = (m("b", 1), Outcome(APPLIED, v(1)))
    writes = [mutation for mutation, _ in [*pairs, other]]
    told, of_other = refreshes(writes, [outcome for _, outcome in [*pairs, other]], LIFETIMES)
    assert (told.key, told.version, told.entry, told.lifetime_ms) == ("a", version, entry, 11_000)
    assert (of_other.key, of_other.version) == ("b", v(1))


def test_lifetimes_depend_on_what_is_cached() -> None:
    """A key that was never written is cached for a shorter time, an accepted write for a longer one; all with jitter."""
    assert LIFETIMES.entry_ms(Entry(v(1))) == 11_000
    assert LIFETIMES.entry_ms(Entry(ZERO)) == 2_200
    assert LIFETIMES.pending_ms() == 110_000
    assert LIFETIMES.lease_ms == 1_000
