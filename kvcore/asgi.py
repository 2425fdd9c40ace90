"""kvcore as an ASGI application, for any ASGI server or as a part of another application."""

import asyncio
import traceback
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, Self

from litestar.types import ASGIApp

from kvcore.config import ResolvedSettings, resolve, resolve_mapping
from kvcore.http.app import build_app
from kvcore.http.mounting import serve_mounted
from kvcore.http.server.gateway import NodeGateway
from kvcore.node.runtime import open_node, run_plugins
from kvcore.node.tuning import TUNING
from kvcore.registry import PluginRegistry, load_plugins
from kvcore.system.reloading import claim_files
from kvcore.system.secret import redact

__all__ = ("Application", "create_app")


def create_app(settings: Mapping[str, Any] | None = None) -> Application:
    """Return the ASGI application of a node. It opens its backends when its lifespan starts.

    Args:
        settings: The tables of a configuration file, such as `{"store": {"backend": "memory"}}`. They replace
            `kvcore.toml` and the `KVCORE_*` variables, which are read by default.

    Raises:
        SettingsError: a setting is wrong.
        PluginError: a chosen backend is not installed.
    """
    plugins = load_plugins()
    resolved = resolve(plugins) if settings is None else resolve_mapping(plugins, settings)
    return Application(resolved, plugins)


class Application:
    """The ASGI application that `create_app` returns."""

    _tuning = TUNING

    def __init__(self, resolved: ResolvedSettings, plugins: PluginRegistry) -> None:
        self._resolved = resolved
        self._plugins = plugins
        self._app: ASGIApp | None = None
        self._requests: set[asyncio.Future[None]] = set()
        claim_files(resolved)  # the secrets in the settings

    @asynccontextmanager
    async def lifespan(self, _parent: object = None, /) -> AsyncIterator[None]:
        """Open the node, and close it at the end.

        An application that mounts this one must add this to its own lifespan.

        Raises:
            PluginError: an installed plugin is broken.
            RuntimeError: the node is already open.
            SettingsError: a backend cannot work with its settings.
            UnavailableError: a backend cannot be opened now.
        """
        if self._app is not None:
            raise RuntimeError("kvcore is already running")

        self._plugins.collect("kvcore_commands")  # only to refuse a plugin in which this hook fails
        async with open_node(self._resolved, self._plugins, tuning=self._tuning) as node:
            app = build_app(node, self._plugins, is_mounted=True)
            gateway = NodeGateway(node, app, is_mounted=True)
            async with run_plugins(node, self._plugins, gateway):
                claim_files(self._resolved)  # the files that the node and its plugins have just opened
                await node.health()
                self._app = app
                node.become_ready()

                try:
                    yield
                finally:
                    self._app = None
                    node.phase = "draining"
                    if node.feed is not None:
                        node.feed.drain()

                    await gateway.drain()
                    if self._requests:
                        await asyncio.wait(self._requests, timeout=node.settings.http.shutdown_s)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Serve a request, or the lifespan protocol."""
        if scope["type"] == "lifespan":
            await self._serve_lifespan(receive, send)
        elif scope["type"] == "websocket":
            await send({"type": "websocket.close"})
        elif self._app is None:
            raise RuntimeError("kvcore is not running: add its `lifespan` to that of the application that mounts it")
        else:
            # A task also keeps the request's context variables from the outer application.
            request = asyncio.create_task(serve_mounted(self._app, scope, receive, send))
            self._requests.add(request)
            request.add_done_callback(self._requests.discard)
            await request

    def __deepcopy__(self, memo: object) -> Self:
        # Litestar copies the handlers of a router, and nothing would start the copy.
        return self

    async def _serve_lifespan(self, receive: Any, send: Any) -> None:
        event = await receive()
        try:
            async with self.lifespan():
                await send({"type": "lifespan.startup.complete"})
                event = await receive()
        except Exception:  # the ASGI server must learn of any failure; raised again
            await send({"type": f"{event['type']}.failed", "message": redact(traceback.format_exc())})
            raise

        await send({"type": "lifespan.shutdown.complete"})
