"""No foreign web page can use a node without tokens, and programs and the node's own pages still can."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from litestar import Request, asgi, route
from litestar.types import Receive, Scope, Send

from kvcore.asgi import Application
from kvcore.config import resolve
from kvcore.hookspecs import hookimpl
from kvcore.http.app import _get_core_litestar, build_app, build_worker_app
from kvcore.http.responses import Response
from kvcore.node.runtime import open_node, open_worker
from kvcore.registry import load_plugins
from tests.support.fake_plugins import FakePlugin
from tests.support.mounted import mount
from tests.unit.http.test_fast_path import JSON_TYPE, batch_body, open_server, request

OWN, FRIEND, FOREIGN = "http://127.0.0.1:8000", "https://app.example", "http://page.example"
BROWSER = {"User-Agent": "Mozilla/5.0"}
LINK = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "document"}
FOREIGN_PAGES = [
    {"Origin": FOREIGN, "Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"},
    {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors", "Sec-Fetch-Dest": "image"},
    {"Sec-Fetch-Site": "same-site", "Sec-Fetch-Mode": "no-cors", "Referer": "http://127.0.0.1:3000/"},
    {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "cors", "Referer": f"{OWN}/"},  # after a redirect
    LINK | {"Sec-Fetch-Dest": "iframe"},
    {"Origin": FOREIGN, "Upgrade": "websocket", "Connection": "upgrade"},
    {"Origin": "null", "Referer": f"{OWN}/"},
    *({"Origin": origin} for origin in ("http://127.0.0.1", f"{OWN}0", f"{FRIEND}.page.example", "")),
]
FOREIGN_LINKS = [LINK, {"Referer": f"{FOREIGN}/{OWN}/"}, {"Referer": f"{OWN}@page.example/"}, {}]
"""Without HTTPS, an image looks like a link. If its page hides the referrer, it also looks like a typed address."""
TRUSTED_PAGES = [
    {"Sec-Fetch-Site": "same-origin", "Origin": "https://proxy.example"},
    {"Sec-Fetch-Site": "none"},
    {"Origin": OWN},
    {"Referer": f"{OWN}/docs"},
    {"Origin": FRIEND, "Sec-Fetch-Site": "cross-site"},
    LINK | {"Referer": f"{FRIEND}/downloads"},
]
METHODS = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS")
PLUGIN_PATHS = ("/effect", "//effect/", "/open", "/console/a/b", "/mounted/any")
NONE, PUBLIC, NAMED = {"auth.mode": "none"}, {"http.host": "192.0.2.1"}, {"http.hosts": '["kv.example"]'}


@pytest.fixture
def anyio_backend() -> str:
    """Use real time, because files are read in threads."""
    return "asyncio"


def build_plugin(calls: list[str]) -> object:
    """Return a plugin whose routes record each call, for any method."""

    async def effect(request: Request[Any, Any, Any]) -> None:
        calls.append(request.method)

    @asgi("/mounted", is_mount=True, copy_scope=True)
    async def mounted(scope: Scope, receive: Receive, send: Send) -> None:
        calls.append("mounted")
        await Response(204, b"")(scope, receive, send)

    methods: Any = METHODS
    routes = [
        route(["/effect", "/console/a/b"], http_method=methods)(effect),  # the console has a pattern for that path
        route("/open", http_method=methods, opt={"access": "open"})(effect),
        mounted,
    ]
    return SimpleNamespace(kvcore_routes=hookimpl(lambda: routes))


@asynccontextmanager
async def serve(kind: str, settings: dict[str, str], plugin: object | None = None) -> AsyncIterator[httpx.AsyncClient]:
    """Yield a client of a "node", a "worker", or a node that is "mounted" in another application."""
    flags = {"profile": "memory", "http.cors_origins": f'["{FRIEND}"]'} | settings
    plugins = load_plugins(extra=[("effects", plugin)] if plugin else [])

    def connect(app: Any, path: str = "") -> httpx.AsyncClient:
        return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url=OWN + path)

    if kind == "worker":
        plugins = load_plugins(extra=[("fake", FakePlugin())])
        flags = {f"{tier}.backend": "fake" for tier in ("cache", "queue", "store")} | settings
        async with open_worker(resolve(plugins, environment={}, flags=flags), plugins) as worker:
            yield connect(build_worker_app(worker))
    elif kind == "mounted":
        app = Application(resolve(plugins, environment={}, flags=flags), plugins)
        async with app.lifespan():
            yield connect(mount(app, "/", "/store"), "/store")
    else:
        async with open_node(resolve(plugins, environment={}, flags=flags), plugins) as node:
            yield connect(build_app(node, plugins))


async def ask(client: httpx.AsyncClient, method: str, path: str, headers: dict[str, str]) -> int:
    """Return the status of a request."""
    return (await client.request(method, str(client.base_url).rstrip("/") + path, headers=headers)).status_code


@pytest.mark.parametrize(("kind", "settings"), [("node", {}), ("node", NONE | PUBLIC), ("mounted", NONE)])
@pytest.mark.slow
async def test_no_foreign_page_reaches_the_route_of_a_plugin(kind: str, settings: dict[str, str]) -> None:
    """That holds for any method and access rule, and for a page that hides its origin."""
    calls: list[str] = []
    async with serve(kind, settings, build_plugin(calls)) as client:
        for path in PLUGIN_PATHS:
            for method in METHODS:
                for page in (*FOREIGN_PAGES, *FOREIGN_LINKS):
                    assert await ask(client, method, path, BROWSER | page) == 403, (method, path, page)
                assert calls == []
                for headers in ({}, *(BROWSER | page for page in TRUSTED_PAGES)):
                    assert await ask(client, method, path, headers) < 300, (method, path, headers)
                assert len(calls) == 1 + len(TRUSTED_PAGES)
                calls.clear()


@pytest.mark.parametrize(("kind", "settings"), [("node", {}), ("node", NONE), ("mounted", {}), ("worker", {})])
async def test_no_foreign_page_reaches_a_route_of_kvcore(kind: str, settings: dict[str, str]) -> None:
    """Each path refuses each method, under the node's own name and under that of the page."""
    routes = _get_core_litestar().route_handler_method_map
    rebound = {"Host": "page.example:8000", "Origin": "http://page.example:8000", "Sec-Fetch-Site": "same-origin"}
    async with serve(kind, settings) as client:
        for path in (re.sub(r"\{.*?\}", "a", pattern) for pattern in routes):
            for method in METHODS:
                assert await ask(client, method, path, FOREIGN_PAGES[0]) == 403, (method, path)
                assert await ask(client, method, path, rebound) == 421, (method, path)
        for page in FOREIGN_PAGES:
            assert await ask(client, "GET", "/health", BROWSER | page) == 403, page


async def test_people_can_follow_links_and_type_addresses() -> None:
    """A link leads only to the public pages. An address leads anywhere if the browser says that it was typed."""
    async with serve("node", {}) as client:
        await client.put("/kv/a", json=1)
        public = ["/", "/docs", "/docs/openapi.json", "/docs/assets/swagger-ui.css", "/health/live", "/metrics"]
        private = ["/kv/a", "/keys", "/changes", "/cache/stats", "/admin/config"]
        for link in FOREIGN_LINKS:
            statuses = [await ask(client, "GET", path, BROWSER | link) for path in public + private]
            assert statuses == [200] * len(public) + [403] * len(private)
        typed = BROWSER | {"Sec-Fetch-Site": "none"}
        assert {await ask(client, "GET", path, typed) for path in public + private} == {200}
        assert await ask(client, "POST", "/admin/cache/clear", BROWSER) == 403


@pytest.mark.parametrize(
    ("kind", "settings", "status_for_programs"),
    [
        ("node", {}, 421),
        ("node", NONE, 421),
        ("node", NONE | NAMED, 421),
        ("node", NONE | PUBLIC, 200),
        ("node", NONE | PUBLIC | NAMED, 421),
        ("mounted", {}, 421),
        ("mounted", NONE, 200),
        ("mounted", NONE | NAMED, 421),
        ("worker", {}, 421),
        ("worker", NONE, 421),
        ("worker", {"worker.host": "192.0.2.1"}, 200),
        ("worker", NONE | NAMED | {"worker.host": "192.0.2.1"}, 200),
    ],
)
async def test_a_browser_cannot_use_another_name(kind: str, settings: dict[str, str], status_for_programs: int) -> None:
    """A program can, if the names are not known. Health checks use addresses, which always work."""
    async with serve(kind, settings) as client:
        assert await ask(client, "GET", "/health/live", {"Host": "other.example"}) == status_for_programs
        for page in (BROWSER, {"Origin": "http://other.example"}):
            assert await ask(client, "GET", "/health/live", page | {"Host": "other.example"}) == 421
        for host in ("localhost:1", "10.1.2.3:8000", "[fd00::1]", *(["kv.example"] * ("http.hosts" in settings))):
            for headers in ({}, BROWSER | {"Origin": f"http://{host}"}):
                assert await ask(client, "GET", "/health/live", headers | {"Host": host}) == 200


async def test_a_proxy_may_name_the_default_port() -> None:
    """`Origin` never does."""
    async with serve("node", NAMED) as client:
        for origin, port, status in (("http", 80, 200), ("https", 443, 200), ("http", 443, 403), ("http", 8080, 403)):
            headers = {"Host": f"kv.example:{port}", "Origin": f"{origin}://kv.example"}
            assert await ask(client, "GET", "/keys", headers) == status


@pytest.mark.parametrize("fast_path", [True, False])
async def test_a_foreign_page_does_not_join_the_group_of_others(fast_path: bool) -> None:
    """Requests arrive together, and each gets its own response. A WebSocket handshake is a request like any other."""
    pages = [({}, 200), *((BROWSER | page, 200) for page in TRUSTED_PAGES)]
    pages += [(BROWSER | page, 403) for page in (*FOREIGN_PAGES, *FOREIGN_LINKS)]
    pages += [({"Host": "page.example"}, 421)]
    async with open_server(fast_path=fast_path, auth__mode="none", http__cors_origins=f'["{FRIEND}"]') as server:
        for line, body in (
            ("PUT /kv/a", b"1"),
            ("GET /kv/a", None),
            ("PATCH /kv", b'{"data":{"key":"a","increment":1}}'),
            ("POST /batch", batch_body(("a", b'"get"'))),
        ):
            for ordered in (pages, pages[::-1]):
                heads = [({"Host": "127.0.0.1:8000"} | page).items() for page, _ in ordered]
                payloads = [request(line, body, (JSON_TYPE, *map(": ".join, head))) for head in heads]
                assert await server.statuses(*payloads) == [status for _, status in ordered], line


async def test_a_mounted_node_closes_websockets() -> None:
    """No page gets a connection that has no origin check."""
    events: list[dict[str, str]] = []

    async def send(event: dict[str, str]) -> None:
        events.append(event)

    plugins = load_plugins()
    await Application(resolve(plugins, environment={}, flags=NONE), plugins)({"type": "websocket"}, None, send)
    assert events == [{"type": "websocket.close"}]
