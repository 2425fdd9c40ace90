"""The examples of the guides pass mypy, and the client's types say what its methods return."""

import re
import subprocess
import sys

import pytest

from tests.project.test_documents import DOCUMENTS, ROOT, find_code_blocks

CONFIGURATION = """
[mypy]
check_untyped_defs = true
[mypy-fsspec.*,pyarrow.*]
ignore_missing_imports = true
"""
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
    (tmp_path / "mypy.ini").write_text(CONFIGURATION, encoding="utf-8")
    for name in DOCUMENTS:
        if not name.startswith("docs/reference/"):
            for number, code in enumerate(find_code_blocks("python", prefix=name)):
                # An example that begins with the name of its file can be imported by the others.
                named = re.match(r"# (\w+)(?:/__init__)?\.py\n", code)
                module = named[1] if named else re.sub(r"\W", "_", name) + f"_{number}"
                (tmp_path / f"{module}.py").write_text(code, encoding="utf-8")

    command = [sys.executable, "-m", "mypy", f"--cache-dir={ROOT / '.mypy_cache/examples'}", "."]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
