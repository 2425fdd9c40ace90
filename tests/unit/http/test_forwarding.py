"""A node without tokens serves only its own machine, also behind a proxy."""

import pytest

from tests.unit.http.test_fast_path import HOST, open_server, request


@pytest.mark.parametrize("fast_path", [True, False])
@pytest.mark.parametrize(
    ("headers", "status"),
    [
        (["X-Forwarded-For: 203.0.113.7"], 403),
        (["X-Forwarded-For: 127.0.0.1, 203.0.113.7"], 403),
        (["X-Forwarded-For: 10.0.0.7:80, 127.0.0.1"], 403),
        (["X-Forwarded-For: 203.0.113.7", "X-Forwarded-For: 127.0.0.1"], 403),
        (["X-Forwarded-For: 127.0.0.1", "X-Real-IP: 2001:db8::1"], 403),
        (["X-Forwarded-For: unknown"], 403),
        (['Forwarded: for=127.0.0.1;proto=https, For="[2001:db8::1]:80"'], 403),
        (["Forwarded: by=127.0.0.1; for=_hidden"], 403),
        (["X-Forwarded-For: 127.0.0.1"], 200),
        (["X-Forwarded-For: ::1, 127.0.0.7:80, ::ffff:127.0.0.1"], 200),
        (["X-Real-IP: unix:"], 200),
        (['Forwarded: for="[::1]:80";by=203.0.113.7;host=example.com'], 200),
        (["Forwarded: proto=https", "X-Forwarded-Proto: https"], 200),
    ],
    ids=str,
)
async def test_a_visitor_of_a_proxy_is_refused(headers: list[str], status: int, fast_path: bool) -> None:
    """The visitor neither shares the authorization of a local request that arrives with it, nor harms that request."""
    local, forwarded = request("PUT /kv/a", b"1", (HOST,)), request("PUT /kv/b", b"1", (HOST, *headers))
    async with open_server(fast_path=fast_path) as server:
        assert await server.statuses(local, forwarded) == [200, status]
        assert await server.statuses(forwarded, local) == [status, 200]
        assert await server.statuses(request("GET /admin/config", headers=(HOST, *headers))) == [status]


async def test_a_node_that_is_open_on_purpose_serves_visitors() -> None:
    """`auth.mode = "none"` says so."""
    async with open_server(auth__mode="none") as server:
        assert await server.statuses(request("PUT /kv/a", b"1", (HOST, "X-Forwarded-For: 203.0.113.7"))) == [200]
