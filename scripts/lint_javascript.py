"""Runs Deno's linter on the project's JavaScript and TypeScript. Deno comes from PyPI, so this needs no Node.js."""

import json
import os
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from urllib.parse import unquote

ROOT: Final = Path(__file__).parents[1]
FOLDERS: Final = (
    "clients/typescript/src",
    "kvcore/http/static/console",
    "scripts/codemirror",
    "tests/api/typescript",
    "tests/consistency/machines/programs",
    "tests/plugins/resp/programs",
)
ADDED_RULES: Final = ("eqeqeq", "no-eval", "no-self-compare", "no-sparse-arrays", "no-throw-literal", "no-undef")
EXCLUDED_RULES: Final = (
    "no-control-regex",  # the console shows the control characters in keys
    "no-explicit-any",  # the type of parsed JSON
    "require-await",  # `async` turns an exception into a rejected promise
)
# Globals of browsers and Node.js that Deno does not know. Its linter has no setting for them.
GLOBALS: Final = (
    "Buffer CSS DOMParser Element HTMLElement Image IntersectionObserver MutationObserver Node ResizeObserver "
    "cancelAnimationFrame document getComputedStyle history matchMedia process requestAnimationFrame"
)


def lint(paths: Sequence[str]) -> list[str]:
    """Return one line for each finding or syntax error in these files and folders."""
    command = ["deno", "lint", "--json", "--no-config"]
    command += [f"--rules-include={','.join(ADDED_RULES)}", f"--rules-exclude={','.join(EXCLUDED_RULES)}", *paths]
    search_path = sysconfig.get_path("scripts") + os.pathsep + os.environ["PATH"]  # as if activated
    environment = os.environ | {"DENO_NO_UPDATE_CHECK": "1", "PATH": search_path}
    result = subprocess.run(command, cwd=ROOT, env=environment, check=False, stdout=subprocess.PIPE)
    report = json.loads(result.stdout)
    ignored = {f"{name} is not defined" for name in GLOBALS.split()}
    return [f"{error['file_path']}: {error['message']}" for error in report["errors"]] + [
        f"{unquote(finding['filename'].removeprefix('file://'))}:{finding['range']['start']['line']}: "
        f"{finding['message']} ({finding['code']})"
        for finding in report["diagnostics"]
        if finding["message"] not in ignored
    ]


if __name__ == "__main__":
    sys.exit("\n".join(lint(FOLDERS)) or None)
