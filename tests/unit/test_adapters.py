"""What each call of an adapter asks of the node: its key, expiry, condition, acknowledgement and undo.

The tests in `tests/api` cannot see most of this, because a node without a queue stores every write at once.
"""

import inspect
from collections.abc import Callable, Iterator
from datetime import timedelta
from operator import methodcaller
from typing import Any

import pytest
from django.test import override_settings

from kvcore.client import AsyncClient
from kvcore.contrib import key_value, litestar
from kvcore.contrib.django import KvcoreCache, SessionStore
from kvcore.errors import ForbiddenError
from tests.support.adapters import set_up_django
from tests.support.fake_node import (
    FakeNode,
    data_response,
    describe_request,
    failed_result,
    problem,
    stored_result,
    value_response,
    write_response,
)

Call = Callable[[Any], Any]

REFUSED = problem(403, "forbidden")


async def record(node: FakeNode, adapter: object, call: Call) -> set[str]:
    """Return the words of the first request of a call, which the node refuses."""

    async def run() -> None:
        if inspect.isawaitable(result := call(adapter)):
            await result

    node.requests.clear()
    node.respond_with(REFUSED)
    with pytest.raises(ForbiddenError):
        await run()
    return describe_request(node.requests[0]) - {"idempotency-key=random"}


@pytest.mark.parametrize(
    ("method", "arguments", "words"),
    [
        ("get", ["k"], "GET /raw"),
        ("has_key", ["k"], "GET /raw"),
        ("get_many", [["k"]], "POST /batch op=get"),
        ("set", ["k", 1], "PUT /raw body=1 ttl=70"),
        ("set", ["k", 1, None], "PUT /raw body=1"),
        ("set", ["k", 1, 0], "DELETE /kv"),
        ("set_many", [{"k": 1}], "POST /batch op=put value=1 ttl=70"),
        ("set_many", [{"k": 1}, 1.2], "POST /batch op=put value=1 ttl=2"),
        ("set_many", [{"k": 1}, None], "POST /batch op=put value=1"),
        ("set_many", [{"k": 1}, 0], "POST /batch op=delete"),
        ("add", ["k", 1], "PUT /raw body=1 if-none-match=* ttl=70"),
        ("add", ["k", 1, None], "PUT /raw body=1 if-none-match=*"),
        ("add", ["k", 1, 0], "GET /raw"),
        ("touch", ["k"], "PATCH /kv ttl=70"),
        ("touch", ["k", None], "PATCH /kv ttl=null"),
        ("touch", ["k", 0], "POST /batch atomic=true op=delete if_match=*"),
        ("incr", ["k", 5], "PATCH /kv increment=5 if-match=*"),
        ("delete", ["k"], "POST /batch atomic=true op=delete if_match=*"),
        ("delete_many", [["k"]], "POST /batch op=delete ack=stored"),
    ],
)
async def test_the_django_cache(node: FakeNode, method: str, arguments: list[object], words: str) -> None:
    """Each method and its async form use the version of the call, and by default the `TIMEOUT` of the cache."""
    cache = KvcoreCache("http://node", {"KEY_PREFIX": "shop", "TIMEOUT": 70})
    for name in (method, f"a{method}"):
        sent = await record(node, cache, methodcaller(name, *arguments, version=2))
        assert sent == {"key=django/shop/shop:2:k", *words.split()}


async def test_clearing_the_django_cache_waits_for_the_store(node: FakeNode) -> None:
    """A cache loss could hide deletes that are only in the queue."""
    assert "ack=stored" in await record(node, KvcoreCache("http://node", {}), methodcaller("clear"))


def test_django_deletes_the_version_that_was_too_large(node: FakeNode) -> None:
    """The other keys of the call stay."""
    results = [stored_result("a"), failed_result("b", 413, "value-too-large")]
    node.respond_with(data_response(results), data_response([stored_result("b")]))
    assert KvcoreCache("http://node", {}).set_many({"a": 1, "b": 2}, version=2) == ["b"]
    assert describe_request(node.last_request) == {"POST", "/batch", "op=delete", "key=django//:2:b"}


@pytest.fixture
def session(node: FakeNode) -> Iterator[SessionStore]:
    """Provide an empty session, whose cache is not the default one."""
    set_up_django()
    cache = {"BACKEND": "kvcore.contrib.django.KvcoreCache", "LOCATION": "http://node"}
    caches = {"default": cache, "sessions": cache | {"KEY_PREFIX": "a/b"}}
    with override_settings(CACHES=caches, SESSION_CACHE_ALIAS="sessions", SESSION_COOKIE_AGE=70):
        session = SessionStore("12345678")
        session.clear()
        yield session


@pytest.mark.parametrize(
    ("expiry", "call", "words"),
    [
        (None, methodcaller("save"), "PUT /raw ttl=70 if-match=*"),
        (0, methodcaller("save"), "PUT /raw ttl=70 if-match=*"),  # until the browser closes
        (600, methodcaller("save", must_create=True), "PUT /raw ttl=600 if-none-match=*"),
        (-1, methodcaller("save"), "DELETE /kv if-match=*"),
        (None, methodcaller("flush"), "DELETE /kv ack=stored"),
        (None, methodcaller("aflush"), "DELETE /kv ack=stored"),
        (None, lambda _: SessionStore("another-key").delete("12345678"), "DELETE /kv ack=stored"),
    ],
)
async def test_a_django_session(
    node: FakeNode, session: SessionStore, expiry: int | None, call: Call, words: str
) -> None:
    """A logout waits for the store, because a cache loss could hide a delete that is only in the queue."""
    session.set_expiry(expiry)
    assert await record(node, session, call) == {"key=django-sessions/a%2Fb/12345678", *words.split()}


def test_django_never_adopts_an_unknown_session_key(node: FakeNode, session: SessionStore) -> None:
    """An attacker could have chosen it. The new key makes Django send a new cookie."""
    node.respond_with(problem(404, "key-not-found"), write_response())
    assert session.load() == {}
    adopted_key = session.session_key
    assert adopted_key is None

    session.modified = False
    session.create()
    assert session.modified is True
    assert len(session.session_key or "") == 32
    assert "if-none-match=*" in describe_request(node.last_request)


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda store: store.set("k", "v", 0), "PUT /raw key=app/child/k"),
        (lambda store: store.set("k", "v", timedelta(milliseconds=10)), "PUT /raw key=app/child/k ttl=1"),
        (lambda store: store.set("k", "v", timedelta(days=1, seconds=1)), "PUT /raw key=app/child/k ttl=86401"),
        (lambda store: store.set("k", "v", -1), "DELETE /kv key=app/child/k ack=stored"),
        (lambda store: store.delete("k"), "DELETE /kv key=app/child/k ack=stored"),
        (lambda store: store.delete_all(), "DELETE /keys prefix=app/child/ undo=false ack=stored limit=1000"),
    ],
)
async def test_the_litestar_store(node: FakeNode, call: Call, words: str) -> None:
    """A duration is rounded up to whole seconds. A delete waits for the store, because it may be a logout."""
    store = litestar.KvcoreStore("http://node", namespace="app")
    async with store:
        assert await record(node, store.with_namespace("child"), call) == set(words.split())


@pytest.mark.parametrize(("renew_for", "words"), [(60, "PATCH ttl=60"), (-1, "DELETE")])
async def test_litestar_renews_only_the_version_that_it_has_read(node: FakeNode, renew_for: int, words: str) -> None:
    """If the key has changed since, the read still succeeds."""
    response = value_response(b"1")
    response.headers["expires-at"] = "2999-01-01T00:00:00Z"
    node.respond_with(response, problem(412, "condition-failed"))

    store = litestar.KvcoreStore("http://node")
    async with store:
        assert await store.get("k", renew_for) == b"1"
    assert describe_request(node.last_request) >= {"if-match=V", *words.split()}


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda store: store.put("k", {}, ttl=1e-6), "PUT key=app/c/k ack=stored ttl=1"),
        (lambda store: store.put_many(["k"], [{}], ttl=60.2), "op=put key=app/c/k ack=stored ttl=61"),
        (lambda store: store.delete("k"), "op=delete key=app/c/k if_match=*"),
        (lambda store: store.destroy_collection("c"), "DELETE prefix=app/c/ ack=stored undo=false"),
        (lambda store: store.destroy(), "DELETE prefix=app/ ack=stored undo=false"),
    ],
)
async def test_the_key_value_store(node: FakeNode, call: Call, words: str) -> None:
    """Writes wait for the store, so that listings show them. Destroyed values cannot be brought back."""
    async with AsyncClient("http://node") as client:
        store = key_value.KvcoreStore(client, namespace="app", default_collection="c")
        assert await record(node, store, call) >= set(words.split())


@pytest.mark.parametrize("namespace", ["", "a/b"])
def test_key_value_namespaces_cannot_overlap(namespace: str) -> None:
    """Destroying one store would delete the keys of another."""
    with pytest.raises(ValueError, match="namespace"):
        key_value.KvcoreStore(AsyncClient("http://node"), namespace=namespace)
