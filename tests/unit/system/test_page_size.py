"""The size of pages follows the time that they take."""

from collections.abc import Callable, Iterable
from contextlib import suppress

import pytest

from kvcore.system.page_size import PageSize, count_fitting


@pytest.mark.parametrize(
    ("size", "elapsed_s", "fails", "limit"),
    [
        pytest.param(100, 0.001, False, 200, id="a quick page doubles the limit"),
        pytest.param(100, 0.4, False, 125, id="a page near the target raises it a little"),
        pytest.param(1, 0.1, False, 100, id="a small page says nothing"),
        pytest.param(100, 0.001, True, 100, id="a quick failure says nothing"),
        pytest.param(100, 1.0, False, 50, id="a slow page lowers it"),
        pytest.param(100, 2.0, True, 25, id="a timeout lowers it"),
        pytest.param(1000, 1.0, False, 100, id="a slow item above the limit does not raise it"),
        pytest.param(10, 60.0, True, 100, id="a stall of the smallest page says nothing"),
        pytest.param(100, 60.0, True, 10, id="it keeps its minimum"),
    ],
)
def test_the_limit_follows_the_last_page(size: int, elapsed_s: float, fails: bool, limit: int) -> None:
    """The limit starts at 100, and the target is half a second."""
    page_size = PageSize(start=100, minimum=10, maximum=1000, max_latency_s=3, clock=iter([0.0, elapsed_s]).__next__)
    with suppress(TimeoutError), page_size.measure(size):
        if fails:
            raise TimeoutError

    assert page_size.limit == limit


def run_pages(durations: Iterable[Callable[[int], float]], *, start: int = 100) -> list[int]:
    """Handle full pages, whose seconds follow from their sizes. Return the limit after each page."""
    now_s = 0.0
    page_size = PageSize(start=start, minimum=1, maximum=1000, max_latency_s=3, clock=lambda: now_s)

    limits = []
    for duration in durations:
        with page_size.measure(page_size.limit):
            now_s += duration(page_size.limit)
        limits.append(page_size.limit)
    return limits


@pytest.mark.parametrize("stall_s", [0, 10])
@pytest.mark.parametrize(("start", "latency_s"), [(1, 0.001), (1, 0.3), (1, 0.9), (100, 0.3), (100, 0.6), (100, 2.9)])
def test_pages_grow_to_the_maximum_if_their_size_costs_nothing(start: int, stall_s: float, latency_s: float) -> None:
    """They also do so from the minimum, and after one stall."""
    limits = run_pages([lambda _: stall_s + latency_s, *[lambda _: latency_s] * 15], start=start)

    assert min(limits) >= start // 4
    assert limits[-1] == 1000


def test_pages_shrink_if_a_lack_of_bandwidth_follows_latency() -> None:
    """A size of 20 fits into the target."""
    limits = run_pages([*[lambda _: 2.0] * 10, *[lambda size: size / 40] * 20])

    assert max(limits[-10:]) <= 21


def test_short_pages_do_not_raise_the_limit_on_a_link_with_latency() -> None:
    """They say nothing about the bandwidth, so the next full page could miss its deadline."""
    now_s = 0.0
    page_size = PageSize(start=100, minimum=1, maximum=1000, max_latency_s=3, clock=lambda: now_s)

    for size in (100, 50, 2, 2, 2, 2):
        with page_size.measure(size):
            now_s += 0.75

    assert page_size.limit == 100


def test_items_that_are_far_too_slow_stay_alone() -> None:
    """Two of them might miss the deadline."""
    assert run_pages([lambda size: 1.3 * size] * 3, start=1) == [1, 1, 1]


def test_the_first_item_always_fits() -> None:
    """Otherwise a large value would stop the work."""
    assert [count_fitting([5, 5, 5], limit) for limit in (1, 10, 14, 99)] == [1, 2, 2, 3]
