"""One HTTP server in a thread, which serves the nodes of all tests."""

import itertools
import socket
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from importlib.metadata import entry_points
from typing import Any, Final, cast

import anyio
import uvicorn
import uvloop
from anyio.from_thread import BlockingPortal, start_blocking_portal
from litestar import Litestar

from kvcore.asgi import Application
from kvcore.backends.hook_arguments import PluginContext
from kvcore.config import resolve_mapping
from kvcore.config.settings import Settings
from kvcore.hookspecs import hookimpl
from kvcore.http.problems import problem
from kvcore.node.tuning import Tuning
from kvcore.registry import GROUP, load_plugins

BYPASS_HEADER: Final = "kvcore-bypass-outage"
_OUTAGE: Final = problem("unavailable", "the test imitates an outage", outcome="not-applied")


class _QueueByDefault:
    """A plugin that lets a node with a queue in memory respond as a node in production does.

    Such a node otherwise stores each write before it responds, because its queue is not durable.
    """

    @hookimpl
    def kvcore_lifespan(self, context: PluginContext, settings: Settings) -> None:
        service = cast("Any", context.service).unchecked  # as a part of kvcore, this plugin may use all of it
        if service.can_queue_writes:
            service.default_ack = settings.queue.default_ack


_OWN_PLUGINS: Final = {"pytest": _QueueByDefault()}


class _LaggingApplication(Application):
    """A node whose worker lags as much as in production. A queue in memory would otherwise hide that lag."""

    _tuning = Tuning(worker_delay_s=0.05)


class BackgroundServer:
    """Serves each node below a new path, so a client that outlives its test cannot reach the next node."""

    def __init__(self, portal: BlockingPortal, port: int) -> None:
        self._portal = portal
        self._port = port
        self._plugins = load_plugins(extra=_OWN_PLUGINS.items())
        self._numbers = itertools.count(1)
        self._apps: dict[str, Application] = {}
        self._is_interrupted = False
        self._polls: set[anyio.CancelScope] = set()

    @contextmanager
    def open_node(self, settings: Mapping[str, Any], extra: Mapping[str, object]) -> Iterator[str]:
        """Open a node, and yield its URL. `extra` plugins replace the installed ones of the same name or module.

        Raises:
            PluginError: a plugin is broken.
        """
        plugins = self._plugins
        if extra or plugins.broken:  # a hook may have failed only with the settings of an earlier test
            replaced = {*extra, *map(self._plugins.get_plugin_name, extra.values())}
            installed = [point for point in entry_points(group=GROUP) if point.name not in replaced]
            plugins = load_plugins(installed, extra={**_OWN_PLUGINS, **extra}.items())

        app = _LaggingApplication(resolve_mapping(plugins, settings), plugins)
        with self._portal.wrap_async_context_manager(self._mount(app)) as url:
            yield url

    @contextmanager
    def interrupt(self) -> Iterator[None]:
        """Respond with 503, also to the watchers that wait."""

        def set_interrupted(is_interrupted: bool) -> None:
            self._is_interrupted = is_interrupted
            for poll in self._polls if is_interrupted else ():
                poll.cancel()

        was_interrupted = self._is_interrupted
        self._portal.call(set_interrupted, True)
        try:
            yield
        finally:
            self._portal.call(set_interrupted, was_interrupted)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Pass a request to the node that its path names."""
        path = "/".join(scope["path"].split("/")[:2])
        app = self._apps.get(path) or problem("no-such-resource", "no running test has a node at this path")
        if self._is_interrupted and BYPASS_HEADER.encode() not in dict(scope["headers"]):
            while (await receive()).get("more_body"):  # closing with an unread body would reset the connection
                pass
            await _OUTAGE(scope, receive, send)
        elif scope["path"] == f"{path}/changes":
            await self._serve_watcher(app, scope | {"root_path": path}, receive, send)
        else:
            await app(scope | {"root_path": path}, receive, send)

    async def _serve_watcher(self, app: Any, scope: Any, receive: Any, send: Any) -> None:
        """Let `interrupt` cancel the request. The node then responds with 503, but leaves a stream unfinished."""
        is_unfinished = False

        async def note_progress(message: Any) -> None:
            nonlocal is_unfinished
            is_unfinished = message["type"] == "http.response.start" or message.get("more_body", False)
            await send(message)

        with anyio.CancelScope() as poll:
            self._polls.add(poll)
            try:
                await app(scope, receive, note_progress)
            finally:
                self._polls.remove(poll)

        if poll.cancel_called and is_unfinished:
            await send({"type": "http.response.body"})

    @asynccontextmanager
    async def _mount(self, app: Application) -> AsyncIterator[str]:
        path = f"/node-{next(self._numbers)}"
        async with app.lifespan():
            self._apps[path] = app
            try:
                yield f"http://127.0.0.1:{self._port}{path}"
            finally:
                del self._apps[path]


class _Config(uvicorn.Config):
    def configure_logging(self) -> None:
        """Leave logging to the application under test."""


def finish_imports() -> None:
    """Let Litestar import Pydantic now, and not for the first node, because that import fails under freezegun."""
    Litestar(logging_config=None, openapi_config=None)


@contextmanager
def run_server() -> Iterator[BackgroundServer]:
    """Start the server on a free loopback port, yield it, and stop it."""
    # The server runs on uvloop, which has its own clock. asyncio reads `time.monotonic`, which freezegun sets to the
    # Unix time in all threads, so a timer that starts during a frozen test would be due decades after that test.
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        start_blocking_portal(backend_options={"loop_factory": uvloop.new_event_loop}) as portal,
    ):
        # If a node refuses a request without reading its body, closing resets the connection and discards what is still
        # unsent. So the response must leave at once. asyncio sets this option only on sockets that name their protocol.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        app = BackgroundServer(portal, listener.getsockname()[1])
        server = uvicorn.Server(_Config(app, lifespan="off", ws="none", workers=1, headers=[("connection", "close")]))
        stopped = portal.start_task_soon(server.serve, [listener])
        try:
            yield app
        finally:
            server.should_exit = server.force_exit = True
            stopped.result()
