"""The administration of a node over HTTP."""

import re
from typing import Any

import httpx
import pytest

from kvcore.wire.kv import ISSUED_VERSION_PATTERN
from tests.api.calls import STORED, Endpoint, delete, get, make_client, metric, parse_problem, put
from tests.support.poison_node import PoisonNode

OLD_VERSION = "0190" + "0" * 19 + "a"
"""A version of the year 2024."""


def make_entry(key: str, **members: Any) -> dict[str, Any]:
    """Return an entry to restore."""
    return {"key": key, "value": 1, "version": OLD_VERSION} | members


def restore(client: httpx.Client, *entries: dict[str, Any]) -> list[str]:
    """Restore entries and return the status of each."""
    response = client.post("/admin/restore", json={"entries": entries})
    assert response.status_code == 200, response.text
    return [result["detail"] for result in response.json()["data"]]


def test_a_restored_entry_is_unchanged(client: httpx.Client, key: str) -> None:
    """Version, bytes, media type and expiry are restored, also if the cache knew that the key was missing."""
    assert [get(client, key).status_code for _ in range(2)] == [404, 404]
    expires_at = "2099-12-31T23:59:59.123000Z"
    image = {"value_base64": "AP8=", "media_type": "image/png", "expires_at": expires_at}
    assert restore(client, {"key": key, "version": OLD_VERSION} | image) == ["restored"]
    response = client.get(f"/kv/{key}")
    assert response.content == b"\x00\xff"
    assert response.headers["etag"] == f'"{OLD_VERSION}"'
    assert response.headers["content-type"] == "image/png"
    assert response.headers["expires-at"] == expires_at
    put_response = put(client, key, 2, {"If-Match": f'"{OLD_VERSION}"'})
    assert put_response.status_code == 200, put_response.text
    assert put_response.json()["data"]["version"] > OLD_VERSION


def test_a_listing_can_be_restored_as_it_is(client: httpx.Client, key: str) -> None:
    """The items of a listing with values are valid entries, and restoring them changes nothing."""
    put(client, f"{key}/json", [1], {"If-None-Match": "*"}, ttl=1000)  # its version can begin with 24 zeros
    client.put(f"/kv/{key}/raw", content=b"\xff", params=STORED)
    listing = {"prefix": f"{key}/", "values": "true"}
    items = client.get("/keys", params=listing).json()["data"]
    entries = [{name: value for name, value in item.items() if name != "size"} for item in items]
    assert restore(client, *entries) == ["restored"] * 2
    assert client.get("/keys", params=listing).json()["data"] == items


def test_a_key_that_a_condition_created_can_be_restored(client: httpx.Client, key: str) -> None:
    """Its first timestamp is zero. The API description must allow the version too, because generated clients check."""
    version = "0" * 24 + OLD_VERSION
    assert restore(client, {"key": key, "version": version, "value": 1}) == ["restored"]
    assert get(client, key).headers["etag"] == f'"{version}"'
    assert re.fullmatch(ISSUED_VERSION_PATTERN, version)


def test_a_restore_undoes_nothing_that_is_newer(client: httpx.Client, key: str) -> None:
    """A newer value stays, and a key that was deleted later does not come back, even after a purge."""
    put(client, f"{key}/1", "new")
    delete(client, f"{key}/2")
    while client.post("/admin/purge", json={}).json()["data"]["more"]:
        pass
    assert restore(client, make_entry(f"{key}/1"), make_entry(f"{key}/2")) == ["newer"] * 2
    assert get(client, f"{key}/1").json() == {"data": {"value": "new"}}
    assert get(client, f"{key}/2").status_code == 404


def test_the_largest_restore(client: httpx.Client, key: str) -> None:
    """A thousand entries are restored at once; one more, or a larger body, is refused as a whole."""
    entries = [make_entry(f"{key}/{number}") for number in range(1000)]
    assert set(restore(client, *entries)) == {"restored"}
    assert len(client.get("/keys", params={"prefix": f"{key}/", "limit": 1000}).json()["data"]) == 1000
    too_many = client.post("/admin/restore", json={"entries": [*entries, make_entry(key)]})
    assert too_many.status_code == 413
    assert get(client, key).status_code == 404
    too_large = client.post("/admin/restore", json={"entries": [make_entry(key, value="x" * (8 << 20))]})
    assert parse_problem(too_large) == (413, "body-too-large")


@pytest.mark.needs_cache
def test_a_cleared_cache_is_filled_again(client: httpx.Client, key: str) -> None:
    """A hit becomes a miss with the same response."""
    put(client, key, 1)
    assert [get(client, key).headers["cache-status"] for _ in range(2)][1] == "kvcore; hit"
    assert client.post("/admin/cache/clear", json={}).status_code == 200
    response = get(client, key)
    assert response.headers["cache-status"] == "kvcore; fwd=miss"
    assert response.json() == {"data": {"value": 1}}


@pytest.mark.one_process
def test_settings_and_plugins_are_shown(node: Endpoint, client: httpx.Client) -> None:
    """Each setting has its value and source, and each plugin its backends."""
    config = client.get("/admin/config").json()
    assert config["node"] == client.get("/health").json()["node"]
    settings = {item["setting"]: item for item in config["data"]}
    assert settings["profile"]["value"] == client.get("/health").json()["profile"]
    assert settings["http.port"]["value"] in (0, node.port)
    assert "flag" in settings["http.port"]["source"]
    assert [name for name, item in settings.items() if not item["description"]] == []
    plugins = client.get("/admin/plugins").json()
    backends = {backend["name"] for plugin in plugins["data"] for backend in plugin["backends"]}
    assert {"memory", "sqlite"} <= backends


@pytest.mark.slow
def test_the_queue_shows_its_depth_and_lag(queue_node: PoisonNode, embedded: Endpoint) -> None:
    """Measuring the lag writes no key and counts as no write; a node without a queue returns 501."""
    mutations = 'kvcore_mutations_total{result="applied"}'
    with make_client(queue_node.process) as client:
        put(client, "counted", 1)
        before = metric(client, mutations)
        assert client.get("/admin/queue/lag").json()["data"]["lag_s"] > 0
        assert metric(client, mutations) == before
        assert client.get("/keys", params={"prefix": "kvcore."}).json()["data"] == []
        queue = client.get("/admin/queue").json()["data"]
        assert queue["dead_letters"] == 0
        assert {channel["consumers"] for channel in queue["channels"].values()} == {1}
    with make_client(embedded) as client:
        assert {parse_problem(client.get(path)) for path in ("/admin/queue", "/admin/queue/lag")} == {
            (501, "unsupported")
        }
