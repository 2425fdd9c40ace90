"""The examples of the guides pass mypy, and the client's types say what its methods return."""

import re
import subprocess
import sys

import pytest

from tests.project.test_documents import DOCUMENTS, ROOT, find_code_blocks

# The examples run with the project's options, so that mypy can use its cache. This line then relaxes them, because an
# example needs no annotations. It comes last, so that the numbers of the other lines stay.
RELAXED = (
    "\n# mypy: allow-untyped-defs, allow-incomplete-defs, allow-untyped-calls, allow-untyped-decorators,"
    " allow-any-generics, no-warn-return-any\n"
)
RESULTS = """
from typing import Any, assert_type
from kvcore.client import *

async def check(client: Client, other: AsyncClient) -> None:
    mixed = (Check("a"), Put("a", 1), Get("a"), Increment("a"), Delete("a"), Merge("a", {}))
    assert_type(client.transaction(mixed), tuple[None, Written, Value | None, Value, Written, Value])
    assert_type(await other.transaction((Expire("a", 1), Get("a"))), tuple[Value, Value | None])
    assert_type(client.transaction([Put("a", 1), Delete("b")]), list[Written])
    assert_type(client.transaction(Get(key) for key in "ab"), list[Value | None])
    assert_type(client.transaction([Put("a", 1), Get("a"), Check("a")]), list[Any])

    assert_type(client.snapshot("a"), dict[str, Value])
    assert_type(await other.snapshot("a", type=list[int]), dict[str, list[int]])
    assert_type(client.mirror("a")["a"], Value)
    assert_type(client.mirror("a", type=int).get("a"), int | None)
    assert_type(client.mirror("a", type=int).get("a", 0), int)
    async with other.mirror("a", type=int, on_change=print) as mirror:
        assert_type(mirror.copy(), frozendict[str, int])
"""


@pytest.mark.timeout(300)
def test_the_examples_pass_mypy(tmp_path):
    """Each is checked alone, as a reader would paste it, and so are the bodies of functions without annotations."""
    (tmp_path / "results.py").write_text(RESULTS, encoding="utf-8")
    for name in DOCUMENTS:
        if not name.startswith("docs/reference/"):
            for number, code in enumerate(find_code_blocks("python", prefix=name)):
                # An example that begins with the name of its file can be imported by the others.
                named = re.match(r"# (\w+)(?:/__init__)?\.py\n", code)
                module = named[1] if named else re.sub(r"\W", "_", name) + f"_{number}"
                (tmp_path / f"{module}.py").write_text(code + RELAXED, encoding="utf-8")

    command = [sys.executable, "-m", "mypy", "--no-explicit-package-bases", *tmp_path.iterdir()]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
