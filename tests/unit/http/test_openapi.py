"""The OpenAPI document, from which clients are generated."""

import ast
import re
from pathlib import Path

import jsonschema_rs

from tests.unit.http.nodes import serve_node

GUIDE = Path(__file__).parents[3] / "docs/use/generated-clients.md"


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


async def test_everything_that_is_required_has_a_valid_example() -> None:
    """Swagger UI would otherwise invent values, such as a TTL of one second. tests/browser sends the examples."""
    async with serve_node() as (_, client):
        schema = (await client.get("/docs/openapi.json")).json()
    for operation in (operation for methods in schema["paths"].values() for operation in methods.values()):
        parameters = [parameter for parameter in operation["parameters"] if parameter["required"]]
        for part in (*parameters, *operation.get("requestBody", {}).get("content", {}).values()):
            assert part.get("example", "") != "", operation["operationId"]
            jsonschema_rs.validate(part["schema"] | {"components": schema["components"]}, part["example"])


async def test_the_java_example_passes_every_parameter() -> None:
    """A generated Java method takes all parameters by position, so a new optional parameter breaks the example.

    tests/api/test_generated_clients.py compiles the example, but only in the nightly run.
    """
    async with serve_node() as (_, client):
        schema = (await client.get("/docs/openapi.json")).json()
    operations = [operation for methods in schema["paths"].values() for operation in methods.values()]
    expected = {each["operationId"]: len(each["parameters"]) + ("requestBody" in each) for each in operations}

    calls = re.findall(r"\b(?:keys|many)\.(\w+?)(?:WithHttpInfo)?\((.*?)\)(?:;|\.getData)", GUIDE.read_text("utf-8"))
    assert len(calls) == 6

    for name, arguments in calls:
        # Without `new`, these arguments are also valid Python.
        parsed = ast.parse(f"[{arguments.replace('new ', '')}]", mode="eval").body
        assert isinstance(parsed, ast.List)
        assert len(parsed.elts) == expected[name], name
