"""Several nodes that wait for the workers do not keep each other waiting."""

import asyncio

from kvcore.backends.capabilities import Capability
from kvcore.backends.queue import QueueStats
from kvcore.node.clock import HybridClock
from kvcore.node.writes.drain import QueueDrain


class SlowQueue:
    """A queue and its tier. Its only worker needs a second for each message, and all messages are probes."""

    capabilities = frozenset({Capability.ADMINISTRATION})

    def __init__(self):
        self.backend = self
        self.messages = asyncio.Queue()
        self.held = 0

    def without_breaker(self):
        return self

    def guarded(self, name, call, deadline_s):
        return call

    async def write_stats(self, *, ignore_silent):
        return QueueStats(
            waiting={"writes": self.messages.qsize()},
            unacked={"writes": self.held},
            consumers={"writes": 1},
            dead_letters=0,
        )

    async def probe(self, mutation):
        settled = asyncio.Event()
        self.messages.put_nowait(settled)
        await settled.wait()

    async def work(self):
        while True:
            settled = await self.messages.get()
            self.held = 1
            await asyncio.sleep(1)  # in virtual time
            self.held = 0
            settled.set()


async def test_probes_alone_do_not_keep_the_queue_busy():
    """Whenever the probe of one node is settled, those of the others still wait."""
    queue = SlowQueue()
    for _ in range(3):
        queue.messages.put_nowait(asyncio.Event())
    drains = [QueueDrain(queue, HybridClock(max_ahead_ms=1000)) for _ in range(5)]
    worker = asyncio.create_task(queue.work())

    try:
        async with asyncio.timeout(60):
            await asyncio.gather(*(drain.wait() for drain in drains))
    finally:
        worker.cancel()
        await asyncio.gather(worker, *(drain.aclose() for drain in drains), return_exceptions=True)

    assert queue.messages.empty()
