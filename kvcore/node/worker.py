"""The worker: takes writes from the queue, applies them to the store, and refreshes the cache.

The worker acknowledges a write only after both steps. If the worker crashes before that, the queue delivers the write
again, which does no harm because the store compares versions. For the same reason, any number of workers can run at
once. While the store is down, a worker keeps the writes that it has received, and tries again.

If the worker cannot reach the cache, other processes must refresh it. Their invalidators do so for applied writes,
which are in the store's change log. Superseded and rejected writes are not in that log, although the cache may still
show them. So the worker publishes their keys to a second channel of the queue, "refreshes", which all nodes and workers
consume.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Final

from kvcore.backends.queue import Channel, Delivery, Queue
from kvcore.backends.store import Store
from kvcore.backends.tracer import REQUEST_CONTEXT, RequestContext, merge_contexts, should_sample, start_span
from kvcore.config.settings import Settings
from kvcore.errors import CircuitOpenError, UnavailableError
from kvcore.model import ApplyResult, ApplyStatus, Entry, Mutation
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.changes.feed import Feed
from kvcore.node.clock import HybridClock
from kvcore.node.metrics.families import Metrics, RetryOperation
from kvcore.node.metrics.types import Counter
from kvcore.node.tiers.bisection import PROBE
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import TUNING, Tuning
from kvcore.node.writes.apply import KEY_UNAVAILABLE, StoreApplier, WriteObserver, mutation_log_fields
from kvcore.system.backoff import exponential_delays

logger = logging.getLogger(__name__)

_STATS_INTERVAL_S: Final = 5.0
_FIRST_DELAY_S: Final = 0.1
_MAX_DELAY_S: Final = 1.6
_BELOW_HORIZON_REASON: Final = (
    "the write is older than the store's horizon: it was queued for too long, or its node's clock is behind."
    " The key may have been deleted since, so a replay must be forced"
)

DeliveryHandler = Callable[[Delivery], Awaitable[None]]


class _Backoff:
    """Waits between the attempts of one operation. Logs each new error once, and logs the recovery."""

    def __init__(self, description: str, counter: Counter) -> None:
        self._description = description
        self._counter = counter
        self._last_logged_error = ""
        self.reset()

    async def sleep(self, error: Exception) -> None:
        """Wait before the next try: twice as long each time, up to a limit."""
        # An open circuit breaker only follows from earlier failures, so after a logged error it is no news.
        is_logged = str(error) == self._last_logged_error or (
            self._last_logged_error and isinstance(error, CircuitOpenError)
        )
        if not is_logged:
            self._last_logged_error = str(error)
            logger.warning("%s failed, retrying: %s", self._description, error)

        self._counter.inc()
        await asyncio.sleep(next(self._delays))  # a failing server needs time to recover

    def reset(self) -> None:
        """Start again with a short delay."""
        self._delays: Iterator[float] = exponential_delays(_FIRST_DELAY_S, _MAX_DELAY_S)
        if self._last_logged_error:
            logger.info("%s works again", self._description)
            self._last_logged_error = ""


class Worker:
    """Consumes the channels "writes" and "refreshes" until it is cancelled.

    A cancelled worker finishes its current deliveries, for at most `worker.shutdown_s`.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        clock: HybridClock,
        cache: CacheCoordinator,
        queue: Tier[Queue],
        store: Tier[Store],
        metrics: Metrics,
        tuning: Tuning = TUNING,
        feed: Feed | None = None,
    ) -> None:
        self._settings = settings.worker
        self._batch = tuning.worker_batch
        self._delay_s = tuning.worker_delay_s
        self._now_ms = clock.now_ms
        self._queue = queue.backend
        self._cache_refresher = cache.refresher
        self._metrics = metrics.worker
        self._observer = WriteObserver(metrics.writes, feed, log_mutations=settings.log.requests)

        deadline_s = settings.worker.deadline_s
        self._stats = queue.without_breaker().guarded("stats", queue.backend.stats, deadline_s=_STATS_INTERVAL_S)
        self._publish_refresh = queue.guarded(
            "publish", partial(queue.backend.publish, "refreshes"), deadline_s=deadline_s
        )
        self._publish_write = queue.guarded("publish", partial(queue.backend.publish, "writes"), deadline_s=deadline_s)
        self._applier = StoreApplier(store.for_writes(), deadline_s=deadline_s, skip_unavailable_keys=True)

        self._last_unavailable_key = ""
        self._force_stop = asyncio.Event()
        self._tracer = queue.tracer

    def force_stop(self) -> None:
        """Stop at once when cancelled. The queue delivers unfinished writes again."""
        self._force_stop.set()

    async def run(self) -> None:
        """Consume both channels, and keep the metrics of the queue up to date."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._consume("writes", self._handle_writes))
            if self._cache_refresher.exists:
                group.create_task(self.consume_refreshes())
            group.create_task(self._poll_queue_stats())

    async def consume_refreshes(self) -> None:
        """Consume "refreshes" only. Nodes do this too, in case no worker can reach the cache."""
        await self._consume("refreshes", self._handle_refreshes)

    async def _poll_queue_stats(self) -> None:
        while True:
            try:
                self._metrics.set_queue_stats(await self._stats())
            except UnavailableError:
                self._metrics.set_queue_stats(None)
            await asyncio.sleep(_STATS_INTERVAL_S)  # each update is a request to the queue's server

    async def _consume(self, channel: Channel, handle: DeliveryHandler) -> None:
        """Pass each delivery of a channel to `handle`, until cancelled. After an error, wait and subscribe again."""
        counter = self._metrics.retries("consume-writes" if channel == "writes" else "consume-refreshes")
        backoff = _Backoff(f"consuming {channel}", counter)
        while True:
            try:
                async with self._queue.consume(channel, self._batch) as deliveries:
                    async for delivery in deliveries:
                        await self._run_shielded(self._handle_traced(channel, handle, delivery))
                        backoff.reset()
            except UnavailableError as error:
                await backoff.sleep(error)
                # Stay unsubscribed while the cache is out of reach, so that other processes get the refreshes.
                if channel == "refreshes":
                    await self._wait_for_cache()
            except Exception as error:  # a bug in the queue's backend must not stop the worker
                logger.exception("the queue raised an unexpected error")
                await backoff.sleep(error)

    async def _handle_traced(self, channel: Channel, handle: DeliveryHandler, delivery: Delivery) -> None:
        """Handle a delivery in the traces of its mutations."""
        traceparents = filter(None, (message.mutation.traceparent for message in delivery.messages))
        context = merge_contexts(RequestContext("", (traceparent,)) for traceparent in traceparents)
        if self._tracer is None or not should_sample(self._tracer, context.traceparent):
            REQUEST_CONTEXT.set(context)  # this task handles one delivery at a time
            await handle(delivery)
            return

        attributes = {"messaging.batch.message_count": len(delivery.messages)}
        with start_span(self._tracer, f"{channel} process", "consumer", context, attributes):
            await handle(delivery)

    async def _run_shielded(self, work: Awaitable[None]) -> None:
        """Handle a delivery to its end. If the worker is cancelled meanwhile, the delivery gets a grace period."""
        task = asyncio.ensure_future(work)
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            await self._wait_grace_period(task)
            raise

    async def _wait_grace_period(self, task: asyncio.Task[None]) -> None:
        """Wait for a task of a cancelled worker, until `worker.shutdown_s` is over or `force_stop` is called."""
        force_stop = asyncio.ensure_future(self._force_stop.wait())
        await asyncio.wait([task, force_stop], timeout=self._settings.shutdown_s, return_when=asyncio.FIRST_COMPLETED)
        force_stop.cancel()

        if not task.done():
            logger.warning("stopped before a delivery was finished: the queue will deliver it again")
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    async def _retry_until_available[T](
        self, call: Callable[[], Awaitable[T]], name: str, operation: RetryOperation
    ) -> T:
        """Repeat a call until it does not raise `UnavailableError`."""
        backoff = _Backoff(name, self._metrics.retries(operation))
        while True:
            try:
                result = await call()
            except UnavailableError as error:
                await backoff.sleep(error)
            else:
                backoff.reset()
                return result

    # --- writes -------------------------------------------------------------------------------------------------------

    async def _handle_writes(self, delivery: Delivery) -> None:
        """Apply a delivery to the store, refresh the cache, and only then acknowledge the delivery."""
        if self._delay_s:
            await asyncio.sleep(self._delay_s)  # imitates the way through a broker

        messages = delivery.messages
        mutations = [message.mutation for message in messages]
        # The metrics take a write's age from its version. That would be wrong for restored entries and probes.
        versions = [mutation.version for mutation in mutations if not (mutation.restored or mutation.is_probe)]
        self._metrics.set_oldest_unacked(min(versions, default=None))

        apply = partial(self._apply_or_requeue, mutations)
        try:
            results = await self._retry_until_available(apply, "writing to the store", "apply")
            results = list(map(_reject_if_below_horizon, results))
        finally:
            self._metrics.set_oldest_unacked(None)
        self._metrics.observe_lag(versions, self._now_ms())

        await self._retry_until_available(
            lambda: self._refresh_or_defer(mutations, results), "refreshing the cache", "refresh"
        )

        self._metrics.redelivered.inc(sum(message.redelivered for message in messages))
        for mutation, result in zip(mutations, results, strict=True):
            if result.status is ApplyStatus.REJECTED:
                logger.error("the store refused a write: %s", result.reason, extra=mutation_log_fields(mutation))
        self._observer.add(mutations, results)

        await self._settle(delivery, results)

    async def _apply_or_requeue(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        """Apply mutations. If the store is unavailable for some keys only, publish their mutations again.

        Otherwise one such key would hold up the writes of all other keys.
        """
        results = await self._applier.apply(mutations)
        unavailable = [
            mutation for mutation, result in zip(mutations, results, strict=True) if result is KEY_UNAVAILABLE
        ]
        if not unavailable:
            return results

        # The same mutation comes back until its key is available, so do not log it each time.
        if unavailable[0].key != self._last_unavailable_key:
            self._last_unavailable_key = unavailable[0].key
            message = "the store is unavailable for this key only, retrying"
            logger.warning(message, extra=mutation_log_fields(unavailable[0]))
        self._metrics.retries("apply").inc(len(unavailable))

        await asyncio.sleep(_FIRST_DELAY_S)  # a queue with no other writes would deliver these again at once
        for mutation in unavailable:  # one by one, because together they may exceed the size of a message
            await self._publish_write([mutation])
        return results

    async def _refresh_or_defer(self, mutations: Sequence[Mutation], results: Sequence[ApplyResult]) -> None:
        """Refresh the cache or, if it is down, publish the refreshes.

        If publishing fails too, the caller repeats both steps. A full queue takes no refreshes, and drains only when
        this delivery ends, so the cache must get another chance each time.
        """
        missed = await self._cache_refresher.refresh_queued(mutations, results)
        if missed:
            await self._publish_refresh([Mutation(key, Entry(version)) for key, version in missed.items()])
            self._metrics.deferred_refreshes.inc(len(missed))
            logger.warning("the cache is down and will get %d refreshes later", len(missed))

    # --- refreshes ----------------------------------------------------------------------------------------------------

    async def _handle_refreshes(self, delivery: Delivery) -> None:
        """Drop entries from the cache that are older than the given versions. The next reader fills them again."""
        stored = [(message.mutation.key, message.mutation.version) for message in delivery.messages]
        await self._cache_refresher.invalidate(stored)  # if this fails, the queue gives them to another consumer
        await self._settle(delivery, [ApplyResult(ApplyStatus.APPLIED, version) for _, version in stored])

    async def _wait_for_cache(self) -> None:
        """Wait until the cache responds. Meanwhile the queue gives the refreshes to other processes."""
        probe = partial(self._cache_refresher.invalidate, [(PROBE.key, PROBE.version)])
        await self._retry_until_available(probe, "refreshing the cache", "late-refresh")

    async def _settle(self, delivery: Delivery, results: Sequence[ApplyResult]) -> None:
        """Acknowledge a delivery, and make its rejected writes dead letters. If that fails, it is delivered again."""
        deadline_s = self._settings.deadline_s
        try:
            async with asyncio.timeout(deadline_s):
                await delivery.settle(results)
        except TimeoutError:
            message = f"the queue did not acknowledge a delivery within {deadline_s:g} s (worker.deadline_s)"
            raise UnavailableError(message) from None


def _reject_if_below_horizon(result: ApplyResult) -> ApplyResult:
    """Make a write a dead letter if the store cannot tell whether its key was deleted since."""
    if result.stopped_by == "purge_horizon":
        return ApplyResult(ApplyStatus.REJECTED, result.version, _BELOW_HORIZON_REASON)
    return result
