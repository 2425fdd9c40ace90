"""Puts each paragraph and list item of Markdown files on one line.

python scripts/docs/unwrap.py FILE...
"""

import sys
from pathlib import Path
from typing import Final

from markdown_it import MarkdownIt

_BLOCK_PARSER: Final = MarkdownIt().enable("table").disable("inline")


def unwrap(text: str) -> str:
    """Return Markdown with one line for each paragraph. Code, tables, HTML and explicit line breaks stay."""
    lines = text.split("\n")

    # Begin at the end, so that joining lines does not move the paragraphs that are still to do.
    for token in reversed(_BLOCK_PARSER.parse(text)):
        if token.type != "inline" or token.map is None:
            continue

        start = token.map[0]
        contents = token.content.split("\n")  # without the markers of quotes and lists
        for offset in range(len(contents) - 1, 0, -1):
            previous = lines[start + offset - 1]
            if previous.endswith(("  ", "\\")):
                continue

            line = lines.pop(start + offset)
            text_start = line.index(contents[offset].strip())
            lines[start + offset - 1] = f"{previous.rstrip()} {line[text_start:]}"

    return "\n".join(lines)


if __name__ == "__main__":
    for path in map(Path, sys.argv[1:]):
        path.write_text(unwrap(path.read_text(encoding="utf-8")), encoding="utf-8")
