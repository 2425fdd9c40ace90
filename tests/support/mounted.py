"""kvcore inside another application, under plain uvicorn."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import uvicorn
from anyio.from_thread import start_blocking_portal
from litestar import Litestar, Router, asgi

from kvcore.asgi import Application


def mount(app: Application, router_path: str, path: str) -> Litestar:
    """Return an application that has `app` mounted in a router."""
    router = Router(router_path, route_handlers=[asgi(path, is_mount=True, copy_scope=True)(app)])
    return Litestar([router], lifespan=[app.lifespan], logging_config=None, openapi_config=None)


@contextmanager
def serve(app: Any) -> Iterator[str]:
    """Run an application in a thread, and yield its URL."""
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, ws="none", lifespan="on"))
    with socket.create_server(("127.0.0.1", 0)) as listener, start_blocking_portal() as portal:
        stopped = portal.start_task_soon(server.serve, [listener])
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            stopped.result()
