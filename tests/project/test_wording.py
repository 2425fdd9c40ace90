"""The check for private words."""

import pytest

from scripts.wording import check_line


@pytest.mark.parametrize(
    "line", ["json_answer()", "HTTPAnswerError", "it answered", "self.era", "_IN_HAND", "putOff", "Ability", "for ever"]
)
def test_a_private_word_is_reported(line: str) -> None:
    """Private words are found in prose and in every style of name."""
    assert check_line("kvcore/model.py", line)


@pytest.mark.parametrize(
    ("path", "line"),
    [
        ("kvcore/model.py", "Capability, generation, output_offset, in handlers"),
        ("plugins/cache_redis/README.md", "`<namespace>.era`"),
        ("CHANGELOG.md", "`Verdict` is now `ApplyStatus`"),
    ],
)
def test_other_words_are_accepted(path: str, line: str) -> None:
    """Longer words, stored names and the changelog may stay."""
    assert check_line(path, line) is None
