"""A queue in memory, for tests."""

from kvcore.plugin import BackendFactory, Queue, hookimpl
from kvcore_queue_memory.queue import MemoryQueue, MemoryQueueSettings, open_queue

__all__ = ("FACTORY", "MemoryQueue", "MemoryQueueSettings")

FACTORY: BackendFactory[Queue] = BackendFactory(
    name="memory", backend=MemoryQueue, settings=MemoryQueueSettings, open=open_queue
)


@hookimpl
def kvcore_queues() -> list[BackendFactory[Queue]]:
    """Return the queue "memory"."""
    return [FACTORY]
