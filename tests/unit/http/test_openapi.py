"""The OpenAPI document, from which clients are generated."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import jsonschema_rs

from tests.unit.http.nodes import serve_node


def find_schemas_with_examples(part: Any) -> Iterator[dict[str, Any]]:
    """Yield every object in a document that has examples."""
    if isinstance(part, dict):
        if "examples" in part:
            yield part
        part = list(part.values())
    if isinstance(part, list):
        for subschema in part:
            yield from find_schemas_with_examples(subschema)


async def test_every_operation_has_an_id_a_summary_and_tags() -> None:
    """Generators name methods by operation ids, and modules by tags."""
    async with serve_node() as (_, client):
        schema = (await client.get("/docs/openapi.json")).json()
    operations = [operation for methods in schema["paths"].values() for operation in methods.values()]
    names = [operation["operationId"] for operation in operations]
    assert len(set(names)) == len(names) > 0
    tags = {tag["name"] for tag in schema["tags"] if tag["description"]}
    for operation in operations:
        assert re.fullmatch("[a-z]+([A-Z][a-z]+)+", operation["operationId"])
        assert re.fullmatch("[A-Z].*[^.]", operation["summary"])
        assert set(operation["tags"]) <= tags


async def test_examples_match_their_schemas() -> None:
    """The documentation page fills in the examples of a request."""
    async with serve_node() as (_, client):
        schema = (await client.get("/docs/openapi.json")).json()
    subschemas = list(find_schemas_with_examples(schema))
    assert subschemas
    for subschema in subschemas:
        for example in subschema["examples"]:
            jsonschema_rs.validate(subschema | {"components": schema["components"]}, example)
