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
CODE: Final = ("kvcore/**/*", "plugins/**/*", "deploy/**/*")
TYPES: Final = {".py", ".sql", ".lua", ".js", ".conf"}


def main() -> int:
    """Try the bugs that the command line asks for; return 1 if one was not found."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*", metavar="WORD")
    parser.add_argument("--slow", action="store_true", help="run the slow tests as well")
    arguments = parser.parse_args()
    bugs = tomllib.loads((ROOT / "tests" / "bugs.toml").read_text())["bugs"]
    if arguments.words:
        bugs = [bug for bug in bugs if any(word.lower() in bug["name"].lower() for word in arguments.words)]
    if not bugs:
        parser.error("no bug has such a name")
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)  # which restores the code
    missed = 0
    for bug in bugs:
        found = _try(bug, slow=arguments.slow or bug.get("slow", False))
        missed += not found
        print(f"{'found ' if found else 'MISSED'}  {bug['name']}: {found or 'no test failed'}", flush=True)
    print(f"{len(bugs) - missed} of {len(bugs)} bugs were found")
    return 1 if missed else 0


def _try(bug: dict[str, Any], *, slow: bool) -> str:
    """Return the test that finds a bug, or ""."""
    file, text = _place(bug["old"])
    changed = text.replace(bug["old"], bug["new"])
    file.write_text(changed)
    try:
        found = _failing_test(bug["tests"].split(), slow=slow)
    finally:
        if file.read_text() != changed:
            raise SystemExit(f"{file} was edited meanwhile: remove this bug from it: {bug['name']}")
        file.write_text(text)
    if found and _failing_test([found], slow=slow):
        raise SystemExit(f"this test fails without the bug too: {found}")
    return found


def _place(old: str) -> tuple[Path, str]:
    """Return the file that contains a text, and its content."""
    files = [path for pattern in CODE for path in ROOT.glob(pattern) if path.suffix in TYPES]
    found = [(file, text) for file in files if old in (text := file.read_text())]
    if len(found) != 1 or found[0][1].count(old) != 1:
        raise SystemExit(f"not exactly once in the code: {old!r}")
    return found[0]


def _failing_test(tests: list[str], *, slow: bool) -> str:
    command = [sys.executable, "-m", "pytest", *tests, "-x", "-q", "--no-header", "--tb=no"]
    command += [] if slow else ["-m", "not slow"]
    environment = os.environ | {"CI": "1"}  # a missing server is an error, not a reason to skip
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    if done.returncode == 0:
        return ""
    failed = re.search(r"^(?:FAILED|ERROR) (.*?)(?: - .*)?$", done.stdout, re.MULTILINE)
    if failed is None:
        raise SystemExit(f"{tests} did not run: {done.stdout}{done.stderr}")
    return failed[1]


if __name__ == "__main__":
    sys.exit(main())
