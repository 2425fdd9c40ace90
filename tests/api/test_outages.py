"""Applications go on while a real node hangs or is gone."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import quantiles
from types import ModuleType
from typing import Any

import pytest
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory, override_settings
from django.urls import path
from django.views.decorators.cache import cache_page

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.client import Client
from kvcore.contrib.django import KvcoreCache
from kvcore.contrib.litestar import KvcoreStore
from kvcore.errors import UnavailableError
from tests.support.adapters import set_up_django

pytestmark = pytest.mark.slow

USERS = 8
THINK_TIME_S = 0.02
OUTAGE_S = 20


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    """Provide a node that the test may stop."""
    with running_node({"store.sqlite.path": str(tmp_path / "kvcore.db")}) as node:
        yield node


@pytest.fixture
def shop(node: NodeProcess) -> Iterator[Callable[[], bytes]]:
    """Provide a function that requests a page of a Django site with a flag, a page cache and a memoized function."""
    set_up_django()
    client = Client(node.url, cache_prefixes=["flags/"], stale_if_error_s=600)
    client.put("flags/sale", True)

    @client.memoize(ttl_s=60, name="price")
    def find_price() -> int:
        return 4

    @cache_page(60)
    def show_product(request: HttpRequest) -> HttpResponse:
        return HttpResponse(f"{client.get_json('flags/sale')} {find_price()}")

    urls: Any = ModuleType("urls")
    urls.urlpatterns = [path("", show_product)]
    cache = {"BACKEND": "kvcore.contrib.django.KvcoreCache", "LOCATION": node.url, "OPTIONS": {"ignore_errors": True}}
    products = itertools.cycle(range(20))

    with client, override_settings(CACHES={"default": cache}, ROOT_URLCONF=urls):
        site: Any = WSGIHandler()
        yield lambda: site.get_response(RequestFactory().get("/", {"product": next(products)})).content


@pytest.mark.parametrize("fault", [NodeProcess.pause, NodeProcess.kill])
def test_a_site_with_fallbacks_stays_fast(
    node: NodeProcess, shop: Callable[[], bytes], fault: Callable[[NodeProcess], None]
) -> None:
    """No request fails, and 99 % take at most 50 ms. Each user waits for a response before the next request."""

    def browse(duration_s: float) -> list[float]:
        latencies_s = []
        ends_at = time.monotonic() + duration_s
        while (started_at := time.monotonic()) < ends_at:
            assert shop() == b"True 4"
            latencies_s.append(time.monotonic() - started_at)
            time.sleep(THINK_TIME_S)  # sets the rate of the load
        return latencies_s

    browse(1)
    with ThreadPoolExecutor(USERS) as pool:
        results = pool.map(browse, [OUTAGE_S] * USERS)
        fault(node)
        latencies_s = list(itertools.chain.from_iterable(results))

    p99_s = quantiles(latencies_s, n=100)[-1]
    print(f"{len(latencies_s)} requests, p99 {p99_s * 1000:.1f} ms, longest {max(latencies_s):.2f} s")
    assert p99_s <= 0.05


async def test_the_adapters_give_up_after_five_seconds(node: NodeProcess) -> None:
    """That includes the delete after a failed write, and the fill of the near cache."""
    cache = KvcoreCache(node.url, {"OPTIONS": {"cache_prefixes": ["near"]}})
    store = KvcoreStore(node.url)
    cache.get("near")
    calls: list[Callable[[], object]] = [
        partial(cache.get, "k"),
        partial(cache.get, "near:new"),
        partial(cache.set, "k", 1),
        partial(cache.set_many, {"k": 1}),
        cache.clear,
    ]

    async with store:
        node.pause()
        started_at = time.monotonic()
        errors = await asyncio.gather(
            *map(asyncio.to_thread, calls), store.get("k"), store.set("k", "v"), return_exceptions=True
        )

    cache._client.close()
    assert 4.5 < time.monotonic() - started_at < 7
    assert [error for error in errors if not isinstance(error, UnavailableError)] == []


async def test_the_adapters_serve_stale_values(node: NodeProcess) -> None:
    """A key without a fallback, or an expiry that cannot be renewed, does not cost the known value."""
    options: dict[str, Any] = {"cache_prefixes": [""], "stale_if_error_s": 600}
    cache = KvcoreCache(node.url, {"OPTIONS": options | {"ignore_errors": True}})
    store = KvcoreStore(node.url, **options)

    async with store:
        cache.set("k", "v")
        cache.get("k")
        await store.set("k", "v", 600)
        await store.get("k")

        node.kill()
        wait_until(lambda: not cache.near_cache_stats().is_following, timeout_s=20, what="Django has no hits")
        wait_until(lambda: not store.near_cache_stats().is_following, timeout_s=20, what="Litestar has no hits")

        assert cache.get("k") == "v"
        assert cache.get_many(["new", "k"]) == {"k": "v"}
        assert await store.get("k", renew_for=600) == b"v"
    cache._client.close()
