"""How a node reads queries, JSON bodies and cursors, and what it says when it refuses them."""

import base64
import json

import httpx
import pytest

from tests.api.calls import JSON, Endpoint, get, parse_problem, put, send


@pytest.fixture
def node(embedded: Endpoint) -> Endpoint:
    """Provide the embedded node only, because no backend is involved."""
    return embedded


@pytest.mark.parametrize(
    ("line", "parameter"),
    [
        *((f"PUT /kv/k?ttl={ttl}", "ttl") for ttl in ("abc", "0", "1e3", "60.0", "null")),
        ("PUT /kv/k?ack=foo", "ack"),
        ("GET /kv?key=k&min_version=abc", "min_version"),
        ("GET /kv?key=k&wait=60000", "wait"),
        ("GET /keys?values=yes", "values"),
        ("GET /kv?kee=k", "kee"),
        ("DELETE /kv?a=b&key=k", "'a'"),
        ("GET /admin/plugins?a=b", "'a'"),
        ("GET /kv", "key"),
        ("GET /kv?key=k&wait=1&ttl=1&ack=stored&b=1&c=1&d=1&%zz&%zz", "'b'"),
    ],
)
def test_a_wrong_parameter_is_named(client: httpx.Client, line: str, parameter: str) -> None:
    """Queries are read strictly, and no further than the first unknown parameter."""
    method, target = line.split()
    response = send(client, method, target)
    assert response.status_code == 400
    assert parameter in response.json()["detail"]


def test_the_longest_ttl_is_accepted(client: httpx.Client) -> None:
    """It is a hundred years."""
    assert client.put("/kv/lasting?ttl=3162240000&ack=stored", content=b"1").status_code == 200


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
def test_a_refusal_names_the_json_error_and_its_position(client: httpx.Client, body: bytes, message: str) -> None:
    """Common mistakes get a remedy."""
    response = client.put("/kv", content=body, headers=JSON)
    assert parse_problem(response) == (400, "invalid-json")
    assert message in response.json()["detail"]


@pytest.mark.parametrize("value", [rb'"\udc00"', b'"\xff"', b"1e999", b'{"b": 1, "b": 2}'])
def test_a_json_error_in_a_batch_is_found_wherever_it_is(client: httpx.Client, value: bytes) -> None:
    """Each value is checked by itself, and so are the members of the operations."""
    good = b'{"op": "put", "key": "parsed/a", "value": {"b": 1, "c": "1e999:"}}'
    batch = b'{"operations": [%s, {"op": "put", "key": "parsed/b", %s}]}'
    assert client.post("/batch", content=batch % (good, b'"value": 1'), headers=JSON).status_code == 200
    for member in (b'"value": ' + value, b'"value": 1, "value": 2'):
        assert parse_problem(client.post("/batch", content=batch % (good, member), headers=JSON)) == (
            400,
            "invalid-json",
        )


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
def test_a_long_body_gets_all_checks(client: httpx.Client, template: str, message: str) -> None:
    """The checks of a long body skip the passes over the value that can find nothing."""
    body = template.replace("TEXT", json.dumps("x" * 20_000))
    response, data = client.put("/kv", content=body, headers=JSON), json.loads(body)["data"]
    if message:
        assert response.status_code == 400, response.text
        assert message in response.json()["detail"]
    else:
        assert get(client, data["key"]).json()["data"]["value"] == data["value"]


def test_a_batch_takes_the_deepest_value_of_a_put(client: httpx.Client) -> None:
    """Otherwise the export of such a value could not be imported."""
    value = json.loads("[" * 62 + "]" * 62)
    assert put(client, "deep", value).status_code == 200
    response = client.post("/batch", json={"operations": [{"op": "put", "key": "deep", "value": value}]})
    assert response.json()["data"][0]["status"] == 200


@pytest.mark.parametrize("ending", [b"", b',"operations":[]'], ids=["one list", "repeated member"])
def test_very_many_operations_are_refused_before_they_are_built(client: httpx.Client, ending: bytes) -> None:
    """These are invalid, which only building them would show."""
    body = b'{"operations":[%b]%b}' % (b",".join([b"{}"] * 30_000), ending)
    assert "30000 operations" in client.post("/batch", content=body, headers=JSON).json()["detail"]


def test_objects_inside_a_value_are_not_operations(client: httpx.Client) -> None:
    """Nor are braces in strings."""
    response = client.post("/batch", json={"operations": [{"op": "put", "key": "{{", "value": [{}] * 30_000}]})
    assert [result["status"] for result in response.json()["data"]] == [200]


def test_a_cursor_works_only_as_the_node_gave_it(client: httpx.Client) -> None:
    """It needs no encoding in a query. Its digest is not secret, so a forged cursor may contain an invalid key."""
    for key in ("cursor/🗝 ?&>>>", "cursor/🗝🗝"):
        put(client, key, 1)
    cursor = client.get("/keys?prefix=cursor/&limit=1").json()["cursor"]
    assert cursor.replace("-", "").replace("_", "").isalnum()
    assert [item["key"] for item in client.get(f"/keys?prefix=cursor/&cursor={cursor}").json()["data"]] == ["cursor/🗝🗝"]
    assert parse_problem(client.get(f"/keys?prefix=cursor&cursor={cursor}")) == (400, "invalid-request")
    position = base64.urlsafe_b64decode(cursor + "==")
    forged = [
        base64.urlsafe_b64encode(position + tail).decode().rstrip("=") for tail in (b"\0", b"\xff", b"\xed\xa0\x80")
    ]
    for invalid in (*forged, "A", "é", "=", "a b"):
        response = client.get("/keys", params={"prefix": "cursor/", "cursor": invalid})
        assert parse_problem(response) == (400, "invalid-request")


def test_a_retry_is_recognized_by_its_parts(client: httpx.Client) -> None:
    """Quotes around the idempotency key do not matter, but the border between the value and its media type does."""

    def create(idempotency_key: str, value: bytes, media_type: str) -> int:
        headers = {"If-None-Match": "*", "Idempotency-Key": idempotency_key, "Content-Type": media_type}
        return client.put("/kv/recognized", content=value, headers=headers).status_code

    assert [create(name, b"value", "text/plain") for name in ("parts", '"parts"', "parts2")] == [201, 201, 412]
    assert [create("parts", b"valuet", "ext/plain"), create("parts", b"value", "text/html")] == [422, 422]
