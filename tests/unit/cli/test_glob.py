"""The patterns of `kvctl list --match`."""

import pytest

from kvcore.cli._glob import compile_glob
from kvcore.cli._list import _narrow_prefix


@pytest.mark.parametrize(
    ("glob", "match", "mismatch"),
    [
        ("s:[^1]", "s:2", "s:1"),
        ("[!a-c]", "d", "b"),
        ("[c-a]", "b", "-"),
        ("*.?", "a/\n.b", "a/bc"),
        ("*ab*ab**b", "aababab", "abab"),
        pytest.param("site/*/*/*/*.png", "site/a/b/c/d/e.png", "site/" + "page/" * 10_000, id="many slashes"),
        (r"a\*", "a*", "ab"),
        (r"\[a\]", "[a]", "a"),
        (r"a\\*", r"a\b", "a*"),
        (r"[a\-c\]]", "]", "b"),
        (r"[\^a]", "^", "b"),
        ("[a\\", "[a\\", "a"),
    ],
)
def test_a_glob_has_negation_and_escapes(glob: str, match: str, mismatch: str) -> None:
    """The prefix that is sent to the node excludes no match."""
    assert compile_glob(glob).fullmatch(match)
    assert not compile_glob(glob).fullmatch(mismatch)
    assert match.startswith(_narrow_prefix("", glob))
