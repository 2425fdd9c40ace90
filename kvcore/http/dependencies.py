"""What Litestar injects into handlers, by the names of their parameters.

The values travel in the scope of each request. So a Litestar application holds no node, and many nodes can share one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from litestar.di import Provide
from litestar.types import Scope

from kvcore.http.auth import get_grant

__all__ = ("DEPENDENCIES", "build_plugin_providers", "get_dependency", "provide_together")

DEPENDENCIES: Final = "kvcore.dependencies"
"""In the scope: the dependencies of the node by name. `kvcore.http.app` lists them."""


def get_dependency(scope: Any, name: str) -> Any:
    """Return a dependency of an authorized request."""
    return get_grant(scope) if name == "grant" else scope[DEPENDENCIES][name]


def provide_together(names: Sequence[str]) -> Provide:
    """Return one provider for all dependencies of a handler. It provides them as a dictionary.

    If a handler has several providers, Litestar runs each in a task. The handler would then begin to wait for its body
    some iterations of the event loop later. Until then the request counts for `limits.concurrent_requests`, so a burst
    of uploads that send no body could get other requests refused.
    """

    def provide(scope: Scope) -> Any:
        return {name: get_dependency(scope, name) for name in names}

    return Provide(provide, sync_to_thread=False)


def build_plugin_providers() -> dict[str, Provide]:
    """Return the dependencies of the routes of plugins. Plugins can use all other names for their own parameters."""

    def provide_service(scope: Scope) -> Any:
        return get_dependency(scope, "service")

    def provide_grant(scope: Scope) -> Any:
        return get_grant(scope)

    return {
        "service": Provide(provide_service, sync_to_thread=False),
        "grant": Provide(provide_grant, sync_to_thread=False),
    }
