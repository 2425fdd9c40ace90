"""Counters, merge patches and comparisons of JSON."""

from __future__ import annotations

import pytest

from kvcore.errors import CounterOverflowError, TooMuchWorkError, WrongTypeError
from kvcore.model import LARGE_VALUE_BYTES
from kvcore.node.transactions.json_values import JsonWork, increment_counter

MAX_BYTES = 1 << 30


def merge_patch(value: bytes, patch: bytes) -> bytes:
    """Merge in a request of its own."""
    return JsonWork(MAX_BYTES).merge(value, patch)


@pytest.mark.parametrize(
    ("value", "patch", "result"),
    [
        (b'{"a":"b","c":{"d":"e","f":"g"}}', b'{"a":"z","c":{"f":null}}', b'{"a":"z","c":{"d":"e"}}'),
        (
            b'{"title":"Goodbye!","author":{"givenName":"John","familyName":"Doe"},"tags":["example","sample"],'
            b'"content":"This will be unchanged"}',
            b'{"title":"Hello!","phoneNumber":"+01-123-456-7890","author":{"familyName":null},"tags":["example"]}',
            b'{"title":"Hello!","author":{"givenName":"John"},"tags":["example"],"content":"This will be unchanged",'
            b'"phoneNumber":"+01-123-456-7890"}',
        ),
        (b'{"a":"b"}', b'{"a":"c"}', b'{"a":"c"}'),
        (b'{"a":"b"}', b'{"b":"c"}', b'{"a":"b","b":"c"}'),
        (b'{"a":"b"}', b'{"a":null}', b"{}"),
        (b'{"a":"b","b":"c"}', b'{"a":null}', b'{"b":"c"}'),
        (b'{"a":["b"]}', b'{"a":"c"}', b'{"a":"c"}'),
        (b'{"a":"c"}', b'{"a":["b"]}', b'{"a":["b"]}'),
        (b'{"a":{"b":"c"}}', b'{"a":{"b":"d","c":null}}', b'{"a":{"b":"d"}}'),
        (b'{"a":[{"b":"c"}]}', b'{"a":[1]}', b'{"a":[1]}'),
        (b'["a","b"]', b'["c","d"]', b'["c","d"]'),
        (b'{"a":"b"}', b'["c"]', b'["c"]'),
        (b'{"a":"foo"}', b"null", b"null"),
        (b'{"a":"foo"}', b'"bar"', b'"bar"'),
        (b'{"e":null}', b'{"a":1}', b'{"e":null,"a":1}'),
        (b"[1,2]", b'{"a":"b","c":null}', b'{"a":"b"}'),
        (b"{}", b'{"a":{"bb":{"ccc":null}}}', b'{"a":{"bb":{}}}'),
    ],
)
def test_the_examples_of_rfc_7396(value: bytes, patch: bytes, result: bytes) -> None:
    """These are the examples of sections 1 and 3, and of appendix A."""
    assert merge_patch(value, patch) == result


def test_a_merge_keeps_the_text_of_values() -> None:
    """Numbers stay exact, and a member is removed however it is spelled and however often it occurs."""
    value = b' {"a": [1.10, 123456789012345678901234567890], "b": 1, "\\u0062": 2}'
    assert merge_patch(value, b'\n{"b" : null , "c": 1E2}') == b'{"a":[1.10, 123456789012345678901234567890],"c":1E2}'


@pytest.mark.parametrize("value", [b"{", b'{"\\ud800":1}', b'{"\xff":1}', pytest.param(b'{"a":' * 100_000, id="deep")])
def test_a_merge_refuses_a_broken_value(value: bytes) -> None:
    """Any other exception would fail the whole group."""
    with pytest.raises(WrongTypeError):
        merge_patch(value, b'{"a":1}')


@pytest.mark.parametrize("value", [b"true", b"1.0", b"1e2", b'"1"', b"null", b"", b"01", b"+1", b"1_0"])
def test_only_integers_are_counters(value: bytes) -> None:
    """Values that Python could convert are refused too."""
    with pytest.raises(WrongTypeError):
        increment_counter(value, 1)


def test_a_counter_has_64_bits() -> None:
    """It reaches both ends of the range, and does not pass them."""
    assert increment_counter(b" 1\n", 2**63 - 2) == b"9223372036854775807"
    assert increment_counter(b"-9223372036854775808", 0) == b"-9223372036854775808"
    for value, amount in ((b"1", 2**63 - 1), (b"-1", -(2**63)), (b"9223372036854775808", -1), (b"9" * 5000, 0)):
        with pytest.raises(CounterOverflowError):
            increment_counter(value, amount)


@pytest.mark.parametrize(
    ("left", "right", "is_same"),
    [
        (b'{"a":1.10,"b":[100,"c"]}', b'{ "b":[1e2,"\\u0063"], "a":1.1}', True),
        (b"[1,true]", b"[true,1]", False),
        (b"[0]", b"[false]", False),
        (b'"[{,:"', rb'"\u005b\u007b\u002c\u003a"', True),
        (rb'"\u005b\u007b\u002c\u003a"', b'"[{,:"', True),
        (b"1.5", b'"1.5"', False),
        (b"0.1", b"0.10000000000000000001", False),
        (b"123456789012345678901234567890", b"123456789012345678901234567891", False),
        (b"1", b"1e-99999999999999999999999", False),
        (b"1", b"\xff", False),
    ],
)
def test_json_compares_by_content(left: bytes, right: bytes, is_same: bool) -> None:
    """Spelling does not matter, but types and every digit do."""
    assert JsonWork(MAX_BYTES).is_same(left, right) is is_same


def test_a_comparison_with_a_smaller_document_parses_nothing() -> None:
    """The caller must send as much as the node parses."""
    work, value = JsonWork(MAX_BYTES), b"[%s]" % b",".join([b"[[]]"] * 1000)
    assert not work.is_same(value, b"[1]")
    assert work.parsed_bytes == 0


def test_work_beyond_the_limit_does_not_begin() -> None:
    """This includes the digits of a number."""
    work = JsonWork(1000)
    with pytest.raises(TooMuchWorkError):
        work.is_same(b"0." + b"1" * 1000, b"1")
    with pytest.raises(TooMuchWorkError):
        work.merge(b'{"a":"%s"}' % (b"x" * 1000), b"{}")
    assert work.parsed_bytes == 0


def test_a_comparison_parses_no_large_value() -> None:
    """Its Python objects could exhaust the memory, however high the limit of the request is."""
    work, large = JsonWork(MAX_BYTES), b"[%s0]" % (b"0," * (LARGE_VALUE_BYTES // 2))
    assert not work.is_same(large, b"1")
    for value in (b"1", large + b" "):
        with pytest.raises(TooMuchWorkError, match="too large to compare"):
            work.is_same(value, large)
