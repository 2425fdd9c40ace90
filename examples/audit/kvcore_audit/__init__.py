"""An example plugin: shows the latest mutations that this node applied to the store at `GET /audit`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from kvcore.hookspecs import hookimpl
from kvcore.model import Mutation

__all__ = ("Audit", "plugin")


class Audit:
    """The plugin. Its hooks share state through this object."""

    def __init__(self, size: int = 1000) -> None:
        self._latest: deque[dict[str, str]] = deque(maxlen=size)

    @hookimpl
    def kvcore_applied(self) -> Callable[[Sequence[Mutation]], None]:
        """Register a callback for applied mutations."""
        return self._record

    @hookimpl
    def kvcore_routes(self) -> Sequence[Any]:
        """Add the routes below `/audit`."""
        from kvcore_audit.routes import build_router  # noqa: PLC0415 - only a node needs Litestar

        return [build_router(self._latest)]

    def _record(self, mutations: Sequence[Mutation]) -> None:
        for mutation in mutations:
            operation = "delete" if mutation.entry.value is None else "put"
            self._latest.append({"operation": operation, "key": mutation.key, "version": mutation.version})


plugin = Audit()
