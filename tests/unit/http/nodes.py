"""A node and a client of its application, without a server between them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx

from kvcore.config import resolve
from kvcore.http.app import build_app
from kvcore.node.clock import HybridClock
from kvcore.node.instance import Node
from kvcore.node.runtime import open_node
from kvcore.node.tuning import TUNING, Tuning
from kvcore.registry import load_plugins
from tests.support.fake_plugins import fake_plugins
from tests.support.fakes import loop_ms


@asynccontextmanager
async def open_app(
    plugin: object | None = None, *, tuning: Tuning = TUNING, **settings: str
) -> AsyncIterator[tuple[Node, Any]]:
    """Yield a node on the memory profile, or on the fakes of a plugin, and its app.

    `limits__page_bytes` sets `limits.page_bytes`.
    """
    overrides = {name.replace("__", "."): value for name, value in settings.items()}
    if plugin is None:
        plugins, clock = load_plugins(), None
        flags = {"profile": "memory"}
    else:
        plugins, clock = fake_plugins(plugin), HybridClock(max_ahead_ms=60_000, now_ms=loop_ms)
        flags = {"cache.backend": "fake", "queue.backend": "none", "store.backend": "fake"}
    async with open_node(
        resolve(plugins, environment={}, flags=flags | overrides), plugins, clock=clock, tuning=tuning
    ) as node:
        if "cache.redis.url" in overrides:  # the checks of a real server would time out while the loop is blocked
            yield node, await asyncio.to_thread(build_app, node, plugins)
        else:
            yield node, build_app(node, plugins)


@asynccontextmanager
async def serve_node(
    plugin: object | None = None, *, tuning: Tuning = TUNING, **settings: str
) -> AsyncIterator[tuple[Node, httpx.AsyncClient]]:
    """Yield such a node, and a client of its application."""
    async with (
        open_app(plugin, tuning=tuning, **settings) as (node, app),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client,
    ):
        yield node, client
