"""The console at `/`, and Swagger UI at `/docs`. The pages load nothing from other hosts."""

from __future__ import annotations

from importlib import resources
from typing import Any, Final

from litestar import Request
from litestar.connection import ASGIConnection
from litestar.exceptions import NotFoundException
from litestar.handlers import BaseRouteHandler, HTTPRouteHandler
from litestar.openapi.plugins import OpenAPIRenderPlugin
from litestar.router import Router
from litestar.static_files import create_static_files_router

from kvcore.http.routes.pages import console_handlers

__all__ = ("SwaggerUi", "page_handlers")

_STATIC = resources.files("kvcore.http") / "static"
_ASSETS: Final = frozenset(file.name for file in (_STATIC / "swagger-ui").iterdir())


class SwaggerUi(OpenAPIRenderPlugin):
    """Swagger UI from the files in this package. The plugin of Litestar loads them from another host."""

    def __init__(self) -> None:
        super().__init__(path="/")

    def render(self, request: Request[Any, Any, Any], openapi_schema: dict[str, Any]) -> bytes:
        """Return the page, which loads the OpenAPI document."""
        return (_STATIC / "docs.html").read_bytes()


def page_handlers() -> list[HTTPRouteHandler | Router]:
    """Return the handlers of the pages and their files."""
    assets = create_static_files_router(
        path="/docs/assets",
        directories=[str(_STATIC / "swagger-ui")],
        guards=[_refuse_unknown_asset],
        include_in_schema=False,
    )
    return [*console_handlers(), assets]


def _refuse_unknown_asset(connection: ASGIConnection[Any, Any, Any, Any], _: BaseRouteHandler) -> None:
    # The file system raises errors for names that are too long or have a NUL.
    if str(connection.path_params.get("file_path", "")).lstrip("/") not in _ASSETS:
        raise NotFoundException
