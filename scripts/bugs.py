"""Puts each bug of tests/bugs.toml into the code, and reports which test finds it.

python scripts/bugs.py               with the tests of the short run
python scripts/bugs.py --slow Redis  with the slow tests too, for the bugs with this word in their name

The code is changed in place, and restored after each bug.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).parents[1]
BUGS: Final = tomllib.loads((ROOT / "tests" / "bugs.toml").read_text())["bugs"]
CODE: Final = ("kvcore/**/*", "plugins/**/*", "deploy/**/*")
TYPES: Final = {".py", ".sql", ".lua", ".js", ".conf", ".j2", ".jinja"}


def main() -> int:
    """Try the bugs that the command line asks for; return 1 if one was not found."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*", metavar="WORD")
    parser.add_argument("--slow", action="store_true", help="run the slow tests as well")
    arguments = parser.parse_args()
    bugs = BUGS
    if arguments.words:
        bugs = [bug for bug in bugs if any(word.lower() in bug["name"].lower() for word in arguments.words)]
    if not bugs:
        parser.error("no bug has such a name")
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)  # which restores the code
    missed = 0
    for bug in bugs:
        failed_test = _inject_and_test(bug, slow=arguments.slow or bug.get("slow", False))
        missed += not failed_test
        print(f"{'found ' if failed_test else 'MISSED'}  {bug['name']}: {failed_test or 'no test failed'}", flush=True)
    print(f"{len(bugs) - missed} of {len(bugs)} bugs were found")
    return 1 if missed else 0


def _inject_and_test(bug: dict[str, Any], *, slow: bool) -> str:
    """Return the test that finds a bug, or ""."""
    file, text = find_source(bug["old"], read_sources())
    patched_text = text.replace(bug["old"], bug["new"])
    file.write_text(patched_text)
    try:
        failed_test = _failing_test(bug["tests"].split(), slow=slow)
    finally:
        if file.read_text() != patched_text:
            raise SystemExit(f"{file} was edited meanwhile: remove this bug from it: {bug['name']}")
        file.write_text(text)
    if failed_test and _failing_test([failed_test], slow=slow):
        raise SystemExit(f"this test fails without the bug too: {failed_test}")
    return failed_test


def read_sources() -> dict[Path, str]:
    """Return the content of each file that a bug can be in."""
    return {path: path.read_text() for pattern in CODE for path in ROOT.glob(pattern) if path.suffix in TYPES}


def find_source(old: str, sources: dict[Path, str]) -> tuple[Path, str]:
    """Return the file that contains a string, and its content."""
    matches = [(file, text) for file, text in sources.items() if old in text]
    if len(matches) != 1 or matches[0][1].count(old) != 1:
        raise SystemExit(f"not exactly once in the code: {old!r}")
    return matches[0]


def _failing_test(tests: list[str], *, slow: bool) -> str:
    command = [sys.executable, "-m", "pytest", *tests, "-x", "-q", "--no-header", "--tb=no"]
    command += ["--slow"] if slow else []
    environment = os.environ | {"CI": "1"}  # a missing server is an error, not a reason to skip
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    if result.returncode == 0:
        return ""
    match = re.search(r"^(?:FAILED|ERROR) (.*?)(?: - .*)?$", result.stdout, re.MULTILINE)
    if match is None:
        raise SystemExit(f"{tests} did not run: {result.stdout}{result.stderr}")
    return match[1]


if __name__ == "__main__":
    sys.exit(main())
