"""All metrics of a node or worker. Each process has its own registry."""

import logging
import math
import platform
import time
from collections.abc import Callable, Iterable
from typing import Any, Final, Literal, get_args

from prometheus_client import CollectorRegistry
from prometheus_client.gc_collector import GCCollector
from prometheus_client.platform_collector import PlatformCollector
from prometheus_client.process_collector import ProcessCollector

from kvcore import __version__
from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import Kind, require
from kvcore.backends.queue import Channel, QueueStats
from kvcore.backends.status import Status
from kvcore.errors import ConditionFailedError, RequestError
from kvcore.model import ApplyStatus, Version, version_ms
from kvcore.node.metrics.cluster import ClusterGauges
from kvcore.node.metrics.types import Counter, MetricFamilies, MetricInfo
from kvcore.node.tiers.circuit_breaker import BreakerState
from kvcore.node.tiers.tier import CallOutcome, Tier
from kvcore.system.reloading import count_broken_files

logger = logging.getLogger(__name__)

_DURATION_BUCKETS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)
_LAG_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0, 7200.0)
_BATCH_SIZE_BUCKETS = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)


class Metrics:
    """The metrics of one process."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        PlatformCollector(registry=self.registry)
        GCCollector(registry=self.registry)
        self._families = families = MetricFamilies(self.registry)

        families.gauge(
            "kvcore_build_info",
            "Always 1. The labels show which versions run.",
            version="the version of kvcore",
            python="the version of Python",
        ).labels(__version__, platform.python_version()).set(1)
        self.ready = families.gauge(
            "kvcore_ready", "1 if the process is ready, 0 until it has reached its store and while it drains."
        ).labels()
        self.waiting_for_workers = families.gauge(
            "kvcore_waiting_for_workers",
            "1 while listings and transactions fail on this node, because the cache cannot say which writes are queued.",
        ).labels()
        self.clock_ahead = families.gauge(
            "kvcore_clock_ahead_seconds",
            "How far the newest version that the node has seen is ahead of its clock. A refused version counts for a minute. If"
            " this stays above 0, a clock is wrong. Above clock.max_ahead_s, the node refuses writes.",
        ).labels()
        self.auth_file_errors = families.counter(
            "kvcore_auth_file_errors_total",
            "Changes of a file of tokens or keys (auth.file, auth.jwt.keys) that could not be read. The old content stays valid.",
        ).labels()
        families.gauge(
            "kvcore_broken_files", "Replaced certificates and secrets that cannot be used. The old content stays valid."
        ).labels().set_function(count_broken_files)
        self.expiring = families.gauge(
            "kvcore_expiring", "Expiring tokens, and expiring or expired certificates.", kind=("certificate", "token")
        )
        self.expired_token_refusals = families.counter(
            "kvcore_expired_token_refusals_total", "Refusals of an expired token, over HTTP or the Redis port."
        ).labels()
        self.purged = families.counter(
            "kvcore_purged_total",
            "Expired values that this process has freed in the store, and old deletes and responses that it has removed.",
        ).labels()
        self.task_crashes = families.counter(
            "kvcore_task_crashes_total",
            "Crashes of background tasks. Each is a bug. The task is restarted, and the log has the traceback.",
            task="the name of the task, such as `invalidator` or `plugin audit`",
        )

        self.invalidation = InvalidationMetrics(families)
        self.http = HttpMetrics(families)
        self.reads = ReadMetrics(families)
        self.writes = WriteMetrics(families)
        self.changes = ChangeMetrics(families)
        self.history = HistoryMetrics(families)
        self.tiers = TierMetrics(families)
        self.worker = WorkerMetrics(families)
        self.cluster = ClusterGauges(families)

    def list_metrics(self) -> list[MetricInfo]:
        """Return all metrics of kvcore, by name."""
        return self._families.list_metrics()


# --- requests ---------------------------------------------------------------------------------------------------------

Limit = Literal[
    "address-rate",
    "token-rate",
    "concurrent-requests",
    "bulk-requests",
    "waiting-readers",
    "watchers",
    "token-watchers",
    "connections",
    "buffered-bytes",
    "head-size",
    "pipelined-requests",
    "head-timeout",
    "body-timeout",
    "send-timeout",
]
"""Why a request was refused or a connection was closed."""


class HttpMetrics:
    """Requests and connections."""

    def __init__(self, families: MetricFamilies) -> None:
        self.requests = families.histogram(
            "kvcore_http_request_duration_seconds",
            "Duration of requests, from the end of the headers to the end of the response. For /changes, only until the wait begins.",
            _DURATION_BUCKETS,
            operation="the `operationId` in the OpenAPI document, or `none` for unknown paths and requests that were refused early",
            status="the status of the response, such as `200`",
        )
        self.in_progress = families.gauge(
            "kvcore_http_requests_in_progress",
            "Requests in progress, including those whose bodies are still arriving, but without watchers.",
        ).labels()

        self.connections = families.gauge(
            "kvcore_http_connections", "Open connections. limits.connections is the limit."
        ).labels()
        self.buffered = families.gauge(
            "kvcore_http_buffered_bytes",
            "Memory of requests, of the values that they read, and of unread responses. limits.buffered_bytes is the limit.",
        ).labels()

        self._limited = families.counter(
            "kvcore_http_limited_total",
            "Requests that were refused and connections that were closed because of a limit. See docs/understand/limits.md.",
            limit=get_args(Limit),
        ).initialize_labels()
        self.batch_operations = families.counter(
            "kvcore_batch_operations_total",
            "Operations in batches and committed transactions. The request itself has status 200.",
            operation=("get", "put", "delete", "patch", "check"),
            status="the status of the operation, such as `200`",
        )

    def count_limit_hit(self, limit: Limit) -> None:
        """Count a refused request or a closed connection."""
        self._limited.labels(limit).inc()


# --- reads and writes -------------------------------------------------------------------------------------------------

CacheReadResult = Literal["hit", "negative", "miss", "stale", "bypass", "error", "unconfirmed"]
CACHE_HITS: Final[tuple[CacheReadResult, ...]] = ("hit", "negative", "unconfirmed")
"""The reads that the cache has served without the store."""
WriteDestination = Literal["queue", "store"]


class ReadMetrics:
    """Reads, and how the cache was used for them."""

    def __init__(self, families: MetricFamilies) -> None:
        results = families.counter(
            "kvcore_cache_reads_total",
            "Reads by the result of the cache lookup. hit: the value; negative: the key does not exist; miss: unknown; stale: older than"
            " min_version, or checked with the store because the cache was not confirmed; bypass: not asked, because of the request"
            " or an open circuit breaker; error: the cache failed; unconfirmed: served without that check, because the store is"
            " down. The hit rate counts hit, negative and unconfirmed.",
            result=get_args(CacheReadResult),
        )
        self.results = {result: results.labels(result) for result in get_args(CacheReadResult)}
        self.leases_refused = families.counter(
            "kvcore_cache_leases_refused_total",
            "Reads that waited for another reader to fill the cache, instead of asking the store.",
        ).labels()


class InvalidationMetrics:
    """How closely the cache follows the store."""

    def __init__(self, families: MetricFamilies) -> None:
        self.lag = families.gauge(
            "kvcore_cache_invalidation_lag_seconds",
            "Time since this process last confirmed that the cache has no stale entries. Above cache.max_staleness_s, a node checks"
            " each read with the store.",
        ).labels()
        self.repairs = families.counter(
            "kvcore_cache_repairs_total",
            "Stale entries that the invalidator removed from the cache, because their writers had not.",
        ).labels()
        self.clears = families.counter(
            "kvcore_cache_clears_total",
            "Times that the invalidator cleared the cache: it was new or too far behind, or the store was restored or failed over.",
        ).labels()


class WriteMetrics:
    """Writes, and what the store did with them."""

    def __init__(self, families: MetricFamilies) -> None:
        writes = families.counter(
            "kvcore_writes_total",
            "Writes through the queue, and writes of this process straight to the store. A retry counts again.",
            way=get_args(WriteDestination),
        )
        self.by_destination = {destination: writes.labels(destination) for destination in get_args(WriteDestination)}
        self.queue_fallbacks = families.counter(
            "kvcore_writes_queue_bypassed_total",
            "Writes straight to the store because the queue was down. They are slower.",
        ).labels()
        self.uncached = families.counter(
            "kvcore_writes_uncached_total",
            "Accepted writes that the node also sent to the store, because the cache could not show them. They are slower.",
        ).labels()
        self.retries = families.counter(
            "kvcore_write_retries_total",
            "Writes that were sent again with a higher version, because the store had a newer one.",
        ).labels()

        mutations = families.counter(
            "kvcore_mutations_total",
            "Writes that this process applied to the store, by result. superseded: the store had a newer version;"
            " rejected: the store refused it (a dead letter, if it came from the queue).",
            apply_status=tuple(ApplyStatus),
        )
        self.by_status = {status: mutations.labels(status.value) for status in ApplyStatus}

        self._transactions = families.counter(
            "kvcore_transactions_total",
            "Transactions, patches and conditional writes, by result. conflict: a condition failed; refused:"
            " another error of the request, such as a wrong type; unavailable: status 503. A retry counts again.",
            result=("committed", "conflict", "refused", "unavailable"),
        ).initialize_labels()
        self.committed_transactions = self._transactions.labels("committed")

    def count_failed_transaction(self, error: Exception) -> None:
        """Count a transaction that was not committed, or whose outcome is unknown."""
        if isinstance(error, ConditionFailedError):
            self._transactions.labels("conflict").inc()
        else:
            self._transactions.labels("refused" if isinstance(error, RequestError) else "unavailable").inc()


class ChangeMetrics:
    """The change feed."""

    def __init__(self, families: MetricFamilies) -> None:
        self.watchers = families.gauge(
            "kvcore_watchers", "Open requests for /changes. limits.watchers is the limit."
        ).labels()
        self.delay = families.histogram(
            "kvcore_change_delay_seconds",
            "Time from a commit in the store until the node has read it for the watchers that keep up. It includes any difference"
            " between their clocks.",
            _LAG_BUCKETS,
        ).labels()
        self.records = families.gauge(
            "kvcore_change_log_records",
            "Records in the change log of the store, one for each batch of writes. Nodes count them once a minute.",
        ).labels()


class HistoryMetrics:
    """Versions of keys, and deletions that can be undone."""

    def __init__(self, families: MetricFamilies) -> None:
        self.size = families.gauge(
            "kvcore_history_bytes",
            "Size of the history in the store. history.max_bytes is the limit. Nodes measure it about once a minute.",
        ).labels()
        self.written = families.counter(
            "kvcore_history_written_bytes_total", "Bytes of versions and deletions that this process has kept."
        ).labels()
        self.dropped = families.counter(
            "kvcore_history_dropped_bytes_total",
            "Bytes of versions that were not recorded because the history is full. Raise history.max_bytes.",
        ).labels()
        self.undone = families.counter("kvcore_undo_restored_total", "Keys that undos have restored.").labels()


# --- backends ---------------------------------------------------------------------------------------------------------


class TierMetrics:
    """Calls to backends, circuit breakers and connections."""

    def __init__(self, families: MetricFamilies) -> None:
        kinds = get_args(Kind)
        operation = "the method of [the contract](../extend/backends.md)"

        self._batches = families.histogram(
            "kvcore_batch_items",
            "Items in one bulk call to a backend. A busy node has large ones.",
            _BATCH_SIZE_BUCKETS,
            tier=kinds,
            operation=f"{operation}; `fill`: keys that were missing in the cache",
        )
        self.calls = families.histogram(
            "kvcore_backend_call_duration_seconds",
            "Duration of bulk calls to a backend, by result. overloaded: it did nothing; timeout: no response within the deadline;"
            " fault: a bug in the backend; cancelled: the caller stopped waiting.",
            _DURATION_BUCKETS,
            tier=kinds,
            operation=operation,
            outcome=get_args(CallOutcome),
        )

        self._breakers = families.gauge(
            "kvcore_breaker_open", "1 while a circuit breaker of a tier is open or half-open.", tier=kinds
        )
        self._transitions = families.counter(
            "kvcore_breaker_transitions_total",
            "State changes of circuit breakers. Many of them mean that a server comes and goes.",
            tier=kinds,
            state=tuple(BreakerState),
        )
        self._refused = families.counter(
            "kvcore_breaker_refused_calls_total", "Calls that an open circuit breaker refused.", tier=kinds
        )

        self._connections = families.gauge(
            "kvcore_backend_connections",
            "Connections of the backend to its servers.",
            tier=kinds,
            state=("open", "in-use"),
        )
        self._connections_limit = families.gauge(
            "kvcore_backend_connections_limit",
            "The maximum number of connections that the backend opens. At this limit, calls wait. Missing if there is no limit.",
            tier=kinds,
        )
        self._retries = families.counter(
            "kvcore_backend_retries_total",
            "Statements and connection attempts that the backend repeated by itself.",
            tier=kinds,
        )
        self._warnings = families.gauge(
            "kvcore_backend_warnings",
            "States of the backend's servers that endanger data, such as a second primary. `/health` names them.",
            tier=kinds,
        )

        self._pools: dict[Kind, tuple[Status, Counter]] = {}
        families.on_collect(self._update_pools)

    def batch_observer(self, tier: Kind, operation: str) -> Callable[[int], None]:
        """Return the function that counts the items of a bulk call."""
        return self._batches.labels(tier, operation).observe

    def call_observer(self, tier: Kind, operation: str, outcome: CallOutcome) -> Callable[[float], None]:
        """Return the function that counts a call, given its duration in seconds."""
        return self.calls.labels(tier, operation, outcome).observe

    def count_breaker_transition(self, tier: Kind, state: BreakerState) -> None:
        """Count a state change of a circuit breaker."""
        self._transitions.labels(tier, state.value).inc()

    def refusal_counter(self, tier: Kind) -> Callable[[], None]:
        """Return the function that counts a call which a circuit breaker refused."""
        return self._refused.labels(tier).inc

    def register(self, tier: Tier[Any]) -> None:
        """Show the state of a tier's circuit breaker, and the connections of its backend."""
        for state in BreakerState:
            self._transitions.labels(tier.kind, state.value)
        self._breakers.labels(tier.kind).set_function(lambda: tier.breaker_state is not BreakerState.CLOSED)
        if Capability.STATUS in tier.backend.capabilities:
            self._pools[tier.kind] = require(tier.backend, Capability.STATUS), self._retries.labels(tier.kind)

    def has_disconnected_backend(self) -> bool:
        """Return True if a backend reports that it has no open connection."""
        self._update_pools()
        return any(state == "open" and not gauge.value for (_, state), gauge in self._connections.items())

    def _update_pools(self) -> None:
        """Copy each backend's counts of connections, retries and warnings into the metrics."""
        self._connections.clear()
        self._connections_limit.clear()

        for tier, (status, retries) in self._pools.items():
            try:
                self._warnings.labels(tier).set(len(status.warnings()))
                stats = status.pool()
            except Exception:  # a bug in a backend must not hide the other metrics
                logger.exception("the %s failed to return the state of its connections", tier)
                continue
            if stats is None:
                continue

            self._connections.labels(tier, "open").set(stats.open)
            self._connections.labels(tier, "in-use").set(stats.in_use)
            if stats.limit is not None:
                self._connections_limit.labels(tier).set(stats.limit)
            retries.value = stats.retries


# --- workers ----------------------------------------------------------------------------------------------------------

RetryOperation = Literal["consume-writes", "consume-refreshes", "apply", "refresh", "late-refresh"]
"""The steps that a worker retries until they work. "late-refresh" delivers a refresh that had to be queued."""


class WorkerMetrics:
    """Workers, and the queue as they see it."""

    def __init__(self, families: MetricFamilies) -> None:
        self.lag = families.histogram(
            "kvcore_lag_seconds",
            "Time from a write to its arrival in the store, for writes that a worker applied.",
            _LAG_BUCKETS,
        ).labels()
        self._oldest: Version | None = None
        families.gauge(
            "kvcore_lag_oldest_seconds",
            "Age of the oldest write that this worker has received and not applied yet. It grows while the store is down.",
        ).labels().set_function(self.oldest_s)

        self.redelivered = families.counter(
            "kvcore_redelivered_mutations_total",
            "Writes that the queue delivered again, after a worker stopped or lost its connection.",
        ).labels()
        self.deferred_refreshes = families.counter(
            "kvcore_refreshes_deferred_total",
            "Updates of the cache that were put on the queue because the cache was down. Until then it may have older values.",
        ).labels()
        self._retries = families.counter(
            "kvcore_worker_retries_total",
            "Retries of a worker: to consume from the queue, to apply to the store, to update the cache (refresh), or to deliver an"
            " update that the cache missed (late-refresh).",
            operation=get_args(RetryOperation),
        ).initialize_labels()

        channels = get_args(Channel)
        self._messages = families.gauge(
            "kvcore_queue_messages",
            "Messages in the queue, each with one or more writes. waiting, or received by a worker (unacked).",
            channel=channels,
            state=("waiting", "unacked"),
        )
        self._consumers = families.gauge(
            "kvcore_queue_consumers", "Workers that consume a channel. Without any, writes wait.", channel=channels
        )
        self._dead_letters = families.gauge(
            "kvcore_queue_dead_letters", "Writes that the store refused. NaN: not known."
        ).labels()
        self._dead_letters.set(math.nan)
        self.queue_stats: QueueStats | None = None

    def set_oldest_unacked(self, oldest: Version | None) -> None:
        """Set the oldest mutation that was received and not applied yet. None: there is none."""
        self._oldest = oldest

    def oldest_s(self) -> float:
        """Return the age in seconds of the oldest mutation that was received and not applied yet, or 0."""
        return 0.0 if self._oldest is None else max(0.0, time.time() - version_ms(self._oldest) / 1000)

    def observe_lag(self, versions: Iterable[Version], now_ms: int) -> None:
        """Record the lag of mutations that were just stored: the time from their versions until `now_ms`."""
        observe = self.lag.observe
        for version in versions:
            observe(max(0, now_ms - version_ms(version)) / 1000)

    def retries(self, operation: RetryOperation) -> Counter:
        """Return the counter of one kind of retry."""
        return self._retries.labels(operation)

    def set_queue_stats(self, stats: QueueStats | None) -> None:
        """Show the state of the queue. None: it does not respond."""
        self.queue_stats = stats
        self._messages.clear()
        self._consumers.clear()
        self._dead_letters.set(math.nan)
        if stats is None:
            return

        for state, counts in (("waiting", stats.waiting), ("unacked", stats.unacked or {})):
            for channel, count in counts.items():
                self._messages.labels(channel, state).set(count)
        for channel, count in stats.consumers.items():
            self._consumers.labels(channel).set(count)
        if stats.dead_letters is not None:
            self._dead_letters.set(stats.dead_letters)
