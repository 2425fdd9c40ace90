"""The OpenAPI document: Litestar makes it from the handlers, and msgspec makes the schemas from their types.

Litestar could also derive parameters and bodies from the signature of a handler. But then it would read the requests
itself, and less strictly than `kvcore.http.requests`.
"""

import inspect
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, is_dataclass
from http import HTTPStatus
from typing import Any, ClassVar, Final, get_args, get_origin

import msgspec
from litestar import Controller
from litestar.handlers import HTTPRouteHandler
from litestar.openapi.config import OpenAPIConfig
from litestar.openapi.plugins import OpenAPIRenderPlugin
from litestar.openapi.spec import Components, License, OpenAPI, Operation, Reference, SecurityScheme, Server, Tag
from litestar.router import Router

from kvcore import __version__
from kvcore.http.examples import EXAMPLE_BODIES, EXAMPLE_PARAMETERS
from kvcore.model import JSON
from kvcore.wire.kv import MERGE_PATCH, Data
from kvcore.wire.problems import Problem

Schema = dict[str, Any]

DOCS_ACCESS: Final = {"access": "token", "open_if": "open_docs"}
"""The `opt` of all routes below `/docs`."""
_BEARER: Final = "bearer"
_NO_FRAMES: Final = {"Content-Security-Policy": "frame-ancestors 'none'"}
"""Keeps other sites from showing the page in a frame, where they could trick users into sending requests."""
_DESCRIPTION: Final = """\
A key-value service with a cache, a queue and a store.

The examples change only keys under `example/`. Start with `PUT /kv`, and then read the key with `GET /kv`.

Errors are problem documents (RFC 9457). Branch by `type`. Unknown and repeated parameters are errors.

Every request can have the headers `X-Request-Id` (up to 128 visible ASCII characters) and `traceparent` \
(W3C Trace Context).
"""
_TAGS: Final = {
    "keys": "JSON values.",
    "raw values": "Values of any media type. The key is in the path or in the query, percent-encoded.",
    "many keys": "Batches, transactions, and all keys that begin with a prefix.",
    "history": "The versions of a key, and undoing a deletion by prefix.",
    "operations": "The state of the node, and what your token allows.",
    "administration": "For operators. These need a token with the scope `admin` for all keys.",
}
_SCHEMAS: Final = "#/components/schemas/"
_BYTES: Final[Schema] = {"schema": {"type": "string", "format": "binary"}}
_PROBLEM: Final[Schema] = {"application/problem+json": {"schema": {"$ref": f"{_SCHEMAS}Problem"}}}
_EXACTLY_ONE_VALUE: Final[Schema] = {
    "if": {"required": ["value"]},
    "then": {"not": {"required": ["value_base64"]}, "properties": {"media_type": {"enum": [JSON, None]}}},
    "else": {"required": ["value_base64"]},
}
"""The rule for requests with an `EmbeddedValue`.

It is not written as a `oneOf`, because client generators would make a class for each option. They ignore `if`.
"""


def describe_operation(
    operation_id: str,
    responses: Mapping[int, Any],
    *,
    path: type[msgspec.Struct],
    query: type[msgspec.Struct],
    headers: type[msgspec.Struct],
    body: Any,
) -> type[Operation]:
    """Return the description of an operation, for the parameter `operation_class` of its handler.

    `responses` has the type of the body for each status, other than problems: a Struct (sent as JSON), bytes, str, or
    None for no body. `body` is the type of the request body; `Raw` is a JSON merge patch. The first line of the
    handler's docstring becomes the summary.
    """
    parts: Schema = {
        "parameters": [*_parameters(path, "path"), *_parameters(query, "query"), *_parameters(headers, "header")],
        "responses": {str(status): _describe_response(status, type_) for status, type_ in responses.items()}
        | {"default": {"description": "Any error", "content": _PROBLEM}},
    }

    for parameter in parts["parameters"]:
        example = EXAMPLE_PARAMETERS.get(operation_id, {}).get(parameter["name"])
        if example:
            parameter["example"] = example

    if body is not None:
        media_type = {bytes: "application/octet-stream", msgspec.Raw: MERGE_PATCH}.get(body, JSON)
        content = (_BYTES if body is bytes else {"schema": _schema(body)}) | {"example": EXAMPLE_BODIES[operation_id]}
        parts["requestBody"] = {"required": True, "content": {media_type: content}}

    # Litestar calls `to_schema` of this class. `openapi_config` reads `types` to define the schemas that it refers to.
    @dataclass
    class DescribedOperation(Operation):
        types: ClassVar = [_unwrap(type_) for type_ in (body, *responses.values()) if type_ not in (None, bytes, str)]

        def to_schema(self) -> Schema:
            summary, _, description = (self.description or "").partition("\n")
            documentation = {"summary": summary.rstrip("."), "description": description.strip()}
            return super().to_schema() | parts | documentation

    return DescribedOperation


def openapi_config(controllers: Iterable[type[Controller]], renderers: Sequence[OpenAPIRenderPlugin]) -> OpenAPIConfig:
    """Return the configuration of the OpenAPI document and its pages, with the schemas that `controllers` use."""
    types = {
        type_
        for controller in controllers
        for handler in vars(controller).values()
        if isinstance(handler, HTTPRouteHandler)
        for type_ in getattr(handler.operation_class, "types", ())
    }

    own_schemas = _build_schemas(types)

    class Document(OpenAPI):
        def to_schema(self) -> Schema:
            # Litestar has made the schemas of plugins. If we have the same name, `Health` becomes `plugin.Health`.
            schemas = self.components.schemas or {}
            names = {name: f"plugin.{name}" for name in schemas if name in own_schemas}
            self.components.schemas = {names.get(name, name): schema for name, schema in schemas.items()}
            _rename_references(self, names)

            document = super().to_schema()
            components = document["components"]
            components["schemas"] = dict(sorted((components.get("schemas", {}) | own_schemas).items()))
            return document

    class Config(OpenAPIConfig):
        def to_openapi_schema(self) -> OpenAPI:
            return Document(**vars(super().to_openapi_schema()))

    token = SecurityScheme(type="http", scheme="bearer", description="A token from `kvctl token create`.")
    return Config(
        title="kvcore",
        version=__version__,
        description=_DESCRIPTION,
        license=License(name="Apache-2.0", identifier="Apache-2.0"),
        servers=[Server(url="/", description="The node that shows this page.")],
        tags=[Tag(name=name, description=text) for name, text in _TAGS.items()],
        security=[{_BEARER: []}, {}],
        components=Components(security_schemes={_BEARER: token}),
        use_handler_docstrings=True,
        openapi_router=Router(
            "/docs", route_handlers=[], response_headers=_NO_FRAMES, opt=DOCS_ACCESS, include_in_schema=False
        ),
        render_plugins=renderers,
    )


def _build_schemas(types: Iterable[Any]) -> dict[str, Schema]:
    """Return the schemas of types by name."""
    _, components = msgspec.json.schema_components([Problem, *types], ref_template=_SCHEMAS + "{name}")
    schemas: dict[str, Schema] = _adapt_for_generators(components)
    for schema in schemas.values():
        if "description" in schema:
            schema["description"] = inspect.cleandoc(schema["description"])
        # Only the types of requests forbid unknown members.
        if schema.get("additionalProperties") is False:
            _complete_request_schema(schema)

    return schemas


def _rename_references(part: Any, names: Mapping[str, str]) -> None:
    """Change the references that Litestar has made for plugins. Those of kvcore are plain dicts, so they stay."""
    if isinstance(part, Reference):
        name = part.ref.removeprefix(_SCHEMAS)
        part.ref = _SCHEMAS + names[name] if name in names else part.ref
    elif is_dataclass(part):
        _rename_references(vars(part), names)
    elif isinstance(part, dict | list | tuple):
        for member in part.values() if isinstance(part, dict) else part:
            _rename_references(member, names)


def _complete_request_schema(schema: Schema) -> None:
    """Require a value where one is written, and keep flags optional."""
    properties = schema["properties"]
    if {"value_base64", "media_type"} <= properties.keys():
        schema |= _EXACTLY_ONE_VALUE
    for member in properties.values():
        if member.get("default") is False:
            del member["default"]  # else openapi-typescript makes it required


def _parameters(type_: type[msgspec.Struct], location: str) -> list[Schema]:
    """Describe each field of a Struct as an OpenAPI parameter. `location` is "path", "query" or "header"."""
    _, components = msgspec.json.schema_components([type_])
    schema = _adapt_for_generators(components[type_.__name__])
    return [
        {
            "name": name,
            "in": location,
            "required": name in schema.get("required", ()),
            "description": field.pop("description", ""),
            "schema": field.get("anyOf", [field])[0],  # without null, which a parameter cannot be
        }
        for name, field in schema["properties"].items()
    ]


def _describe_response(status: int, type_: Any) -> Schema:
    response: Schema = {"description": HTTPStatus(status).phrase}
    if type_ is bytes:
        # The first type is for generators that do not support `*/*`. `*/*` has no schema, as the value may be JSON.
        response["content"] = {"application/octet-stream": _BYTES, "*/*": {}}
    elif type_ is str:
        response["content"] = {"text/plain": {"schema": {"type": "string"}}}
    elif type_ is not None:
        response["content"] = {JSON: {"schema": _schema(type_)}} | (_PROBLEM if status >= 400 else {})
    return response


def _schema(type_: Any) -> Schema:
    if get_origin(type_) is Data:  # as a component, it would have an unreadable name
        return {"type": "object", "properties": {"data": _schema(_unwrap(type_))}, "required": ["data"]}
    (schema,), _ = msgspec.json.schema_components([type_], ref_template=_SCHEMAS + "{name}")
    return schema


def _unwrap(type_: Any) -> Any:
    """Return the type inside an envelope."""
    return get_args(type_)[0] if get_origin(type_) is Data else type_


def _adapt_for_generators(schema: Any) -> Any:
    """Return a schema of msgspec in the form that client generators need."""
    if not isinstance(schema, dict):
        return [_adapt_for_generators(part) for part in schema] if isinstance(schema, list) else schema

    schema = {keyword: _adapt_for_generators(part) for keyword, part in schema.items()}
    if "default" in schema and schema["default"] is None:
        del schema["default"]  # openapi-typescript makes a member with a default required
    if "discriminator" in schema:
        schema["oneOf"] = schema.pop("anyOf")  # openapi-generator merges the options of anyOf into one class

    values = schema.get("enum")
    if isinstance(values, list):
        schema["type"] = "string"
        if len(values) == 1:
            (schema["default"],) = values  # so that constructors set the `op` of an operation
    if schema.get("type") == "integer":
        schema["format"] = "int64"  # else Java and Go take 32 bits, too few for sizes and counts
    return schema
