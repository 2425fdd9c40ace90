"""tests/bugs.toml matches the code and the tests. scripts/bugs.py checks that the tests find each bug."""

from __future__ import annotations

import ast

from scripts.bugs import BUGS, ROOT, find_source, read_sources


def test_each_bug_can_be_injected() -> None:
    """Its `old` text occurs exactly once, and its `new` text is no syntax error."""
    sources = read_sources()
    for bug in BUGS:
        file, text = find_source(bug["old"], sources)
        if file.suffix == ".py":
            ast.parse(text.replace(bug["old"], bug["new"]), bug["name"])


def test_the_tests_of_each_bug_exist() -> None:
    """Each one is a file, or a test in a file."""
    for bug in BUGS:
        for test in bug["tests"].split():
            path, _, name = test.partition("::")
            assert (ROOT / path).is_file(), test
            assert name.partition("::")[0] in (ROOT / path).read_text(), test
