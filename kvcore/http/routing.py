"""Finds the handlers of a path.

Authorization and dispatch share this, so they agree on which handler serves a request.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from litestar import Litestar
from litestar.exceptions import MethodNotAllowedException, NotFoundException
from litestar.handlers import BaseRouteHandler
from litestar.utils.path import normalize_path

from kvcore.http.requests import RAW_PREFIX

__all__ = ("ANY_METHOD", "DIRECT", "MAX_PATH_CHARS", "RouteTable")

ANY_METHOD: Final = "*"
DIRECT: Final = "kvcore.direct"
"""In the `opt` of a handler: True if the middleware calls it without Litestar."""
MAX_PATH_CHARS: Final = 1024
"""The maximum length of a path that is not a key. Routers cache the last thousand paths."""


class RouteTable:
    """The routes of a Litestar application. `plugin_paths` are those of its paths that plugins have added."""

    def __init__(self, app: Litestar, plugin_paths: Collection[str] = ()) -> None:
        self._router = app.asgi_router
        self._direct: dict[str, dict[str, BaseRouteHandler]] = {}
        self._own_handlers: set[BaseRouteHandler] = set()
        for path, handlers in app.route_handler_method_map.items():
            if path not in plugin_paths:
                self._own_handlers.update(handlers.values())
            for method, handler in handlers.items():
                if handler.opt.get(DIRECT):
                    self._direct.setdefault(_strip_key(path), {})[method] = handler
        self._search_cached = lru_cache(1024)(self._search)

    def find(self, path: str) -> Mapping[str, BaseRouteHandler]:
        """Return the handlers of a path by method; none if it is unknown. An ASGI handler has `ANY_METHOD`."""
        if direct := self._direct.get(_strip_key(path)):
            return direct
        return self._search_cached(path) if len(path) <= MAX_PATH_CHARS else {}

    def is_of_plugin(self, handler: BaseRouteHandler) -> bool:
        """Return True if a handler that `find` has returned is not one of kvcore's own."""
        return handler not in self._own_handlers

    def _search(self, path: str) -> dict[str, BaseRouteHandler]:
        try:
            return {ANY_METHOD: self._get_handler(path, ANY_METHOD)}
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
        return self._router.handle_routing(path=normalize_path(path), method=method)[1]


def _strip_key(path: str) -> str:
    return RAW_PREFIX if path.startswith(RAW_PREFIX) else path
