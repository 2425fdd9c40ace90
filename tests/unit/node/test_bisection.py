"""A failed bulk call is repeated in parts, so that only the items that cause the failure get the error."""

from collections.abc import Sequence
from typing import Any
from unittest.mock import AsyncMock

import pytest

from kvcore.errors import BackendError, DamagedStoreError, KvcoreError, RejectedByStoreError, UnavailableError
from kvcore.node.tiers.bisection import FailedCall, bisect, probe, split_on_bug, split_on_damage

BUG = BackendError("a bug", outcome="not-applied")
DOWN = UnavailableError("down", outcome="not-applied")


@pytest.mark.parametrize(
    ("recover", "error", "items", "calls", "results"),
    [
        (split_on_bug, BUG, "a!cd", "a! a ! cd", "a unknown c d"),
        (split_on_bug, BUG, "!b", "! b", "unknown b"),
        (split_on_bug, BUG, "!", "", "not-applied"),
        (split_on_bug, BUG, "abcde!", "abc", "a b"),
        (split_on_bug, DOWN, "a!", "", "not-applied not-applied"),
        (split_on_damage, DamagedStoreError("a page"), "a!cd", "a! a ! cd", "a not-applied c d"),
        (split_on_damage, DamagedStoreError("a page", outcome="unknown"), "a!", "", "unknown unknown"),
        (split_on_damage, DOWN, "a!", "", "not-applied not-applied"),
    ],
)
async def test_a_failed_call_is_split(recover: Any, error: KvcoreError, items: str, calls: str, results: str) -> None:
    """A call fails if it has the item "!", and returns at most two results. `results` shows an error's outcome."""
    made_calls = []

    async def call(part: Sequence[str]) -> Sequence[Any]:
        made_calls.append(part)
        if "!" in part:
            raise error
        return part[:2]

    replies = await bisect(call, FailedCall(items, error), recover)

    assert made_calls == calls.split()
    assert [getattr(reply, "outcome", reply) for reply in replies] == results.split()


@pytest.mark.parametrize("error", [BUG, RejectedByStoreError("no permission")], ids=repr)
async def test_a_failed_probe_blames_the_backend(error: KvcoreError) -> None:
    """The caller then tries again later, instead of rejecting a write."""
    with pytest.raises(UnavailableError, match=str(error)) as exc_info:
        await probe(AsyncMock(side_effect=error), "harmless")
    assert exc_info.type is UnavailableError
