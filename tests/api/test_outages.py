"""What the adapters do while a real node hangs or is gone."""

import asyncio
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.contrib.django import KvcoreCache
from kvcore.contrib.litestar import KvcoreStore
from kvcore.errors import UnavailableError

pytestmark = pytest.mark.slow


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    """Provide a node that the test may stop."""
    with running_node({"store.sqlite.path": str(tmp_path / "kvcore.db")}) as node:
        yield node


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
