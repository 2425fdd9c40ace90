"""Reading queries, cursors and the identity of a request."""

from __future__ import annotations

import base64
import json
import re
import time
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvcore.backends.authenticator import UNRESTRICTED, Grant
from kvcore.config.settings import LimitSettings
from kvcore.http.headers import parse_write_headers
from kvcore.http.requests import parse_put, parse_query
from kvcore.http.routes.batch import parse_batch
from kvcore.http.routes.keys import decode_cursor, encode_cursor
from kvcore.http.routes.kv import build_read_response
from kvcore.model import Entry, version_at
from kvcore.node.service import ReadResult, TransactionRequest, Write
from kvcore.node.transactions.saved_results import key_digest, request_fingerprint
from kvcore.wire.keys import ListQuery
from kvcore.wire.kv import KeyReadQuery, NoQuery, RawPutQuery, WriteQuery
from kvcore.wire.validation.errors import InvalidRequestError
from kvcore.wire.validation.strict_json import check_json


@pytest.mark.parametrize(
    ("raw", "schema", "parameter"),
    [
        (b"ttl=abc", RawPutQuery, "ttl"),
        (b"ttl=0", RawPutQuery, "ttl"),
        (b"ttl=1e3", RawPutQuery, "ttl"),
        (b"ttl=60.0", RawPutQuery, "ttl"),
        (b"ttl=null", RawPutQuery, "ttl"),
        (b"ack=foo", RawPutQuery, "ack"),
        (b"key=k&min_version=abc", KeyReadQuery, "min_version"),
        (b"key=k&wait=60000", KeyReadQuery, "wait"),
        (b"values=yes", ListQuery, "values"),
        (b"kee=k", KeyReadQuery, "kee"),
        (b"a=b&key=k", WriteQuery, "'a'"),
        (b"a=b", NoQuery, "'a'"),
        (b"", KeyReadQuery, "key"),
        (b"key=k&wait=1&ttl=1&ack=stored&b=1&c=1&%zz&%zz", KeyReadQuery, "'b'"),
    ],
)
def test_a_wrong_parameter_is_named(raw: bytes, schema: type, parameter: str) -> None:
    """Queries are read strictly, and no further than the first unknown parameter."""
    with pytest.raises(InvalidRequestError, match=parameter):
        parse_query(raw, schema)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"", "empty"),
        (b"\xef\xbb\xbf%s", "byte order mark"),
        ('{"data": 1}'.encode("utf-16"), "UTF-16"),
        (b'{"data": {"key": "a", "value": 1}', "ends too early"),
        (rb'{"data": {"key": "cut \ud83d", "value": 1}}', r"column 23 is a lone surrogate, \ud83d"),
        (b'{"data": {"key": "a", "value": "\xff"}}', "column 33 is the byte ff"),
        (b'{"data": {"key": "a", "value": "\xed\xa0\xbd"}}', "column 33 is a lone surrogate"),
        (b'{"data": {"key": "a",\n"value": NaN}}', "line 2, column 10: NaN"),
        (b'{"data": {"key": "a", "value": 1e999}}', "1e999 at line 1, column 32"),
        (b'{"data": {"key": "a", "value": {"b": 1, "b": 2}}}', 'the member "b" twice'),
        (b'{"data": {"key": "a", "value": [1,]}}', "trailing comma in array at line 1, column 35"),
        (b"{'data': 1}", "column 2: use double quotes"),
        (b'{"data": {"key": "a", "value": True}}', "write true"),
        (b'{"data": {"key": "a", "value": "a\nb"}}', "escape control characters"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_refusal_names_the_json_error_and_its_position(body: bytes, message: str) -> None:
    """The same holds for a value that is a small part of a batch."""
    with pytest.raises(InvalidRequestError, match=re.escape(message)) as exc_info:
        parse_put(body)
    assert exc_info.value.problem == "invalid-json"


@pytest.mark.parametrize("value", [rb'"\udc00"', b'"\xff"', b"1e999", b'{"b": 1, "b": 2}'])
def test_a_json_error_in_a_batch_is_found_wherever_it_is(value: bytes) -> None:
    """Nothing of such a batch is done. Each value is checked by itself, and so are the members of the operations."""
    good = b'{"op": "put", "key": "a", "value": {"b": 1, "c": "1e999:"}}'
    batch = b'{"operations": [%s, {"op": "put", "key": "b", %s}]}'
    assert len(parse_batch(batch % (good, b'"value": 1'), LimitSettings())[0]) == 2
    for member in (b'"value": ' + value, b'"value": 1, "value": 2'):
        with pytest.raises(InvalidRequestError) as exc_info:
            parse_batch(batch % (good, member), LimitSettings())
        assert exc_info.value.problem == "invalid-json"


@pytest.mark.parametrize(
    ("template", "message"),
    [
        ('{"data":{"key":"é\\n","value":TEXT,"ttl":1}}', ""),
        ('{ "data": { "key": "\\u00e9", "ttl": null, "value": TEXT } }', ""),
        ('{"data":{"key":"a","value":TEXT,"ttl":1,"ttl":1}}', "twice"),
        ('{"data":{"key":"","key":"é\\n","value":TEXT}}', "twice"),
        ('{"data":{"key":"a","value":1,"value":TEXT}}', "twice"),
        ('{"data":{"key":"a","value":TEXT,"value":1}}', "twice"),
        ('{"data":{"key":"a","value":{"b":TEXT,"b":1}}}', "twice"),
        ('{"data":{"key":"a","value":[TEXT,1e999]}}', "1e999"),
        ('{"data":{"key":"a","value":[TEXT,' + "[" * 61 + "]" * 62 + "}}", ""),
        ('{"data":{"key":"a","value":[TEXT,' + "[" * 62 + "]" * 63 + "}}", "levels"),
    ],
)
def test_a_long_body_gets_all_checks(template: str, message: str) -> None:
    """Its checks skip the passes over the value that can find nothing."""
    body = template.replace("TEXT", json.dumps("x" * 20_000)).encode()
    with pytest.raises(InvalidRequestError, match=message) if message else nullcontext():
        assert json.loads(bytes(parse_put(body).value)) == json.loads(body)["data"]["value"]


def test_the_response_to_a_read_does_not_copy_a_large_value() -> None:
    """The connection gets the bytes that the cache has."""
    value = json.dumps("x" * 100_000).encode()
    parts = build_read_response(ReadResult(Entry(version_at(1), value), "hit"), False, 0).encode(b"", True)
    head, _, body = b"".join(parts).partition(b"\r\n\r\n")
    assert any(part is value for part in parts)
    assert body == b'{"data":{"value":%s}}' % value
    assert b"content-length: %d" % len(body) in head.splitlines()


@pytest.mark.parametrize("part", [b"[],", b"[[]],", b"[" * 60 + b"]" * 60 + b","], ids=len)
def test_checking_many_brackets_costs_less_than_parsing_them(part: bytes) -> None:
    """Otherwise a value of 1 MiB would keep all other requests waiting."""
    document = b"[" + part * (200_000 // len(part)) + b"1]"

    def cpu_s(parse: Callable[[bytes], object]) -> float:
        started_at = time.process_time()
        parse(document)
        return time.process_time() - started_at

    assert min(cpu_s(check_json) for _ in range(3)) < min(cpu_s(json.loads) for _ in range(3))


def test_a_valid_query_is_accepted() -> None:
    """The largest time to live is accepted."""
    query = parse_query(b"ttl=3162240000&ack=stored", RawPutQuery)
    assert (query.ttl, query.ack) == (3_162_240_000, "stored")


TEXT = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"))


@given(prefix=TEXT, other=TEXT, rest=TEXT)
def test_a_cursor_works_for_its_own_prefix_only(prefix: str, other: str, rest: str) -> None:
    """It needs no encoding in a query, and a listing never continues at a wrong place."""
    cursor = encode_cursor(prefix, prefix + rest)
    assert decode_cursor(prefix, cursor) == prefix + rest
    assert cursor.replace("-", "").replace("_", "").isalnum()
    if prefix != other:
        with pytest.raises(InvalidRequestError):
            decode_cursor(other, cursor)


@given(cursor=st.text())
def test_an_invented_cursor_is_refused(cursor: str) -> None:
    """No text causes an unexpected error."""
    with pytest.raises(InvalidRequestError):
        decode_cursor("prefix", cursor)


@pytest.mark.parametrize("tail", [b"\0", b"\xff", b"\xed\xa0\x80"], ids=["NUL", "no UTF-8", "half a surrogate pair"])
def test_a_forged_cursor_cannot_pass_an_invalid_key_to_the_store(tail: bytes) -> None:
    """The digest in a cursor is not secret."""
    digest = base64.urlsafe_b64decode(encode_cursor("a", "a"))
    with pytest.raises(InvalidRequestError):
        decode_cursor("a", base64.urlsafe_b64encode(digest + tail).decode().rstrip("="))


CREATE = (b"if-none-match", b"*")
IDEMPOTENCY_HEADER = (b"idempotency-key", b"name")
BASE_REQUEST: dict[str, Any] = {
    "headers": (CREATE, IDEMPOTENCY_HEADER),
    "grant": UNRESTRICTED,
    "key": "key",
    "value": b"value",
    "media_type": "text/plain",
    "ttl_s": 60,
}


def identify(headers: tuple[tuple[bytes, bytes], ...], grant: Grant, **parts: Any) -> tuple[bytes, bytes]:
    """Return the digest of the idempotency key, and the fingerprint, of a request with these headers."""
    parsed = parse_write_headers(headers)
    request = TransactionRequest([Write(condition=parsed.condition, **parts)], parsed.idempotency_key, grant.name)
    return key_digest(request), request_fingerprint(request, is_batch=False)


@pytest.mark.parametrize(
    "change",
    [
        {"headers": (CREATE, (b"idempotency-key", b"name2"))},
        {"headers": ((b"if-match", b"*"), IDEMPOTENCY_HEADER)},
        {"grant": Grant("another token", frozenset(("write",)))},
        {"value": None},
        {"key": "key2"},
        {"value": b"value2"},
        {"value": b"valuetext", "media_type": "/plain"},
        {"media_type": "text/html"},
        {"ttl_s": None},
    ],
    ids=lambda change: ", ".join(change),
)
def test_a_request_that_differs_in_any_part_is_another_request(change: dict[str, Any]) -> None:
    """Otherwise a write could get the result of another one, or of another token."""
    assert identify(**BASE_REQUEST) != identify(**BASE_REQUEST | change)


def test_a_repeated_request_has_the_same_digest() -> None:
    """Quotes and other headers do not matter. Without an Idempotency-Key there is no digest."""
    quoted = (CREATE, (b"idempotency-key", b' "name" '), (b"x-request-id", b"1"))
    assert identify(**BASE_REQUEST) == identify(**BASE_REQUEST | {"headers": quoted})
    assert identify(**BASE_REQUEST | {"headers": (CREATE,)})[0] == b""


def test_a_batch_takes_the_deepest_value_of_a_put() -> None:
    """Otherwise the export of such a value could not be imported."""
    value = b"[" * 62 + b"]" * 62
    parse_put(b'{"data":{"key":"a","value":%s}}' % value)
    parse_batch(b'{"operations":[{"op":"put","key":"a","value":%s}]}' % value, LimitSettings())


@pytest.mark.parametrize("ending", [b"", b',"operations":[]'], ids=["one list", "repeated member"])
def test_very_many_operations_are_refused_before_they_are_built(ending: bytes) -> None:
    """These are invalid, which only building them would show."""
    body = b'{"operations":[%b]%b}' % (b",".join([b"{}"] * 30_000), ending)
    with pytest.raises(InvalidRequestError, match="30000 operations"):
        parse_batch(body, LimitSettings())


def test_objects_inside_a_value_are_not_operations() -> None:
    """Nor are braces in strings."""
    body = b'{"operations":[{"op":"put","key":"{{","value":[%b]}]}' % b",".join([b"{}"] * 30_000)
    assert len(parse_batch(body, LimitSettings())[0]) == 1
