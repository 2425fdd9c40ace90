"""What a node does with the pins that its cache has inherited in a failover: see `kvcore.backends.cache.Inheritance`.

1. It stores them, page by page. The refresh after each page ends its pins, so the nodes share this work, and go on
   where a node that has died left off. Meanwhile, a plain read first stores the inherited pins of its own keys.
2. If the inheritance is complete, the store now has whatever a lost worker holds. So the node waits only for the queue
   and for the workers that reply, and then closes the gap.

`Backlog` waits for all workers at the same time, and closes the gap if they are faster, or the inheritance is
incomplete.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from typing import Final

from kvcore.backends.cache import CachePage
from kvcore.backends.key_range import KeyRange
from kvcore.errors import KvcoreError, UnavailableError
from kvcore.model import Mutation
from kvcore.node.cache.pins import CachePins, PinReader
from kvcore.node.tiers.batcher import BatcherFullError
from kvcore.node.writes.drain import QueueDrain

logger = logging.getLogger(__name__)

_CHECK_INTERVAL_S: Final = 0.25

StoreWrites = Callable[[Sequence[Mutation]], Awaitable[Sequence[Mutation]]]
"""Stores writes, and returns those that the store has rejected. May raise `UnavailableError`."""


class InheritedPins:
    """Stores the inherited pins while `run` runs. `drain` must ignore silent workers.

    Attributes:
        may_remain: The cache may have inherited pins that the store lacks.
    """

    def __init__(self, pins: CachePins, reader: PinReader, drain: QueueDrain, store: StoreWrites) -> None:
        self.may_remain = False
        self._pins = pins
        self._reader = reader
        self._drain = drain
        self._store = store

    async def aclose(self) -> None:
        """Stop waiting for the workers."""
        await self._drain.aclose()

    async def store_keys(self, keys: Iterable[str]) -> None:
        """Store the inherited pins of the keys of a plain read, which goes on without a cache that has failed.

        Raises:
            UnavailableError: the store has not taken them, or too many requests wait for the cache.
        """
        async with aclosing(self._reader.batcher.stream([KeyRange.only(key) for key in keys])) as chunks:
            async for chunk in chunks:
                writes: list[Mutation] = []
                for _, page in chunk:
                    if isinstance(page, BatcherFullError):
                        raise page
                    if not isinstance(page, KvcoreError):
                        writes += _to_writes(page)

                if writes:
                    await self._store(writes)

    async def run(self) -> None:
        """Handle each gap of the cache, until cancelled."""
        handled_gap = ""
        closing: asyncio.Task[None] | None = None

        async with asyncio.TaskGroup() as tasks:
            while True:
                try:
                    gap = (await self._pins.read_page()).gap
                    if gap != handled_gap:
                        if closing is not None:
                            closing.cancel()

                        self.may_remain = bool(gap)
                        if gap and await self._store_all():
                            closing = tasks.create_task(self._close_gap(gap))
                        handled_gap = gap
                    self.may_remain = False
                except UnavailableError as error:
                    logger.debug("could not store the inherited pins: %s", error)

                await asyncio.sleep(_CHECK_INTERVAL_S)  # the cache does not announce a failover

    async def _store_all(self) -> bool:
        """Store all inherited pins. Return True if the store then has every write from before the failover."""
        is_complete = True
        count = 0
        rest = KeyRange()
        while True:
            page = await self._reader.read_page(rest)
            writes = _to_writes(page)
            rejected = await self._store(writes) if writes else ()

            # A rejected write may have replaced the pin of an earlier write of its key, which only a worker has now.
            # This is a best effort, because the worker that rejects the write too ends its pin.
            is_complete = is_complete and not (page.gap or rejected)
            count += len(writes)
            if not page.more:
                break
            rest = rest.after(writes[-1].key)

        if count:
            logger.info("stored the accepted writes that the cache has kept through a failover: %d", count)
        return is_complete

    async def _close_gap(self, gap: str) -> None:
        while True:
            try:
                await self._drain.wait()
                await self._pins.close_gap(gap)
            except UnavailableError as error:
                logger.debug("could not catch up with the workers that reply: %s", error)
                await asyncio.sleep(_CHECK_INTERVAL_S)  # a failing server needs time to recover
            else:
                return


def _to_writes(page: CachePage) -> list[Mutation]:
    return [Mutation(key, entry) for key, entry in page.entries.items()]
