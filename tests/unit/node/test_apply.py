"""Applying mutations that share keys, and what the cache learns from the results."""

from collections.abc import Sequence

import pytest

from kvcore.config.settings import CacheSettings
from kvcore.errors import UnavailableError
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Entry, Mutation, Version
from kvcore.node.cache.refresher import build_refreshes
from kvcore.node.cache.ttl_policy import TtlPolicy
from kvcore.node.tiers.bisection import PROBE
from kvcore.node.writes.apply import apply_in_rounds, result_of_repeat
from tests.support.fake_cluster import make_settings
from tests.support.fakes import FakeStore

TTL_POLICY = TtlPolicy(make_settings(cache=CacheSettings(backend="fake", ttl_s=10, missing_ttl_s=2)), rng=lambda: 1.0)
APPLIED, SUPERSEDED, REJECTED = (
    ApplyStatus.APPLIED,
    ApplyStatus.SUPERSEDED,
    ApplyStatus.REJECTED,
)


def make_version(number: int) -> Version:
    """Return a version."""
    return Version(f"{number:024x}")


def make_mutation(key: str, number: int, *, restored: bool = False, value: bytes = b"value") -> Mutation:
    """Return a mutation."""
    return Mutation(key, Entry(make_version(number), value), restored=restored)


class RecordingStore(FakeStore):
    """A store that records the versions of each call."""

    def __init__(self) -> None:
        super().__init__()
        self.rejected_values.add(b"poison")
        self.calls: list[list[int]] = []

    async def __call__(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        self.calls.append([int(mutation.version, 16) for mutation in mutations])
        return await self.apply(mutations)


CASES: dict[str, tuple[list[Mutation], list[list[int]], list[ApplyStatus]]] = {
    "nothing": ([], [], []),
    "different keys go together": ([make_mutation("a", 1), make_mutation("b", 2)], [[1, 2]], [APPLIED] * 2),
    "only the newest of a run is sent": (
        [make_mutation("a", 1), make_mutation("a", 3), make_mutation("a", 2), make_mutation("b", 4)],
        [[3, 4]],
        [SUPERSEDED, APPLIED, SUPERSEDED, APPLIED],
    ),
    "a restored entry ends a run": (
        [make_mutation("a", 1), make_mutation("a", 2, restored=True), make_mutation("a", 3)],
        [[1], [2], [3]],
        [APPLIED] * 3,
    ),
    "other keys do not wait": (
        [
            make_mutation("a", 1, restored=True),
            make_mutation("a", 2),
            make_mutation("b", 3),
            make_mutation("b", 4),
            make_mutation("c", 5, restored=True),
        ],
        [[1, 4, 5], [2]],
        [APPLIED, APPLIED, SUPERSEDED, APPLIED, APPLIED],
    ),
    "the same mutation twice is sent once": ([make_mutation("a", 1), make_mutation("a", 1)], [[1]], [APPLIED] * 2),
    "the next older is applied where the newest is rejected": (
        [make_mutation("a", 1), make_mutation("a", 2), make_mutation("a", 3, value=b"poison"), make_mutation("b", 4)],
        [[3, 4], [2]],
        [SUPERSEDED, APPLIED, REJECTED, APPLIED],
    ),
}


@pytest.mark.parametrize("name", CASES)
async def test_mutations_are_sent_in_as_few_calls_as_possible(name: str) -> None:
    """A key appears once in a call, restored entries keep their order, and each mutation gets its own result."""
    mutations, calls, statuses = CASES[name]
    store = RecordingStore()
    results = await apply_in_rounds(store, mutations)
    assert store.calls == calls
    assert [result.status for result in results] == statuses


@pytest.mark.parametrize(("healthy_calls", "outcome"), [(0, "not-applied"), (1, "unknown")])
async def test_an_error_after_a_part_was_applied_says_unknown(healthy_calls: int, outcome: str) -> None:
    """The outcome is "not-applied" only if no mutation was applied."""
    store = RecordingStore()
    store.faults.planned.extend([None] * healthy_calls)
    store.faults.always = "before"
    with pytest.raises(UnavailableError) as exc_info:
        await apply_in_rounds(store, [make_mutation("a", 1, restored=True), make_mutation("a", 2, restored=True)])
    assert exc_info.value.outcome == outcome


APPLIED_V2, APPLIED_V3 = (
    (make_mutation("a", 2), ApplyResult(APPLIED, make_version(2))),
    (make_mutation("a", 3), ApplyResult(APPLIED, make_version(3))),
)


@pytest.mark.parametrize(
    ("pairs", "version", "entry"),
    [
        ([APPLIED_V2], make_version(2), APPLIED_V2[0].entry),
        ([(make_mutation("a", 2), ApplyResult(SUPERSEDED, make_version(5)))], make_version(5), None),
        ([(Mutation("a", PROBE.entry), ApplyResult(SUPERSEDED, ZERO))], ZERO, None),
        ([(make_mutation("a", 2), ApplyResult(REJECTED))], make_version(2) + ZERO, None),
        ([(make_mutation("a", 2), ApplyResult(REJECTED, make_version(7)))], make_version(7), None),
        ([APPLIED_V2, APPLIED_V3], make_version(3), APPLIED_V3[0].entry),
        ([APPLIED_V3, (make_mutation("a", 2), ApplyResult(SUPERSEDED, make_version(3)))], make_version(3), APPLIED_V3[0].entry),
        ([(make_mutation("a", 2), ApplyResult(SUPERSEDED, make_version(3))), APPLIED_V3], make_version(3), APPLIED_V3[0].entry),
        ([APPLIED_V2, (make_mutation("a", 3), ApplyResult(REJECTED))], make_version(3) + ZERO, None),
    ],
    ids=["applied", "superseded", "probe", "rejected", "rejected below newer", "two applied", "newest first",
         "newest last", "rejected above applied"],
)  # fmt: skip
def test_the_cache_learns_the_highest_version_that_the_store_holds(
    pairs: list[tuple[Mutation, ApplyResult]], version: Version, entry: Entry | None
) -> None:
    """There is one refresh for each key, with the entry if it is known; rejected entries are dropped."""
    other = (make_mutation("b", 1), ApplyResult(APPLIED, make_version(1)))
    writes = [mutation for mutation, _ in [*pairs, other]]
    refresh, other_refresh = build_refreshes(writes, [result for _, result in [*pairs, other]], TTL_POLICY)
    assert refresh.key == "a"
    assert refresh.version == version
    assert refresh.entry == entry
    assert refresh.ttl_ms == 11_000
    assert other_refresh.key == "b"
    assert other_refresh.version == make_version(1)


def test_ttls_depend_on_what_is_cached() -> None:
    """A key that was never written is cached for a shorter time, with jitter. An accepted write stays for a day."""
    assert TTL_POLICY.entry_ms(Entry(make_version(1))) == 11_000
    assert TTL_POLICY.entry_ms(Entry(ZERO)) == 2_200
    assert TTL_POLICY.accepted_ms == 86_400_000


def test_a_repeated_write_that_loses_is_unknown() -> None:
    """Its first attempt may have been applied, and overwritten since."""
    assert result_of_repeat(ApplyResult(SUPERSEDED)).status is ApplyStatus.UNKNOWN
    assert result_of_repeat(ApplyResult(APPLIED)).status is APPLIED
