"""Runs a node or a worker, with its HTTP server, until a signal stops it."""

import asyncio
import faulthandler
import gc
import os
import signal
import socket
import ssl
import time
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any, Final

import uvloop
from litestar.types import ASGIApp

from kvcore.config import ResolvedSettings
from kvcore.errors import KvcoreError
from kvcore.http.app import build_app, build_routes, build_worker_app
from kvcore.http.server.connections import ConnectionManager
from kvcore.http.server.fast_path import FastPath
from kvcore.http.server.gateway import NodeGateway
from kvcore.http.server.protocol import HttpProtocol
from kvcore.http.server.system import bind_socket, ignore_new_connections, notify_ready, use_one_heap
from kvcore.http.server.tls import HttpsProtocol, load_tls
from kvcore.http.server.uvicorn_adapter import UvicornServer
from kvcore.node.instance import Instance, Node, WorkerInstance
from kvcore.node.logs import announce, set_node_name
from kvcore.node.runtime import open_node, open_worker, run_plugins
from kvcore.registry import PluginRegistry
from kvcore.system.reloading import ReloadedFiles, reload_all
from kvcore.system.signals import signal_handler

_GC_THRESHOLD: Final = 10_000
"""This many new objects start a garbage collection. With the default, each batch would start several in vain."""
_NEXT_REQUEST_GRACE_S: Final = 0.05
"""During shutdown, the time for a busy client to send one more request and learn that the connection ends."""
_FIRST_REQUEST_GRACE_S: Final = 1.0
"""Time for a new connection to send its first request during shutdown."""
_CLOSE_TIMEOUT_S: Final = 10.0
"""Time for the plugins and the backends to close."""
_EXIT_TIMEOUT_S: Final = 3.0
"""Time for the interpreter to exit after everything is closed."""


def run_node(resolved: ResolvedSettings, plugins: PluginRegistry) -> None:
    """Open a node and serve it until SIGTERM or SIGINT; then finish what is in progress and close it.

    Raises:
        SettingsError: the port is in use, a file for TLS cannot be used, or a backend cannot work with its settings.
        UnavailableError: a backend cannot be opened now.
    """
    _run(_serve_node(resolved, plugins))


def run_worker(resolved: ResolvedSettings, plugins: PluginRegistry) -> None:
    """Open a worker and let it drain the queue until SIGTERM or SIGINT; then finish what it has received and close it.

    Raises:
        KvcoreError: the worker crashed.
        SettingsError: the port is in use, a file for TLS cannot be used, or a backend cannot work with its settings.
        UnavailableError: a backend cannot be opened now.
    """
    _run(_serve_worker(resolved, plugins))


def _run(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a node or worker. SIGHUP reloads its files. SIGTERM cancels the start, until the server handles it."""
    use_one_heap()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        loop = runner.get_loop()
        task = loop.create_task(coroutine)

        def cancel_start(_: int) -> None:
            _ignore_sigterm()
            _exit_within(_CLOSE_TIMEOUT_S)
            loop.call_soon_threadsafe(task.cancel)

        # `Runner.run` needs a coroutine, but `cancel_start` needs a task that it can cancel.
        async def wait() -> None:
            await task

        with (
            signal_handler("SIGHUP", lambda _: loop.call_soon_threadsafe(_reload_files)),
            signal_handler("SIGTERM", cancel_start),
        ):
            try:
                runner.run(wait())  # the runner turns a cancellation by Ctrl-C into KeyboardInterrupt
            except asyncio.CancelledError:
                announce(f"stopped during the start, process {os.getpid()}")
            finally:
                gc.freeze()  # on a busy machine, the interpreter's last collections would outlast `_EXIT_TIMEOUT_S`
                _exit_within(_EXIT_TIMEOUT_S)


def _exit_within(timeout_s: float) -> None:
    """If the process still runs after this time, print the stack of each thread and exit with the code 1.

    Nothing else stops a plugin that blocks the event loop, or has left a thread or a task of its own behind.
    """
    faulthandler.dump_traceback_later(timeout_s, exit=True, file=2)


def _ignore_sigterm() -> None:
    """Keep a further SIGTERM from interrupting the closing of the backends."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)


def _reload_files() -> None:
    results = reload_all()
    reloaded = ", ".join(path for path, is_loaded in results.items() if is_loaded)
    refused = ", ".join(path for path, is_loaded in results.items() if not is_loaded)
    problem = f"; could not use {refused}" if refused else ""
    announce(f"SIGHUP: reloaded {reloaded or 'no file'}{problem}; other settings need a restart")


async def _serve_node(resolved: ResolvedSettings, plugins: PluginRegistry) -> None:
    settings = resolved.settings.http
    tls = load_tls(settings)

    with bind_socket("http", settings.host, settings.port) as listener:
        async with open_node(resolved, plugins) as node:
            set_node_name(node.tag)
            server = NodeServer(node, plugins, tls)
            async with run_plugins(node, plugins, server.gateway):
                await server.serve([listener])
                _ignore_sigterm()

    announce(f"kvcore has stopped, process {os.getpid()}")


async def _serve_worker(resolved: ResolvedSettings, plugins: PluginRegistry) -> None:
    """Run a worker, and serve its health and metrics, until a signal stops the worker or it crashes."""
    settings = resolved.settings.worker
    tls = load_tls(resolved.settings.http)  # clients send tokens to the port of a worker too
    build_routes(plugins, resolved)  # a worker serves none of them, but must stop for the same plugins as a node

    with bind_socket("worker", settings.host, settings.port) as listener:
        async with open_worker(resolved, plugins) as instance:
            set_node_name(instance.tag)
            app = build_worker_app(instance)
            async with run_plugins(instance, plugins):
                gate = instance.tiers["queue"].gate
                task = asyncio.create_task(gate.run_when_open(instance.worker.run), name="worker")
                try:
                    await WorkerServer(app, instance, task, tls).serve([listener])
                finally:
                    _ignore_sigterm()
                    task.cancel()
                    await asyncio.wait([task])

            error = None if task.cancelled() else task.exception()
            if error is not None:
                raise KvcoreError(f"the worker crashed: {error!r}") from error

    announce(f"the worker has stopped, process {os.getpid()}")


class InstanceServer(UvicornServer):
    """The server of a node or worker.

    It prints a startup summary, enforces connection timeouts, and drains before it stops.
    """

    title = "kvcore"
    pages: tuple[tuple[str, str], ...] = (("health", "/health"), ("metrics", "/metrics"))

    def __init__(
        self, app: ASGIApp, instance: Instance, shutdown_s: float, tls: ReloadedFiles[ssl.SSLContext] | None
    ) -> None:
        self.connections = ConnectionManager(instance.settings, instance.metrics, instance.memory)
        protocol = HttpProtocol if tls is None else partial(HttpsProtocol, tls=tls)
        super().__init__(app, protocol, self.connections, shutdown_s)
        self._scheme = "http" if tls is None else "https"
        self._instance = instance

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Begin to listen, and print the tiers, the pages, and whether the process is ready."""
        health = await self._instance.health()
        await super().startup(sockets)
        self._timeout_task = asyncio.create_task(self.connections.enforce_timeouts(), name="connections")

        # The objects that exist now live until the end, so hide them from the garbage collector. Otherwise each full
        # collection would block all requests for some 40 ms.
        gc.collect()
        gc.freeze()
        gc.set_threshold(_GC_THRESHOLD)

        for kind, tier in health.components.items():
            state = (tier.server or tier.detail) if tier.status == "up" else f"down, {tier.detail}"
            announce(f"{kind:8} {tier.backend}: {state}")
            for warning in tier.warnings:
                announce(f"{kind:8} warning: {warning}")

        host, port = self.address
        self._instance.reporter.set_address(host, port, self._scheme)
        url_host = f"[{host}]" if ":" in host else host
        for name, path in self.pages:
            announce(f"{name:8} {self._scheme}://{url_host}:{port}{path}")

        if self._instance.start_problem:
            announce(f"{self.title} is waiting for its store, process {os.getpid()}; Ctrl-C stops it")
        self._instance.become_ready(self._announce_ready)

    def _announce_ready(self) -> None:
        announce(f"{self.title} is ready, process {os.getpid()}; Ctrl-C stops it")
        notify_ready()

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        """Begin to stop, and show that in the health checks."""
        super().handle_exit(sig, frame)
        if self._instance.lifespans and self._instance.phase != "draining":
            # A plugin may hang while it stops, so the first signal sets a deadline for the whole shutdown.
            http = self._instance.settings.http
            worker = self._instance.settings.worker
            _exit_within(http.drain_s + max(http.shutdown_s, worker.shutdown_s) + _CLOSE_TIMEOUT_S)
        self._instance.phase = "draining"

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Drain, then let uvicorn finish the requests in progress."""
        announce(f"{self.title} is stopping, process {os.getpid()}")
        self.connections.is_draining = True
        await self.drain(sockets or [])
        await self.finish_requests(sockets)

    async def finish_requests(self, sockets: list[socket.socket] | None) -> None:
        """Close the port, and wait for the requests in progress."""
        await super().shutdown(sockets)

    async def drain(self, listeners: list[socket.socket]) -> None:
        """Finish the work that must end before the port is closed. Subclasses implement this."""


class NodeServer(InstanceServer):
    """Serves a node. If `http.drain_s` is above 0, a shutdown serves every client that has managed to connect."""

    pages = (("console", "/"), ("docs", "/docs"), *InstanceServer.pages)

    def __init__(self, node: Node, plugins: PluginRegistry, tls: ReloadedFiles[ssl.SSLContext] | None = None) -> None:
        app = build_app(node, plugins)
        super().__init__(app, node, node.settings.http.shutdown_s, tls)
        self._feed = node.feed
        self.connections.fast_path = FastPath(app, node, self.connections.tasks)
        self.gateway = NodeGateway(node, app)

    async def finish_requests(self, sockets: list[socket.socket] | None) -> None:
        """Let the plugins with a port of their own finish their requests at the same time."""
        await asyncio.gather(super().finish_requests(sockets), self.gateway.drain())

    async def drain(self, listeners: list[socket.socket]) -> None:
        """Serve until load balancers have noticed, close the port, and let the last connections send a request."""
        if self._feed is not None:
            self._feed.drain()

        drain_s = self._instance.settings.http.drain_s
        if drain_s:
            await self._sleep(drain_s)
            for listener in listeners:
                await self._close_port(listener)
            await self._sleep(_FIRST_REQUEST_GRACE_S)
        else:
            await self._sleep(_NEXT_REQUEST_GRACE_S)

    async def _sleep(self, seconds: float) -> None:
        """Wait, but not after a second signal."""
        deadline_at = time.monotonic() + seconds
        while time.monotonic() < deadline_at and not self.force_exit:
            await asyncio.sleep(0.05)  # how soon a second signal takes effect

    async def _close_port(self, listener: socket.socket) -> None:
        """Close the port without losing a connection.

        When a port closes, the kernel resets the connections that it has completed and the node has not accepted yet.
        So first keep new connections out, and then accept all that wait.
        """
        ignore_new_connections(listener)
        await asyncio.sleep(0.01)  # handshakes that have begun can finish

        # `accept` raises BlockingIOError when no further connection waits.
        accepted = []
        with suppress(BlockingIOError):
            while True:
                connection, _ = listener.accept()
                accepted.append(connection)

        self.stop_listening()
        for connection in accepted:
            await self.serve_accepted(connection)


class WorkerServer(InstanceServer):
    """Serves the health and the metrics of a worker for as long as the worker runs."""

    title = "the worker"

    def __init__(
        self,
        app: ASGIApp,
        instance: WorkerInstance,
        task: asyncio.Task[None],
        tls: ReloadedFiles[ssl.SSLContext] | None,
    ) -> None:
        super().__init__(app, instance, shutdown_s=1, tls=tls)
        self._worker = instance.worker
        self._task = task
        task.add_done_callback(self._stop)

    def _stop(self, _: asyncio.Task[None]) -> None:
        self.should_exit = True  # also if the worker crashes

    async def drain(self, listeners: list[socket.socket]) -> None:
        """Let the worker finish what it has received. After a second signal, leave those writes in the queue."""
        self._task.cancel()
        while not self._task.done():
            if self.force_exit:
                self._worker.force_stop()
            await asyncio.wait([self._task], timeout=0.1)
