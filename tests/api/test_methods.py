"""The methods of every path, as the API's own description lists them."""

import httpx
import pytest

from tests.api.calls import Endpoint, is_nginx, parse_problem, put, send

PAGES = {"/": {"GET"}, "/docs": {"GET"}, "/docs/assets/swagger-ui.css": {"GET"}}
"""Paths that the description leaves out."""
VOLATILE_PATHS = (
    "/cache/stats",
    "/health",
    "/metrics",
    "/metrics/cluster",
    "/admin/cluster",
    "/admin/config",
    "/admin/queue",
    "/admin/queue/lag",
)
"""Paths whose response may have another length the next time."""


@pytest.fixture
def allowed_methods(client: httpx.Client) -> dict[str, set[str]]:
    """Provide the methods of each path, with `HEAD` and `OPTIONS`."""
    documented_paths = client.get("/docs/openapi.json").json()["paths"]
    paths = {
        path.format(key="a//b/", id="x"): {method.upper() for method in item} for path, item in documented_paths.items()
    }
    assert paths["/kv/a//b/"] == {"GET", "PUT", "PATCH", "DELETE"}
    return {
        path: methods | {"OPTIONS"} | ({"HEAD"} if "GET" in methods else set())
        for path, methods in (paths | PAGES).items()
    }


def test_each_path_names_and_keeps_to_its_methods(
    node: Endpoint, client: httpx.Client, allowed_methods: dict[str, set[str]]
) -> None:
    """`OPTIONS` returns the methods in `Allow` and admits no other origin; every other method is refused with 405."""
    all_methods = {"GET", "HEAD", "PUT", "DELETE", "POST", "PATCH", "TRACE"}
    for path, methods in allowed_methods.items():
        options = send(client, "OPTIONS", path)
        assert options.status_code == 204, path
        assert options.content == b"", path
        assert set(options.headers["allow"].split(", ")) == methods, path
        assert not [name for name in options.headers if name.startswith(("access-control", "content-"))]
        for method in all_methods - methods:
            response = send(client, method, path)
            assert response.status_code == 405, (method, path)
            assert response.headers["allow"] == options.headers["allow"] or is_nginx(node)


def test_head_is_get_without_the_body(client: httpx.Client, allowed_methods: dict[str, set[str]], key: str) -> None:
    """`HEAD` has the status and headers of `GET`, its length included, also where there is nothing."""
    put(client, key, "12345")
    readable = [path for path, methods in allowed_methods.items() if "GET" in methods]
    for path in [*readable, f"/kv?key={key}", f"/kv/{key}", "/nothing"]:
        client.get(path)  # so that both responses come from the cache
        get, head = client.get(path), client.head(path)
        assert head.status_code == get.status_code, path
        assert head.content == b"", path
        if path not in VOLATILE_PATHS:
            for headers in (get.headers, head.headers):
                del headers["date"], headers["x-request-id"]
            assert head.headers == get.headers, path


@pytest.mark.parametrize("target", ["/nothing", "/kvx", "/health/live/x", "*"])
def test_a_path_that_does_not_exist_has_no_methods(node: Endpoint, client: httpx.Client, target: str) -> None:
    """`OPTIONS` on it gets 404. NGINX refuses `*` by itself."""
    assert parse_problem(send(client, "OPTIONS", target))[0] == (400 if is_nginx(node) and target == "*" else 404)
