"""What the clients send, and how they read the responses. Each test runs with both clients."""

import inspect
from collections import UserString
from collections.abc import Callable
from datetime import UTC, datetime
from fractions import Fraction
from functools import partial
from typing import Any
from urllib.parse import unquote_to_bytes

import httpx
import msgspec
import pytest

from kvcore.client import Admin, AsyncAdmin, AsyncClient, Client, Delete, ListedKey, Value
from kvcore.errors import (
    ForbiddenError,
    InvalidKeyError,
    KvcoreError,
    RequestError,
    UnauthenticatedError,
    UnavailableError,
)
from kvcore.system.secret import Secret
from tests.support.fake_node import (
    VERSION,
    FakeNode,
    FakeTransport,
    data_response,
    describe_request,
    problem,
    value_response,
    write_response,
)

ClientCall = Callable[[Any], Any]
TOKEN = "kvcore-very-secret"  # noqa: S105 - made up
WITH_PASSWORD = f"http://me:{TOKEN}@node"
ODD_KEYS = ["a", ".", "..", "../..", "a/./b", "/", "//", "%", "%2F", "a+b c", "?&=#;:@", "\\", "\x01", "é", "🗝️", "..."]
EXPIRES_AT = datetime(2030, 1, 2, 3, 4, 5, 678000, tzinfo=UTC)
LISTED_KEY = {"key": "a", "version": VERSION, "size": 1, "media_type": "application/json", "expires_at": None}


@pytest.mark.parametrize(("sync", "asynchronous"), [(Client, AsyncClient), (Admin, AsyncAdmin)])
def test_both_clients_have_the_same_methods(sync: type, asynchronous: type) -> None:
    """Each method has the same parameters and defaults in both clients."""
    for name, method in inspect.getmembers(sync, inspect.isfunction):
        if not name.startswith("_"):
            assert inspect.signature(getattr(asynchronous, name)).parameters == inspect.signature(method).parameters


@pytest.mark.parametrize("key", ODD_KEYS, ids=ascii)
def test_no_key_is_in_a_path(node: FakeNode, client: Any, key: str) -> None:
    """A key is in the query, where no proxy resolves its dots and slashes."""
    node.respond_with(value_response(), write_response())
    client.get(key)
    client.put(key, 1)
    client.delete(key)
    assert [request.url.path for request in node.requests] == ["/raw", "/raw", "/kv"]
    for request in node.requests:
        assert unquote_to_bytes(request.url.query.removeprefix(b"key=")) == key.encode()
        assert not set(request.url.query[4:]) & set(b"&+;=# ")


@pytest.mark.parametrize(
    ("payload", "media_type", "body", "sent_type"),
    [
        ("text", None, b'"text"', "application/json"),
        ({"a": [1, None]}, None, b'{"a":[1,null]}', "application/json"),
        (msgspec.Raw(b" 1.10 "), None, b" 1.10 ", "application/json"),
        (b"\x00\xff", None, b"\x00\xff", "application/octet-stream"),
        (bytearray(b"<p>"), "text/html; charset=utf-8", b"<p>", "text/html; charset=utf-8"),
        (memoryview(b""), None, b"", "application/octet-stream"),
        (b"[1]", "application/json", b"[1]", "application/json"),
    ],
    ids=repr,
)
def test_bytes_are_sent_unchanged_and_everything_else_as_json(
    node: FakeNode, client: Any, payload: Any, media_type: str | None, body: bytes, sent_type: str
) -> None:
    """The type of a value decides how it is stored; text is a JSON string."""
    client.put("k", payload, media_type=media_type)
    assert node.last_request.method == "PUT"
    assert node.last_request.content == body
    assert node.last_request.headers["content-type"] == sent_type


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda client: client.get(""), InvalidKeyError),
        (lambda client: client.put("\ud800", 1), InvalidKeyError),
        (lambda client: client.put("k", "<p>", media_type="text/html"), RequestError),
        (lambda client: client.put("k", 1, if_absent=True, if_match=VERSION), RequestError),
        (lambda client: client.put("k", b"", media_type="text/html\r\nX-More: 1"), RequestError),
        (lambda client: client.delete("k", if_match=VERSION, idempotency_key="two\nlines"), RequestError),
        (lambda client: client.put("k", [float("nan")]), RequestError),
        (lambda client: client.put("k", float("-inf")), RequestError),
        (lambda client: client.put("k", {1, 2}), RequestError),
        (lambda client: client.put("k", {1: "a"}), RequestError),
        (lambda client: client.put("k", {"a": [b"xy"]}), RequestError),
        (lambda client: client.put("k", EXPIRES_AT), RequestError),
        (lambda client: client.get(1), TypeError),
        (lambda client: client.put(b"k", 1), TypeError),
        (lambda client: list(client.keys(b"p")), TypeError),
        (lambda client: client.delete_prefix(b"p"), TypeError),
        (lambda client: client.put("k", 1, ttl_s="1"), TypeError),
        (lambda client: client.put("k", 1, ttl_s=float("inf")), RequestError),
        (lambda client: client.increment("k", 1.5), RequestError),
        (lambda client: client.put("k", 1, ttl_s=Fraction(10**400)), RequestError),
        (lambda client: client.get_many("key"), TypeError),
        (lambda client: client.delete_many(UserString("key")), TypeError),
        (lambda client: client.put("k", 1, ttl_s=True), TypeError),
        (lambda client: client.delete("k", if_match=Value(data=b"", media_type="a/b", version=VERSION)), TypeError),
    ],
)
def test_invalid_arguments_are_refused_before_anything_is_sent(
    node: FakeNode, client: Any, call: ClientCall, error: type[Exception]
) -> None:
    """This includes values that would come back from JSON as something else, such as a set as a list."""
    with pytest.raises(error):
        call(client)
    assert node.requests == []


def test_options_become_parameters_and_headers(node: FakeNode, client: Any) -> None:
    """Options that are not given are not sent."""
    node.respond_with(write_response(status=201), write_response(status=202), write_response())
    created = client.put("k", 1, ttl_s=60, ack="stored", if_absent=True)
    assert created.created is True
    assert created.stored is True
    assert dict(node.last_request.url.params) == {"key": "k", "ttl": "60", "ack": "stored"}
    assert node.last_request.headers["if-none-match"] == "*"
    queued = client.delete("k", ack="accepted", if_match=VERSION, idempotency_key="order-4711")
    assert queued.created is False
    assert queued.stored is False
    assert dict(node.last_request.url.params) == {"key": "k", "ack": "accepted"}
    assert node.last_request.headers["if-match"] == f'"{VERSION}"'
    assert node.last_request.headers["idempotency-key"] == "order-4711"
    client.delete("k", if_match="*")
    assert node.last_request.url.query == b"key=k"
    assert node.last_request.headers["if-match"] == "*"
    client.put("k", 1)
    assert not {"if-match", "if-none-match", "idempotency-key"} & set(node.last_request.headers)
    node.respond_with(value_response())
    client.get("k", from_store=True)
    assert node.last_request.url.query == b"key=k"
    assert node.last_request.headers["cache-control"] == "no-cache"


OPTIONS: dict[str, tuple[object, str]] = {
    "if_match": (VERSION, "if-match=V"),
    "if_absent": (True, "if-none-match=*"),
    "idempotency_key": ("mine", "idempotency-key=mine"),
    "ttl_s": (1.2, "ttl=2"),
    "ack": ("stored", "ack=stored"),
    "from_store": (True, "cache-control=no-cache"),
    "min_version": (VERSION, "min_version=V"),
    "prefix": ("a+ b", "prefix=a+ b"),
    "start": ("a", "start=a"),
    "end": ("z", "end=z"),
    "reverse": (True, "reverse=true"),
    "delimiter": (":", "delimiter=:"),
    "values": (True, "values=true"),
    "limit": (7, "limit=7"),
    "page_size": (7, "limit=7"),
    "cursor": ("c", "cursor=c"),
    "after": ("c", "after=c"),
    "undo": (False, "undo=false"),
    "dry_run": (True, "dry_run=true"),
}
"""A value for each option, and the word of `describe_request` that shows it."""

ARGUMENTS: dict[str, tuple[object, ...]] = {
    **dict.fromkeys(("page", "keys", "changes", "watch", "watch_pages"), ()),
    **dict.fromkeys(("get", "head", "delete", "increment", "delete_prefix"), ("k",)),
    **dict.fromkeys(("put", "merge", "expire"), ("k", 1)),
    **dict.fromkeys(("get_many", "delete_many", "put_many"), ({"k": 1},)),
    **dict.fromkeys(("batch", "transaction"), ([Delete("k")],)),
    "revert": ("k", VERSION),
    "undo": (VERSION,),
}


@pytest.mark.parametrize("method", ARGUMENTS)
def test_each_method_sends_each_of_its_options(node: FakeNode, client: Any, method: str) -> None:
    """An option is in the request if it is given, and only then."""
    node.respond_with(problem(403, "forbidden"))

    def send(**options: object) -> set[str]:
        with pytest.raises(ForbiddenError):
            next(getattr(client, method)(*ARGUMENTS[method], **options))  # an iterator sends nothing before `next`
        return describe_request(node.last_request)

    for name, parameter in inspect.signature(getattr(Client, method)).parameters.items():
        if name in OPTIONS and parameter.default is not parameter.empty:
            value, word = OPTIONS[name]
            assert word in send(**{name: value}) - send()


def test_the_token_variable_belongs_to_the_url_variable(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another node never gets that token, and a token in the program comes first."""
    monkeypatch.setenv("KVCORE_URL", "own:1")
    monkeypatch.setenv("KVCORE_TOKEN", "variable")
    for client in (Client(), Client(token=TOKEN), Client("http://other")):
        client.delete("k")

    sent = [(request.url.host, request.headers.get("authorization")) for request in node.requests]
    assert sent == [("own", "Bearer variable"), ("own", f"Bearer {TOKEN}"), ("other", None)]


def test_a_read_returns_the_value_with_its_metadata(node: FakeNode, client: Any) -> None:
    """A missing key is None, not an error."""
    response = value_response(b"\x00", media_type="image/png")
    response.headers["expires-at"] = "2030-01-02T03:04:05.678Z"
    node.respond_with(response, problem(404, "key-not-found"))
    assert client.get("k") == Value(data=b"\x00", media_type="image/png", version=VERSION, expires_at=EXPIRES_AT)
    assert client.get("k") is None


def test_a_value_that_the_caller_has_is_not_sent_again(node: FakeNode, client: Any) -> None:
    """If the key still has that version, the caller gets back what it passed: the value or the version."""
    node.respond_with(value_response(), httpx.Response(304), httpx.Response(304), value_response(b"2"))
    cached_value = client.get("k")
    assert client.get("k", if_none_match=cached_value) is cached_value
    assert node.last_request.headers["if-none-match"] == f'"{VERSION}"'
    assert client.get("k", if_none_match=VERSION) == VERSION
    assert node.last_request.headers["if-none-match"] == f'"{VERSION}"'
    assert client.get("k", if_none_match=VERSION).data == b"2"


def test_head_returns_the_metadata_without_the_value(node: FakeNode, client: Any) -> None:
    """The response must not be compressed, or its length would not be the size of the value."""
    headers = {"etag": f'"{VERSION}"', "content-type": "image/png", "content-length": "7"}
    node.respond_with(httpx.Response(200, headers=headers | {"expires-at": "2030-01-02T03:04:05.678Z"}))
    assert client.head("a/b", from_store=True, min_version=VERSION, wait_s=5) == ListedKey(
        key="a/b", version=VERSION, size_bytes=7, media_type="image/png", expires_at=EXPIRES_AT
    )
    (request,) = node.requests
    assert request.method == "HEAD"
    assert request.url.raw_path == f"/raw?key=a/b&min_version={VERSION}&wait=5000".encode()
    assert request.headers["cache-control"] == "no-cache"
    assert request.headers["accept-encoding"] == "identity"


def test_head_retries_with_get_if_the_response_is_not_clear(node: FakeNode, client: Any) -> None:
    """A response to HEAD has no body, so only GET tells a missing key from a wrong path."""
    node.respond_with(httpx.Response(404), problem(404, "key-not-found"))
    assert client.head("k") is None
    node.respond_with(httpx.Response(404), problem(404, "no-such-resource"))
    with pytest.raises(RequestError):
        client.head("k")
    node.respond_with(
        httpx.Response(200, headers={"etag": f'"{VERSION}"', "transfer-encoding": "chunked"}), value_response(b"12")
    )
    assert client.head("k").size_bytes == 2
    node.respond_with(httpx.Response(503), value_response(b"12"))
    assert client.head("k", min_version=VERSION, wait_s=2).size_bytes == 2
    assert int(dict(node.last_request.url.params)["wait"]) < 2000  # the time that HEAD took is subtracted


def test_pages_are_requested_as_they_are_needed(node: FakeNode, client: Any) -> None:
    """An empty page does not end a listing; only a missing cursor does."""
    node.respond_with(
        data_response([LISTED_KEY, LISTED_KEY | {"key": "b"}], cursor="c1"),
        data_response([], cursor="c2"),
        data_response([LISTED_KEY], cursor=None),
    )
    entries = client.keys("p/ &", page_size=2)
    assert next(entries).key == "a"
    assert len(node.requests) == 1
    assert [entry.key for entry in entries] == ["b", "a"]
    assert dict(node.last_request.url.params) == {"prefix": "p/ &", "limit": "2", "cursor": "c2"}
    assert [request.url.params.get("cursor") for request in node.requests] == [None, "c1", "c2"]


def test_a_listing_can_include_values(node: FakeNode, client: Any) -> None:
    """These can be JSON, including null, or bytes."""
    image = {"value_base64": "AA==", "media_type": "image/png"}
    node.respond_with(data_response([LISTED_KEY | {"value": None}, LISTED_KEY | image, LISTED_KEY], cursor=None))
    values = [entry.value for entry in client.keys(values=True)]
    assert [value and value.data for value in values] == [b"null", b"\x00", None]
    assert node.last_request.url.params["values"] == "true"


def test_a_prefix_is_deleted_page_by_page(node: FakeNode, client: Any) -> None:
    """The total is reported after each page."""
    node.respond_with(
        data_response({"deleted": 2}, cursor="c1"),
        data_response({"deleted": 0}, cursor="c2"),
        data_response({"deleted": 1}, cursor=None),
    )
    totals: list[Any] = []
    assert client.delete_prefix("p/", undo=False, ack="stored", progress=totals.append).deleted == 3
    assert [total.deleted for total in totals] == [2, 2, 3]
    query = {"prefix": "p/", "limit": "1000", "cursor": "c2", "ack": "stored", "undo": "false"}
    assert dict(node.last_request.url.params) == query


def test_an_undo_adds_up_its_pages(node: FakeNode, client: Any) -> None:
    """Each request has the cursor of the page before it, and a dry run stays one."""
    skipped_keys = [{"key": "k", "reason": "changed"}]
    counts = {"restored": 5, "already_restored": 3, "skipped": 2, "refused": 1, "skipped_keys": skipped_keys}
    node.respond_with(data_response(counts, cursor="c"), data_response(counts, cursor=None))
    handled: list[int] = []
    total = client.undo(VERSION, dry_run=True, progress=handled.append)

    assert total.restored == 10
    assert total.already_restored == 6
    assert total.skipped == 4
    assert total.refused == 2
    assert len(total.skipped_keys) == 2
    assert handled == [10, 20]
    assert describe_request(node.last_request) == {"POST", "/undo", "id=V", "cursor=c", "dry_run=true"}


def test_an_erasure_adds_up_its_pages(node: FakeNode, client: Any) -> None:
    """An empty page does not end it."""
    pages = [(2, "c1"), (0, "c2"), (1, None)]
    node.respond_with(*(data_response({"erased": erased}, cursor=cursor) for erased, cursor in pages))
    assert client.admin.erase_history(prefix="p/") == 3
    assert dict(node.last_request.url.params) == {"prefix": "p/", "cursor": "c2"}


def test_a_node_that_is_stopping_is_not_ready(node: FakeNode, client: Any) -> None:
    """It says so with a 503; any response of another server is an error."""
    ready = httpx.Response(200, json={"status": "ready"})
    node.respond_with(ready, problem(503, "draining"), httpx.Response(200, text="welcome"), httpx.Response(503))
    assert [client.is_ready(), client.is_ready()] == [True, False]
    with pytest.raises(UnavailableError):
        client.is_ready()


@pytest.mark.parametrize("token", [TOKEN, Secret(TOKEN)], ids=["text", "secret"])
def test_the_token_is_sent_and_never_shown(node: FakeNode, connect: Callable[..., Any], token: str | Secret) -> None:
    """The token is in a header, and in no repr or error."""
    client = connect(token=token)
    node.respond_with(problem(401, "unauthenticated"))
    with pytest.raises(KvcoreError) as raised:
        client.session().get("k")
    assert node.last_request.headers["authorization"] == f"Bearer {TOKEN}"
    assert TOKEN not in f"{raised.value!r} {vars(Client('http://n', token=token))}"


@pytest.mark.parametrize("token", ["", "two words", f"{TOKEN}\n", "é"], ids=["empty", "space", "newline", "letter"])
def test_an_invalid_token_is_refused_without_showing_it(connect: Callable[..., Any], token: str) -> None:
    """A newline from the end of a file is a common mistake."""
    with pytest.raises(RequestError, match="token") as raised:
        connect(token=token)
    assert TOKEN not in str(raised.value)


@pytest.mark.parametrize(
    "url",
    ["", "ftp://h", "http://", "http://h:port", "http://[::", "http://h/?a=b", WITH_PASSWORD],
)
def test_an_invalid_url_is_refused(url: str) -> None:
    """A password in a URL would end up in logs."""
    for client_class in (Client, AsyncClient):
        with pytest.raises(RequestError) as raised:
            client_class(url)
        assert TOKEN not in str(raised.value)


def test_a_node_can_be_below_a_path(node: FakeNode) -> None:
    """The path of the URL precedes that of the request, with or without a slash at its end."""
    node.respond_with(value_response())
    for url in ("http://node/below/it", "http://node/below/it/"):
        with Client(url) as client:
            client.get("..")
    assert [request.url.raw_path for request in node.requests] == [b"/below/it/raw?key=.."] * 2


def test_a_closed_client_says_so(node: FakeNode, client: Any) -> None:
    """Closing a session closes nothing, and closing twice is harmless."""
    client.session().close()
    client.put("k", 1)
    client.close()
    client.close()
    with pytest.raises(RuntimeError, match="closed"):
        client.put("k", 1)


@pytest.mark.parametrize("client_class", [Client, AsyncClient])
@pytest.mark.parametrize("name", inspect.signature(Client).parameters)
def test_an_argument_of_a_wrong_type_is_refused_at_once(client_class: type, name: str) -> None:
    """The error names the argument, also if it is false."""
    valid: dict[str, object] = {"max_connections": 3, "cache_max_bytes": 3, "cache_prefixes": [], "stale_if_error_s": 3}
    for argument in [argument for argument in (False, [], object(), 3) if argument != valid.get(name)]:
        with pytest.raises(TypeError, match=f"^{name} must be"):
            client_class(**{name: argument})


@pytest.mark.parametrize(("token", "hint"), [(None, "pass `token`"), (TOKEN, "wrong, expired or revoked")])
def test_a_401_says_whether_the_token_is_missing_or_wrong(
    node: FakeNode, connect: Callable[..., Any], token: str | None, hint: str
) -> None:
    """The node's hint is about a header, which the user of a client does not write."""
    node.respond_with(problem(401, "unauthenticated"))
    with pytest.raises(UnauthenticatedError, match=hint):
        connect(token=token).get("k")


@pytest.mark.parametrize(
    "response",
    [
        problem(404, "no-such-resource"),
        problem(405, "method-not-allowed"),
        problem(400, "invalid-request"),
        problem(401, "unauthenticated"),
        problem(403, "forbidden"),
        httpx.Response(404, text="<html>"),
    ],
)
def test_an_error_shows_a_url_that_may_be_wrong(response: httpx.Response) -> None:
    """A wrong path can cause each of these responses."""
    client = Client("http://node/api", transport=partial(FakeTransport, lambda _: response))
    with pytest.raises(KvcoreError, match="http://node/api"):
        client.get("k")
