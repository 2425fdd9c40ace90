"""A node with a cache and a queue gives the same results as a node without, however far its worker lags."""

import asyncio
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace

import pytest

from deploy.servers.ports import free_port
from kvcore.client import Client
from kvcore.plugin import BackendFactory, hookimpl
from kvcore_queue_memory.queue import MemoryQueue, MemoryQueueSettings
from tests.support.same_results import HISTORY_PREFIX, compare


class PausingQueue(MemoryQueue):
    """Its consumers hold their deliveries while it is paused. Another thread may pause it."""

    is_paused = False

    def pause(self):
        self.is_paused = True

    def resume(self):
        self.is_paused = False

    @asynccontextmanager
    async def consume(self, channel, limit):
        async def hold(deliveries):
            async for delivery in deliveries:
                while self.is_paused:
                    await asyncio.sleep(0.005)
                yield delivery

        async with super().consume(channel, limit) as deliveries:
            yield hold(deliveries)


@pytest.mark.parametrize("kvcore_config", [{}, {"profile": "memory"}])
def test_a_full_copy_is_not_complete_without_a_write_from_between_its_pages(kvcore_client):
    """The listing has passed that key, so the copy must go on with the log."""
    kvcore_client.put_many({"a": 1, "c": 1}, ack="stored")
    page = kvcore_client.changes(after="beginning", limit=1)
    kvcore_client.put("0", 1)

    keys = []
    while page.more:
        page = kvcore_client.changes(after=page.cursor)
        keys += [change.key for change in page.changes]
    assert keys == ["c", "0"]


@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 30))])
def test_random_operations_give_the_same_results(_kvcore_server, seed):  # noqa: PT019 - the test needs two nodes
    """The cache has room for three keys, and for two of the long values."""
    queue = PausingQueue(MemoryQueueSettings())
    factory = BackendFactory(
        name="pausing", backend=PausingQueue, settings=MemoryQueueSettings, open=lambda _: nullcontext(queue)
    )
    plugins = {"pausing": SimpleNamespace(kvcore_queues=hookimpl(lambda: [factory]))}

    plain_port, queued_port = free_port(), free_port()
    common = {"store": {"backend": "memory"}, "history": {"prefixes": [HISTORY_PREFIX]}}
    queued = common | {
        "profile": "memory",
        "queue": {"backend": "pausing"},
        "cache": {"memory": {"max_keys": 3, "max_bytes": 1 << 16}},
        "plugins": {"resp": {"port": queued_port}},
    }

    with (
        _kvcore_server.open_node(common | {"plugins": {"resp": {"port": plain_port}}}, {}) as plain_url,
        _kvcore_server.open_node(queued, plugins) as queued_url,
    ):
        with Client(queued_url) as client:
            assert not client.put("other", 1).stored
        compare((plain_url, plain_port), (queued_url, queued_port), queue, seed=seed, steps=200)
