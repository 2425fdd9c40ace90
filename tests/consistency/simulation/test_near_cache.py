"""The near cache keeps its promises in the simulation, and breaks them without any of its rules."""

import math
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from kvcore.client._near_cache import memory as memory_module
from kvcore.client._near_cache.memory import LastSeen, NearMemory, PrefixFeed
from kvcore.client._near_cache.requests import NearCache
from kvcore.wire.changes import NOW
from tests.consistency.simulation.near_cache import simulate_near_cache


@pytest.mark.parametrize("seed", [*range(4), 9, 382])  # 9: a 404 races with a fill; 382: the cache loses a delete
def test_seed(seed: int) -> None:
    """The promises hold; `python -m tests.consistency.simulation --near-cache --seed N` shows why not."""
    assert simulate_near_cache(seed).violations == []


@pytest.mark.slow
def test_more_seeds() -> None:
    """The promises hold for more seeds."""
    assert [seed for seed in range(6, 80) if simulate_near_cache(seed).violations] == []


def count_from_the_response(feed: PrefixFeed, sent_at: float, sent_at_unix_s: float) -> None:
    """Replace `PrefixFeed.confirm`."""
    if sent_at != -math.inf:
        sent_at, sent_at_unix_s = feed._clock(), time.time()
    CONFIRM(feed, sent_at, sent_at_unix_s)


def fill_from_the_cache(near: NearCache, keys: list[str]) -> Any:
    """Replace `NearCache._read_store`."""
    fills: Any = near._fills
    return dict.fromkeys(keys) | (yield from fills.get_many(keys))


def ignore_fills(memory: NearMemory, change: Any) -> None:
    """Replace `NearMemory._apply_change`."""
    if change.key not in memory._fills:
        APPLY_CHANGE(memory, change)


def ignore_more(memory: NearMemory, feed: PrefixFeed, page: Any, *times: float) -> None:
    """Replace `NearMemory.apply_page`."""
    APPLY_PAGE(memory, feed, replace(page, more=False), *times)


def ignore_refusals(memory: Any, feed: PrefixFeed) -> None:
    """Replace `NearMemory.reset`. A refused read would drop the entries too, so turn that off as well."""
    feed.confirm(math.inf, math.inf)
    memory.invalidate_prefix = lambda prefix: None


CONFIRM, APPLY_CHANGE, APPLY_PAGE = PrefixFeed.confirm, NearMemory._apply_change, NearMemory.apply_page
BUGS: dict[str, tuple[object, str, Callable[..., Any], list[str], list[str], str]] = {
    "silence counts": (PrefixFeed, "is_fresh", lambda feed: feed.cursor != NOW, ["lost polls"], ["put"], "stale"),
    "the response counts": (PrefixFeed, "confirm", count_from_the_response, ["buffered polls"], ["put"], "stale"),
    "an incomplete page counts": (
        NearMemory,
        "apply_page",
        ignore_more,
        ["short pages", "buffered polls"],
        ["put"],
        "stale",
    ),
    "a change leaves a fill alone": (NearMemory, "_apply_change", ignore_fills, ["slow fills"], ["put"], "stale"),
    "the cache fills": (NearCache, "_read_store", fill_from_the_cache, ["rejection", "backlog"], ["put"], "stale"),
    "own writes are ignored": (NearCache, "record_result", lambda *_, **__: None, ["backlog"], ["put"], "went back"),
    "own deletions by prefix are ignored": (
        NearCache,
        "overlaps",
        lambda *_: False,
        ["backlog"],
        ["put", "prefix"],
        "own deletion",
    ),
    "last seen states are ignored": (
        LastSeen,
        "admits",
        lambda *_, **__: True,
        ["backlog", "partition", "cache loss", "lost polls"],
        ["put", "delete"],
        "went back",
    ),
    "expiry is ignored": (memory_module, "get_expiry_unix_s", lambda _: math.inf, ["delay"], ["ttl"], "its expiry"),
    "410 keeps the entries": (
        NearMemory,
        "reset",
        lambda _, feed: setattr(feed, "cursor", NOW),
        ["failover", "buffered polls"],
        ["put"],
        "stale",
    ),
    "a refusal counts": (NearMemory, "reset", ignore_refusals, ["revoked token"], ["put"], "revoked"),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_the_check_fails_without_a_rule(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some seed fails with the bug, and passes without it."""
    owner, name, replacement, faults, operations, message = BUGS[bug]
    monkeypatch.setattr(owner, name, replacement)
    for seed in range(300):
        run = partial(simulate_near_cache, seed, faults=faults, operations=operations)
        if any(message in violation for violation in run().violations):
            monkeypatch.undo()
            assert run().violations == []
            return
    pytest.fail("no seed noticed the bug")
