"""Reports phrases that are not plain English, and private words for standard things, in all text that Git tracks."""

import re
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
STANDARD_TERMS: Final = {  # these also match parts of snake_case and CamelCase names
    "(un)?answer(s|ed|ing)?": "response, reply or result",
    "abilit(y|ies)": "capability",
    "bur(y|ies|ied)": "dead-letter",
    "eras?": "generation",
    "fates?": "outcome",
    "gives? way": "evict",
    "in hand": "unacked",
    "insists?": "bypass the breaker",
    "judg(e[sd]?|ing)": "evaluate",
    "let grow": "linger",
    "make place": "reserve",
    "patience": "timeout",
    "puts? off": "defer",
    "verdicts?": "status",
}
EXCEPTIONS: Final = {  # path: the text that may stay there
    r"^CHANGELOG\.md$|/migrations/": ".+",
    r"^pyproject\.toml$": '"ERA"',  # a rule of ruff
    "": r"(kvcore|namespace[>}]|`)[. ]era\b",  # names stored in Redis
}
EXCLUDED: Final = (
    ":(exclude)scripts/wording.py",
    ":(exclude)tests/project/test_wording.py",
    ":(exclude,attr:linguist-vendored)",
)


def check_line(path: str, line: str) -> str | None:
    """Return advice for a line of a file, or None if its wording is fine."""
    if match := re.search(rf"(?<!\w)({'|'.join(PHRASES)})(?!\w)", line, re.IGNORECASE):
        return f"rewrite {match[0]!r} in plain English"
    for paths, allowed in EXCEPTIONS.items():
        if re.search(paths, path):
            line = re.sub(allowed, "", line)
    words = re.sub(r"[_-]|(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", " ", line).lower()
    for pattern, term in STANDARD_TERMS.items():
        if match := re.search(rf"\b{pattern}\b", words):
            return f"replace {match[0]!r} with: {term}"
    return None


def main() -> int:
    """Print advice for each line that needs it, and return the exit code."""
    root = Path(__file__).parents[1]
    if not (root / ".git").exists():
        print("Wording not checked: this is not a Git checkout.")
        return 0
    # Git finds the candidates much faster than Python would.
    candidates = "|".join((*PHRASES, *(pattern.replace(" ", ".?") for pattern in STANDARD_TERMS)))
    command = ["git", "grep", "--no-color", "-znIiE", candidates, "--", ".", *EXCLUDED]
    result = subprocess.run(command, cwd=root, check=False, stdout=subprocess.PIPE)
    failed = result.returncode not in (0, 1)  # git grep exits with 1 if nothing matches
    for match in result.stdout.decode(errors="replace").split("\n")[:-1]:
        path, number, line = match.split("\0", 2)
        if advice := check_line(path, line):
            print(f"{path}:{number}: {advice}")
            failed = True
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
