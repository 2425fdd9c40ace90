"""The headers of requests and responses."""

import tracemalloc

import pytest

from kvcore.errors import RateLimitedError, RequestError
from kvcore.http.headers import bypasses_cache, parse_read_headers, parse_write_headers
from kvcore.http.problems import problem_response
from kvcore.testing.samples import version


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


def test_every_line_of_a_repeated_header_counts() -> None:
    """A proxy may add its own line before or after the line of the client."""
    headers = [(b"cache-control", value) for value in (b"a", b"no-cache", b"b")]
    headers += [(b"if-none-match", f'"{version(number)}"'.encode()) for number in (1, 2)]
    parsed = parse_read_headers(headers)

    assert parsed.from_store
    assert bypasses_cache(headers)
    assert [parsed.has_version(version(number)) for number in (1, 2, 3)] == [True, True, False]


def test_an_idempotency_key_has_up_to_255_characters() -> None:
    """Quotes around it do not count."""
    for value in (b"k" * 255, b'"%s"' % (b"k" * 255)):
        assert parse_write_headers([(b"idempotency-key", value)]).idempotency_key == b"k" * 255
    for value in (b"", b"k" * 256, b'"k', b"a b"):
        with pytest.raises(RequestError):
            parse_write_headers([(b"idempotency-key", value)])


@pytest.mark.parametrize(("wait_s", "seconds"), [(0, 1), (1, 1), (2.1, 3)])
def test_retry_after_is_rounded_up(wait_s: float, seconds: int) -> None:
    """A client that came back earlier would be refused again."""
    assert b"retry-after: %d\r\n" % seconds in problem_response(RateLimitedError("", retry_after_s=wait_s)).headers
