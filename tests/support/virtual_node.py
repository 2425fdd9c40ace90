"""A node on a store in memory whose clocks are the virtual time of the event loop, with a link that can be slow."""

import asyncio
from contextlib import AsyncExitStack, nullcontext
from functools import partial
from types import SimpleNamespace

import httpx

from kvcore.client import AsyncClient
from kvcore.config import resolve
from kvcore.http.app import build_app
from kvcore.model import Entry, Mutation
from kvcore.node.clock import HybridClock
from kvcore.node.runtime import open_node
from kvcore.node.tuning import Tuning
from kvcore.plugin import BackendFactory, hookimpl
from kvcore.registry import load_plugins
from kvcore_store_memory import MemoryStore
from tests.support.fake_node import AsyncFakeTransport
from tests.support.fake_plugins import FakeSettings
from tests.support.fakes import loop_ms


class VirtualNode:
    """Enter it to start the node. The store outlasts a restart.

    Attributes:
        delay_s: How long each response is on its way.
        is_cut_off: Connections are refused.
        intercept: Gets each request, and can return a response in place of the node.

    With `worker_delay_s`, the node has a cache and a queue, whose worker lags by that time.
    """

    def __init__(self, *, worker_delay_s=None, **settings):
        if worker_delay_s is not None:
            settings |= {"cache__backend": "memory", "queue__backend": "memory", "worker__in_node": "true"}
        self._tuning = Tuning(worker_delay_s=worker_delay_s or 0)
        self.store = MemoryStore(now_ms=loop_ms)
        self.delay_s = 0.0
        self.is_cut_off = False
        self.intercept = lambda _: None
        self.requests = []
        self._settings = {name.replace("__", "."): value for name, value in settings.items()}
        self._clock = HybridClock(max_ahead_ms=60_000, now_ms=loop_ms)
        self._stack = AsyncExitStack()
        self._calls = set()

    async def __aenter__(self):
        factory = BackendFactory(
            name="kept", backend=MemoryStore, settings=FakeSettings, open=lambda _: nullcontext(self.store)
        )
        plugins = load_plugins(extra=[("kept", SimpleNamespace(kvcore_stores=hookimpl(lambda: [factory])))])
        flags = {"cache.backend": "none", "queue.backend": "none", "store.backend": "kept", "auth.mode": "none"}
        resolved = resolve(plugins, environment={}, flags=flags | self._settings)
        self.node = await self._stack.enter_async_context(
            open_node(resolved, plugins, clock=self._clock, tuning=self._tuning)
        )
        self._transport = httpx.ASGITransport(build_app(self.node, plugins))
        self.is_cut_off = False
        return self

    async def __aexit__(self, *_):
        self.is_cut_off = True
        self.node.feed.drain()
        if self._calls:
            await asyncio.wait(self._calls)
        await self._stack.aclose()

    async def restart(self, *, down_s=0.0, expire_cursors=False):
        """Stop the node, and start it again."""
        await self.__aexit__()
        await asyncio.sleep(down_s)
        self.store._epoch += expire_cursors
        await self.__aenter__()

    async def write(self, values, ttl_s=None):
        """Store values in one commit. None deletes a key, and anything but bytes is formatted."""
        expires_at_ms = ttl_s and loop_ms() + int(1000 * ttl_s)
        version = self._clock.stamp()
        await self.store.apply([Mutation(key, _build_entry(version, values[key], expires_at_ms)) for key in values])

    def connect(self, link=None, **options):
        """Return a client. Its `link` gets the function that sends a request, and each request."""
        send = self._send if link is None else partial(link, self._send)
        options.setdefault("clock", asyncio.get_running_loop().time)
        return AsyncClient("http://localhost", transport=partial(AsyncFakeTransport, send), **options)

    async def _send(self, request):
        if self.is_cut_off:
            raise httpx.ConnectError("refused")
        self.requests.append(request)
        if response := self.intercept(request):
            return response

        call = asyncio.create_task(self._transport.handle_async_request(request))
        self._calls.add(call)
        call.add_done_callback(self._calls.discard)
        response = await asyncio.shield(call)
        return await asyncio.sleep(
            self.delay_s, httpx.Response(response.status_code, headers=response.headers, content=await response.aread())
        )


def use_virtual_time_in_mirrors(monkeypatch):
    """Let each read of a mirror check its age, and keep a pause of the machine from adding to that age."""
    monkeypatch.setattr("kvcore.client._mirrors.mirror._CHECK_INTERVAL_S", 0)
    monkeypatch.setattr("kvcore.client._mirrors.follower.time", SimpleNamespace(time=lambda: loop_ms() / 1000))


def _build_entry(version, value, expires_at_ms):
    if value is None:
        return Entry(version)
    return Entry(version, value if isinstance(value, bytes) else str(value).encode(), expires_at_ms=expires_at_ms)
