"""An example plugin: shows the latest mutations that this node applied to the store at `GET /audit`."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

from kvcore.plugin import hookimpl

__all__ = ("Audit", "plugin")


class Audit:
    """The plugin. Its hooks share state through this object."""

    def __init__(self, size: int = 1000) -> None:
        self._latest: deque[dict[str, str]] = deque(maxlen=size)

    @hookimpl
    def kvcore_routes(self) -> Sequence[Any]:
        """Add the routes below `/audit`."""
        from kvcore_audit.routes import build_router  # noqa: PLC0415 - only a node needs Litestar

        return [build_router(self._latest)]


plugin = Audit()
