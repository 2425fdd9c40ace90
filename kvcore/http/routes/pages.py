"""The web console at `/`: a page, its style sheet and its scripts.

The paths of the files contain a digest of all of them. So browsers can cache them forever, and a page never mixes two versions
while nodes are being upgraded.
"""

from __future__ import annotations

from hashlib import blake2b
from importlib import resources
from typing import Any, Final

from litestar import Request, get
from litestar.exceptions import NotFoundException
from litestar.handlers import HTTPRouteHandler
from litestar.types import ASGIApp

from kvcore.http.responses import Response, make_response

__all__ = ("console_handlers",)

_STATIC: Final = resources.files("kvcore.http") / "static"
_EDITOR: Final = "codemirror.js"
_PAGE: Final = "index.html"
_MEDIA_TYPES: Final = {
    ".css": b"text/css; charset=utf-8",
    ".html": b"text/html; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}
# The page runs only these files, sends requests only to this node, and cannot be framed.
_POLICY: Final = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; base-uri 'none';"
    b" form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
)
_PAGE_HEADERS: Final = (
    b"content-security-policy: %s\r\n"
    b"referrer-policy: no-referrer\r\n"
    b"cross-origin-opener-policy: same-origin\r\n"
    b"cache-control: no-cache\r\n"
) % _POLICY
_ASSET_HEADERS: Final = b"cache-control: max-age=31536000, immutable\r\n"


def console_handlers() -> list[HTTPRouteHandler]:
    """Return the handlers of the page and of its files."""
    files = {file.name: file.read_bytes() for file in (_STATIC / "console").iterdir()}
    files[_EDITOR] = (_STATIC / "codemirror" / _EDITOR).read_bytes()
    digest = _digest(files)
    page = files.pop(_PAGE).replace(b"/console/VERSION/", b"/console/%s/" % digest.encode())
    etag = b'"%s"' % digest.encode()

    @get("/", include_in_schema=False)
    async def index(request: Request[Any, Any, Any]) -> ASGIApp:
        headers = b"%setag: %s\r\n" % (_PAGE_HEADERS, etag)
        if request.headers.get("if-none-match", "").encode() == etag:
            return Response(304, headers)
        return make_response(page, _MEDIA_TYPES[".html"], headers)

    @get("/console/{version:str}/{name:str}", include_in_schema=False)
    async def asset(request: Request[Any, Any, Any]) -> ASGIApp:
        name = request.path_params["name"]
        if request.path_params["version"] != digest or name not in files:
            raise NotFoundException
        return make_response(files[name], _media_type(name), _ASSET_HEADERS)

    return [index, asset]


def _digest(files: dict[str, bytes]) -> str:
    digest = blake2b(digest_size=8)
    for name in sorted(files):
        digest.update(b"%s\0%d\0%s" % (name.encode(), len(files[name]), files[name]))
    return digest.hexdigest()


def _media_type(name: str) -> bytes:
    return _MEDIA_TYPES[name[name.rindex(".") :]]
