"""A web application under load stays fast while a real node hangs or is gone."""

import itertools
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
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
from kvcore.client import Client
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
