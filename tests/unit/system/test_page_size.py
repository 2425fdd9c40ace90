"""The size of pages follows the time that they take."""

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
        pytest.param(100, 60.0, True, 10, id="it keeps its minimum"),
    ],
)
def test_the_limit_follows_the_last_page(size: int, elapsed_s: float, fails: bool, limit: int) -> None:
    """The limit starts at 100, and the target is half a second."""
    page_size = PageSize(start=100, minimum=10, maximum=1000, clock=iter([0.0, elapsed_s]).__next__)
    with suppress(TimeoutError), page_size.measure(size):
        if fails:
            raise TimeoutError

    assert page_size.limit == limit


def test_the_first_item_always_fits() -> None:
    """Otherwise a large value would stop the work."""
    assert [count_fitting([5, 5, 5], limit) for limit in (1, 10, 14, 99)] == [1, 2, 2, 3]
