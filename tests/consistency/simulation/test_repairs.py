"""The staleness bound holds whatever happens to the repairer, and the simulation notices a missing rule."""

from unittest.mock import AsyncMock

import pytest

from kvcore.node.cache.invalidator import _Turn
from kvcore.node.changes.log import ChangeLogReader, Position
from tests.consistency.simulation.repairs import simulate_repairs


@pytest.mark.parametrize("faults", ["kill", "pause", "cut", "restore, pause", "rollback, kill"])
def test_faults(faults: str) -> None:
    """No node serves a value for longer than the bound allows."""
    assert simulate_repairs(1, faults.split(", ")).violations == []


@pytest.mark.slow
def test_more_seeds() -> None:
    """`python -m tests.consistency.simulation --repairs` runs any number."""
    assert [seed for seed in range(40) if simulate_repairs(seed).violations] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("patch", "faults", "message"),
    [
        pytest.param((Position, "covers", lambda *_: True), ["kill"], "stale for", id="covers the sample"),
        pytest.param(
            (ChangeLogReader, "contains", AsyncMock(return_value=True)),
            ["rollback", "kill"],
            "stale for",
            id="is in the log",
        ),
        pytest.param((_Turn, "should_take_over", lambda *_: False), ["kill"], "does not trust", id="takes over"),
    ],
)
def test_without_a_rule(
    monkeypatch: pytest.MonkeyPatch, patch: tuple[type, str, object], faults: list[str], message: str
) -> None:
    """Some seed fails without the rule, and passes with it."""
    monkeypatch.setattr(*patch)
    failing = (seed for seed in range(200) if message in str(simulate_repairs(seed, faults).violations))
    seed = next(failing, None)
    assert seed is not None

    monkeypatch.undo()
    assert simulate_repairs(seed, faults).violations == []
