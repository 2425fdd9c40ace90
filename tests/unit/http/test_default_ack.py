"""The setting that chooses when a node responds to a write."""

import pytest

from tests.support.fake_plugins import FakePlugin
from tests.unit.http.nodes import serve_node


@pytest.mark.parametrize(
    ("queue", "default", "statuses"),
    [("fake", "accepted", [202, 202, 200]), ("fake", "stored", [200, 202, 200]), ("none", "accepted", [200] * 3)],
)
async def test_the_default_applies_to_writes_without_ack(queue: str, default: str, statuses: list[int]) -> None:
    """A request can still choose the other one."""
    async with serve_node(FakePlugin(), queue__backend=queue, queue__default_ack=default) as (_, client):
        for method in ("PUT", "DELETE"):
            queries = ("", "?ack=accepted", "?ack=stored")
            assert [(await client.request(method, f"/kv/a{query}")).status_code for query in queries] == statuses
