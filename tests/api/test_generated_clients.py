"""The commands and programs of docs/use/generated-clients.md, which generate and use clients from OpenAPI."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from deploy.servers.nodes import NodeProcess
from tests.support.fixtures import require_tool

PAGE = (Path(__file__).parents[2] / "docs/use/generated-clients.md").read_text(encoding="utf-8")
FILES = {"typescript": "example.mts", "java": "Example.java", "python": "example.py"}

# The generator's jar has all libraries that its Java clients need, except this annotation.
GENERATED = (
    "package javax.annotation; public @interface Generated { String[] value(); String date(); String comments(); }"
)
RUN_JAVA = """
mkdir -p classes
javac -nowarn -cp "$(echo tools/lib/python*/site-packages/openapi_generator_cli/openapi-generator.jar)" \
    -d classes Generated.java Example.java $(find kvcore-java/src/main -name '*.java')
java -cp "classes:$(echo tools/lib/python*/site-packages/openapi_generator_cli/openapi-generator.jar)" Example
"""
RUN = {"typescript": "", "java": RUN_JAVA, "python": "tools/bin/python example.py"}

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def run(script: str, folder: Path) -> str:
    """Run commands that must succeed, and return what they print."""
    result = subprocess.run(
        ["sh", "-ec", script], cwd=folder, env=os.environ, capture_output=True, text=True, check=False, timeout=800
    )
    assert result.returncode == 0, f"{script}: {result.stdout[-5000:]}{result.stderr[-5000:]}"
    return result.stdout


@pytest.mark.parametrize(("language", "tool"), [("typescript", "npm"), ("java", "javac"), ("python", "python3")])
def test_a_generated_client_works(embedded: NodeProcess, tmp_path: Path, language: str, tool: str) -> None:
    """It puts, gets, lists and deletes, makes a conditional write, and runs a batch of mixed operations."""
    require_tool(tool)
    (section,) = re.findall(rf"^## {language}\n(.*?)(?=^## |\Z)", PAGE, re.DOTALL | re.MULTILINE | re.IGNORECASE)
    page = PAGE.partition("\n## ")[0] + section
    output = ""
    for kind, block in re.findall(
        r"```(\w+)\n(.*?)```", page.replace("http://127.0.0.1:8000", embedded.url), re.DOTALL
    ):
        if kind == "console":
            output = run(block, tmp_path)
        else:
            (tmp_path / FILES[kind]).write_text(block)
    if RUN[language]:
        (tmp_path / "Generated.java").write_text(GENERATED)
        output = run(RUN[language], tmp_path)
    assert output.splitlines() == ["hello", "stored goodbye", "colour"]
