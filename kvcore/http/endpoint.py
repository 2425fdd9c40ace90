"""Declares a route once: the signature of its handler defines the parsing, the response and the OpenAPI description.

Litestar accepts unknown and repeated parameters, so the strict readers of `kvcore.http.requests` supply these
arguments:

    path     a Struct with one field: the rest of the path, percent-decoded
    query    a Struct; a handler without it refuses all query parameters
    data     a Struct: the JSON body
    body     a `Body`, for a handler that checks permissions first or parses large bodies
    request  Litestar's request

Every other parameter is a dependency (`kvcore.http.dependencies`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from types import UnionType
from typing import Any, Final, Generic, TypeVar, cast, get_args, get_type_hints

import msgspec
from litestar.di import NamedDependency
from litestar.handlers import HTTPRouteHandler
from litestar.types import ASGIApp, Method

from kvcore.config.settings import LimitSettings
from kvcore.http.auth import AccessRule, OpenSetting
from kvcore.http.dependencies import get_dependency, provide_together
from kvcore.http.large_bodies import BodyParser
from kvcore.http.openapi import describe_operation
from kvcore.http.requests import (
    AnyRequest,
    estimate_parsed_bytes,
    parse_many,
    parse_path_suffix,
    parse_query,
    read_body,
)
from kvcore.http.responses import NO_STORE, json_response
from kvcore.http.routing import WAITS_FOR_EVENTS, hide_key
from kvcore.node.memory import wait_for_memory
from kvcore.wire.decoding import json_decoder
from kvcore.wire.kv import NoQuery
from kvcore.wire.problems import ProblemName
from kvcore.wire.validation.strict_json import parse_json

__all__ = ("Body", "endpoint")

T = TypeVar("T")
Item = TypeVar("Item")
Handler = Callable[..., Awaitable[Any]]

_NOT_DEPENDENCIES: Final = frozenset(("path", "query", "data", "body", "request", "return"))
_MAX_DATA_BYTES: Final = 512 << 10
"""The limit for a body without values. Such a body is parsed in the event loop, and then needs 15 times its size."""


class Body(Generic[T]):
    """A request body of the type `T` that is not read yet. The methods raise `InvalidRequestError`."""

    def __init__(self, request: AnyRequest, schema: type[T]) -> None:
        self._request, self._schema = request, schema

    async def read(
        self, max_bytes: int, *, too_large: ProblemName = "body-too-large", source: str = "limits.batch_bytes"
    ) -> bytes:
        """Return the bytes. If there are more than `max_bytes`, the error names `source` as the origin of the limit."""
        return await read_body(
            self._request.receive, self._request.scope["headers"], max_bytes, too_large=too_large, source=source
        )

    async def parse(self, limits: LimitSettings) -> T:
        """Return the parsed JSON."""
        source = "limits.batch_bytes" if limits.batch_bytes <= _MAX_DATA_BYTES else "the limit of this route"
        body = await self.read(min(limits.batch_bytes, _MAX_DATA_BYTES), source=source)
        data: T = parse_json(body, json_decoder(self._schema))
        return data

    async def read_many(self, limits: LimitSettings) -> bytes:
        """Return the bytes of many operations or entries, once there is memory to parse them."""
        body = await self.read(limits.batch_bytes)
        await wait_for_memory(estimate_parsed_bytes(body, limits))
        return body

    async def parse_many(
        self, parser: BodyParser, limits: LimitSettings, convert: Callable[[Any], Item]
    ) -> dict[str, Item]:
        """Return the converted entries by key."""
        return await parser(parse_many, await self.read_many(limits), json_decoder(self._schema), limits, convert)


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
        dependencies = tuple(name for name in types if name not in _NOT_DEPENDENCIES)
        result = get_args(types["return"])[0] if isinstance(types["return"], UnionType) else types["return"]
        operation = describe_operation(
            responses or {200: result},
            path=types.get("path", NoQuery),
            query=types.get("query", NoQuery),
            headers=headers,
            body=_get_body_type(types),
        )
        handler = _wrap(function, path, types, cache_control)
        return HTTPRouteHandler(
            hide_key(path),
            http_method=method,
            status_code=200,
            operation_id=operation_id,
            operation_class=operation,
            dependencies={"dependencies": provide_together(dependencies)},
            opt={"access": access, "open_if": open_if, WAITS_FOR_EVENTS: waits_for_events},
        )(handler)

    return decorate


def _get_body_type(types: Mapping[str, Any]) -> Any:
    return get_args(types["body"])[0] if "body" in types else types.get("data")


def _wrap(function: Handler, path: str, types: Mapping[str, Any], cache_control: bytes) -> Handler:
    """Return a handler that parses the request, calls the function and encodes its result."""
    prefix = path.partition("{")[0].encode()
    query_type, body_type = types.get("query", NoQuery), _get_body_type(types)

    async def handle(self: object, request: AnyRequest, dependencies: NamedDependency[Any]) -> ASGIApp:
        scope, arguments = request.scope, dependencies
        if "path" in types:
            arguments["path"] = types["path"](parse_path_suffix(scope["raw_path"], prefix))
        query = parse_query(scope["query_string"], query_type)
        if "query" in types:
            arguments["query"] = query
        if "request" in types:
            arguments["request"] = request
        if "body" in types:
            arguments["body"] = Body(request, body_type)
        elif "data" in types:
            arguments["data"] = await Body(request, body_type).parse(get_dependency(scope, "limits"))
        result = await function(self, **arguments)
        return cast("ASGIApp", result) if callable(result) else json_response(result, cache_control)

    # Litestar takes the description of the route from these. `functools.wraps` would also show it the parameters.
    for attribute in ("__module__", "__name__", "__qualname__", "__doc__"):
        setattr(handle, attribute, getattr(function, attribute))
    handle.__annotations__ = get_type_hints(handle, include_extras=True)  # the function's module lacks these names
    return handle
