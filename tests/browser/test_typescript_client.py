"""The TypeScript client in Chromium, without a bundler."""

from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Final

import pytest
from playwright.sync_api import Browser

from deploy.servers.nodes import running_node
from tests.support.tokens import hash_token, new_token
from tests.support.typescript import install_client, run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PROGRAM: Final = """async ([url, token]) => {
    delete Crypto.prototype.randomUUID; // as on an insecure origin
    const { Client } = await import("/index.js");
    const cacheStatuses = [];
    const client = new Client(url, {
        token,
        fetch: async (url, init) => {
            const response = await fetch(url, init);
            cacheStatuses.push(response.headers.get("Cache-Status"));
            return response;
        },
    });
    const key = "app/../a b";
    const { cursor } = await client.changes("app/");
    const change = client.watch("app/", { after: cursor }).next();
    const { version } = await client.put(key, 2n ** 53n, { ifAbsent: true, ttlSeconds: 600 });
    const first = await client.get(key);
    await client.transaction([{ op: "increment", key }, { op: "put", key: "bytes", value: Uint8Array.of(0, 255) }]);
    await client.get(key);
    const second = await client.get(key);
    return {
        cached: cacheStatuses.at(-1),
        values: [first.text(), second.text(), [...(await client.getMany(["bytes"]))[0].bytes]],
        described: first.version === version && first.expiresAt > new Date() && (await client.head(key)).sizeBytes,
        changed: (await change).value.key,
        refused: await client.delete(key, { ifMatch: version }).catch((error) => error.version === second.version),
        anonymous: await new Client(url).get(key).catch((error) => error.type),
        foreign: await new Client("/path").get(key).catch((error) => `${error.name} ${error.status}`),
        aborted: await client.watch("quiet", { signal: AbortSignal.timeout(50) }).next().catch((error) => error.name),
    };
}"""


@pytest.fixture
def origin(tmp_path: Path) -> Iterator[str]:
    """Provide a web server with the modules of the client."""
    application = tmp_path / "application"
    application.mkdir()
    run("npm init --yes", application)
    handler = partial(SimpleHTTPRequestHandler, directory=str(install_client(application)))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_the_client_works_on_a_page_of_another_origin(browser: Browser, origin: str, tmp_path: Path) -> None:
    """Its reads come from the cache of the node, and not from that of the browser."""
    token, file = new_token(), tmp_path / "tokens.toml"
    file.write_text(f'[[tokens]]\nname = "app"\nsha256 = "{hash_token(token).hex()}"\nscopes = ["read", "write"]\n')
    settings = {"profile": "memory", "auth.file": str(file), "http.cors_origins": f'["{origin}"]'}
    with running_node(settings) as node, browser.new_context() as context:
        page = context.new_page()
        page.goto(origin)
        assert page.evaluate(PROGRAM, [node.url, token]) == {
            "cached": "kvcore; hit",
            "values": [str(2**53), str(2**53 + 1), [0, 255]],
            "described": 16,
            "changed": "app/../a b",
            "refused": True,
            "anonymous": "/problems/unauthenticated",
            "foreign": "UnavailableError 404",
            "aborted": "TimeoutError",
        }
