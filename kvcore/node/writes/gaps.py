"""Closes the gaps of the cache. `kvcore.backends.cache.Pinning` explains gaps, and `Inheritance` inherited pins.

A gap may be closed once the store has every accepted write that the cache may lack. There are two proofs of that, and
the first to succeed counts:

* *All workers* have stored the writes from before the gap. This always works, but a lost worker delays it for minutes.
* The cache has a *complete inheritance*, and the node has stored it. The store then has whatever a lost worker holds,
  so the node waits only for the queue and for the workers that reply.

Every node does this. The refresh after each stored page ends its pins, so the nodes share the work, and go on where a
node that has died left off. docs/understand/architecture.md follows a write through these steps.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Final

from kvcore.backends.cache import CachePage
from kvcore.backends.key_range import KeyRange
from kvcore.errors import KvcoreError
from kvcore.model import Mutation
from kvcore.node.cache.pins import CachePins, PinReader
from kvcore.node.tiers.batcher import BatcherFullError
from kvcore.node.writes.drain import QueueDrain

logger = logging.getLogger(__name__)

_CHECK_INTERVAL_S: Final = 0.25

StoreWrites = Callable[[Sequence[Mutation]], Awaitable[Sequence[Mutation]]]
"""Stores writes, and returns those that the store has rejected. May raise `UnavailableError`."""


class InheritedPins:
    """Stores the pins that the cache has kept through a failover.

    Attributes:
        may_remain: The cache may have inherited pins that the store lacks. A plain read must then call `store_keys`.
        drain: Waits only for the workers that reply, which is enough after a complete inheritance.
    """

    def __init__(self, reader: PinReader, drain: QueueDrain, store: StoreWrites) -> None:
        self.may_remain = False
        self.drain = drain
        self._reader = reader
        self._store = store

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

    async def store_all(self) -> bool:
        """Store all inherited pins. Return True if the store then has every write from before the failover.

        Raises:
            UnavailableError: the cache or the store does not respond.
        """
        self.may_remain = True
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

        self.may_remain = False
        if count:
            logger.info("stored the accepted writes that the cache has kept through a failover: %d", count)
        return is_complete


class GapCloser:
    """Closes each gap of the cache while `run` runs.

    `drain` waits for all workers. `inherited` is None if the cache keeps no pins through a failover. `started` gets
    set once the cache has no gap, or a server has failed.
    """

    def __init__(
        self, pins: CachePins, drain: QueueDrain, inherited: InheritedPins | None, started: asyncio.Event
    ) -> None:
        self._pins = pins
        self._drain = drain
        self._inherited = inherited
        self._started = started

    async def run(self) -> None:
        """Look for a gap and close it, until cancelled."""
        while True:
            gap = await self._read_gap()
            if gap:
                # A new id means a further loss, or an inheritance that has become complete. Both need a new proof.
                await _run_until_first_ends(self._close(gap), self._wait_until_replaced(gap))
            else:
                await self._rest()

    async def _close(self, gap: str) -> None:
        await _run_until_first_ends(self._wait_for_all_workers(), self._wait_with_inheritance())
        await self._keep_trying(partial(self._pins.close_gap, gap))
        await self._rest()

    async def _wait_for_all_workers(self) -> None:
        await self._keep_trying(self._drain.wait)

    async def _wait_with_inheritance(self) -> None:
        try:
            if self._inherited is not None and await self._keep_trying(self._inherited.store_all):
                await self._keep_trying(self._inherited.drain.wait)
                return
        except Exception:  # this must not end the other proof too
            logger.exception("unexpected error while storing the inherited pins, so requests wait for all workers")
        await asyncio.Future()  # only the other proof can succeed now

    async def _rest(self) -> None:
        """Note that the store lacks nothing from before the last gap, and pause."""
        if self._inherited is not None:
            self._inherited.may_remain = False
        self._started.set()
        await asyncio.sleep(_CHECK_INTERVAL_S)  # the cache does not announce a gap

    async def _wait_until_replaced(self, gap: str) -> None:
        while True:
            await asyncio.sleep(_CHECK_INTERVAL_S)  # the cache does not announce a new id
            if await self._read_gap() != gap:
                return

    async def _read_gap(self) -> str:
        return (await self._keep_trying(self._pins.read_page)).gap

    async def _keep_trying[T](self, call: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await call()
            except KvcoreError as error:
                logger.debug("cannot close a gap of the cache yet: %s", error)
                self._started.set()
                await asyncio.sleep(_CHECK_INTERVAL_S)  # a failing server needs time to recover


async def _run_until_first_ends(*coroutines: Coroutine[Any, Any, None]) -> None:
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each) for each in coroutines]
        ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if any(task.cancelled() for task in ended):  # a task group ignores that, but it must not count as a proof
            raise RuntimeError("a step was cancelled while it closed a gap")
        group.cancel()


def _to_writes(page: CachePage) -> list[Mutation]:
    return [Mutation(key, entry) for key, entry in page.entries.items()]
