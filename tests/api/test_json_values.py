"""Counters, merge patches and comparisons of JSON."""

import httpx
import pytest

from tests.api.calls import JSON, Endpoint, parse_problem


@pytest.fixture
def node(embedded: Endpoint) -> Endpoint:
    """Provide the embedded node only, because no backend is involved."""
    return embedded


def store(client: httpx.Client, key: str, value: bytes) -> None:
    """Store bytes as a JSON value."""
    client.put("/raw", params={"key": key}, content=value, headers=JSON).raise_for_status()


def merge(client: httpx.Client, value: bytes, patch: bytes) -> bytes:
    """Return what a merge patch makes of a value."""
    store(client, "merged", value)
    headers = {"content-type": "application/merge-patch+json"}
    client.patch("/kv/merged", content=patch, headers=headers).raise_for_status()
    return client.get("/kv/merged").content


def increment(client: httpx.Client, value: bytes, amount: int) -> httpx.Response:
    """Store a value, and add to it."""
    store(client, "incremented", value)
    return client.patch("/kv", json={"data": {"key": "incremented", "increment": amount}})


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
        (b'{"e":null}', b'{"a":1}', b'{"e":null,"a":1}'),
        (b"{}", b'{"a":{"bb":{"ccc":null}}}', b'{"a":{"bb":{}}}'),
    ],
)
def test_the_examples_of_rfc_7396(client: httpx.Client, value: bytes, patch: bytes, result: bytes) -> None:
    """These are the examples of sections 1 and 3, and those of appendix A that have two objects."""
    assert merge(client, value, patch) == result


@pytest.mark.parametrize(
    ("value", "patch"),
    [
        *((value, b'{"a":1}') for value in (b"[1,2]", b"41", b'"{}"', b"null", b"true")),
        *((b'{"a":"b"}', patch) for patch in (b'["c"]', b"null", b'"bar"', b"1")),
        (b'["a","b"]', b'["c","d"]'),
        (None, b"[1]"),
    ],
)
def test_a_merge_never_replaces_the_whole_value(client, value, patch):
    """RFC 7396 would. The refusal is the same on each route, and fails a transaction."""
    key = "never-written" if value is None else "refused"
    if value is not None:
        store(client, key, value)
    fields = b'"key":"%s","merge":%s' % (key.encode(), patch)
    transaction = b'{"atomic":true,"operations":[{"op":"patch",%s}]}' % fields

    for response in (
        client.patch(f"/kv/{key}", content=patch, headers={"content-type": "application/merge-patch+json"}),
        client.patch("/kv", content=b'{"data":{%s}}' % fields, headers=JSON),
        client.post("/batch", content=transaction, headers=JSON),
    ):
        assert parse_problem(response) == (409, "wrong-type")

    found = client.get(f"/kv/{key}")
    assert (found.content if found.is_success else None) == value


def test_a_merge_keeps_the_text_of_values(client: httpx.Client) -> None:
    """Numbers stay exact, and a member is removed however it is spelled."""
    value = b' {"a": [1.10, 123456789012345678901234567890], "\\u0062": 2}'
    assert merge(client, value, b'\n{"b" : null , "c": 1E2}') == b'{"a":[1.10, 123456789012345678901234567890],"c":1E2}'


@pytest.mark.parametrize("value", [b"true", b"1.0", b"1e2", b'"1"', b"null"])
def test_only_integers_are_counters(client: httpx.Client, value: bytes) -> None:
    """Values that Python could convert are refused too."""
    assert parse_problem(increment(client, value, 1)) == (409, "wrong-type")


def test_a_counter_has_64_bits(client: httpx.Client) -> None:
    """It reaches both ends of the range, and does not pass them."""
    assert increment(client, b" 1\n", 2**63 - 2).json()["data"]["value"] == 2**63 - 1
    assert increment(client, b"-9223372036854775808", 0).json()["data"]["value"] == -(2**63)
    for value, amount in ((b"1", 2**63 - 1), (b"-1", -(2**63)), (b"9223372036854775808", -1), (b"9" * 300, 0)):
        assert parse_problem(increment(client, value, amount)) == (409, "counter-overflow")


@pytest.mark.parametrize(
    ("left", "right", "is_same"),
    [
        (b'{"a":1.10,"b":[100,"c"]}', b'{ "b":[1e2,"\\u0063"], "a":1.1}', True),
        (b"[1,true]", b"[true,1]", False),
        (b"[0]", b"[false]", False),
        (b'"[{,:"', rb'"\u005b\u007b\u002c\u003a"', True),
        (b"1", b"true", False),
        (b'{"a":true,"b":-1.0}', b'{"b":-1,"a":true}', True),
        (b'{"a":null}', b"{}", False),
        (b"[1,2]", b"[2,1]", False),
        (b"1.5", b'"1.5"', False),
        (b"0.1", b"0.10000000000000000001", False),
        (b"123456789012345678901234567890", b"123456789012345678901234567891", False),
    ],
)
def test_json_compares_by_content(client: httpx.Client, left: bytes, right: bytes, is_same: bool) -> None:
    """Spelling does not matter, but types and every digit do."""
    for stored, expected in ((left, right), (right, left)):
        store(client, "compared", stored)
        body = b'{"atomic": true, "operations": [{"op": "check", "key": "compared", "value": %s}]}' % expected
        assert client.post("/batch", content=body, headers=JSON).status_code == (200 if is_same else 412)
