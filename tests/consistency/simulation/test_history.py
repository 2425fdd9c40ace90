"""The history and undo keep their promises in the simulation."""

import pytest

from tests.consistency.simulation.history import simulate_history


@pytest.mark.parametrize("seed", range(6))
def test_seed(seed: int) -> None:
    """`python -m tests.consistency.simulation --history --seed N` shows why not."""
    assert simulate_history(seed).violations == []


@pytest.mark.parametrize("seed", range(4))
def test_with_queued_writes_that_the_cache_has_lost(seed: int) -> None:
    """An undo brings back what the deletion saw, and these writes stay deleted."""
    assert simulate_history(seed, faults=["backlog", "eviction"]).violations == []


@pytest.mark.slow
def test_more_seeds() -> None:
    """The promises hold for more seeds."""
    assert [seed for seed in range(6, 80) if simulate_history(seed).violations] == []
