"""`/health`, `/metrics` and `/cache/stats`: the state of a node or worker."""

from contextlib import suppress
from typing import Final

from litestar import Controller
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, generate_latest

from kvcore.errors import UnavailableError
from kvcore.http.endpoint import endpoint
from kvcore.http.problems import problem
from kvcore.http.responses import NO_STORE, Response, json_response, make_response
from kvcore.node.admin.cache_stats import get_read_counts
from kvcore.node.admin.operations import Administration
from kvcore.node.auth.rate_limit import RateLimit
from kvcore.node.instance import Instance, Node
from kvcore.node.metrics.families import Metrics
from kvcore.wire.cluster import ClusterMetrics
from kvcore.wire.health import Alive, CacheStats, Health, NodeCacheStats, Ready

_RETRY_HEADERS: Final = b"retry-after: 1\r\n" + NO_STORE
_SCRAPES_PER_S: Final = 10.0
_SCRAPE_BURST: Final = 20

_NO_CACHE: Final = CacheStats(
    has_cache=False,
    keys_count=0,
    memory_used_bytes=0,
    evictions=0,
    cache_hits=0,
    cache_misses=0,
    hit_rate=0,
    node=NodeCacheStats(cache_hits=0, cache_misses=0, hit_rate=0),
)


class MetricsPage:
    """The metrics as text.

    Generating the text blocks other requests for milliseconds, and may need no token. So it has a rate limit.
    """

    def __init__(self, instance: Instance) -> None:
        self._metrics = instance.metrics
        self._view = instance.cluster if isinstance(instance, Node) else None
        self._limit = RateLimit(_SCRAPES_PER_S, _SCRAPE_BURST)
        self._text = b""

    async def render(self) -> bytes:
        """Return the current text, or the previous text if the rate limit is reached."""
        cluster = None
        if self._view is not None:
            with suppress(UnavailableError):  # the node is stopping
                cluster = await self._view.read()

        wait_s = self._limit.take("")  # all clients share one bucket
        if not wait_s:
            self._metrics.cluster.set(cluster)
            self._text = generate_latest(self._metrics.registry)
        return self._text


class HealthController(Controller):
    """The health and the metrics of a node or worker."""

    tags = ("operations",)

    @endpoint(
        "GET",
        "/health",
        operation_id="getHealth",
        access="token",
        open_if="open_health",
        responses={200: Health, 503: Health},
    )
    async def health(self, instance: Instance) -> Health | Response:
        """Return the health of the node and of its cache, queue and store.

        The status is 503 if the node is unhealthy.
        """
        health = await instance.health()
        return json_response(health, NO_STORE, status=503) if health.status == "unhealthy" else health

    @endpoint("GET", "/health/live", operation_id="getLiveness", access="open")
    async def live(self) -> Alive:
        """Return 200 while the process runs."""
        return Alive("alive")

    @endpoint("GET", "/health/ready", operation_id="getReadiness", access="open")
    async def ready(self, instance: Instance) -> Ready | Response:
        """Return 200 if the node is ready for requests.

        The status is 503 until the node has reached its store once, while it stops, and if it cannot write to a store
        of its own. A later outage of a shared store leaves the node ready.
        """
        # This route needs no token, and a reason may name servers, users and files.
        is_public = instance.authenticator is None or instance.settings.auth.open_health
        if instance.phase == "starting" and instance.start_problem:
            reason = instance.start_problem if is_public else "this process has not reached its store: see its log"
            return problem("unavailable", reason, _RETRY_HEADERS, outcome="not-applied")
        if instance.phase != "ready":
            return problem("draining", f"this process is {instance.phase}", _RETRY_HEADERS, outcome="not-applied")

        error = await instance.store_error()
        if error:
            reason = error if is_public else "the store of this process has failed: see GET /health"
            return problem("unavailable", reason, _RETRY_HEADERS, outcome="not-applied")
        return Ready("ready")

    @endpoint(
        "GET", "/metrics", operation_id="getMetrics", access="token", open_if="open_metrics", responses={200: str}
    )
    async def metrics(self, metrics_page: MetricsPage) -> Response:
        """Return the metrics in the Prometheus text format 0.0.4, which every scraper accepts."""
        return make_response(await metrics_page.render(), CONTENT_TYPE_PLAIN_0_0_4.encode(), NO_STORE)


class ClusterMetricsController(Controller):
    """The metrics of all nodes and workers. They reveal no addresses, so they are as public as `/metrics`."""

    tags = ("operations",)

    @endpoint("GET", "/metrics/cluster", operation_id="getClusterMetrics", access="token", open_if="open_metrics")
    async def cluster_metrics(self, node: Node) -> ClusterMetrics:
        """Return the traffic, hit rate, queue lag and cache staleness of the whole cluster."""
        return await node.cluster.metrics()


class CacheStatsController(Controller):
    """The statistics of the cache."""

    tags = ("operations",)

    @endpoint("GET", "/cache/stats", operation_id="getCacheStats", access="token")
    async def cache_stats(self, administration: Administration, metrics: Metrics) -> CacheStats:
        """Return the size and the hit rate of the cache, or say that there is none."""
        if administration.cache_statistics is None:
            return _NO_CACHE

        stats = await administration.cache_stats()
        hits, misses = get_read_counts(metrics)
        return CacheStats(
            keys_count=stats.keys_count,
            max_keys_limit=stats.max_keys,
            memory_used_bytes=stats.memory_used_bytes,
            max_memory_bytes=stats.max_memory_bytes,
            cache_hits=stats.hits,
            cache_misses=stats.misses,
            hit_rate=_hit_rate(stats.hits, stats.misses),
            evictions=stats.evictions,
            node=NodeCacheStats(cache_hits=hits, cache_misses=misses, hit_rate=_hit_rate(hits, misses)),
        )


def _hit_rate(hits: int, misses: int) -> float:
    return round(100 * hits / (hits + misses), 2) if hits else 0.0
