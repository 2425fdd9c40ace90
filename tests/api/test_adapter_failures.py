"""Every method of the adapters for Django and Litestar reports its failure. `typescript/keyv.test.ts` covers Keyv."""

import inspect
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from secrets import token_hex
from typing import Any, Final

import httpx
import pytest
from django.core.cache import caches
from django.core.cache.backends.base import BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings
from litestar.stores.base import Store

from deploy.servers.nodes import running_node
from kvcore.client import Retries
from kvcore.contrib.django import KvcoreCache, SessionStore
from kvcore.contrib.litestar import KvcoreStore
from kvcore.errors import ForbiddenError, UnauthenticatedError, UnavailableError, ValueTooLargeError
from tests.api.test_auth import format_token_entry
from tests.support.adapters import set_up_django
from tests.support.fake_node import failed_result
from tests.support.intercepting_proxy import Forward, intercepting_proxy
from tests.support.tokens import new_token

TOKEN, READ_TOKEN = new_token(), new_token()
LARGE: Final = bytes((1 << 20) + 1)
SESSION_KEY: Final = "a-session"

Case = tuple[str, str, tuple[Any, ...]]
"""An adapter, a method and its arguments."""

READS: Final[list[Case]] = [
    ("cache", "get", ("k",)),
    ("cache", "get_many", (["k", "l"],)),
    ("cache", "has_key", ("k",)),
    ("cache", "add", ("k", 1, 0)),
    ("session", "load", ()),
    ("session", "get", ("user",)),
    ("session", "exists", (SESSION_KEY,)),
    ("store", "get", ("k",)),
    ("store", "exists", ("k",)),
    ("store", "expires_in", ("k",)),
]
WRITES: Final[list[Case]] = [
    *(("cache", "set", ("k", 2, timeout)) for timeout in (60, 0)),
    *(("cache", "set_many", ({"k": 2, "l": 2}, timeout)) for timeout in (60, 0)),
    *(("cache", "touch", ("k", timeout)) for timeout in (60, 0)),
    *(("cache", method, ("new", 2)) for method in ("add", "get_or_set")),
    *(("cache", method, ("k",)) for method in ("incr", "decr", "incr_version", "decr_version", "delete")),
    ("cache", "set", ("k", LARGE)),  # its old value stays, so "too large" would not be the whole truth
    ("cache", "set_many", ({"k": LARGE},)),
    ("cache", "delete_many", (["k", "l"],)),
    ("cache", "clear", ()),
    *(("session", method, ()) for method in ("create", "save", "delete", "flush", "cycle_key")),
    *(("store", "set", ("k", "new", expires_in)) for expires_in in (60, -1)),
    *(("store", "get", ("k", renew_for)) for renew_for in (60, -1)),
    ("store", "set", ("k", LARGE)),
    ("store", "delete", ("k",)),
    ("store", "delete_all", ()),
]


def add_async(cases: list[Case]) -> list[Case]:
    """Add the async form of each method of Django. Sessions have them since Django 5.1."""
    classes = {"cache": KvcoreCache, "session": SessionStore, "store": KvcoreStore}
    return cases + [(kind, f"a{name}", values) for kind, name, values in cases if hasattr(classes[kind], f"a{name}")]


async def call(adapters: dict[str, Any], case: Case) -> Any:
    """Return the result of a method, or its error."""
    kind, name, arguments = case
    try:
        result = getattr(adapters[kind], name)(*arguments)
        return await result if inspect.isawaitable(result) else result
    except Exception as error:  # noqa: BLE001 - the test checks it
        return error


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Provide a node that needs a token."""
    file = tmp_path_factory.mktemp("tokens") / "tokens.toml"
    file.write_text(
        format_token_entry("writer", TOKEN, ["read", "write"], [""])
        + format_token_entry("reader", READ_TOKEN, ["read"], [""])
    )
    with running_node({"profile": "memory", "auth.file": str(file)}) as node:
        yield node.url


@asynccontextmanager
async def open_adapters(
    url: str, token: str, prefix: str, *, ignore_errors: bool = False
) -> AsyncIterator[dict[str, Any]]:
    """Yield the adapters, which do not retry."""
    set_up_django()
    options: dict[str, Any] = {"token": token, "retries": Retries(tries=1)}
    cache = {
        "BACKEND": "kvcore.contrib.django.KvcoreCache",
        "LOCATION": url,
        "KEY_PREFIX": prefix,
        "OPTIONS": options | {"ignore_errors": ignore_errors},
    }
    store = KvcoreStore(url, namespace=prefix, **options)
    with override_settings(CACHES={"default": cache}):
        async with store:
            yield {"cache": caches["default"], "session": SessionStore(SESSION_KEY), "store": store}


def test_the_tables_have_every_method() -> None:
    """A method that a new version of a framework adds needs a row."""
    without_requests = {"close", "aclose", "get_backend_timeout", "make_key", "validate_key", "make_and_validate_key"}
    for kind, interface in {"cache": BaseCache, "store": Store}.items():
        methods = {name for name in vars(interface) if not name.startswith("_")} - without_requests
        assert methods == {name for adapter, name, _ in add_async(READS + WRITES) if adapter == kind}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_down", "token", "cases", "error"),
    [
        pytest.param(True, TOKEN, READS + WRITES, UnavailableError, id="down"),
        pytest.param(False, new_token(), READS + WRITES, UnauthenticatedError, id="unknown token"),
        pytest.param(False, READ_TOKEN, WRITES, ForbiddenError, id="token for reads"),
    ],
)
async def test_each_method_raises_its_failure(
    url: str, is_down: bool, token: str, cases: list[Case], error: type[Exception]
) -> None:
    """None returns a miss, False or None instead, and the session keeps its key."""
    prefix = token_hex(8)
    async with open_adapters(url, TOKEN, prefix) as adapters:
        adapters["cache"].set("k", 1)
        adapters["session"].save(must_create=True)
        await adapters["store"].set("k", "old", 600)
    async with open_adapters("http://127.0.0.1:1" if is_down else url, token, prefix) as adapters:
        for case in add_async(cases):
            adapters["session"] = SessionStore(SESSION_KEY)
            assert isinstance(await call(adapters, case), error), case[:2]
            assert adapters["session"].session_key == SESSION_KEY


async def test_ignore_errors_covers_only_outages_of_reads_and_sets(url: str) -> None:
    """All other methods and the sessions still raise, and so does a refused token."""
    fallbacks: dict[str, object] = {"get": None, "get_many": {}, "has_key": False, "set": None, "get_or_set": 2}
    async with open_adapters("http://127.0.0.1:1", TOKEN, "shop", ignore_errors=True) as adapters:
        for case in add_async(READS + WRITES):
            adapters["session"] = SessionStore(SESSION_KEY)
            result = await call(adapters, case)

            kind, name, arguments = case
            if name.endswith("set_many"):
                assert result == list(arguments[0])
            elif kind == "cache" and name.removeprefix("a") in fallbacks:
                assert result == fallbacks[name.removeprefix("a")], name
            else:
                assert isinstance(result, UnavailableError), case[:2]

    async with open_adapters(url, new_token(), "shop", ignore_errors=True) as adapters:
        for case in READS + WRITES:
            assert isinstance(await call(adapters, case), UnauthenticatedError), case[:2]


async def test_ignore_errors_is_refused_for_the_cache_sessions_of_django(url: str) -> None:
    """That engine saves a session with `set`."""
    set_up_django()
    engine = override_settings(SESSION_ENGINE="django.contrib.sessions.backends.cache")
    with engine, pytest.raises(ImproperlyConfigured, match="SESSION_ENGINE"):
        async with open_adapters(url, TOKEN, "shop", ignore_errors=True):
            pass


@pytest.mark.parametrize(
    ("value", "error"),
    [
        pytest.param(LARGE, ValueTooLargeError, id="too large"),
        pytest.param(LARGE * 9, ValueTooLargeError, id="too large for a batch", marks=pytest.mark.slow),
        pytest.param((digit for digit in "1"), TypeError, id="cannot be encoded"),
    ],
)
async def test_a_refused_value_is_reported_and_leaves_no_old_one(url: str, value: Any, error: type[Exception]) -> None:
    """`set_many` returns the keys of values that are too large, as Django specifies."""
    cases: list[Case] = [
        ("cache", "set", ("k", value)),
        ("cache", "set_many", ({"k": value},)),
        ("cache", "set_many", ({"k": value, "l": 2},)),
        ("cache", "add", ("new", value)),
        ("cache", "get_or_set", ("new", value)),
        ("store", "set", ("k", value if isinstance(value, bytes) else "\ud800")),
    ]
    async with open_adapters(url, TOKEN, token_hex(8)) as adapters:
        for case in add_async(cases):
            kind, name, arguments = case
            await call(adapters, (kind, "set", ("k", "old")))
            adapters["cache"].delete("l")
            result = await call(adapters, case)
            if name.endswith("set_many") and error is ValueTooLargeError:
                assert result == ["k"]
                assert adapters["cache"].get("l") == arguments[0].get("l")
            else:
                assert isinstance(result, (error, UnicodeEncodeError)), case[:2]
            key = "new" if arguments[0] == "new" else "k"
            assert await call(adapters, (kind, "get", (key,))) is None, case[:2]


@pytest.mark.parametrize(
    ("name", "kind", "left"),
    [
        ("get_many", "get", dict.fromkeys(["large", "bad", "good"], "old")),
        ("set_many", "put", {"good": "new"}),
        ("delete_many", "delete", {}),
    ],
)
async def test_a_batch_that_fails_in_part_raises(url: str, name: str, kind: str, left: dict[str, str]) -> None:
    """`set_many` deletes each key that it could not write, whatever the reason."""
    values = {"large": LARGE, "bad": "new", "good": "new"}
    is_failing = False

    def fail_bad_key(request: httpx.Request, forward: Forward) -> httpx.Response:
        response = forward()
        if not (is_failing and request.url.path == "/batch" and response.is_success):
            return response
        results = response.json()["data"]
        for index, operation in enumerate(json.loads(request.content)["operations"]):
            if operation["op"] == kind and operation["key"].endswith(":bad"):
                results[index] = failed_result(operation["key"], 503, "unavailable", outcome="unknown")
        return httpx.Response(200, json={"data": results})

    with intercepting_proxy(url, fail_bad_key) as proxy_url:
        async with open_adapters(proxy_url, TOKEN, token_hex(8)) as adapters:
            for case in add_async([("cache", name, (values,))]):
                adapters["cache"].set_many(dict.fromkeys(values, "old"))
                is_failing = True
                assert isinstance(await call(adapters, case), UnavailableError)
                is_failing = False
                assert adapters["cache"].get_many(values) == left
