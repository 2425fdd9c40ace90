"""The state of the whole cluster: `/admin/cluster` and `/metrics/cluster`."""

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec
from msgspec import Meta

MAX_BUSIEST_TOKENS: Final = 20
ROLES: Final = ("node", "worker")
PROCESS_STATUSES: Final = ("healthy", "degraded", "unhealthy", "starting", "draining", "stopped", "gone", "unknown")
SERVER_STATUSES: Final = ("up", "degraded", "down")


def _enum(*values: str) -> Meta:
    """Document the values of a string. Clients still accept those that a later version adds."""
    return Meta(extra_json_schema={"enum": list(values)})


def quantile(buckets: Mapping[str, float], share: float) -> float | None:
    """Estimate a quantile in seconds from counts by the upper bound of their bucket. Return None if all are 0."""
    rest = share * sum(buckets.values())  # how many more observations lie below the quantile
    lower = 0.0
    for upper, count in sorted((float(bound), count) for bound, count in buckets.items()):
        if count > 0 and rest <= count:  # the quantile is in this bucket, so interpolate between its bounds
            return round(lower + (upper - lower) * rest / count, 6)
        rest -= count
        lower = upper
    return None


class ProcessMetrics(msgspec.Struct, frozen=True, kw_only=True):
    """What one node or worker counted in the last `duration_s` seconds, and its present state.

    Counts: `requests` for keys by kind, their `errors` by status (5xx, except 501), `cache_reads` by result, the
    `writes` that a node sent to the queue or the store, `store_calls` by operation, and the `cpu_s` used. `latency`
    counts the requests, and `lag` the writes that a worker stored, by the upper bound of their bucket in seconds.

    State: `oldest_write_s` is the age of the oldest write that a worker holds. `clock_ahead_s` is how far versions are
    ahead of the clock. Only a process that runs a worker knows `queue_messages` and `dead_letters`.
    """

    duration_s: float
    requests: dict[str, int] = {}
    errors: dict[str, int] = {}
    cache_reads: dict[str, int] = {}
    latency: dict[str, int] = {}
    lag: dict[str, int] = {}
    writes: int = 0
    store_calls: dict[str, int] = {}
    cpu_s: float = 0.0
    oldest_write_s: float = 0.0
    clock_ahead_s: float = 0.0
    open_breakers: list[str] = []
    queue_messages: int | None = None
    dead_letters: int | None = None
    connections: int = 0
    memory_bytes: int | None = None

    def since(self, before: ProcessMetrics) -> ProcessMetrics:
        """Return the counts since an earlier reading. Both must count from the start of the same process."""

        def subtract(now: Mapping[str, int], old: Mapping[str, int]) -> dict[str, int]:
            return {name: count - old.get(name, 0) for name, count in now.items()}

        return msgspec.structs.replace(
            self,
            duration_s=round(self.duration_s - before.duration_s, 3),
            requests=subtract(self.requests, before.requests),
            errors=subtract(self.errors, before.errors),
            cache_reads=subtract(self.cache_reads, before.cache_reads),
            latency=subtract(self.latency, before.latency),
            lag=subtract(self.lag, before.lag),
            writes=self.writes - before.writes,
            store_calls=subtract(self.store_calls, before.store_calls),
            cpu_s=round(self.cpu_s - before.cpu_s, 3),
        )

    def per_second(self, count: float) -> float:
        """Return the rate of one of these counts."""
        return count / self.duration_s if self.duration_s > 0 else 0.0


class ClusterMetrics(msgspec.Struct, frozen=True, kw_only=True):
    """What all running nodes and workers did in the last ten seconds. Null: there was nothing to measure.

    `requests_per_s` has the requests for keys by kind: `reads`, `writes`, `deletes`, `listings` and `batches`. The
    latency is theirs. `errors_per_s` has their failures and those of watchers, by status: 5xx, except 501. `hit_ratio`
    is the share of reads that the cache served, 0 to 1. `queue_lag_s` is the 99th percentile of the time from accepting
    a write to storing it, or the age of the oldest write that a worker holds, if that is more. `cache_staleness_s` is
    the longest time since a node has confirmed that the cache has no stale entries. `detail` says why processes may be
    missing.
    """

    nodes: int
    workers: int
    requests_per_s: dict[str, float]
    errors_per_s: dict[str, float]
    latency_p50_s: float | None
    latency_p99_s: float | None
    hit_ratio: float | None
    queue_lag_s: float | None
    cache_staleness_s: float | None
    connections: int
    memory_bytes: int | None
    detail: str


class ClusterProcess(msgspec.Struct, frozen=True, kw_only=True):
    """A node or worker, as of its last report, which is `age_s` old.

    `id` changes with each start. `address` is where it listens, or the name of its `host`. `status` is that of its
    `/health`, or `starting`, `draining` or `stopped`. `gone`: it has stopped reporting. `unknown`: its reports cannot
    be read now. `applied_per_s` counts the writes that it brings from the queue to the store. `metrics` covers about
    ten seconds, and is null unless the process runs. `store_wrappers` has the state of each plugin that wraps its
    store, by name.
    """

    id: str
    role: Annotated[str, _enum(*ROLES)]
    host: str
    address: str
    scheme: Annotated[str, _enum("http", "https")] = "http"
    version: str
    status: Annotated[str, _enum(*PROCESS_STATUSES)]
    detail: str
    age_s: float
    uptime_s: float
    requests_per_s: float | None
    applied_per_s: float | None
    memory_bytes: int | None
    metrics: ProcessMetrics | None = None
    store_wrappers: dict[str, str] = {}


class ClusterServer(msgspec.Struct, frozen=True, kw_only=True):
    """A server of a tier, such as a Redis `master`, `replica` or `sentinel`.

    An empty `address` or `version` is unknown.
    """

    address: str
    role: str
    version: str
    status: Annotated[str, _enum(*SERVER_STATUSES)]
    detail: str


class ClusterTier(msgspec.Struct, frozen=True, kw_only=True):
    """The cache, queue or store, as the responding node sees it.

    `degraded`: it works, but a server is not up, or has warnings.
    """

    backend: str
    status: Annotated[str, _enum(*SERVER_STATUSES)]
    detail: str
    servers: list[ClusterServer]


class TokenTraffic(msgspec.Struct, frozen=True, kw_only=True):
    """The requests of one token on all nodes in the last ten seconds. A batch is one request.

    `requests_per_s` includes the refusals: the requests that got 403 or 429, and batches with a forbidden operation.
    """

    name: str
    requests_per_s: float
    refusals_per_s: float


class Cluster(msgspec.Struct, frozen=True, kw_only=True):
    """All nodes and workers, and the servers of `cache`, `queue` and `store`.

    `degraded`: there are `problems`, one for each cause. `unhealthy`: no node can write. `impact` says what still
    works, if that is known. `node` is the id of the node that responds. `queue_waiting` is the number of messages with
    writes that wait for a worker, or null if it is unknown or there is no queue. `tokens` has the 20 busiest tokens,
    the busiest first.
    """

    status: Annotated[str, _enum("healthy", "degraded", "unhealthy")]
    problems: list[str]
    impact: str = ""
    node: str
    metrics: ClusterMetrics
    queue_waiting: int | None
    processes: list[ClusterProcess]
    tiers: dict[str, ClusterTier]
    tokens: list[TokenTraffic] = []
