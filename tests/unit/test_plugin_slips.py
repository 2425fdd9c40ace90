"""A slip in a plugin is reported with its file and line, and switches off no protection."""

import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from kvcore.asgi import Application
from kvcore.backends.wrapper import find_unreadable
from kvcore.config import resolve_mapping
from kvcore.http.app import build_app
from kvcore.http.server.gateway import NodeGateway
from kvcore.model import Entry
from kvcore.node.runtime import open_node
from kvcore.plugin import AuthenticatorFactory, Grant, KvcoreError, StoreWrapper, UnavailableError, hookimpl
from kvcore.registry import GROUP, load_plugins
from kvcore.system.secret import Secret, redact, register_secrets
from kvcore.testing.samples import version
from kvcore_store_memory import MemoryStore
from tests.support.fake_plugins import FakeSettings
from tests.support.kvctl import KVCTL, kvctl

HEAD = """\
import contextlib, json, msgspec
from litestar import get
from kvcore.plugin import *
class Settings(msgspec.Struct): ...
"""
FACTORY = """
@hookimpl
def kvcore_authenticators():
    return [AuthenticatorFactory(name="slip", settings=Settings, open=open_slip)]
"""
BUGS = {
    "import": "URL = {}['url']  # here",
    "syntax": "def (  # here",
    "library": "def parse():\n    json.loads('')  # here\nparse()",
    "hook": "@hookimpl\ndef kvcore_routes():\n    return 1 / 0  # here",
    "result": "@hookimpl  # here\ndef kvcore_routes():\n    return 1",
    "name": "@hookimpl  # here\ndef kvcore_rotues(): ...",
    "argument": "@hookimpl  # here\ndef kvcore_routes(setings): ...",
    "async": "@hookimpl  # here\nasync def kvcore_lifespan(): yield",
    "annotation": "class Bad(msgspec.Struct):\n    a: list['Missing']\n@hookimpl  # here\ndef kvcore_settings(): return Bad",
    "route": "@get('/a')  # here\nasync def a(untyped) -> str: ...\n@hookimpl\ndef kvcore_routes(): return [a]",
    "no yield": "@hookimpl  # here\n@contextlib.contextmanager\ndef kvcore_lifespan(): ...",
    "sync job": "def job(): ...  # here\n@hookimpl\ndef kvcore_lifespan(context): context.start_task(job)",
    "no encode": "class A(StoreWrapper):\n    def decode(*_): ...\n@hookimpl  # here\ndef kvcore_wrap_store(): return A",
    "lifespan": "@hookimpl\n@contextlib.asynccontextmanager\nasync def kvcore_lifespan():\n    raise RequestError('a')  # here\n    yield",
}
BROKEN = {name: BUGS[name] for name in ("import", "syntax", "hook", "result", "name", "argument", "async", "route")} | {
    "no decorator": "def kvcore_lifespan(): ...  # here",
    "sync lifespan": "@hookimpl  # here\n@contextlib.contextmanager\ndef kvcore_lifespan(): yield",
    "check without decorator": "def kvcore_check_write(): ...  # here",
    "wrapper": "@hookimpl\ndef kvcore_wrap_store():\n    1 / 0  # here",
    "commands": "@hookimpl\ndef kvcore_commands():\n    1 / 0  # here",
}
"""The plugins that are found without opening a backend."""
UNPROTECTED = {
    "no authenticator": "@contextlib.asynccontextmanager  # here\nasync def open_slip(*_):\n    yield" + FACTORY,
    "no context manager": "def open_slip(*_): ...  # here" + FACTORY,
}


@pytest.fixture
def anyio_backend() -> str:
    """Use real time."""
    return "asyncio"


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], None]]:
    """Provide a function that installs a plugin of this source beside the bundled ones."""

    def write(source: str) -> None:
        (tmp_path / "slip-1.dist-info").mkdir()
        (tmp_path / "slip-1.dist-info/METADATA").write_text("Metadata-Version: 2.1\nName: slip\nVersion: 1\n")
        (tmp_path / "slip-1.dist-info/entry_points.txt").write_text("[kvcore.plugins]\nslip = slip\n")
        (tmp_path / "slip.py").write_text(HEAD + source)
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    yield write
    sys.modules.pop("slip", None)


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Provide a function that starts and stops a node with a plugin of this source."""

    async def run(source: str) -> None:
        (tmp_path / "slip.py").write_text(HEAD + source)
        monkeypatch.syspath_prepend(tmp_path)
        modules = {"slip": "slip", "store": "kvcore_store_memory"}
        plugins = load_plugins(EntryPoint(name, module, GROUP) for name, module in modules.items())

        settings = {"store": "memory", "cache": "none", "auth": {"mode": "slip" if FACTORY in source else "none"}}
        async with Application(resolve_mapping(plugins, settings), plugins).lifespan():
            pass

    yield run
    sys.modules.pop("slip", None)


def find_place(source: str) -> str:
    """Return a pattern for the marked line of a plugin."""
    line = (HEAD + source).partition("# here")[0].count("\n") + 1
    return rf"slip\.py:{line}\b"


@pytest.mark.parametrize("source", BUGS.values(), ids=BUGS)
async def test_a_bug_is_reported_with_its_place(start: Any, source: str, caplog: pytest.LogCaptureFixture) -> None:
    """The place is in the error if the node stops, and in the log if it goes on."""
    try:
        await start(source)
        report = caplog.text
    except KvcoreError as error:
        report = str(error)
    assert re.search(find_place(source), report), report


@pytest.mark.parametrize("source", [*UNPROTECTED.values(), *BROKEN.values()], ids=[*UNPROTECTED, *BROKEN])
async def test_a_node_does_not_start_with_a_broken_plugin(start: Any, source: str) -> None:
    """It could serve everybody, or take every write."""
    with pytest.raises(KvcoreError, match=find_place(source)):
        await start(source)


@pytest.mark.sampled
@pytest.mark.parametrize("source", BROKEN.values(), ids=BROKEN)
def test_kvctl_reports_a_broken_plugin_and_goes_on(install: Any, source: str) -> None:
    """The check and the doctor fail, but the commands for the repair work."""
    install(source)
    for command, exit_code in (("config check --profile memory", 1), ("doctor --profile memory", 1), ("plugins", 0)):
        result = kvctl(*command.split())
        assert result.exit_code == exit_code, result.output
        assert re.search(find_place(source), result.output), command

    assert kvctl("store", "migrate", "--profile", "memory").exit_code == 0


def test_the_check_calls_hooks_in_an_event_loop(install: Any) -> None:
    """A node does that too, so such a plugin is correct."""
    install("import asyncio\n@hookimpl\ndef kvcore_routes():\n    asyncio.get_running_loop()")
    assert kvctl("config", "check", "--profile", "memory").exit_code == 0


@pytest.mark.slow
@pytest.mark.parametrize("command", ["serve --profile memory", "worker --profile production"])
@pytest.mark.parametrize("name", ["import", "route", "commands"])
def test_a_process_exits_because_of_a_broken_plugin(install: Any, command: str, name: str) -> None:
    """A worker also stops for a route, although it would not serve that route."""
    install(BROKEN[name])
    result = subprocess.run(
        [*KVCTL, *command.split(), "--port=0"], capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 1
    assert re.search(find_place(BROKEN[name]), result.stderr), result.stderr


@pytest.mark.parametrize("url", ["https://Zq-token-4711@chat/", "https://chat/hooks/Zq-token-4711?version=2"])
def test_the_token_in_a_secret_url_is_hidden(url: str) -> None:
    """The log gets the URL from httpx, whose `params` replace the query."""
    register_secrets(Secret(url))
    assert "Zq-token" not in redact(f"POST {httpx.URL(url, params={'wait': 1})}")


@pytest.mark.parametrize("path", ["notifications", "api/v2/sendMessage", "hooks/incoming-orders"])
def test_the_plain_path_of_a_secret_url_is_no_secret(path: str) -> None:
    """The token is in the query."""
    url = f"https://hooks.example.com/{path}?token=Zx9Qw8Er7"
    register_secrets(Secret(url))
    assert redact(f"failed_{path}: GET /{path}") == f"failed_{path}: GET /{path}"
    assert "Zx9" not in redact(f"POST {url}")


def test_the_leftover_of_an_interrupted_pip_is_no_second_plugin(install: Any, tmp_path: Path) -> None:
    """If only the leftover remains, the plugin is still loaded, so that its rules do not vanish in silence."""
    install("@hookimpl\ndef kvcore_routes(): return []")
    leftover = shutil.copytree(tmp_path / "slip-1.dist-info", tmp_path / "~lip-0.dist-info")
    (leftover / "METADATA").write_text("Metadata-Version: 2.1\nName: slip\nVersion: 0\n")

    def list_versions() -> list[str]:
        plugins = load_plugins(entry_points(group=GROUP))
        assert plugins.broken == []
        return [plugin.distribution for plugin in plugins.listing() if plugin.name == "slip"]

    assert list_versions() == ["slip 1"]
    shutil.rmtree(tmp_path / "slip-1.dist-info")
    assert list_versions() == ["slip 0"]


@pytest.mark.parametrize(
    "slip", [lambda: [][0], lambda: "s3cret", lambda: True, 1], ids=["raises", "text", "bool", "1"]
)
async def test_a_slip_in_the_info_is_reported_once(slip: Any, caplog: pytest.LogCaptureFixture) -> None:
    """The health has the problem instead of the plugin's info, until the function works again."""
    infos = []

    class Plugin:
        @hookimpl
        def kvcore_lifespan(self, context: Any) -> None:
            infos.append(context.info)

    plugins = load_plugins(extra=[("slip", Plugin())])
    app = Application(resolve_mapping(plugins, {"profile": "memory"}), plugins)
    async with (
        app.lifespan(),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client,
    ):
        infos[0]["jobs"] = slip
        for _ in range(2):
            health = (await client.get("/health")).json()
            assert health["status"] == "degraded"
            assert health["problems"][0].startswith("the plugin 'slip': its info failed with")
            assert "s3cret" not in str(health)
        assert caplog.text.count("its info failed") == 1

        infos[0].update(jobs=lambda: 3, age=lambda: None)
        response = await client.get("/health")
        assert response.json()["status"] == "healthy"
        assert '"info":{"jobs":3,"age":null}' in response.text


COMMAND = """
import structlog, typer
log = structlog.get_logger().bind(plugin="slip")
app = typer.Typer(name="slip")
class Keys(msgspec.Struct):
    api_key: Secret
@app.command()
def sync():
    api_key = load_plugin_settings(Keys).api_key.reveal()
    log.info("started")
    try:
        raise ConnectionError(api_key)
    except OSError:
        log.exception("failed")
kvcore_settings = hookimpl(lambda: Keys)
kvcore_commands = hookimpl(lambda: [app])
"""


def test_structlog_shows_no_secret_in_a_command(install: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its lines stay out of the results, and its tracebacks have no local variables."""
    install(COMMAND)
    monkeypatch.setenv("KVCORE_PLUGINS__SLIP__API_KEY", "9f8e7d6c5b4a")
    result = subprocess.run([*KVCTL, "slip", "sync"], capture_output=True, text=True, timeout=60, check=True)

    assert result.stdout == ""
    assert "started" in result.stderr
    assert result.stderr.endswith("ConnectionError: ******\n")
    assert "api_key =" not in result.stderr


@pytest.mark.parametrize("hook", ["kvcore_check_write", "kvcore_wrap_store"])
async def test_a_protection_that_is_off_is_logged(start: Any, hook: str, caplog: pytest.LogCaptureFixture) -> None:
    """The contract allows None, but the author may have forgotten `return`."""
    source = f"@hookimpl  # here\ndef {hook}(): ..."
    await start(source)
    assert re.search(f"returned None from {hook}.*{find_place(source)}", caplog.text)


@pytest.mark.parametrize("scopes", [["read"], ("read", "openid"), {"read"}, {"read": True}, {"read": 1}.keys()])
def test_any_collection_of_scopes_works(scopes: Any) -> None:
    """Scopes that kvcore does not know have no effect."""
    Grant("app", scopes).check("read", "a")


WRONG: Any = Grant
RESULTS: dict[str, Callable[[], object]] = {
    "scopes text": lambda: WRONG("guest", "wiki-admin forum:write"),
    "scopes dict": lambda: WRONG("guest", {"read": True, "write": None}),
    "scopes iterator": lambda: WRONG("guest", iter(["write"])),
    "prefixes text": lambda: WRONG("guest", {"write"}, ""),
    "name number": lambda: WRONG(7, {"write"}),
    "Grant or None": lambda: False,
}


@pytest.mark.parametrize("slip", RESULTS)
async def test_a_wrong_grant_allows_nothing(slip: str, caplog: pytest.LogCaptureFixture) -> None:
    """That holds over HTTP and on the ports of plugins, and the log names the member."""

    async def authenticate(_: str) -> object:
        return RESULTS[slip]()

    opened: Any = nullcontext(SimpleNamespace(authenticate=authenticate))
    factory = AuthenticatorFactory(name="slip", settings=FakeSettings, open=lambda *_: opened)
    plugins = load_plugins(extra=[("slip", SimpleNamespace(kvcore_authenticators=hookimpl(lambda: [factory])))])

    async with open_node(resolve_mapping(plugins, {"profile": "memory", "auth": {"mode": "slip"}}), plugins) as node:
        app: Any = build_app(node, plugins)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
            assert (await client.put("/kv/a", content=b"1")).status_code == 503
        with pytest.raises(UnavailableError):
            await NodeGateway(node, app).authenticate("token")

    assert re.search(rf"test_plugin_slips\.py:\d+\) failed with TypeError: .*{slip.split()[0]}", caplog.text)


@pytest.mark.parametrize(
    ("method", "media_type"), [("decode", "@Slip:1 text/plain"), ("check_unencoded", "text/plain")]
)
@pytest.mark.parametrize("result", [False, "text"])
def test_a_wrong_result_of_a_wrapper_is_no_value(
    method: str, media_type: str, result: object, caplog: pytest.LogCaptureFixture
) -> None:
    """The value is unreadable, and the log says so once."""
    wrapper = type("Slip", (StoreWrapper,), {method: lambda *_: result})(MemoryStore())
    for _ in range(2):
        assert find_unreadable("a", wrapper.decode_entry("a", Entry(version(1), b"1", media_type)))
    assert len(caplog.records) == 1


def test_a_wrapper_that_forgets_its_result_deletes_and_stores_nothing() -> None:
    """None from `decode` would look like a deleted key."""
    wrapper = type("Slip", (StoreWrapper,), {"encode": lambda *_: "text", "decode": lambda *_: None})(MemoryStore())
    assert find_unreadable("a", wrapper.decode_entry("a", Entry(version(1), b"1", "@Slip:1 text/plain")))
    with pytest.raises(TypeError, match=r"test_plugin_slips\.py:\d+\) must return bytes"):
        wrapper.encode_entry("a", Entry(version(1), b"1"))
