"""JSON that kvcore refuses although msgspec accepts it, compared with a slower check by the standard library."""

import gc
import json
import math
import statistics
import time
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvcore.wire.validation import strict_json
from kvcore.wire.validation.errors import InvalidRequestError
from kvcore.wire.validation.strict_json import check_content, check_depth, check_json

TEXTS = st.text(st.sampled_from('a:"\\[]{},é\U0001f600\u2028/'), max_size=6).map(json.dumps)
ESCAPES = st.sampled_from([r"\u003a", r"\u003A", r"\\u003a", r"\\", r"\"", r"\n", ":", "a", r"\u0022", "[", "}"])
STRINGS = TEXTS | st.lists(ESCAPES, max_size=5).map(lambda parts: '"' + "".join(parts) + '"')
NUMBERS = st.sampled_from(
    ["0", "-1", "1.5", "1e308", "1e309", "-1E400", "9" * 308, "9" * 309, "9" * 250 + "e99", "0." + "9" * 400]
)
DOCUMENTS = st.recursive(
    st.just("null") | STRINGS | NUMBERS,
    lambda inner: (
        st.lists(inner, max_size=4).map(lambda items: "[" + ", ".join(items) + "]")
        | st.lists(st.tuples(STRINGS, inner), max_size=4).map(
            lambda members: "{" + ",".join(f"{name} :{value}" for name, value in members) + "}"
        )
    ),
    max_leaves=12,
)


def get_depth(document: Any) -> int:
    """Return the levels of a document whose objects are lists of their values."""
    return 1 + max(map(get_depth, document), default=0) if isinstance(document, list) else 0


def is_strict(text: str) -> bool:
    """Return whether every member is unique and every number is in range."""

    def check_unique(pairs: list[tuple[str, Any]]) -> None:
        if len(dict(pairs)) < len(pairs):
            raise ValueError("twice")

    def check_finite(number: str) -> None:
        if math.isinf(float(number)):
            raise ValueError("out of range")

    try:
        json.loads(text, object_pairs_hook=check_unique, parse_float=check_finite, parse_int=check_finite)
    except ValueError:
        return False
    return True


def is_accepted(check: Any, *arguments: Any) -> bool:
    """Return whether a check passes."""
    try:
        check(*arguments)
    except InvalidRequestError:
        return False
    return True


@given(DOCUMENTS, st.integers(0, 6))
@example('{"a":"\\u003a","a":1}', 1)
@example('{"a:":1,"a\\u003a":2}', 1)
@example('{"a":"\\\\u003a"}', 1)
@example("[" + "9" * 309 + "]", 1)
def test_a_document_is_validated_as_by_the_standard_library(text: str, max_depth: int) -> None:
    """No object has a member twice, every number fits a double, and brackets in strings are not levels."""
    assert is_accepted(check_content, text.encode()) == is_strict(text)
    document = json.loads(text, object_pairs_hook=lambda pairs: [value for _, value in pairs])
    assert is_accepted(check_depth, text.encode(), max_depth) == (get_depth(document) <= max_depth)


@pytest.mark.parametrize("body", [b"[" + b"[]," * 5000 + b"1]", b"[" * 5000])
def test_garbage_collection_stays_enabled(body: bytes) -> None:
    """It is disabled only while a large body is parsed."""
    is_accepted(check_content, body)
    assert gc.isenabled()


def test_the_max_depth_is_inclusive() -> None:
    """The document has more brackets than levels, so counting them is not enough."""
    check_depth(b"[[[]],[]]", 3)
    with pytest.raises(InvalidRequestError):
        check_depth(b"[[[]],[]]", 2)


@given(DOCUMENTS, st.integers(0, 6), st.integers(0, 20))
@example('{"a":1,"b":2,"\\u0061":3}', 1, 0)
@example('{"a":[1,{"a":1,"b":2}],"b":{"b":1,"a":2}}', 3, 0)
@example('{"a":[1,2],"b":1,"a":{"c":1,"d":2}}', 2, 0)
@example('[{"a":1,"b":2},{"a":1,"b":2}]', 2, 9)
@example('{"x":{"a":1,"b":2,"a":3},"y":1}', 2, 0)
def test_pieces_are_validated_like_the_whole(text: str, max_depth: int, piece_bytes: int) -> None:
    """It does not matter where a large document is cut."""
    body = text.encode()
    has_valid_content = is_accepted(check_content, body)
    has_valid_depth = is_accepted(check_depth, body, max_depth)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(strict_json, "_MAX_WHOLE_BYTES", 0)
        patch.setattr(strict_json, "_PIECE_BYTES", piece_bytes)
        assert is_accepted(check_content, body) == has_valid_content
        assert is_accepted(check_depth, body, max_depth) == has_valid_depth


@pytest.mark.parametrize("body", [b"[" * (3 << 20), b"[" * 100 + b"1," * (2 << 20) + b"1" + b"]" * 100], ids=len)
def test_a_large_document_cannot_be_deeper(body: bytes) -> None:
    """Its depth is checked after the decoder has seen it."""
    assert not is_accepted(check_json, body)


@pytest.mark.slow
def test_a_large_document_is_not_decoded_at_once() -> None:
    """That would take 25 times its size, and stop the event loop meanwhile."""
    body = b'{"a":1,"b":[' + b"{}," * (1 << 20) + b"{}]}"
    tracemalloc.start()
    check_json(body)
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < 2 * len(body)


@pytest.mark.parametrize(
    ("depth", "size_bytes"),
    [
        (1, 200_000),
        (2, 200_000),
        (60, 1 << 20),  # at 200,000 bytes, both calls take about the same time
    ],
)
def test_checking_many_brackets_costs_less_than_parsing_them(depth: int, size_bytes: int) -> None:
    """Otherwise a value of 1 MiB would keep all other requests waiting."""
    part = b"[" * depth + b"]" * depth + b","
    document = b"[" + part * (size_bytes // len(part)) + b"1]"

    def cpu_s(parse: Callable[[bytes], object]) -> float:
        started_at = time.thread_time()
        parse(document)
        return time.thread_time() - started_at

    # On a shared machine, the CPU time of the same work can double from one moment to the next. So each ratio compares
    # two calls that follow each other, and the median leaves out the pairs in which the speed changed.
    ratios = [cpu_s(check_json) / cpu_s(json.loads) for _ in range(7)]
    assert statistics.median(ratios) < 1
