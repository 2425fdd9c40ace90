"""Nodes with and without the bundle of the console's editor."""

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from litestar import Litestar

from kvcore.config.settings import AuthSettings
from kvcore.http.routes import pages
from kvcore.http.scope import DEPENDENCIES


def serve_pages() -> httpx.AsyncClient:
    """Read the files as a node does at its start, and return a client for the pages."""
    app: Any = Litestar(pages.page_handlers(), logging_config=None, openapi_config=None)
    node = SimpleNamespace(settings=SimpleNamespace(auth=AuthSettings()))

    async def serve(scope: Any, receive: Any, send: Any) -> None:
        await app(scope | {DEPENDENCIES: {"node": node}}, receive, send)

    return httpx.AsyncClient(transport=httpx.ASGITransport(serve), base_url="http://node")


async def test_nodes_with_and_without_the_bundle_serve_one_console(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A load balancer may send each request to another node, and a browser must notice a bundle that was added."""
    bundle = tmp_path / "codemirror.js"
    monkeypatch.setattr(pages, "_EDITOR", bundle)
    async with serve_pages() as client:
        (folder,) = set(re.findall(r"/console/[0-9a-f]+/", (await client.get("/")).text))
        empty = await client.get(folder + bundle.name)
    assert empty.text == "export {};\n"
    assert empty.headers["cache-control"] == "no-cache"

    bundle.write_text("export class EditorView {}")
    async with serve_pages() as client:
        built = await client.get(folder + bundle.name, headers={"if-none-match": empty.headers["etag"]})
        again = await client.get(folder + bundle.name, headers={"if-none-match": built.headers["etag"]})
    assert built.text == bundle.read_text()
    assert built.headers["content-type"] == "text/javascript; charset=utf-8"
    assert again.status_code == 304
