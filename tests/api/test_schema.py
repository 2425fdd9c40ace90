"""The API against its own description: schemathesis makes requests from the schema and checks the responses."""

import os
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from openapi_spec_validator import validate

from tests.api.calls import Endpoint, production_only

HOOKS = Path(__file__).parent / "schema_hooks.py"
EXAMPLES = os.environ.get("SCHEMA_EXAMPLES", "25")
"""How many requests are made up for each operation in the long run."""


@pytest.mark.slow
@production_only
def test_the_description_is_valid_openapi(client: httpx.Client) -> None:
    """A node describes itself in a valid document of OpenAPI 3.1."""
    schema = client.get("/docs/openapi.json").json()
    assert schema["openapi"].startswith("3.1.")
    validate(schema)


def check(endpoint: Endpoint, folder: Path, *options: str) -> None:
    """Run all checks of schemathesis."""
    command = [
        *(sys.executable, "-m", "schemathesis.cli", "run", f"{endpoint.url}/docs/openapi.json"),
        *("--checks", "all", "--seed", "1", "--generation-database", "none", "--no-color", "--continue-on-failure"),
    ]
    environment = os.environ | {"SCHEMATHESIS_HOOKS": "schema_hooks", "PYTHONPATH": str(HOOKS.parent)}
    result = subprocess.run(
        [*command, *options], check=False, cwd=folder, env=environment, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stdout[-20_000:] + result.stderr[-2000:]


@pytest.mark.slow
def test_responses_are_as_described(embedded: Endpoint, tmp_path: Path) -> None:
    """Each operation responds to its examples and a few random requests as the schema says."""
    check(embedded, tmp_path, "--phases", "examples,fuzzing", "--max-examples", "1")


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.timeout(3600)
@production_only
def test_all_responses_are_as_described(node: Endpoint, tmp_path: Path) -> None:
    """The same with more requests, the edge cases of every parameter, and sequences along the links."""
    check(node, tmp_path, "--max-examples", EXAMPLES)
