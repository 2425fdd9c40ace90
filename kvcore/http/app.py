"""The HTTP application of a node or worker: Litestar with all handlers, behind the middleware."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from litestar import Litestar, Request
from litestar.exceptions import HTTPException, MethodNotAllowedException
from litestar.openapi.config import OpenAPIConfig
from litestar.types import ControllerRouterHandler

from kvcore.errors import KvcoreError, PluginError
from kvcore.http.auth import build_authorizer, get_request_key
from kvcore.http.middleware import Middleware, internal_error, method_not_allowed
from kvcore.http.openapi import openapi_config
from kvcore.http.problems import problem, problem_response
from kvcore.http.rate_limit import Limiter
from kvcore.http.responses import CLOSE, Response
from kvcore.http.routes.admin import admin_handlers
from kvcore.http.routes.batch import batch_handlers
from kvcore.http.routes.changes import change_handlers
from kvcore.http.routes.documentation import page_handlers
from kvcore.http.routes.health import health_handlers, stats_handlers
from kvcore.http.routes.keys import listing_handlers
from kvcore.http.routes.kv import kv_handlers
from kvcore.node.runtime import Node, WorkerInstance
from kvcore.plugins import PluginRegistry

__all__ = ("build_app", "build_worker_app")


def build_app(node: Node, plugins: PluginRegistry) -> Middleware:
    """Return the application of a node: kvcore's own handlers and those of the plugins.

    Raises:
        PluginError: the path of a plugin's handler is taken.
    """
    limits = node.settings.limits
    authorizer, limiter = build_authorizer(node), Limiter(node.settings, node.metrics)
    direct_handlers = [*kv_handlers(node.service), *change_handlers(node, authorizer, limiter)]
    core_handlers = [
        *direct_handlers,
        *listing_handlers(node.service, limits),
        *batch_handlers(node.service, limits, node.metrics.http.batch_operations),
        *health_handlers(node),
        *stats_handlers(node.administration, node.metrics),
        *admin_handlers(node, plugins),
        *page_handlers(),
    ]
    plugin_handlers = [handler for handlers in plugins.given("kvcore_routes") for handler in handlers]
    try:
        app = _build_litestar([*core_handlers, *plugin_handlers], openapi_config(core_handlers))
    except Exception as error:
        if plugin_handlers:
            raise PluginError(f"the routes of plugins conflict with kvcore's: {error}") from error
        raise
    return Middleware(app, node, authorizer, limiter, direct_handlers)


def build_worker_app(worker: WorkerInstance) -> Middleware:
    """Return the application of a worker: its health and its metrics."""
    app = _build_litestar(health_handlers(worker), None)
    return Middleware(app, worker, build_authorizer(worker), Limiter(worker.settings, worker.metrics))


def _build_litestar(handlers: Sequence[ControllerRouterHandler], openapi: OpenAPIConfig | None) -> Litestar:
    # Litestar types the results as its own Response, but needs only `to_asgi_response`.
    exception_handlers: dict[int | type[Exception], Any] = {
        KvcoreError: lambda _, error: problem_response(error),
        HTTPException: _handle_http_exception,
        Exception: lambda request, error: internal_error(get_request_key(request.scope), error),
    }
    return Litestar(handlers, openapi_config=openapi, exception_handlers=exception_handlers, logging_config=None)


def _handle_http_exception(request: Request[Any, Any, Any], error: HTTPException) -> Response:
    """Return the response to an error of Litestar."""
    if isinstance(error, MethodNotAllowedException):
        return method_not_allowed(request.method, (error.headers or {}).get("allow", "").split(", "))
    if error.status_code == 404:
        return problem("no-such-resource", "there is nothing at this path; /docs of a node lists all paths")
    if error.status_code == 413:
        return problem("body-too-large", "the body is larger than a request may be", CLOSE)
    if error.status_code < 500:
        return problem("invalid-request", error.detail)
    return internal_error(get_request_key(request.scope), error)
