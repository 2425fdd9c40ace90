"""The worker: takes writes from the queue, applies them to the store, and refreshes the cache.

It acknowledges a write after both steps, so a crash leads to a redelivery, which is safe. While the store is down, the
worker keeps what it has received and tries again. If it cannot reach the cache, it leaves the refreshes to other processes: to
their invalidators, or through the durable channel "refreshes". Any number of workers can run at once.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from kvcore.backends import Cache, Channel, Delivery, Queue, Refresh, Store
from kvcore.config.settings import NO_CACHE, Settings
from kvcore.errors import CircuitOpenError, UnavailableError
from kvcore.model import ZERO, Entry, Mutation, Outcome, Verdict, successor
from kvcore.node.applying import (
    Lifetimes,
    WriteReport,
    about_mutation,
    apply_all,
    origin_of,
    refreshes,
)
from kvcore.node.counting import Count
from kvcore.node.invalidator import follows_log
from kvcore.node.isolating import PROBE_KEY, isolated_apply, isolated_refresh
from kvcore.node.metrics import Metrics, Retried
from kvcore.node.tiers import Tier
from kvcore.tracing import ORIGIN, span_of

__all__ = ("Worker",)

logger = logging.getLogger(__name__)

_STATS_INTERVAL_S: Final = 5.0
_CACHE_TIMEOUT_S: Final = 1.0
"""Short, because other processes may be able to reach the cache."""

T = TypeVar("T")
Handle = Callable[[Delivery], Awaitable[None]]


class _Retrying:
    """Pauses between the tries of one operation. Logs a failure once, and when it is over."""

    def __init__(self, what: str, backoff_s: float, counted: Count) -> None:
        self._what = what
        self._counted = counted
        self._first_s = self._pause_s = backoff_s
        self._logged = ""

    async def pause(self, error: Exception) -> None:
        """Wait before the next try: twice as long each time, up to 16 times the first pause."""
        is_known = str(error) == self._logged or (self._logged and isinstance(error, CircuitOpenError))
        if not is_known:
            self._logged = str(error)
            logger.warning("%s failed, retrying: %s", self._what, error)
        self._counted.inc()
        await asyncio.sleep(self._pause_s)  # a failing server needs time to recover
        self._pause_s = min(2 * self._pause_s, 16 * self._first_s)

    def worked(self) -> None:
        """Start again with a short pause."""
        self._pause_s = self._first_s
        if self._logged:
            logger.info("%s works again", self._what)
            self._logged = ""


class Worker:
    """Consumes both channels until it is cancelled. Then it finishes its current deliveries, within `worker.shutdown_s`."""

    def __init__(
        self,
        settings: Settings,
        *,
        cache: Tier[Cache],
        queue: Tier[Queue],
        store: Tier[Store],
        metrics: Metrics,
        applied: Callable[[Sequence[Mutation]], None] = lambda mutations: None,
        now_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
    ) -> None:
        self._settings = settings.worker
        self._now_ms = now_ms
        self._queue = queue.backend
        self._lifetimes = Lifetimes(settings.cache)
        self._metrics = metrics.worker
        self._report = WriteReport(metrics.writes, applied, logs_mutations=settings.log.requests)
        deadline_s = settings.worker.deadline_s
        self._stats = queue.guarded("stats", lambda _: queue.backend.stats())
        self._publish_refresh = queue.guarded(
            "publish", partial(queue.backend.publish, "refreshes"), deadline_s=deadline_s
        )
        self._publish_write = queue.guarded("publish", partial(queue.backend.publish, "writes"), deadline_s=deadline_s)
        self._apply = isolated_apply(store, deadline_s=deadline_s, put_off=self._put_off)
        self._last_put_off = ""
        cache_timeout_s = max(_CACHE_TIMEOUT_S, settings.cache.deadline_s)
        self._refresh = isolated_refresh(cache, deadline_s=cache_timeout_s)
        self._refresh_late = isolated_refresh(cache, deadline_s=cache_timeout_s, insists=True)
        self._fence = cache.guarded("fence", cache.backend.fence, deadline_s=cache_timeout_s)
        self._has_cache = cache.settings.backend != NO_CACHE
        self._follows_log = follows_log(cache.backend, store.backend)
        self._hurried = asyncio.Event()
        self._tracer = queue.tracer

    def hurry(self) -> None:
        """Stop at once when cancelled. The queue delivers unfinished writes again."""
        self._hurried.set()

    async def run(self) -> None:
        """Consume both channels."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._consume("writes", self._handle_writes))
            if self._has_cache:
                group.create_task(self.consume_refreshes())
            group.create_task(self._watch())

    async def consume_refreshes(self) -> None:
        """Consume "refreshes" only. Nodes do this too, in case no worker can reach the cache."""
        await self._consume("refreshes", self._handle_refreshes)

    async def _watch(self) -> None:
        """Update the metrics of the queue."""
        while True:
            try:
                self._metrics.saw(await self._stats(None))
            except UnavailableError:
                self._metrics.saw(None)
            await asyncio.sleep(_STATS_INTERVAL_S)  # each update is a request to the queue's server

    async def _consume(self, channel: Channel, handle: Handle) -> None:
        counted = self._metrics.retries("consume-writes" if channel == "writes" else "consume-refreshes")
        retrying = _Retrying(f"consuming {channel}", self._settings.backoff_s, counted)
        while True:
            try:
                async with self._queue.consume(channel, self._settings.batch) as deliveries:
                    async for delivery in deliveries:
                        await self._finish(self._traced(channel, handle, delivery))
                        retrying.worked()
            except UnavailableError as error:
                await retrying.pause(error)
                if channel == "refreshes":
                    await self._wait_for_cache()
            except Exception as error:  # a bug in the queue's backend must not stop the worker
                logger.exception("the queue raised an unexpected error")
                await retrying.pause(error)

    async def _traced(self, channel: Channel, handle: Handle, delivery: Delivery) -> None:
        """Handle a delivery in the traces of its mutations."""
        origin = origin_of(message.mutation for message in delivery.messages)
        if self._tracer is None:
            ORIGIN.set(origin)  # this task handles one delivery at a time
            await handle(delivery)
            return
        count = {"messaging.batch.message_count": len(delivery.messages)}
        with span_of(self._tracer, f"{channel} process", "consumer", origin, count):
            await handle(delivery)

    async def _finish(self, handling: Awaitable[None]) -> None:
        """Wait for the end of a delivery, also if this worker is cancelled, but then not for long."""
        task = asyncio.ensure_future(handling)
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            await self._for_a_while(task)
            raise

    async def _for_a_while(self, task: asyncio.Task[None]) -> None:
        """Wait for a task of a cancelled worker, until `worker.shutdown_s` is over or `hurry` is called."""
        hurried = asyncio.ensure_future(self._hurried.wait())
        await asyncio.wait([task, hurried], timeout=self._settings.shutdown_s, return_when=asyncio.FIRST_COMPLETED)
        hurried.cancel()
        if not task.done():
            logger.warning("stopped before a delivery was finished: the queue will deliver it again")
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    async def _until_available(self, call: Callable[[], Awaitable[T]], name: str, what: Retried) -> T:
        """Repeat a call until it does not raise `UnavailableError`."""
        retrying = _Retrying(name, self._settings.backoff_s, self._metrics.retries(what))
        while True:
            try:
                result = await call()
            except UnavailableError as error:
                await retrying.pause(error)
            else:
                retrying.worked()
                return result

    # --- writes -------------------------------------------------------------------------------------------------------

    async def _handle_writes(self, delivery: Delivery) -> None:
        messages = delivery.messages
        mutations = [message.mutation for message in messages]
        stamped = [mutation.version for mutation in mutations if not mutation.restored]
        self._metrics.in_hand(min(stamped, default=None))
        apply = partial(apply_all, self._apply, mutations)
        try:
            outcomes = await self._until_available(apply, "writing to the store", "apply")
        finally:
            self._metrics.in_hand(None)
        self._metrics.applied(stamped, self._now_ms())
        await self._until_available(
            lambda: self._refresh_or_put_off(mutations, outcomes), "refreshing the cache", "refresh"
        )
        self._metrics.redelivered.inc(sum(message.redelivered for message in messages))
        for mutation, outcome in zip(mutations, outcomes, strict=True):
            if outcome.verdict is Verdict.REJECTED:
                logger.error("the store refused a write: %s", outcome.reason, extra=about_mutation(mutation))
        self._report.add(mutations, outcomes)
        await self._settle(delivery, outcomes)

    async def _put_off(self, mutation: Mutation) -> None:
        """Send a mutation to the end of the queue, so that others do not wait until the store can take it."""
        if mutation.key != self._last_put_off:
            self._last_put_off = mutation.key
            logger.warning("the store is unavailable for this key only, retrying", extra=about_mutation(mutation))
        self._metrics.retries("apply").inc()
        await asyncio.sleep(self._settings.backoff_s)  # a queue with only this mutation would bring it back at once
        await self._publish_write([mutation])

    async def _refresh_or_put_off(self, mutations: Sequence[Mutation], outcomes: Sequence[Outcome]) -> None:
        """Refresh the cache or, if it is down, publish the refreshes. Each try starts with the cache, since the queue may be full."""
        if not self._has_cache:
            return
        missed = refreshes(mutations, outcomes, self._lifetimes)
        pairs = list(zip(mutations, outcomes, strict=True))
        try:
            if rejected := [mutation.version for mutation, outcome in pairs if outcome.verdict is Verdict.REJECTED]:
                await self._fence(successor(max(rejected), ZERO))  # their nodes may not have installed them yet
            await self._refresh(missed)
        except UnavailableError as error:
            if self._follows_log:
                # The cache may show a superseded or rejected write, and the change log has no record of these.
                unlogged = {mutation.key for mutation, outcome in pairs if outcome.verdict is not Verdict.APPLIED}
                missed = [refresh for refresh in missed if refresh.key in unlogged]
            if not missed:
                return
            await self._publish_refresh([Mutation(refresh.key, Entry(refresh.version)) for refresh in missed])
            self._metrics.put_off.inc(len(missed))
            logger.warning("the cache is down and will get %d refreshes later: %s", len(missed), error)

    # --- refreshes ----------------------------------------------------------------------------------------------------

    async def _handle_refreshes(self, delivery: Delivery) -> None:
        """Drop entries from the cache that are older than the given versions. The next reader fills them again."""
        missed = [
            Refresh(message.mutation.key, message.mutation.version, None, self._lifetimes.lease_ms)
            for message in delivery.messages
        ]
        await self._refresh_late(missed)  # if this fails, the queue gives them to another consumer
        await self._settle(delivery, [Outcome(Verdict.APPLIED, refresh.version) for refresh in missed])

    async def _wait_for_cache(self) -> None:
        """Wait without holding refreshes, which another process may be able to deliver."""
        probe = partial(self._refresh_late, [Refresh(PROBE_KEY, ZERO, None, 1)])
        await self._until_available(probe, "refreshing the cache", "late-refresh")

    async def _settle(self, delivery: Delivery, outcomes: Sequence[Outcome]) -> None:
        """Acknowledge a delivery. After the deadline, the queue delivers it again."""
        deadline_s = self._settings.deadline_s
        try:
            async with asyncio.timeout(deadline_s):
                await delivery.settle(outcomes)
        except TimeoutError:
            raise UnavailableError(f"the queue did not acknowledge a delivery within {deadline_s:g} s") from None
