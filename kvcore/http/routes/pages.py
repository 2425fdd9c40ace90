"""The web console at `/`, Swagger UI at `/docs`, and the explanations of problems at `/problems/…`.

The pages load nothing from other hosts. Their URLs are relative, so they also work below a path.

The paths of the console's files contain a digest of all of them. So browsers can cache them forever, and a page never
mixes two versions while nodes are being upgraded.

The editor's bundle is not part of that digest, because a node that was installed without npm has no bundle. Behind a
load balancer, that node would otherwise refuse all files that the page of another node asks for.
"""

import re
from base64 import b64encode
from hashlib import blake2b, sha256
from importlib import metadata, resources
from typing import Any, Final

from litestar import Request, get
from litestar.connection import ASGIConnection
from litestar.exceptions import NotFoundException
from litestar.handlers import BaseRouteHandler, HTTPRouteHandler
from litestar.openapi.plugins import JsonRenderPlugin, OpenAPIRenderPlugin
from litestar.router import Router
from litestar.static_files import create_static_files_router
from litestar.types import ASGIApp

from kvcore.http.auth import SIGNS_IN, needs_sign_in
from kvcore.http.openapi import DOCS_ACCESS
from kvcore.http.problems import explain
from kvcore.http.responses import NO_CACHE, NO_STORE, Response, make_response
from kvcore.http.scope import DEPENDENCIES
from kvcore.node.memory import CURRENT_CLAIM
from kvcore.wire.problems import PROBLEMS

_STATIC: Final = resources.files("kvcore.http") / "static"
_SWAGGER_FILES: Final = frozenset({"LICENSE", "favicon-32x32.png", "swagger-ui-bundle.js", "swagger-ui.css"})
"""The files of the package swagger-ui-py that a node serves. The package has more, such as Swagger Editor."""
_CONSOLE_ACCESS: Final = {"access": "token", "open_if": "open_console"}
_EDITOR: Final = _STATIC / "codemirror" / "codemirror.js"
_NO_EDITOR: Final = b"export {};\n"
"""Takes the place of a bundle that was not built. The console then uses a plain text area."""
_PAGE: Final = "index.html"
_MEDIA_TYPES: Final = {
    ".css": b"text/css; charset=utf-8",
    ".html": b"text/html; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}
_SIGN_IN: Final = (_STATIC / "sign-in.html").read_bytes()
# A page runs only its inline script and the console's files, sends requests only to this node, and cannot be shown in a
# frame. The placeholders are the sources of scripts and of styles.
_PAGE_HEADERS: Final = (
    b"content-security-policy: default-src 'none'; script-src %s; style-src %s; img-src 'self' data:; connect-src 'self';"
    b" base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'\r\n"
    b"referrer-policy: no-referrer\r\ncross-origin-opener-policy: same-origin\r\n"
)
_ASSET_HEADERS: Final = b"cache-control: max-age=31536000, immutable\r\n"


class SwaggerUi(OpenAPIRenderPlugin):
    """Swagger UI from files that the node serves. Litestar's own plugin would load them from another host."""

    def __init__(self) -> None:
        super().__init__(path="/")

    def render(self, request: Request[Any, Any, Any], openapi_schema: dict[str, Any]) -> bytes:
        """Return the page, which loads the OpenAPI document."""
        depth = request.scope["raw_path"].count(b"/") - 1  # the page is at /docs and at /docs/
        return (_STATIC / "docs.html").read_bytes().replace(b"ROOT/", b"../" * depth or b"./")


class OpenApiJson(JsonRenderPlugin):
    """The OpenAPI document."""

    def render(self, request: Request[Any, Any, Any], openapi_schema: dict[str, Any]) -> bytes:
        """Return the document. If the application is mounted, its path is the URL of the server."""
        if prefix := request.scope.get("app_root_path"):
            openapi_schema = openapi_schema | {"servers": [openapi_schema["servers"][0] | {"url": prefix}]}
        return super().render(request, openapi_schema)


def page_handlers() -> list[HTTPRouteHandler | Router]:
    """Return the handlers of the pages and their files."""
    # Importing the package to find its folder would also load Jinja, which a node does not need.
    swagger_folder = metadata.distribution("swagger-ui-py").locate_file("swagger_ui/static")
    assets = create_static_files_router(
        path="/docs/assets",
        directories=[str(swagger_folder)],
        guards=[_refuse_unknown_asset],
        opt=DOCS_ACCESS,
        include_in_schema=False,
    )
    return [*_console_handlers(), assets, explain_problem]


@get("/problems/{name:str}", include_in_schema=False, opt={"access": "open"})
async def explain_problem(request: Request[Any, Any, Any]) -> ASGIApp:
    """Explain a type of problem. This needs no token, because one of the problems is a missing token."""
    name = request.path_params["name"]
    if name not in PROBLEMS:
        raise NotFoundException("no problem has this type: use the `type` of an error response")
    return make_response(explain(name), b"text/plain; charset=utf-8", NO_CACHE)


async def _refuse_unknown_asset(connection: ASGIConnection[Any, Any, Any, Any], _: BaseRouteHandler) -> None:
    # This guard also keeps the file system from raising an error for a name that is too long or has a NUL.
    if str(connection.path_params.get("file_path", "")).lstrip("/") not in _SWAGGER_FILES:
        raise NotFoundException


def _console_handlers() -> list[HTTPRouteHandler]:
    """Return the handlers of the page and of its files."""
    files = {file.name: file.read_bytes() for file in (_STATIC / "console").iterdir()}
    digest = _digest(files)
    # The URL of each file contains the digest of all files, so browsers can cache the files forever.
    page = files.pop(_PAGE).replace(b"/VERSION/", b"/%s/" % digest.encode())
    page_headers = _PAGE_HEADERS % (b"'self' " + _hash_inline(b"script", page), b"'self'")

    # The sign-in page adds the console's scripts itself, which 'strict-dynamic' allows.
    sign_in_sources = (_hash_inline(b"script", _SIGN_IN) + b" 'strict-dynamic'", _hash_inline(b"style", _SIGN_IN))
    sign_in_headers = _PAGE_HEADERS % sign_in_sources + b'www-authenticate: Bearer realm="kvcore"\r\n' + NO_STORE

    # The editor is not part of that digest, because some nodes lack it. So browsers must revalidate the editor.
    editor = _EDITOR.read_bytes() if _EDITOR.is_file() else _NO_EDITOR
    editor_digest = _digest({_EDITOR.name: editor})

    @get("/", include_in_schema=False, opt=_CONSOLE_ACCESS | {SIGNS_IN: True})
    async def index(request: Request[Any, Any, Any]) -> ASGIApp:
        if needs_sign_in(request.scope):
            return make_response(_SIGN_IN, _media_type(_PAGE), sign_in_headers, status=401)

        closed = _list_closed_pages(request.scope)
        content = page.replace(b"CLOSED", " ".join(closed).encode(), 1)
        return _respond_if_changed(request, _PAGE, content, _digest({_PAGE: content}), page_headers)

    @get("/console/{version:str}/{name:str}", include_in_schema=False, opt=_CONSOLE_ACCESS)
    async def asset(request: Request[Any, Any, Any]) -> ASGIApp:
        name = request.path_params["name"]
        if request.path_params["version"] != digest:
            raise NotFoundException
        if name == _EDITOR.name:
            claim = CURRENT_CLAIM.get()
            if claim is not None and not claim.fits(len(editor)):  # with a 503, the whole console would fail to load
                return make_response(_NO_EDITOR, _media_type(name), b"cache-control: no-store\r\n")
            return _respond_if_changed(request, name, editor, editor_digest)
        if name not in files:
            raise NotFoundException
        return make_response(files[name], _media_type(name), _ASSET_HEADERS)

    return [index, asset]


def _list_closed_pages(scope: Any) -> list[str]:
    """Return the pages that need a token. A link cannot send a token, so the console hides its links to them."""
    auth = scope[DEPENDENCIES]["node"].settings.auth
    return [name for name, is_open in (("docs", auth.open_docs), ("metrics", auth.open_metrics)) if not is_open]


def _respond_if_changed(
    request: Request[Any, Any, Any], name: str, content: bytes, digest: str, headers: bytes = b""
) -> ASGIApp:
    """Return a file that browsers must ask for each time, or 304 if the browser has the content with this digest."""
    headers += b'cache-control: no-cache\r\netag: "%s"\r\n' % digest.encode()
    if digest in request.headers.get("if-none-match", ""):  # a proxy that compresses adds to the ETag
        return Response(304, headers)
    return make_response(content, _media_type(name), headers)


def _hash_inline(tag: bytes, page: bytes) -> bytes:
    """Return the source by which a Content-Security-Policy allows the first element of a page with this tag."""
    content = re.findall(rb"<%s[^>]*>(.*?)</%s>" % (tag, tag), page, re.DOTALL)[0]
    return b"'sha256-%s'" % b64encode(sha256(content.replace(b"\r\n", b"\n")).digest())  # browsers hash after parsing


def _digest(files: dict[str, bytes]) -> str:
    digest = blake2b(digest_size=8)
    for name in sorted(files):
        digest.update(b"%s\0%d\0%s" % (name.encode(), len(files[name]), files[name]))
    return digest.hexdigest()


def _media_type(name: str) -> bytes:
    return _MEDIA_TYPES[name[name.rindex(".") :]]
