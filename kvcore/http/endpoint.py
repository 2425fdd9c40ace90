"""Declares a route once: the signature of its handler defines the parsing, the response and the OpenAPI description.

Litestar accepts unknown and repeated parameters, so the strict readers of `kvcore.http.requests` supply these
arguments:

    path     a Struct with one field: the rest of the path, percent-decoded
    query    a Struct; a handler without it refuses all query parameters
    data     a Struct: the JSON body
    body     a `Body`, for a handler that checks permissions first or parses large bodies
    request  Litestar's request
    grant    what the token of the request allows

Every other parameter names a part of the node, from `kvcore.http.scope.DEPENDENCIES`. These are not dependencies of
Litestar, which would run each provider in a task. The handler would then begin to wait for its body some iterations of
the event loop later. Until then the request counts for `limits.concurrent_requests`, so a burst of uploads that send no
body could get other requests refused.
"""

from collections.abc import Awaitable, Callable, Mapping
from types import UnionType
from typing import Any, Final, cast, get_args, get_type_hints

import msgspec
from litestar.handlers import HTTPRouteHandler
from litestar.types import ASGIApp, Method

from kvcore.http.auth import AccessRule, OpenSetting, get_grant
from kvcore.http.bodies import Body
from kvcore.http.openapi import describe_operation
from kvcore.http.requests import AnyRequest, parse_path_suffix, parse_query
from kvcore.http.responses import NO_STORE, json_response
from kvcore.http.routing import WAITS_FOR_EVENTS, hide_key
from kvcore.http.scope import DEPENDENCIES
from kvcore.wire.kv import NoQuery

Handler = Callable[..., Awaitable[Any]]

_NOT_DEPENDENCIES: Final = frozenset(("path", "query", "data", "body", "request", "grant", "return"))


def endpoint(
    method: Method,
    path: str,
    *,
    operation_id: str,
    access: AccessRule,
    open_if: OpenSetting | None = None,
    headers: type[msgspec.Struct] = NoQuery,
    responses: Mapping[int, Any] | None = None,
    cache_control: bytes = NO_STORE,
    waits_for_events: bool = False,
) -> Callable[[Handler], HTTPRouteHandler]:
    """Turn a method of a controller into a route handler.

    The method returns a response, or a Struct, which is sent as JSON with the status 200.

    Args:
        method: The HTTP method.
        path: The whole path.
        operation_id: The name in the OpenAPI document, the log and the metrics.
        access: The token that a request needs.
        open_if: A setting in `[auth]`. If it is true, a request needs no token.
        headers: The headers that the handler reads, for the OpenAPI document.
        responses: The type of the body for each status. The default is 200 with the first return type.
        cache_control: The header that is sent with a Struct.
        waits_for_events: The response may wait for a long time: see `kvcore.http.routing.WAITS_FOR_EVENTS`.
    """

    def decorate(function: Handler) -> HTTPRouteHandler:
        types = get_type_hints(function)
        # The first return type describes the body: `Health` for `-> Health | Response`.
        result_type = get_args(types["return"])[0] if isinstance(types["return"], UnionType) else types["return"]
        operation = describe_operation(
            operation_id,
            responses or {200: result_type},
            path=types.get("path", NoQuery),
            query=types.get("query", NoQuery),
            headers=headers,
            body=_get_body_type(types),
        )

        register = HTTPRouteHandler(
            hide_key(path),
            http_method=method,
            status_code=200,
            operation_id=operation_id,
            operation_class=operation,
            opt={"access": access, "open_if": open_if, WAITS_FOR_EVENTS: waits_for_events},
        )
        return register(_wrap(function, path, types, cache_control))

    return decorate


def _get_body_type(types: Mapping[str, Any]) -> Any:
    return get_args(types["body"])[0] if "body" in types else types.get("data")


def _wrap(function: Handler, path: str, types: Mapping[str, Any], cache_control: bytes) -> Handler:
    """Return a handler that parses the request, calls the function and encodes its result."""
    prefix = path.partition("{")[0].encode()
    query_type = types.get("query", NoQuery)
    body_type = _get_body_type(types)
    dependencies = types.keys() - _NOT_DEPENDENCIES

    async def handle(self: object, request: AnyRequest) -> ASGIApp:
        scope: Any = request.scope
        arguments = {name: scope[DEPENDENCIES][name] for name in dependencies}
        if "grant" in types:
            arguments["grant"] = get_grant(scope)
        if "path" in types:
            arguments["path"] = types["path"](parse_path_suffix(scope["raw_path"], prefix))

        # The query is parsed even if the handler takes none, so that unknown parameters are refused.
        query = parse_query(scope["query_string"], query_type)
        if "query" in types:
            arguments["query"] = query

        if "request" in types:
            arguments["request"] = request
        if "body" in types:
            arguments["body"] = Body(request, body_type)
        elif "data" in types:
            arguments["data"] = await Body(request, body_type).parse()

        result = await function(self, **arguments)
        # A response is an ASGI application, and so it is callable. Any other result is a Struct.
        return cast("ASGIApp", result) if callable(result) else json_response(result, cache_control)

    # Litestar takes the description of the route from these. `functools.wraps` would also show it the parameters.
    for attribute in ("__module__", "__name__", "__qualname__", "__doc__"):
        setattr(handle, attribute, getattr(function, attribute))
    handle.__annotations__ = get_type_hints(handle, include_extras=True)  # the function's module lacks these names
    return handle
