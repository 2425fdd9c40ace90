"""The constants of a node that no setting changes. Tests can pass other values to `open_node`."""

from typing import Final

import msgspec

PAGE_DEADLINE_S: Final = 5.0
"""The shortest deadline of a call to the store that handles a page of a listing, a deletion, the feed or the history.

The client has not chosen the size of such a call, so the call must succeed on a slow link too. At 20 Mbit/s, this is
enough to read and write again the largest page that a deletion keeps.
"""
HEAVY_BYTES: Final = 256 << 10
HEAVY_WRITES: Final = 250
"""A request that writes more bytes or more keys than these is *heavy*.

Heavy requests have their own calls to the store, which may take as long as the request and open no circuit breaker.
Otherwise, on a slow link, small writes would wait behind them, and would fail with them. While the store is
down, heavy requests share the circuit breaker of small writes instead, so that they do not all wait for their deadline.
"""
HEAVY_HISTORY_BYTES: Final = 64 << 10
"""A batch of several writes with more bytes than this is heavy if one of its keys has a history."""
HEAVY_HISTORY_WRITES: Final = 10
"""A batch with more puts and deletes than this is heavy if one of its keys has a history.

Such a write locks a dozen rows, stores its value twice, and reads the value that it replaces, which can have any size.
So even a smaller batch of writes needs the deadlines of a heavy request. But it must not wait behind large batches.
"""
HEAVY_TRANSACTION_DEADLINE_S: Final = 2.0
"""The lowest `Transaction.deadline_s` of a heavy request or a page.

A store ends a transaction whose node is silent for most of that time, and the transfer of values counts as silence.
So the transfer of a page should take at most half of its `Transaction.deadline_s`.
"""


def is_heavy_request(writes: int, size_bytes: int) -> bool:
    """Return True if one request with this many writes and bytes is heavy. Never add up separate requests."""
    return size_bytes > HEAVY_BYTES or writes > HEAVY_WRITES


class TierTuning(msgspec.Struct, frozen=True, kw_only=True):
    """The circuit breaker of a tier, and the limits of each of its operations.

    Attributes:
        failures: Failed calls in a row that open the circuit breaker.
        recovery_s: The time after which an open circuit breaker allows a trial call.
        in_flight: Calls that can run at once.
        batch: The maximum number of items in a call.
        batch_bytes: The maximum number of bytes in a call. A single item may be larger.
        waiting: The maximum number of items that wait for a call. Further items get 503.
        waiting_bytes: The maximum number of bytes that wait for a call.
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
        cache: The limits of the cache. Its breaker opens at the first failure that it sees, because that call has
            already waited out a stall: see `kvcore.node.cache.calls`.
        queue: The limits of the queue. One publication runs at a time, so that under load more writes share a message.
            A broker's work grows with the number of messages, so it then confirms them sooner.
        store: The limits of the store.
        worker_batch: The maximum number of writes that a worker takes from the queue at once.
        worker_delay_s: How long a worker holds each delivery before it begins. Only the pytest fixtures set this.
        ttl_jitter: The random share that is added to TTLs in the cache, so that entries do not all expire at once.
        purge_interval_s: The time between two purges of the store.
        trim_interval_s: The time between two decisions on what is old enough to purge.
        min_retention_s: `store.retention_changes` never shortens the retention to less than this.
        max_hold_s: A queue that is down or behind extends the retention to at most this.
        redelivery_s: The time in which a queue takes back the messages of a consumer that is gone.
    """

    cache: TierTuning = TierTuning(failures=1)
    queue: TierTuning = TierTuning(in_flight=1)
    store: TierTuning = TierTuning()
    worker_batch: int = 1000
    worker_delay_s: float = 0.0
    ttl_jitter: float = 0.1
    purge_interval_s: float = 1.0
    trim_interval_s: float = 10.0
    min_retention_s: float = 600.0
    max_hold_s: float = 7 * 86_400.0
    redelivery_s: float = 120.0


TUNING: Final = Tuning()
