"""Adapts requests and responses when another server or application runs kvcore, possibly below a path."""

import asyncio
from typing import Any, Final
from urllib.parse import quote, unquote

from litestar.types import ASGIApp, Message, Receive, Send

from kvcore.backends.operations import Requester
from kvcore.http.problems import problem
from kvcore.http.responses import Response
from kvcore.http.scope import REQUESTER

_LITESTAR_KEYS: Final = frozenset(("app", "litestar_app", "path_params", "path_template", "route_handler", "state"))
"""What an outer Litestar application has put into the scope. kvcore's Litestar would mistake these for its own."""
_DISCONNECT_ITERATIONS: Final = 5
"""uvicorn needs up to this many iterations of the event loop to report a FIN that has arrived with a request."""


class _DisconnectWatcher:
    """Learns when the client of a write leaves. ASGI tells that only to a task that waits in `receive`."""

    def __init__(self, receive: Receive) -> None:
        self.requester = Requester()
        self._receive = receive
        self._events: asyncio.Queue[Any] = asyncio.Queue(1)
        self._task: asyncio.Task[None] | None = None

    async def receive(self) -> Any:
        """Return the next event. Begin to watch when the body is complete."""
        # Once the watcher runs, it takes all events from the server, and passes them on through the queue.
        if self._task is not None:
            event = await self._events.get()
            if isinstance(event, Exception):
                raise event
            return event

        event = await self._receive()
        if not event.get("more_body"):
            await self.start()
        return event

    async def start(self) -> None:
        """Begin to watch, and give the server time to report a client that has left already."""
        self._task = asyncio.create_task(self._watch())
        for _ in range(_DISCONNECT_ITERATIONS):
            await asyncio.sleep(0)  # one iteration

    def stop(self) -> None:
        """Stop watching."""
        if self._task is not None:
            self._task.cancel()

    async def _watch(self) -> None:
        while True:
            try:
                event: Any = await self._receive()
                self.requester.is_gone |= event["type"] == "http.disconnect"
            except Exception as error:  # noqa: BLE001 - `receive` raises it, if the application asks
                event = error
            await self._events.put(event)


async def serve_mounted(app: ASGIApp, scope: Any, receive: Receive, send: Send) -> None:
    """Pass an HTTP request to `app`, without the path that it is mounted at."""
    # Use `raw_path`, because Litestar adds and merges slashes in `path`, which changes keys. Some test clients leave
    # the query in `raw_path`.
    target = scope.get("raw_path") or quote(scope["path"]).encode()
    full_path, _, _ = target.partition(b"?")
    root = scope.get("root_path", "").encode()
    if root.endswith(b"/") and full_path.startswith(root + b"/"):  # with `--root-path /`, uvicorn doubles the slash
        full_path = full_path.replace(root + b"/", root, 1)
    # If kvcore is mounted at `/store`, the path `/store/kv/a` gives `/store` and `/kv/a`.
    prefix, raw_path = _split_path(scope, full_path)

    # A write must learn when its client leaves, so that the node can drop it.
    watcher = _DisconnectWatcher(receive)
    if scope["method"] not in ("GET", "HEAD"):
        receive = watcher.receive

    async def receive_with_defaults() -> Any:
        return {"body": b"", "more_body": False, **await receive()}

    async def send_with_prefix(message: Message) -> None:
        if message["type"] == "http.response.start":
            message["headers"] = [
                (name, _add_prefix(prefix, value) if name == b"location" else value)
                for name, value in message["headers"]
                if name != b"date"  # the server adds its own
            ]
        await send(message)

    if raw_path is None:
        await problem("no-such-resource", "there is nothing at this path")(scope, receive, send)
    elif not raw_path:  # the relative URLs of the console need the slash
        _, _, last_segment = full_path.rpartition(b"/")
        headers = b"location: ./%s/\r\ncontent-length: 0\r\n" % last_segment
        await Response(307, headers)(scope, receive, send)
    else:
        inner_scope: Any = {name: value for name, value in scope.items() if name not in _LITESTAR_KEYS} | {
            "path": unquote(raw_path),
            "raw_path": raw_path,
            "root_path": "",  # else Litestar would strip it again, and route another path than was authorized
            "app_root_path": quote(prefix),
            "client": scope.get("client"),
            "headers": list(scope["headers"]),  # ASGI allows any iterable
            REQUESTER: watcher.requester,
        }

        try:
            if scope["method"] == "DELETE":  # the handler reads no body, so `receive` would never start the watcher
                await watcher.start()
            await app(inner_scope, receive_with_defaults, send_with_prefix)
        finally:
            watcher.stop()


def _split_path(scope: Any, full_path: bytes) -> tuple[str, bytes | None]:
    """Return the path that kvcore is mounted at, and the rest of `full_path`, or None if it is not below."""
    # The mount point is the root path of the server, followed by one of the paths of an outer Litestar route.
    root_path = scope.get("root_path", "").rstrip("/")
    mount_paths = [""]
    handler = scope.get("route_handler")
    if handler:  # an outer Litestar application has routed the request
        routers = handler.ownership_layers[:-1]  # the last layer is the handler itself
        router_path = "".join(router.path.rstrip("/") for router in routers)
        # In reverse order, `/a/b` is tried before `/a`.
        mount_paths = [router_path + path.rstrip("/") for path in sorted(handler.paths, reverse=True)]

    # Compare segment by segment, so that only the prefix is decoded, and the rest keeps its percent-encoding.
    segments = full_path.split(b"/")
    for mount_path in mount_paths:
        for prefix in (root_path + mount_path, mount_path):  # not every server includes the root path
            prefix_segments = prefix.split("/")
            leading, rest = segments[: len(prefix_segments)], segments[len(prefix_segments) :]
            if list(map(unquote, leading)) == prefix_segments:
                return root_path + mount_path, b"/".join((b"", *rest))
    return "", None


def _add_prefix(prefix: str, location: bytes) -> bytes:
    is_absolute_path = location.startswith(b"/") and not location.startswith(b"//")
    return quote(prefix).encode() + location if is_absolute_path else location
