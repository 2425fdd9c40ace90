"""The write path: reserve the slots in the cache, then write through the queue, or straight to the store.

The queue confirms a write before the cache gets it, so no reader sees a write that was never accepted. A failing cache
never fails a write. `kvcore.slots` explains the order of the steps, `kvcore.node.direct` the writes without a queue.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from kvcore.backends import Cache, Install, Queue, Refresh, Reserve, Store
from kvcore.errors import KvcoreError, OverloadedError, UnavailableError
from kvcore.model import Mutation, Outcome, Verdict, Version, is_final
from kvcore.node.applying import LeasedMutation, Lifetimes, WriteReport, answer_to
from kvcore.node.batching import Batcher
from kvcore.node.direct import DirectWrites
from kvcore.node.isolating import isolated_apply
from kvcore.node.metrics import Metrics
from kvcore.node.tiers import Tier, complete, nothing_of
from kvcore.slots import Reservation

__all__ = ("WritePath",)

logger = logging.getLogger(__name__)


class WritePath:
    """Sends mutations to the queue or the store.

    Args:
        refresh: Tells the cache what the store has after a direct write.
        report: Gets the outcomes of direct writes.
    """

    def __init__(
        self,
        cache: Tier[Cache],
        queue: Tier[Queue] | None,
        store: Tier[Store],
        *,
        refresh: Callable[[Sequence[Refresh]], Awaitable[None]],
        lifetimes: Lifetimes,
        metrics: Metrics,
        report: WriteReport,
    ) -> None:
        self._lifetimes = lifetimes
        self._metrics = metrics.writes
        self._has_queue = queue is not None
        self._direct = DirectWrites(
            apply=isolated_apply(store),
            refresh=refresh,
            lifetimes=lifetimes,
            report=report,
            metrics=metrics.writes,
        )
        batches = metrics.tiers.batches
        self._reserve = cache.batcher(
            cache.guarded("reserve", complete(cache.backend.reserve)),
            weigh=lambda asked: len(asked.key),
            observe=batches("cache", "reserve"),
        )
        self._install = cache.batcher(
            nothing_of(cache.guarded("install", cache.backend.install)),
            weigh=lambda install: len(install.key) + len(install.entry.value or b"") + 64,
            observe=batches("cache", "install"),
        )
        self._apply = store.batcher(
            self._direct.apply, weigh=lambda write: write.mutation.size_bytes, observe=batches("store", "apply")
        )
        self._batchers: list[Batcher[Any, Any]] = [self._reserve, self._install, self._apply]
        if queue is not None:
            publish = queue.guarded("publish", partial(queue.backend.publish, "writes"))
            self._publish = queue.batcher(nothing_of(publish), weigh=_size_of, observe=batches("queue", "publish"))
            self._submit = queue.batcher(
                # A slow worker does not mean that the queue is down.
                queue.guarded("submit", complete(queue.backend.submit), slow_is_failure=False),
                weigh=_size_of,
                observe=batches("queue", "submit"),
            )
            self._batchers += [self._publish, self._submit]

    async def aclose(self) -> None:
        """Wait for running calls."""
        for batcher in self._batchers:
            await batcher.aclose()
        await self._direct.aclose()

    async def reserve(self, keys: Sequence[str], tokens: Sequence[str]) -> list[Version | None]:
        """Announce writes to the cache, with a token for each. Return the version that the cache has of each key, if any."""
        lease_ms = self._lifetimes.lease_ms
        asked = [
            Reserve(key, token, reader=False, lifetime_ms=lease_ms) for key, token in zip(keys, tokens, strict=True)
        ]
        return [slot.version if isinstance(slot, Reservation) else None for slot in await self._reserve.many(asked)]

    async def send(
        self, writes: Sequence[LeasedMutation], *, accept: bool, until_s: float
    ) -> Sequence[Outcome | KvcoreError | None]:
        """Send mutations through the queue or, without a working queue, to the store.

        Returns an outcome or an error for each. With `accept`, None means that the queue has accepted the mutation.
        `until_s` is a time of the event loop.
        """
        if not self._has_queue:
            return await self._send_direct(writes, until_s)
        batcher: Batcher[Mutation, Any] = self._publish if accept else self._submit
        answers = await batcher.many([one.mutation for one in writes], until_s)
        queued = [one for one, answer in zip(writes, answers, strict=True) if not isinstance(answer, KvcoreError)]
        self._metrics.ways["queue"].inc(len(queued))
        if accept:
            await self._show(queued)
        if len(queued) == len(writes) or asyncio.get_running_loop().time() >= until_s:
            return answers
        failed = {
            position: answer
            for position, answer in enumerate(answers)
            if isinstance(answer, UnavailableError) and not isinstance(answer, OverloadedError)
        }
        logger.debug("%d writes go past the queue", len(failed))
        outcomes = await self._send_direct([writes[position] for position in failed], until_s)
        for (position, error), outcome in zip(failed.items(), outcomes, strict=True):
            repeated = error.outcome == "unknown"  # the queue may have taken it
            answers[position] = outcome
            if isinstance(outcome, Outcome):
                answers[position] = _past_queue(writes[position].mutation, outcome, repeated=repeated)
            elif repeated and isinstance(outcome, UnavailableError):
                outcome.outcome = "unknown"
        return answers

    async def _send_direct(self, writes: Sequence[LeasedMutation], until_s: float) -> list[Outcome | KvcoreError]:
        outcomes = await self._apply.many(writes, until_s)
        applied = sum(isinstance(outcome, Outcome) for outcome in outcomes)
        self._metrics.ways["store"].inc(applied)
        if self._has_queue:
            self._metrics.past_queue.inc(applied)
        return outcomes

    async def _show(self, writes: Sequence[LeasedMutation]) -> None:
        """Install in the cache what the queue has accepted."""
        lifetime_ms = self._lifetimes.pending_ms
        await self._install.many(
            [Install(one.mutation.key, one.mutation.entry, one.token, lifetime_ms()) for one in writes]
        )


def _past_queue(mutation: Mutation, outcome: Outcome, *, repeated: bool) -> Outcome:
    """Return the outcome for the writer of a mutation that went past the queue."""
    if mutation.request_id and outcome.verdict is Verdict.CONFLICT and not is_final(mutation, outcome):
        # The queue may have the expected version and an earlier try of this request, which can still succeed.
        return Outcome(Verdict.UNKNOWN, outcome.version, outcome.exists)
    return answer_to(mutation, outcome, repeated=repeated)


def _size_of(mutation: Mutation) -> int:
    return mutation.size_bytes
