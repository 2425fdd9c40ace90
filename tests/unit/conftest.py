"""A node for the tests of the clients and of kvctl."""

import pytest

from tests.support.fake_node import FakeNode, connect_kvctl


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> FakeNode:
    """Return a node that also serves kvctl."""
    node = FakeNode()
    connect_kvctl(monkeypatch, node)
    return node
