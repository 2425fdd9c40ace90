"""CORS: the pages of configured origins can read every response, and no other page can."""

import json

import pytest

from kvcore.config import resolve
from kvcore.errors import SettingsError
from kvcore.registry import load_plugins
from tests.unit.http.nodes import serve_node
from tests.unit.http.test_fast_path import HOST, TOKEN, TOKENS, open_server, request

ORIGIN = "https://app.example.com"
ORIGINS = json.dumps([ORIGIN, "http://[::1]:5173"])
PREFLIGHT = {"Access-Control-Request-Method": "PUT"}


async def test_only_the_preflight_of_a_configured_origin_needs_no_token() -> None:
    """It allows the token, but not the credentials of the browser."""
    async with serve_node(http__cors_origins=ORIGINS, auth__tokens=TOKENS) as (_, client):
        response = await client.options("/raw?key=a", headers=PREFLIGHT | {"Origin": ORIGIN})
        assert response.status_code == 204
        assert response.headers["access-control-allow-origin"] == ORIGIN
        assert "authorization" in response.headers["access-control-allow-headers"]
        assert "access-control-allow-credentials" not in response.headers
        for other in ("null", f"{ORIGIN}:8443", f"{ORIGIN}.evil.example", "http://app.example.com"):
            response = await client.options("/kv", headers=PREFLIGHT | {"Origin": other})
            assert response.status_code == 401
            assert response.headers["vary"] == "origin"
            assert not any(name.startswith("access-control") for name in response.headers)
        assert (await client.options("/kv", headers={"Origin": ORIGIN})).status_code == 401
        assert (await client.put("/kv/a", headers=PREFLIGHT | {"Origin": ORIGIN})).status_code == 401


@pytest.mark.parametrize("is_on", [True, False])
async def test_each_response_has_the_headers_for_its_own_origin(is_on: bool) -> None:
    """That holds for errors too, and for requests that arrive together.

    Without the setting there are no such headers.
    """
    origins = ("Accept: */*", f"Origin: {ORIGIN}", "Origin: https://other.example")
    async with open_server(http__cors_origins=ORIGINS if is_on else "[]", auth__tokens=TOKENS) as server:
        for line in ("PUT /kv/a", "GET /kv/a", "GET /kv/missing", "GET /nothing", "GET /health/live", "GET /"):
            for token in ((TOKEN,), ()):
                transports = server.send(*(request(line, None, (HOST, *token, origin)) for origin in origins))
                await server.wait_until_idle()
                heads = [transport.written.partition(b"\r\n\r\n")[0].decode() for transport in transports]
                assert [head.count("vary: origin") for head in heads] == [is_on] * 3
                assert [f"access-control-allow-origin: {ORIGIN}" in head for head in heads] == [False, is_on, False]
                assert ["access-control" in head for head in heads] == [False, is_on, False]


@pytest.mark.parametrize(
    "origin", ["*", "null", "app.example.com", f"{ORIGIN}/", f"{ORIGIN}:443", ORIGIN.upper(), f"{ORIGIN}\n"]
)
def test_an_origin_that_no_browser_sends_is_refused(origin: str) -> None:
    """The message says how to write it."""
    with pytest.raises(SettingsError, match="as browsers send it"):
        resolve(load_plugins(), environment={}, flags={"http.cors_origins": json.dumps([origin])})
