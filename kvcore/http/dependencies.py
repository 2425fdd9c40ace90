"""What Litestar injects into handlers, by the names of their parameters.

The values travel in the scope of each request. So a Litestar application holds no node, and many nodes can share one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from litestar.di import Provide
from litestar.types import Scope

from kvcore.http.auth import get_grant

__all__ = ("DEPENDENCIES", "PUBLIC_DEPENDENCIES", "build_providers", "get_dependency")

DEPENDENCIES: Final = "kvcore.dependencies"
"""In the scope: the dependencies of the node by name. `kvcore.http.app` lists them."""
PUBLIC_DEPENDENCIES: Final = frozenset(("service", "grant"))
"""The routes of plugins get only these dependencies, so plugins can use all other names for their own parameters."""


def get_dependency(scope: Any, name: str) -> Any:
    """Return a dependency of an authorized request."""
    return get_grant(scope) if name == "grant" else scope[DEPENDENCIES][name]


def build_providers(names: Iterable[str]) -> dict[str, Provide]:
    """Return the `dependencies` of a Litestar application or handler."""
    return {name: _build_provider(name) for name in names}


def _build_provider(name: str) -> Provide:
    def provide(scope: Scope) -> Any:
        return get_dependency(scope, name)

    return Provide(provide, sync_to_thread=False)
