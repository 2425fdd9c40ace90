"""The examples of the README."""

import re
from pathlib import Path
from typing import Final

README: Final = (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8")


def read_examples(url: str, resp_port: int) -> tuple[str, list[str]]:
    """Return the curl commands as a shell script, and the Python programs, for a node with these addresses."""
    examples = README.partition("## Three examples")[2].partition("\n## ")[0]
    examples = examples.replace("6380", str(resp_port)).replace("http://127.0.0.1:8000", url)

    (script,) = re.findall(r"```console\n(.*?)```", examples, re.DOTALL)
    programs = re.findall(r"```python\n(.*?)```", examples, re.DOTALL)
    return script.replace("curl ", "curl --fail-with-body "), programs
