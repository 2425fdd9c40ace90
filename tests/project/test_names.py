"""A class name has one meaning in kvcore and its plugins."""

from __future__ import annotations

import ast
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).parents[2]
ALLOWED = {
    # One thing in two forms: as a plugin returns it, and as JSON.
    "CacheStats",
    "DeadLetter",
    "QueueStats",
    # One operation in two forms: as the caller of the client writes it, and as the node evaluates it.
    "Check",
    "Get",
    # Each SQL store has one, and no other package imports it.
    "Database",
}


def test_no_two_public_classes_have_the_same_name() -> None:
    """A search for a name finds one class."""
    counts = Counter(
        node.name
        for pattern in ("kvcore/**/*.py", "plugins/*/kvcore_*/**/*.py")
        for path in ROOT.glob(pattern)
        for node in ast.parse(path.read_bytes()).body
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_")
    )
    assert {name for name, count in counts.items() if count > 1} - ALLOWED == set()
