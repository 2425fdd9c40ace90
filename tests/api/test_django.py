"""The cache backend for Django. `test_django_suite.py` runs Django's own tests."""

import asyncio
import pickle
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from http import HTTPStatus
from itertools import count
from pathlib import Path
from secrets import token_hex
from typing import Any

import pytest
from django.core.cache import CacheKeyWarning, caches
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpRequest, HttpResponse
from django.test import Client as Browser
from django.test import override_settings
from django.urls import path
from django.views.decorators.cache import cache_page

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.client import Client, Retries
from kvcore.contrib.django import KvcoreCache
from kvcore.errors import ForbiddenError, WrongTypeError
from tests.api.calls import Endpoint
from tests.api.test_auth import format_token_entry
from tests.support.adapters import get_client_ports, read_configuration, set_up_django
from tests.support.tokens import new_token


@pytest.fixture
def cache(node: Endpoint) -> KvcoreCache:
    """Provide an empty cache."""
    return KvcoreCache(node.url, {"KEY_PREFIX": token_hex(8)})


@pytest.fixture
def kvcore(node: Endpoint) -> Iterator[Client]:
    """Provide a client of the same node."""
    with Client(node.url) as client:
        yield client


def get_expiry(kvcore: Client, cache: KvcoreCache, key: str) -> datetime | None:
    """Return when a key expires. It must exist, below the documented prefix."""
    value = kvcore.get(f"django/{cache.key_prefix}/{cache.make_key(key)}")
    assert value is not None
    return value.expires_at


def run_at_once(call: Callable[[], Any]) -> list[Any]:
    """Return the sorted results of eight threads."""
    with ThreadPoolExecutor(8) as pool:
        return sorted(pool.map(lambda _: call(), range(8)))


def test_values_keep_their_types(cache: KvcoreCache) -> None:
    """This includes those that look like counters, and None, which is not a miss."""
    values = [None, True, 1, 1.0, "1", b"1", -(2**63), 2**63, 10**5000, HTTPStatus.OK, {1: (2, {3})}]
    assert cache.set_many(dict(enumerate(values))) == []
    found = cache.get_many(range(len(values) + 1))
    assert found == dict(enumerate(values))
    for index, value in enumerate(values):
        cache.set("one", value)
        assert type(cache.get("one", "missing")) is type(found[index]) is type(value)


def test_add_incr_and_delete_are_atomic(cache: KvcoreCache) -> None:
    """One of many threads adds or deletes a key, and each increment counts."""
    assert run_at_once(lambda: cache.add("n", 0)) == [False] * 7 + [True]
    assert run_at_once(lambda: cache.incr("n")) == list(range(1, 9))
    assert run_at_once(lambda: cache.delete("n")) == [False] * 7 + [True]


def test_each_call_sees_the_write_before_it(cache: KvcoreCache) -> None:
    """This also holds while that write is still in a queue."""
    for key in range(5):
        cache.set(key, 1)
        assert cache.add(key, 5) is False
        cache.set(key, 10)
        assert cache.incr(key) == 11
        cache.delete_many([key])
        assert cache.touch(key) is False
        cache.set(key, 20)
        assert cache.delete(key) is True
        cache.set_many({key: 30, "other": 30})
        cache.clear()
        assert cache.get_many([key, "other"]) == {}
        assert cache.add(key, 40) is True
        assert cache.get(key) == 40


def test_incr_keeps_the_expiry_and_creates_nothing(cache: KvcoreCache, kvcore: Client) -> None:
    """Its errors are those of Python, not of kvcore."""
    cache.set_many({"n": 1, "text": "1", "max": 2**63 - 1}, timeout=1000)
    expiry = get_expiry(kvcore, cache, "n")
    assert cache.decr("n", 3) == -2
    assert get_expiry(kvcore, cache, "n") == expiry
    for key, error in {"missing": ValueError, "text": TypeError, "max": OverflowError}.items():
        with pytest.raises(error):
            cache.incr(key)
    assert "missing" not in cache


def test_timeouts(cache: KvcoreCache, kvcore: Client) -> None:
    """None never expires, 0 and less expire at once, a fraction is rounded up, and no timeout is too long."""
    assert [cache.get_backend_timeout(timeout) for timeout in (0.01, 1, 1.2)] == [1, 1, 2]
    cache.set("key", 1)
    expiry = get_expiry(kvcore, cache, "key")
    assert expiry is not None
    assert 200 < (expiry - datetime.now(UTC)).total_seconds() <= 300
    assert cache.touch("key", None) is True
    assert get_expiry(kvcore, cache, "key") is None
    for timeout in (0, -0.5):
        cache.set_many(dict.fromkeys("abcd", 1), timeout=float("inf"))
        cache.set("a", 2, timeout)
        cache.set_many({"b": 2}, timeout)
        assert cache.touch("c", timeout) is True
        assert cache.touch("c", timeout) is False
        assert cache.add("d", 2, timeout) is False
        assert cache.add("e", 2, timeout) is True
        assert cache.get_many("abcde") == {"d": 1}


def test_clear_deletes_only_its_own_keys(node: Endpoint, kvcore: Client, key: str) -> None:
    """Other prefixes stay, however similar, even if the cache has no prefix or a key function that ignores it."""
    prefixes = ("", "a", "ab", "a/", "a/b", "a:1", "a%2F")
    kvcore.put(key, "of another application")
    others = [KvcoreCache(node.url, {"KEY_PREFIX": name, "KEY_FUNCTION": lambda key, *_: key}) for name in prefixes]
    for other in others:
        other.set("b/key", 1)
    for other in others:
        assert other.get("b/key") == 1
        other.clear()
        assert other.get("b/key") is None
    assert kvcore.get(key) is not None
    assert [deletion for deletion in kvcore.deletions() if deletion.prefix.startswith("django/")] == []


def test_any_key_works_with_a_warning(cache: KvcoreCache) -> None:
    """Keys that kvcore would refuse stay apart."""
    values = {key: index for index, key in enumerate(["\0", "%00", "\ud800", "x" * 70_000, "x" * 70_001, "/../ "])}
    with pytest.warns(CacheKeyWarning):
        failed, found = cache.set_many(values), cache.get_many(values)
    assert failed == []
    assert found == values


def count_requests(client: Client) -> float:
    """Return how many batches and requests for single values a node has served."""
    pattern = r'^kvcore_http_request_duration_seconds_count{operation="\w+(?:Value|Batch)".* (\S+)$'
    return sum(map(float, re.findall(pattern, client.metrics(), re.MULTILINE)))


@pytest.mark.one_process
async def test_async_methods_are_atomic_and_batched(cache: KvcoreCache, kvcore: Client) -> None:
    """Those of `BaseCache` are neither."""
    values = dict.fromkeys(range(50), 0)
    before = count_requests(kvcore)
    assert await cache.aset_many(values) == []
    assert await cache.aget_many(values) == values
    await cache.adelete_many(range(1, 50))
    assert count_requests(kvcore) - before == 3
    assert sorted(await asyncio.gather(*(cache.adecr(0) for _ in range(8)))) == list(range(-8, 0))
    assert await cache.aget_or_set(1, lambda: "new") == "new"


def test_backends_share_their_connections(embedded: NodeProcess) -> None:
    """Django creates a backend for each thread or async request, and closes it after each request."""

    def serve_request() -> set[int]:
        cache = KvcoreCache(embedded.url, {"OPTIONS": {"retries": Retries(tries=5)}})  # no other test has this client
        cache.get("key")
        cache.close()
        return get_client_ports(embedded.port) - before

    before = get_client_ports(embedded.port)
    ports = serve_request()
    assert len(ports) == 1
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(serve_request).result() == ports


@pytest.mark.parametrize(("location", "options"), [("", {}), (["http://a", "http://b"], {}), ("http://a", {"db": 1})])
def test_a_wrong_configuration_is_refused(location: Any, options: dict[str, Any]) -> None:
    """Settings that were left over from another backend do not go unnoticed."""
    with pytest.raises(ImproperlyConfigured):
        KvcoreCache(location, {"OPTIONS": options})


@pytest.mark.parametrize("retries", [3, {"tries": 3}])
def test_retries_of_a_wrong_type_are_refused(retries: object) -> None:
    """The error says what to pass."""
    with pytest.raises(TypeError, match=r"Retries\(tries=3\)"):
        KvcoreCache("http://a", {"OPTIONS": {"retries": retries}})


@pytest.mark.parametrize("media_type", ["application/octet-stream", "text/plain", "application/x-python-pickle2"])
def test_only_its_own_pickles_are_unpickled(cache: KvcoreCache, kvcore: Client, media_type: str) -> None:
    """A file that another program has put below the prefix is an error. It is not run, and is not a miss."""
    kvcore.put(f"django/{cache.key_prefix}/{cache.make_key('k')}", pickle.dumps("unpickled"), media_type=media_type)
    for read in (cache.get, cache.get_many):
        with pytest.raises(WrongTypeError):
            read("k")


def test_versions_are_isolated(cache: KvcoreCache) -> None:
    """This includes versions and keys that begin alike."""
    pairs = [(key, version) for key in ("k", "1k", "1:k", ":k") for version in (1, 11)]
    for key, version in pairs:
        cache.set(key, (key, version), version=version)
    assert [cache.get(key, version=version) for key, version in pairs] == pairs


@pytest.mark.slow
def test_the_documented_token_is_enough(tmp_path: Path) -> None:
    """It allows each call on the keys of its application, and none on others."""
    token, file = new_token(), tmp_path / "tokens.toml"
    file.write_text(format_token_entry("shop", token, ["read", "write"], ["django/shop/"]))
    with running_node({"store.sqlite.path": str(tmp_path / "kvcore.db"), "auth.file": str(file)}) as node:
        cache = KvcoreCache(node.url, {"KEY_PREFIX": "shop", "OPTIONS": {"token": token}})
        assert cache.add("n", 1) is True
        assert cache.incr("n") == 2
        assert cache.touch("n") is True
        assert cache.delete("n") is True
        cache.clear()
        with pytest.raises(ForbiddenError):
            KvcoreCache(node.url, {"KEY_PREFIX": "blog", "OPTIONS": {"token": token}}).set_many({"n": 1})


def test_sessions_and_pages_work_with_the_documented_settings(node: Endpoint) -> None:
    """Each browser has its session until it logs out, and a page is rendered once until the cache is cleared."""
    renderings = count(1)

    def visit(request: HttpRequest) -> HttpResponse:
        request.session["visits"] = request.session.get("visits", 0) + 1
        return HttpResponse(request.session["visits"])

    def log_out(request: HttpRequest) -> HttpResponse:
        request.session.flush()
        return HttpResponse()

    documented: dict[str, Any] = {}
    exec(read_configuration("django", node.url), documented)  # noqa: S102 - our own documentation
    set_up_django()
    page = cache_page(600)(lambda _: HttpResponse(next(renderings)))
    with override_settings(
        ROOT_URLCONF=(path("visit", visit), path("log-out", log_out), path("page", page)),
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        **{name: value for name, value in documented.items() if name.isupper()},
    ):
        ada, bob = Browser(), Browser()
        assert [browser.get("/visit").content for browser in (ada, ada, bob)] == [b"1", b"2", b"1"]
        bob.cookies["sessionid"] = ada.cookies["sessionid"].value
        ada.get("/log-out")
        assert bob.get("/visit").content == b"1"
        assert [browser.get("/page").content for browser in (ada, bob)] == [b"1", b"1"]
        caches["default"].clear()
        assert ada.get("/page").content == b"2"
        assert bob.get("/visit").content == b"2"
