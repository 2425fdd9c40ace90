"""The public ASGI application, by itself and mounted below a path."""

import asyncio
import re
import runpy
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import quote, urljoin

import httpx
import pytest
import uvicorn
import uvloop
from litestar import get
from litestar.response import Redirect
from litestar.testing import TestClient

from kvcore.asgi import Application, create_app
from kvcore.client import AsyncClient, Client
from kvcore.config import resolve_mapping
from kvcore.errors import RequestError, SettingsError
from kvcore.hookspecs import hookimpl
from kvcore.registry import load_plugins
from tests.support.mounted import mount, serve
from tests.support.tokens import hash_token, new_token

TOKEN = new_token()
AUTHORIZATION = {"authorization": f"Bearer {TOKEN}"}
MEMORY = {"store": {"backend": "memory"}}
PREFIX = "/docs/kv"  # both parts are also paths of kvcore


class RedirectPlugin:
    """A plugin whose route redirects."""

    @hookimpl
    def kvcore_routes(self) -> list[object]:
        @get("/old")
        async def old() -> Redirect:
            return Redirect("/keys")

        return [old]


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """Provide the URL of a mounted node that needs a token."""
    plugins = load_plugins(extra=[("redirect", RedirectPlugin())])
    token = {"name": "test", "sha256": hash_token(TOKEN).hex(), "scopes": ["read", "write"]}
    app = Application(resolve_mapping(plugins, {**MEMORY, "auth": {"tokens": [token]}}), plugins)
    with serve(mount(app, "/docs", "/kv")) as origin:
        yield origin + PREFIX


@pytest.fixture(scope="module")
def http(url: str) -> Iterator[httpx.Client]:
    """Provide an HTTP client without a token."""
    with httpx.Client(base_url=url, trust_env=False, timeout=60) as http:
        yield http


def test_the_type_of_a_problem_opens_in_the_documented_application(tmp_path: Path) -> None:
    """The type is the same as without a prefix, so the application redirects it."""
    page = (Path(__file__).parents[2] / "docs/use/embedding.md").read_text(encoding="utf-8")
    program = tmp_path / "example.py"
    program.write_text(re.findall(r"```python\n(from litestar .*?)```", page, re.DOTALL)[0])
    with TestClient(runpy.run_path(str(program))["app"], base_url="http://127.0.0.1") as client:
        assert client.get(client.get("/store/kv/missing").json()["type"]).text.startswith("Key not found")


@pytest.mark.parametrize("key", ["a", "a/", "/a", "a//b", "/", "%2F", "ü ?#+&", "docs/kv/a"])
def test_keys_arrive_unchanged(url: str, http: httpx.Client, key: str) -> None:
    """Slashes and escapes in a key survive the mount."""
    with Client(url, token=TOKEN) as client:
        client.put(key, key)
        assert key in [entry.key for entry in client.keys(key)]
    assert http.get(f"/kv/{quote(key)}", headers=AUTHORIZATION).json() == key


@pytest.mark.parametrize(
    ("path", "without_token", "with_token"),
    [
        ("/health/ready", 200, 200),
        ("/keys", 401, 200),
        ("/changes", 401, 200),
        ("/admin/config", 401, 403),
        ("//admin/config/", 401, 403),
        ("/%61dmin/config", 401, 403),
        (f"{PREFIX}/admin/config", 401, 404),  # an unknown path needs a token
        ("keys", 404, 404),
        ("%2Fkeys", 404, 404),
    ],
)
def test_access_rules_apply(url: str, http: httpx.Client, path: str, without_token: int, with_token: int) -> None:
    """No spelling of a path gets around its rule."""
    assert http.get(url + path).status_code == without_token
    assert http.get(url + path, headers=AUTHORIZATION).status_code == with_token


def test_changes_are_streamed(http: httpx.Client) -> None:
    """An event stream accepts the cookie, and sends a later write."""
    headers = {"accept": "text/event-stream", "cookie": f"kvcore_token={TOKEN}"}
    with http.stream("GET", "/changes", headers=headers) as stream:
        http.put("/kv/streamed", json=1, headers=AUTHORIZATION).raise_for_status()
        assert any('"streamed"' in line for line in stream.iter_lines())


def test_responses_name_the_mount(http: httpx.Client) -> None:
    """A redirect and the OpenAPI document include the path, and there is one Date header."""
    response = http.get("/old", headers=AUTHORIZATION)
    assert response.headers["location"] == f"{PREFIX}/keys"
    assert len(response.headers.get_list("date")) == 1
    assert http.get("/docs/openapi.json").json()["servers"][0]["url"] == PREFIX


@pytest.mark.parametrize("path", ["", "/", "/docs", "/docs/"])
def test_pages_use_relative_urls(url: str, http: httpx.Client, path: str) -> None:
    """The pages find their files without knowing the prefix."""
    page = http.get(url + path, follow_redirects=True)
    files = re.findall(r'<(?:script|link)\b[^>]*(?:src|href)="([^"]+)"', page.text)
    assert files
    for file in files:
        assert file.startswith(".")
        assert http.head(urljoin(str(page.url), file)).status_code == 200


@pytest.mark.slow
def test_it_runs_under_uvicorn(monkeypatch: pytest.MonkeyPatch) -> None:
    """It reads the environment, starts with the server, and without tokens refuses other machines."""
    monkeypatch.setenv("KVCORE_PROFILE", "memory")
    with serve(create_app()) as url, httpx.Client(base_url=url, trust_env=False, timeout=60) as http:
        assert http.get("/health").json()["profile"] == "memory"
        assert http.get("/keys", headers={"x-forwarded-for": "192.0.2.1"}).status_code == 403


@pytest.mark.slow
def test_it_runs_under_the_test_client() -> None:
    """Litestar's test client can write and read through a mount."""
    with TestClient(mount(create_app(MEMORY), "/", "/store"), base_url="http://127.0.0.1") as http:
        http.put("/store/kv/a%252F?ttl=60", json=1).raise_for_status()
        assert http.get("/store/kv/a%252F").json() == 1


async def test_a_missing_lifespan_is_explained() -> None:
    """The error says what to add."""
    with pytest.raises(RuntimeError, match="lifespan"):
        await create_app(MEMORY)({"type": "http"}, None, None)


async def test_a_failed_start_is_reported(tmp_path: Path) -> None:
    """The server learns that it must not start."""
    events = []

    async def receive() -> dict[str, str]:
        return {"type": "lifespan.startup"}

    async def send(event: dict[str, str]) -> None:
        events.append(event["type"])

    app = create_app({**MEMORY, "auth": {"file": str(tmp_path / "missing.toml")}})
    with pytest.raises(SettingsError):
        await app({"type": "lifespan"}, receive, send)
    assert events == ["lifespan.startup.failed"]


def test_the_url_of_the_keys_is_refused(url: str, http: httpx.Client) -> None:
    """The client writes nothing, even if a key looks like the response of a node."""
    http.put("/kv/kv/other", json=1, headers=AUTHORIZATION).raise_for_status()
    for token in (TOKEN, TOKEN, None):
        with Client(f"{url}/kv/", token=token) as client:
            with pytest.raises(RequestError, match="remove /kv"):
                client.head("other")
            with pytest.raises(RequestError, match="remove /kv"):
                client.put("misplaced", 1)
            if token:
                with pytest.raises(RequestError):
                    next(client.watch_pages())
        http.put("/kv/health/live", json=http.get("/health/live").json(), headers=AUTHORIZATION).raise_for_status()
    assert http.get("/kv/kv/misplaced", headers=AUTHORIZATION).status_code == 404


@pytest.mark.parametrize("create_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_write_that_arrives_with_its_close_is_dropped(create_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
    """The event loop does not run between the two, as in a process that is paused."""

    async def abandon_writes() -> list[object]:
        app = create_app(MEMORY)
        server = uvicorn.Server(uvicorn.Config(app, log_config=None, ws="none", lifespan="on"))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address, values = listener.getsockname(), list[object]()
            serving = asyncio.create_task(server.serve([listener]))
            async with AsyncClient(f"http://127.0.0.1:{address[1]}") as client:
                for method in (b"PUT", b"DELETE"):
                    await client.put("a", 1)
                    with socket.create_connection(address) as sock:
                        sock.sendall(method + b" /kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n")
                    for _ in range(3):  # each takes at least as many turns as the abandoned write
                        await client.put("b", 1)
                    values.append((value := await client.get("a")) and value.data)
            server.should_exit = True
            await serving
        return values

    with asyncio.Runner(loop_factory=create_loop) as runner:
        assert runner.run(abandon_writes()) == [b"1", b"1"]
