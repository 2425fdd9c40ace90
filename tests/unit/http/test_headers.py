"""Reading the headers of a request."""

from __future__ import annotations

import tracemalloc

import pytest

from kvcore.http.headers import bypasses_cache


@pytest.mark.parametrize(
    ("value", "expected"),
    [(b"no-cache", True), (b"max-age=0,\tNo-Cache , x", True), (b"x-no-cache", False), (b'no-cache="a"', False)],
)
def test_no_cache_is_a_whole_directive(value: bytes, expected: bool) -> None:
    """Case and white space do not matter."""
    assert bypasses_cache([(b"cache-control", value)]) is expected


def test_many_directives_are_not_taken_apart() -> None:
    """An object for each would take many milliseconds. Unlike the time, their memory does not depend on the load."""
    value = b"ab," * 80_000 + b"no-cache"
    tracemalloc.start()
    try:
        assert bypasses_cache([(b"cache-control", value)])
        assert tracemalloc.get_traced_memory()[1] < 4 * len(value)
    finally:
        tracemalloc.stop()
