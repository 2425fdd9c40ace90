"""A process that refuses a changed file is degraded until the file is repaired, because the old content stays valid."""

import base64
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from kvcore.asgi import Application, create_app
from kvcore.config import resolve_mapping
from kvcore.node.runtime import open_worker
from kvcore.registry import load_plugins
from tests.support.tokens import new_token, write_token_file

CONTENTS = {
    "tokens": f'[[tokens]]\nname = "a"\nsha256 = "{"0" * 64}"\nscopes = ["read"]\n',
    "encryption keys": base64.b64encode(bytes(32)).decode(),
    "headers for traces": "authorization=first",
}
SETTINGS: dict[str, Callable[[str], dict[str, Any]]] = {
    "tokens": lambda file: {"auth": {"file": file}},
    "encryption keys": lambda file: {"plugins": {"store_encryption": {"keys_file": file}}},
    "headers for traces": lambda file: {
        "tracing": {"exporter": "otel", "otel": {"headers_file": file, "sample_ratio": 0}}
    },
}
BROKEN = "Zq-broken-content"


@pytest.fixture
def anyio_backend() -> str:
    """Use real time."""
    return "asyncio"


@pytest.fixture(autouse=True)
def _check_files_at_each_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvcore.system.reloading._INTERVAL_S", 0.0)


@asynccontextmanager
async def connect(app: Application) -> AsyncIterator[httpx.AsyncClient]:
    """Start a node, and yield a client without a token."""
    async with (
        app.lifespan(),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client,
    ):
        yield client


async def get_status(client: httpx.AsyncClient) -> object:
    """Return the status in the node's health."""
    return (await client.get("/health")).json()["status"]


@pytest.mark.parametrize("kind", CONTENTS)
async def test_a_node_is_degraded_until_its_file_is_repaired(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    """The node stays ready, only the log names the file, and another node in the process stays healthy."""
    file = tmp_path / "file"
    file.write_text(CONTENTS[kind])
    app = create_app({"profile": "memory", **SETTINGS[kind](str(file))})

    async with connect(create_app({"profile": "memory"})) as other, connect(app) as client:
        assert await get_status(client) == "healthy"

        file.write_text(BROKEN)
        health = await client.get("/health")
        assert health.json()["status"] == "degraded"
        assert "changed file" in health.json()["problems"][0]
        assert str(tmp_path) not in health.text
        assert BROKEN not in health.text + caplog.text
        assert "the old content stays valid" in caplog.text
        assert (await client.get("/health/ready")).status_code == 200
        assert await get_status(other) == "healthy"

        file.unlink()
        assert await get_status(client) == "degraded"

        file.write_text(CONTENTS[kind])
        assert await get_status(client) == "healthy"


async def test_a_worker_is_degraded_too(tmp_path: Path) -> None:
    """Its tokens protect its metrics."""
    file = write_token_file(tmp_path, operator=new_token())
    plugins = load_plugins()
    resolved = resolve_mapping(plugins, {"profile": "memory", "auth": {"file": str(file)}})

    async with open_worker(resolved, plugins) as worker:
        assert (await worker.health()).status == "healthy"
        file.write_text(BROKEN)
        assert (await worker.health()).status == "degraded"
