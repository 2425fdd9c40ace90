"""Tells the middleware which handler Litestar will choose for a request.

The access rule of a request comes from its handler, and is checked before Litestar gets the request. `RouteTable` asks
Litestar's own router, so the two always agree.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from litestar import Litestar
from litestar.exceptions import MethodNotAllowedException, NotFoundException
from litestar.handlers import BaseRouteHandler
from litestar.utils.path import normalize_path

from kvcore.http.problems import problem
from kvcore.http.requests import RAW_PREFIX
from kvcore.http.responses import Response

_ANY_METHOD: Final = "*"
"""Stands for the method of an ASGI handler, which takes every method."""
WAITS_FOR_EVENTS: Final = "kvcore.waits_for_events"
"""In the `opt` of a handler: True for a long poll or an event stream.

Such a request does not count as in progress, and is cancelled when its client disconnects. Its handler must limit the
number of these requests, and count their memory.
"""
_MAX_PATH_CHARS: Final = 1024
"""A longer path gets 404 without a search, because the routers keep the last thousand paths in memory."""
KEY_PATH: Final = RAW_PREFIX + "key"
"""The only path under which Litestar knows the handlers of `/kv/{key}`.

It has no parameter, so it takes precedence over a plugin's mount at `/k`, which gets every other path with that prefix.
"""


def hide_key(path: str) -> str:
    """Return the path by which a request is routed. It is the same for all keys of `/kv/{key}`.

    Litestar's router merges slashes, so it would take `/kv//` for `/kv`, and it would keep keys of 64 KiB in its cache.
    The handlers read the key from `raw_path` instead.
    """
    return KEY_PATH if path.startswith(RAW_PREFIX) else path


def is_options_check(scope: Any) -> bool:
    """Return True for a health check with OPTIONS, as HAProxy sends by default, but not for a browser's preflight."""
    is_options = scope["method"] == "OPTIONS" and b"access-control-request-method" not in dict(scope["headers"])
    return is_options and normalize_path(scope["path"]) in ("/health", "/health/live", "/health/ready")


class RouteTable:
    """The routes of a Litestar application. `plugin_paths` are the paths that plugins have added to it."""

    def __init__(self, app: Litestar, plugin_paths: Collection[str] = ()) -> None:
        self._router = app.asgi_router
        self._own_handlers = {
            handler
            for path, handlers in app.route_handler_method_map.items()
            if path not in plugin_paths
            for handler in handlers.values()
        }
        self._search_cached = lru_cache(1024)(self._search)

    def find(self, path: str) -> Mapping[str, BaseRouteHandler]:
        """Return the handlers of a path by method. The result is empty if the path is unknown."""
        return self._search_cached(path) if len(path) <= _MAX_PATH_CHARS else {}

    def find_handler(self, method: str, path: str) -> BaseRouteHandler | None:
        """Return the handler that serves a request, or None if there is none."""
        handlers = self.find(path)
        return handlers.get(method) or handlers.get(_ANY_METHOD)

    def find_template(self, method: str, path: str) -> str | None:
        """Return the path of a request's route, such as `/kv/{key}`, or None if the request has no route."""
        if self.find_handler(method, path) is None:
            return None
        if path == KEY_PATH:
            return RAW_PREFIX + "{key}"
        return self._route(path, method)[4]

    def respond_without_handler(self, method: str, path: str) -> Response:
        """Return the response to a request that has no handler: 404, 405, or the methods of the path for OPTIONS."""
        if len(path) > _MAX_PATH_CHARS:
            return problem("no-such-resource", f"no path here has more than {_MAX_PATH_CHARS} characters")
        handlers = self.find(path)
        if not handlers:
            return problem("no-such-resource", "there is nothing at this path; /docs of a node lists all paths")

        methods = {*handlers, "OPTIONS"}
        if "GET" in handlers:
            methods.add("HEAD")
        allow = ", ".join(sorted(methods))
        headers = b"allow: %s\r\n" % allow.encode()

        if method == "OPTIONS":
            return Response(204, headers)
        return problem("method-not-allowed", f"this path supports {allow}", headers)

    def is_of_plugin(self, handler: BaseRouteHandler) -> bool:
        """Return True if a plugin has added this handler."""
        return handler not in self._own_handlers

    def _search(self, path: str) -> dict[str, BaseRouteHandler]:
        """Return the handlers of a path by method. An ASGI handler takes every method, and is under `_ANY_METHOD`."""
        # The router cannot list the methods of a path. But if it refuses a method, its error names all the others.
        try:
            return {_ANY_METHOD: self._get_handler(path, _ANY_METHOD)}
        except NotFoundException:
            return {}
        except MethodNotAllowedException as error:
            methods = (error.headers or {})["allow"].split(", ")

        handlers = {}
        for method in methods:
            with suppress(NotFoundException):  # a path parameter has the wrong type
                handler = self._get_handler(path, method)
                # Litestar's own OPTIONS omits some methods, and its HEAD for files omits Content-Type.
                is_automatic = method in ("HEAD", "OPTIONS") and handler.fn.__module__.startswith("litestar.")
                if method != "websocket" and not is_automatic:
                    handlers[method] = handler
        return handlers

    def _get_handler(self, path: str, method: Any) -> BaseRouteHandler:
        return self._route(path, method)[1]

    def _route(self, path: str, method: Any) -> tuple[Any, BaseRouteHandler, str, Any, str]:
        """Return the application, the handler, the rest of the path, its parameters, and its template."""
        return self._router.handle_routing(path=normalize_path(path), method=method)
