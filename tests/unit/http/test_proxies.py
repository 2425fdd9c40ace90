"""What a proxy relies on: true health checks, errors that it may not cache, and one spelling of the internal paths."""

import re
from collections.abc import AsyncIterator, Iterator
from functools import partial
from typing import Any

import httpx
import pytest
from litestar import Response, asgi, get
from litestar.exceptions import HTTPException
from litestar.response.base import ASGIResponse
from litestar.types import Receive, Scope, Send

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.config import resolve
from kvcore.http.app import build_app
from kvcore.http.mounting import serve_mounted
from kvcore.node.instance import Node
from kvcore.node.runtime import open_node
from kvcore.registry import load_plugins
from tests.api.calls import exchange, request
from tests.unit.http.test_plugin_routes import open_app, serve

PREFLIGHT = {"origin": "https://app.example.com", "access-control-request-method": "GET"}


@pytest.fixture
def anyio_backend() -> str:
    """Use real time, because handlers run in threads."""
    return "asyncio"


@pytest.fixture
async def served() -> AsyncIterator[tuple[Node, httpx.AsyncClient]]:
    """Yield a node in this process, and its client."""
    plugins = load_plugins()
    flags = {"profile": "memory", "http.cors_origins": '["https://app.example.com"]'}
    async with open_node(resolve(plugins, environment={}, flags=flags), plugins) as node:
        app: Any = build_app(node, plugins)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
            yield node, client


@pytest.mark.parametrize("phase", ["ready", "draining"])
@pytest.mark.parametrize("path", ["/health", "/health/live", "/health/ready", "/health/ready/"])
async def test_options_fails_when_get_would(served: tuple[Node, httpx.AsyncClient], path: str, phase: Any) -> None:
    """HAProxy checks with OPTIONS by default. A preflight must succeed, so that a page can read the error."""
    node, client = served
    node.phase = phase

    status = (await client.get(path)).status_code
    response = await client.options(path)

    assert response.status_code == (204 if status == 200 else status)
    if status == 200:
        assert (response.headers["allow"], response.content) == ("GET, HEAD, OPTIONS", b"")
    if "ready" in path:
        assert response.is_success == (phase == "ready")
    assert (await client.options(path, headers=PREFLIGHT)).status_code == 204
    assert (await client.options("/metrics")).status_code == 204


async def test_a_mounted_application_keeps_its_own_health_path() -> None:
    """Litestar passes `/sub/health` on as `/health/`."""

    @asgi("/sub", is_mount=True, copy_scope=False)
    async def mounted(scope: Scope, receive: Receive, send: Send) -> None:
        await ASGIResponse(body=b"own")(scope, receive, send)

    async with serve(mounted) as client:
        assert (await client.options("/sub/health")).text == "own"


@pytest.mark.parametrize(
    ("root_path", "path", "status"),
    [
        ("/", "//metrics", 200),
        ("/kvcore/", "/kvcore//metrics", 200),
        ("/", "/metrics", 200),
        ("/", "///metrics", 404),
        ("/kvcore", "/kvcore//metrics", 404),
    ],
)
async def test_a_root_path_may_end_with_a_slash(root_path: str, path: str, status: int) -> None:
    """Uvicorn puts the root path before the path, even if that doubles the slash."""
    async with open_app() as app:
        mounted: Any = partial(serve_mounted, app)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(mounted, root_path=root_path)) as client:
            assert (await client.get(f"http://localhost{path}")).status_code == status


async def test_the_errors_of_a_plugin_may_not_be_cached() -> None:
    """A response keeps its own rule, and a success gets no rule."""

    @get("/raised")
    async def raised() -> None:
        raise HTTPException(status_code=410)

    @get("/returned")
    async def returned() -> Response[str]:
        return Response("", status_code=404)

    @get("/own")
    async def own() -> Response[str]:
        return Response("", status_code=404, headers={"Cache-Control": "max-age=1"})

    @get("/success")
    async def success() -> None: ...

    expected = {"/raised": ["no-store"], "/returned": ["no-store"], "/own": ["max-age=1"], "/success": []}
    async with serve(raised, returned, own, success) as client:
        assert {path: (await client.get(path)).headers.get_list("cache-control") for path in expected} == expected


@pytest.fixture(scope="module")
def node() -> Iterator[NodeProcess]:
    """Run a node with its own HTTP server, and with OpenTofu's routes."""
    with running_node({"profile": "memory", "plugins.opentofu.prefix": "tofu/"}) as node:
        yield node


def send(node: NodeProcess, method: str, target: bytes, *headers: bytes) -> bytes:
    """Return the response to a request with exactly this target."""
    return exchange(node, request(method, target, None, *headers, b"Connection: close"))


@pytest.mark.parametrize(
    ("method", "target", "headers"),
    [
        ("GET", b"/nothing", ()),
        ("GET", b"/kv?key=missing", ()),
        ("GET", b"/kv", ()),
        ("POST", b"/kv", ()),
        ("PATCH", b"/kv/a", ()),
        ("DELETE", b"/kv/a", (b'If-Match: "019ab3f2c4d80000a1b2c3d4"',)),
        ("GET", b"/changes?after=wrong", ()),
        ("GET", b"/problems/nothing", ()),
        ("GET", b"/docs/assets/nothing", ()),
        ("GET", b"/tofu/missing", ()),
        ("GET", b"/kv/a", (b"no header",)),
        ("GET", b"/kv/a", (b"X: " + b"x" * 300_000,)),
    ],
    ids=lambda value: str(value)[:30],
)
def test_each_error_has_one_rule_against_caching(
    node: NodeProcess, method: str, target: bytes, headers: tuple[bytes, ...]
) -> None:
    """Errors come from the server, the fast path, the middleware, Litestar and plugins."""
    head, _, _ = send(node, method, target, *headers).partition(b"\r\n\r\n")

    assert head.startswith(b"HTTP/1.1 4")
    assert re.findall(rb"(?i)cache-control: ([^\r]*)", head) in ([b"no-store"], [b"no-cache, no-transform"])


@pytest.mark.parametrize(
    "target",
    [
        b"//admin/config",
        b"/%61dmin/config",
        b"/%2Fadmin/config",
        b"/admin%2Fconfig",
        b"http://localhost//admin/config",
        b"//metrics",
        b"/%6detrics",
        b"/metrics%2f",
        b"/metrics%2Fcluster",
    ],
)
def test_an_internal_path_has_one_spelling(node: NodeProcess, target: bytes) -> None:
    """A proxy's rule compares the start of the path."""
    response = send(node, "GET", target)

    assert response.startswith(b"HTTP/1.1 404")
    assert b"so that proxies can block them" in response


@pytest.mark.parametrize(
    "target",
    [b"/admin/config/", b"/admin//%63onfig", b"/metrics/", b"/metrics?", b"http://localhost/metrics", b"//health"],
)
def test_other_spellings_still_work(node: NodeProcess, target: bytes) -> None:
    """Only the first segment of the two internal paths matters."""
    assert send(node, "GET", target).startswith(b"HTTP/1.1 200")
