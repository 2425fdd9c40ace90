"""The metric of expired tokens counts the refusals of both ports."""

from typing import Any

import httpx
import pytest

from deploy.servers.ports import free_port
from tests.plugins.resp.wire import Connect
from tests.support.tokens import hash_token


@pytest.fixture
def kvcore_config() -> dict[str, Any]:
    """Configure a node with the port, whose token "old" has expired."""
    token = {"name": "old", "sha256": hash_token("old").hex(), "scopes": ["read"], "expires": "2020-01-01T00:00:00Z"}
    return {"auth": {"tokens": [token]}, "plugins": {"resp": {"port": free_port()}}}


@pytest.mark.parametrize(("token", "count"), [("old", 3), ("guess", 0)])
def test_only_a_token_that_has_expired_counts(connect: Connect, http: httpx.Client, token: str, count: int) -> None:
    """A stranger cannot raise the alert."""
    assert http.get("/kv/a", auth=("", token)).status_code == 401
    assert "WRONGPASS" in str(connect()("AUTH", token))
    assert "WRONGPASS" in str(connect()("HELLO", "3", "AUTH", "default", token))

    assert f"\nkvcore_expired_token_refusals_total {count}.0\n" in http.get("/metrics").text
