"""Reports phrases that are not plain English, in all text that Git tracks."""

import subprocess
import sys
from pathlib import Path
from typing import Final

PHRASES: Final = (  # regular expressions that match whole words, in any case
    "_?nobody[ _](answers|cares)",
    "anew",
    "but for",
    "by_fault",
    "for ever",
    "is none (of|that)",
    "mend(s|ed|ing)?",
    "stands? in for",
    "whoever",
    '"""Return if',
)
EXCLUDED: Final = (
    ":(exclude)scripts/wording.py",
    ":(exclude,attr:linguist-vendored)",
)


def main() -> int:
    """Print each line that contains a phrase, and return the exit code."""
    root = Path(__file__).parents[1]
    if not (root / ".git").exists():
        print("Wording not checked: this is not a Git checkout.")
        return 0
    command = ["git", "--no-pager", "grep", "-nIiwE", "|".join(PHRASES), "--", ".", *EXCLUDED]
    code = subprocess.run(command, cwd=root, check=False).returncode
    if code == 0:
        print("Rewrite these sentences in plain English. scripts/wording.py lists the phrases.")
    return int(code != 1)  # git grep exits with 1 if nothing matches


if __name__ == "__main__":
    sys.exit(main())
