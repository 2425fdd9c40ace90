"""The constants of a node that no setting changes. Tests pass others to `open_node`, or to the part that they test."""

from __future__ import annotations

from typing import Final

import msgspec

__all__ = ("TUNING", "TierTuning", "Tuning")


class TierTuning(msgspec.Struct, frozen=True, kw_only=True):
    """The circuit breaker of a tier, and the limits of each of its operations.

    Attributes:
        failures: Failed calls in a row that open the circuit breaker.
        recovery_s: The time after which an open circuit breaker allows a trial call.
        in_flight: Calls that can run at once. The store has the setting `store.in_flight` instead.
        batch: The maximum number of items in a call.
        batch_bytes: The maximum number of bytes in a call. A single item may be larger.
        waiting: The maximum number of items that wait for a call. Further ones get 503.
        waiting_bytes: The same for their bytes.
    """

    failures: int = 3
    recovery_s: float = 0.5
    in_flight: int = 2
    batch: int = 1000
    batch_bytes: int = 1 << 20
    waiting: int = 10_000
    waiting_bytes: int = 64 << 20


class Tuning(msgspec.Struct, frozen=True, kw_only=True):
    """The constants of a node or worker.

    Attributes:
        cache: Its breaker opens at the first failure, because a call has then been tried twice: see
            `kvcore.node.cache.calls`.
        worker_batch: The maximum number of writes that a worker takes from the queue at once.
        ttl_jitter: The random share that is added to TTLs in the cache, so that entries do not all expire at once.
        purge_interval_s: The time between two purges of the store.
        trim_interval_s: The time between two decisions on what is old enough to purge.
        min_retention_s: `store.retention_changes` keeps at least this much.
        max_hold_s: A queue that is down or behind keeps at most this much.
        redelivery_s: The time in which a queue takes back the messages of a consumer that is gone.
    """

    cache: TierTuning = TierTuning(failures=1)
    queue: TierTuning = TierTuning()
    store: TierTuning = TierTuning()
    worker_batch: int = 1000
    ttl_jitter: float = 0.1
    purge_interval_s: float = 1.0
    trim_interval_s: float = 10.0
    min_retention_s: float = 600.0
    max_hold_s: float = 7 * 86_400.0
    redelivery_s: float = 120.0


TUNING: Final = Tuning()
