"""The examples of the README."""

import re
from pathlib import Path
from typing import Final

README: Final = (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8")


def read_tour(url: str) -> tuple[str, list[str], str]:
    """Return the commands of the tour as a shell script, its programs, and its plugin, for the node at `url`."""
    tour = README.partition("## A short tour")[2].replace("http://127.0.0.1:8000", url)
    script = "".join(re.findall(r"```console\n(.*?)```", tour, re.DOTALL))
    *programs, plugin = re.findall(r"```python\n(.*?)```", tour, re.DOTALL)
    return script.replace("curl ", "curl --fail-with-body "), programs, plugin
