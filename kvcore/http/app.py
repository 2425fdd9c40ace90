"""The HTTP application of a node or worker: Litestar with all handlers, behind the middleware."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from litestar import Litestar, Request
from litestar.exceptions import HTTPException, MethodNotAllowedException
from litestar.openapi.config import OpenAPIConfig
from litestar.types import ControllerRouterHandler

from kvcore.config.plugins import Plugins
from kvcore.errors import KvcoreError, PluginError
from kvcore.http.admission.gate import gate_of, key_of
from kvcore.http.admission.limiting import Limiter
from kvcore.http.answers import CLOSE, Answer
from kvcore.http.middleware import Middleware, internal_error, method_not_allowed
from kvcore.http.openapi import openapi_config
from kvcore.http.operations.admin import admin_handlers
from kvcore.http.operations.batch import batch_handlers
from kvcore.http.operations.changes import change_handlers
from kvcore.http.operations.health import health_handlers, stats_handlers
from kvcore.http.operations.keys import listing_handlers
from kvcore.http.operations.kv import kv_handlers
from kvcore.http.pages.documentation import page_handlers
from kvcore.http.problems import problem, problem_of
from kvcore.node.runtime import Node, WorkerInstance

__all__ = ("build_app", "build_worker_app")


def build_app(node: Node, plugins: Plugins) -> Middleware:
    """Return the application of a node: kvcore's own handlers and those of the plugins.

    Raises:
        PluginError: the path of a plugin's handler is taken.
    """
    limits = node.settings.limits
    gate, limiter = gate_of(node), Limiter(node.settings, node.metrics)
    direct = [*kv_handlers(node.service), *change_handlers(node, gate, limiter)]
    own = [
        *direct,
        *listing_handlers(node.service, limits),
        *batch_handlers(node.service, limits, node.metrics.http.batch_operations),
        *health_handlers(node),
        *stats_handlers(node.administration, node.metrics),
        *admin_handlers(node, plugins),
        *page_handlers(),
    ]
    given = [handler for handlers in plugins.given("kvcore_routes") for handler in handlers]
    try:
        app = _litestar([*own, *given], openapi_config(own))
    except Exception as error:
        if given:
            raise PluginError(f"the routes of plugins conflict with kvcore's: {error}") from error
        raise
    return Middleware(app, node, gate, limiter, direct)


def build_worker_app(worker: WorkerInstance) -> Middleware:
    """Return the application of a worker: its health and its metrics."""
    app = _litestar(health_handlers(worker), None)
    return Middleware(app, worker, gate_of(worker), Limiter(worker.settings, worker.metrics))


def _litestar(handlers: Sequence[ControllerRouterHandler], openapi: OpenAPIConfig | None) -> Litestar:
    # Litestar types the results as its own Response, but needs only `to_asgi_response`.
    answers_to: dict[int | type[Exception], Any] = {
        KvcoreError: lambda _, error: problem_of(error),
        HTTPException: _answer_to,
        Exception: lambda request, error: internal_error(key_of(request.scope), error),
    }
    return Litestar(handlers, openapi_config=openapi, exception_handlers=answers_to, logging_config=None)


def _answer_to(request: Request[Any, Any, Any], error: HTTPException) -> Answer:
    """Return the answer to an error of Litestar."""
    if isinstance(error, MethodNotAllowedException):
        return method_not_allowed(request.method, (error.headers or {}).get("allow", "").split(", "))
    if error.status_code == 404:
        return problem("no-such-resource", "there is nothing at this path; /docs of a node lists all paths")
    if error.status_code == 413:
        return problem("body-too-large", "the body is larger than a request may be", CLOSE)
    if error.status_code < 500:
        return problem("invalid-request", error.detail)
    return internal_error(key_of(request.scope), error)
