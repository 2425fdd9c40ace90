"""Turns the lines of constraints.txt into dependencies. pyproject.toml in this folder says why."""

from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface


class ConstraintsHook(MetadataHookInterface):
    """The hook that Hatchling calls when uv asks for the dependencies."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Require each version in constraints.txt."""
        lines = Path(self.root, "../../constraints.txt").read_text(encoding="utf-8").splitlines()
        without_comments = (line.partition("#")[0].strip() for line in lines)
        metadata["dependencies"] = [requirement for requirement in without_comments if requirement]
