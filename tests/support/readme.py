"""The first examples of the README and of the guide for Redis clients."""

import re
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]


def read_examples(url: str, resp_port: int) -> tuple[str, list[str]]:
    """Return the curl commands as a shell script, and the Python programs, for a node with these addresses."""
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    redis_start = (ROOT / "docs/use/redis-clients.md").read_text(encoding="utf-8").partition("\n## ")[0]
    examples = (readme + redis_start).replace("6380", str(resp_port)).replace("http://127.0.0.1:8000", url)

    (script,) = re.findall(r"```console\n(.*?)```", examples, re.DOTALL)
    program, redis_program = re.findall(r"```python\n(.*?)```", examples, re.DOTALL)
    return script.replace("curl ", "curl --fail-with-body "), [program, redis_program]
