"""The routes of plugins behave as in any Litestar application, behind kvcore's access rules."""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import httpx
import msgspec
import pytest
from litestar import Controller, Request, Response, Router, asgi, get, head, post, route
from litestar.di import NamedDependency, Provide
from litestar.exceptions import HTTPException, PermissionDeniedException
from litestar.params import FromPath, FromQuery
from litestar.response import Redirect, Stream
from litestar.types import Receive, Scope, Send

from kvcore.backends.authenticator import Grant
from kvcore.backends.operations import ReadResult
from kvcore.backends.service import Service
from kvcore.config import resolve
from kvcore.errors import PluginError
from kvcore.hookspecs import hookimpl
from kvcore.http.app import build_app
from kvcore.node.runtime import open_node
from kvcore.registry import load_plugins
from kvcore.system.secret import Secret
from tests.unit.http.protocol_harness import ProtocolHarness
from tests.unit.http.test_auth import ANY_TOKEN, ANYONE, FakeAuthenticator

OPEN = {"access": "open"}


@pytest.fixture
def anyio_backend() -> str:
    """Use real time, because handlers run in threads."""
    return "asyncio"


@asynccontextmanager
async def open_app(
    *handlers: Any, tokens: bool = False, earlier: Sequence[Any] = (), flags: Mapping[str, str] = {}
) -> AsyncIterator[Any]:
    """Yield the application of a node whose plugin has these routes. pluggy first calls one with `earlier`."""
    plugins = load_plugins(
        extra=[
            ("routes", SimpleNamespace(kvcore_routes=hookimpl(lambda: handlers))),
            ("earlier", SimpleNamespace(kvcore_routes=hookimpl(lambda: earlier))),
        ]
    )
    async with open_node(resolve(plugins, environment={}, flags={"profile": "memory", **flags}), plugins) as node:
        if tokens:
            node.authenticator = FakeAuthenticator()
        yield build_app(node, plugins)


@asynccontextmanager
async def serve(*handlers: Any, **options: Any) -> AsyncIterator[httpx.AsyncClient]:
    """Yield a client of `open_app`."""
    async with (
        open_app(*handlers, **options) as app,
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client,
    ):
        yield client


def stub(decorator: Any) -> Any:
    """Return a handler that does nothing."""

    async def handler() -> None: ...

    return decorator(handler)


async def test_an_http_exception_keeps_its_status_detail_and_headers() -> None:
    """It becomes a problem document, unless its status allows no body."""
    headers = {"retry-after": "7", "www-authenticate": "Basic", "allow": "PUT", "location": "/x"}

    @get("/refuse/{status:int}")
    async def refuse(status: FromPath[int]) -> None:
        raise HTTPException(status_code=status, detail="refused", headers=headers, extra={"a": 1})

    async with serve(refuse) as client:
        for status in (302, 304, 400, 401, 403, 404, 405, 409, 413, 422, 429, 499, 500, 502, 503):
            response = await client.get(f"/refuse/{status}")
            assert response.status_code == status
            assert headers.items() <= response.headers.items()
            if status == 304:
                assert not response.content
            else:
                assert response.headers["content-type"] == "application/problem+json"
                assert {"status": status, "detail": "refused", "extra": {"a": 1}}.items() <= response.json().items()
        assert (await client.get("/refuse/x")).json()["type"] == "/problems/no-such-resource"


def deny(*_: Any) -> None:
    """Refuse a request."""
    raise PermissionDeniedException


class Features(Controller):
    """One route for each feature of Litestar."""

    @get("/read/{key:str}")
    async def read(self, key: FromPath[str], service: NamedDependency[Service], grant: NamedDependency[Grant]) -> bytes:
        grant.check("read", key)
        (result,) = await service.read([key])
        assert isinstance(result, ReadResult)
        return (result.entry and result.entry.value) or b""

    @get("/sync", sync_to_thread=True, dependencies={"limits": Provide(lambda: "own ", sync_to_thread=False)})
    def sync(self, limits: NamedDependency[str], node: FromQuery[str]) -> str:
        return limits + node

    @get("/redirect")
    async def redirect(self) -> Redirect:
        return Redirect("/x")

    @get("/stream")
    async def stream(self) -> Stream:
        return Stream(iter([b"a", b"b"]))

    @get("/guarded", guards=[deny])
    async def guarded(self) -> None: ...

    @get("/by-class", exception_handlers={KeyError: lambda *_: Response("class", status_code=418)})
    async def by_class(self) -> None:
        raise KeyError

    @get("/by-status", exception_handlers={500: lambda *_: Response("status", status_code=418)})
    async def by_status(self) -> None:
        raise KeyError


async def test_the_features_of_litestar_work() -> None:
    """These are injection, threads, streams, redirects, guards, exception handlers, HEAD and OPTIONS."""
    methods = stub(head("/head", status_code=202)), stub(route("/options", http_method="OPTIONS", status_code=202))
    async with serve(Router("/p", route_handlers=[Features, *methods])) as client:
        await client.put("/kv/a", content=b"value")
        texts = {"read/a": "value", "sync?node=x": "own x", "stream": "ab", "by-class": "class", "by-status": "status"}
        assert {path: (await client.get(f"/p/{path}")).text for path in texts} == texts
        for method, path, status in (
            ("GET", "redirect", 302),
            ("GET", "guarded", 403),
            ("GET", "sync", 400),
            ("HEAD", "head", 202),
            ("OPTIONS", "options", 202),
            ("HEAD", "read/a", 200),
            ("OPTIONS", "read/a", 204),
            ("POST", "read/a", 405),
        ):
            assert (await client.request(method, f"/p/{path}")).status_code == status, (method, path)
        assert "/p/read/{key}" in (await client.get("/docs/openapi.json")).json()["paths"]


async def test_a_route_declares_its_access_rule() -> None:
    """A rule covers one handler, so a route without a rule is strict even beside an open one."""
    router = Router("/p", opt={"access": "token"}, route_handlers=[stub(get("/{id:int}"))])
    handlers = map(stub, (get("/a", opt=OPEN), post("/a"), get("/docs/mine"), get("/admin/mine")))
    async with serve(router, *handlers, tokens=True) as client:
        for method, path, expected in (
            ("GET", "/a", ANYONE),
            ("HEAD", "/a/", ANYONE),
            ("POST", "/a", {"write"}),
            ("GET", "/p/1", ANY_TOKEN),
            ("GET", "/docs/mine", {"read"}),
            ("GET", "/admin/mine", {"admin"}),
        ):
            for token in ANYONE:
                response = await client.request(method, path, headers={"authorization": f"Bearer {token}"})
                assert response.is_success == (token in expected), (method, path, token)


@asgi(["/a", "/k", "/admin"], is_mount=True, copy_scope=True, opt=OPEN)
async def mount(scope: Scope, receive: Receive, send: Send) -> None:
    """Respond to every path that begins like one of these."""
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"", "more_body": False})


@pytest.mark.parametrize("handler", [stub(get(["/{rest:path}", "/admin/{name:str}"], opt=OPEN)), mount])
async def test_the_rule_of_a_plugin_opens_no_core_route(handler: Any) -> None:
    """Not even a route that matches every path does."""
    async with serve(handler, tokens=True) as client:
        assert (await client.get("/anything")).status_code == 200
        for path in ("/kv?key=a", "/kv/a", "/keys/", "/changes", "/batch", "/admin/config", "/admin//config/"):
            assert (await client.get(path)).status_code == 401, path
        for path in ("/kv/a", "/kv//", "/kv/" + "k" * 2000):
            response = await client.get(path, headers={"authorization": "Bearer read"})
            assert response.json()["type"] == "/problems/key-not-found", path


@pytest.mark.slow
@pytest.mark.parametrize(
    "decorator",
    [get("/keys"), post("/kv"), get("/kv/mine"), get("/first"), get("/{a:nope}"), get("/a", opt={"access": "opne"})],
)
async def test_an_invalid_route_stops_the_start(decorator: Any) -> None:
    """The route would otherwise be unreachable, or accept any token. The error names only its plugin."""
    with pytest.raises(PluginError, match=r"^the plugin 'routes'") as caught:
        async with serve(stub(get("/beside")), stub(decorator), earlier=[stub(get("/first"))]):
            pass
    assert "'earlier'" not in str(caught.value)


async def test_a_route_can_log_and_replace_the_common_headers() -> None:
    """A browser ignores a repeated Cross-Origin-Resource-Policy."""

    @get("/a")
    async def handler(request: Request[Any, Any, Any]) -> None:
        request.logger.info("called")
        raise HTTPException(status_code=429, headers={"Retry-After": 5, "X-Request-Id": "mine"})  # type: ignore[dict-item]  # a plugin's mistake

    async with serve(
        handler, stub(get("/b", response_headers={"Cross-Origin-Resource-Policy": "cross-origin"}))
    ) as client:
        response = await client.get("/a")
        assert response.status_code == 429
        assert response.headers["retry-after"] == "5"
        assert response.headers.get_list("x-request-id") == ["mine"]
        assert (await client.get("/b")).headers.get_list("cross-origin-resource-policy") == ["cross-origin"]


@pytest.mark.parametrize("error", [SystemExit(), HTTPException(status_code=409, extra={"not JSON": object()})])
async def test_what_litestar_does_not_catch_becomes_a_problem(error: BaseException) -> None:
    """SystemExit would otherwise stop an application that has mounted kvcore."""

    @get("/a")
    async def handler() -> None:
        raise error

    async with serve(handler) as client:
        assert (await client.get("/a")).json()["type"] == "/problems/internal"


@pytest.mark.parametrize("case", ["HEAD", "leaves early", "leaves late"])
async def test_a_silent_stream_ends_when_nobody_reads_it(case: str) -> None:
    """It would otherwise count as a request in progress until the node stops."""

    @get("/a")
    async def handler() -> Stream:
        async def chunks() -> AsyncIterator[bytes]:
            yield await asyncio.Future[bytes]()

        return Stream(chunks())

    async with open_app(handler) as app, asyncio.timeout(10):
        harness = ProtocolHarness(app=app)
        method = b"HEAD" if case == "HEAD" else b"GET"
        protocol, transport = harness.connect(method + b" /a HTTP/1.1\r\nHost: localhost\r\n\r\n")
        if case == "leaves early":
            assert protocol.eof_received()
        while not transport.count_responses():
            await harness.run()
        harness.advance()
        if transport.is_closing() or (case == "leaves late" and not protocol.eof_received()):
            protocol.connection_lost(None)
        await harness.finish_requests()
        assert app.monitor.in_progress == 0


async def test_a_router_can_hold_a_secret() -> None:
    """Litestar copies a router with its guards and options."""
    router = Router("/hooks", route_handlers=[stub(get("/ping"))], opt={"key": Secret("a key")})
    async with serve(router) as client:
        assert (await client.get("/hooks/ping")).status_code == 200


@pytest.mark.parametrize(
    ("proxies", "expected"),
    [("[]", ["http", "127.0.0.1"]), ('["10.0.0.1"]', ["http", "127.0.0.1"]), ('["127.0.0.1"]', ["https", "192.0.2.7"])],
)
async def test_a_route_sees_the_client_that_a_trusted_proxy_reports(proxies: str, expected: list[str]) -> None:
    """The first entries come from the client, so they never count."""

    @get("/where")
    async def where(request: Request[Any, Any, Any]) -> list[str]:
        assert request.client
        return [request.url.scheme, request.client.host]

    headers = {"x-forwarded-for": "198.51.100.1, 192.0.2.7", "x-forwarded-proto": "ftp, https"}
    async with serve(where, flags={"http.trusted_proxies": proxies, "auth.mode": "none"}) as client:
        assert (await client.get("/where", headers=headers)).json() == expected


class Problem(msgspec.Struct):
    """A plugin's type with the name of one of kvcore's."""

    webhook: str


class Health(msgspec.Struct):
    """Another one, which refers to the first."""

    problems: list[Problem]


async def test_a_type_keeps_its_schema_if_kvcore_has_its_name() -> None:
    """The schemas of kvcore stay as they are."""

    @get("/orders/health")
    async def orders_health() -> Health:
        return Health([])

    async with serve() as client:
        core = (await client.get("/docs/openapi.json")).json()
    async with serve(orders_health) as client:
        document = (await client.get("/docs/openapi.json")).json()

    content = document["paths"].pop("/orders/health")["get"]["responses"]["200"]["content"]
    schemas = document["components"]["schemas"]
    assert content["application/json"]["schema"] == {"$ref": "#/components/schemas/plugin.Health"}
    assert schemas.pop("plugin.Health")["properties"]["problems"]["items"] == {
        "$ref": "#/components/schemas/plugin.Problem"
    }
    assert list(schemas.pop("plugin.Problem")["properties"]) == ["webhook"]
    assert document == core


async def test_the_log_names_a_route_whose_result_is_refused(caplog: pytest.LogCaptureFixture) -> None:
    """The traceback has only lines of Litestar."""

    @get("/odd")
    async def odd() -> Any:
        return object()

    async with serve(odd) as client:
        assert (await client.get("/odd")).status_code == 500
    assert f"in the route (at {__file__}:{odd.fn.__code__.co_firstlineno})" in caplog.text
