"""The example application, on a node of kvcore's fixtures."""

import importlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fastapi.testclient import TestClient

from kvcore.client import Client


@pytest.fixture
def kvcore_config() -> dict[str, Any]:
    """Queue the writes, as in production."""
    return {"profile": "memory"}


@pytest.fixture
def browser(kvcore_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    """Start the application on the node of this test."""
    monkeypatch.setenv("KVCORE_URL", kvcore_url)
    monkeypatch.syspath_prepend(Path(__file__).parent)
    with TestClient(importlib.import_module("shop").app, base_url="https://shop.test") as browser:
        yield browser


def test_a_session_lasts_until_the_logout(browser: TestClient) -> None:
    """A copy of the cookie is worthless afterwards."""
    assert browser.get("/offer").status_code == 401
    cookie = browser.post("/login", json={"user": "ada"}).cookies["session"]
    assert browser.get("/offer").json()["user"] == "ada"
    browser.post("/logout")
    assert browser.get("/offer", headers={"cookie": f"session={cookie}"}).status_code == 401


def test_a_basket_collects_items(browser: TestClient) -> None:
    """It starts empty."""
    browser.post("/login", json={"user": "ada"})
    browser.post("/basket/tea")
    assert browser.post("/basket/milk").json() == ["tea", "milk"]


def test_the_sixth_login_in_a_minute_is_refused(browser: TestClient) -> None:
    """The response says how long to wait."""
    responses = [browser.post("/login", json={"user": "ada"}) for _ in range(6)]
    assert [response.status_code for response in responses] == [204] * 5 + [429]
    assert 1 <= int(responses[-1].headers["retry-after"]) <= 60


def test_a_changed_flag_reaches_the_application(browser: TestClient, kvcore_client: Client) -> None:
    """The application serves the flag from its near cache, which follows the changes in the background."""
    browser.post("/login", json={"user": "ada"})
    deadline_at = time.monotonic() + 10
    while not browser.app_state["kvcore"].near_cache_stats().hits:
        assert browser.get("/offer").json()["price"] == 100
        assert time.monotonic() < deadline_at
    kvcore_client.put("shop/flags/sale", True)
    while browser.get("/offer").json()["price"] != 80:
        assert time.monotonic() < deadline_at
