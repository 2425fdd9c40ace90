"""A batch that takes much of its deadline, and so needs an idle machine. It uses the fixtures of the API tests."""

import httpx
import pytest

from tests.api.conftest import client, database_only, embedded, key, node, production

__all__ = ["client", "database_only", "embedded", "key", "node", "production"]  # pytest finds the fixtures here

pytestmark = pytest.mark.slow


def test_the_patches_of_a_batch_return_a_bounded_response(client: httpx.Client, key: str) -> None:
    """A small request cannot make the node hold a thousand large values."""
    keys = [f"{key}/{number}" for number in range(24)]
    for name in keys:
        assert client.put(f"/kv/{name}", content=bytes(1 << 20)).is_success
    response = client.post("/batch", json={"operations": [{"op": "patch", "key": name, "ttl": 60} for name in keys]})
    statuses = [result["status"] for result in response.json()["data"]]
    assert set(statuses) == {200, 503}
    assert 8 <= statuses.count(200) <= 16
