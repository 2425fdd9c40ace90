"""`/health`, `/metrics` and `/cache/stats`: the state of a node or worker."""

from __future__ import annotations

from typing import Final

from litestar import get
from litestar.handlers import HTTPRouteHandler
from litestar.types import ASGIApp
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest

from kvcore import backends
from kvcore.http.openapi import describe_operation
from kvcore.http.problems import problem
from kvcore.http.rate_limit import RateLimit
from kvcore.http.requests import AnyRequest, parse_query
from kvcore.http.responses import NO_STORE, json_response, make_response
from kvcore.node.admin import Administration
from kvcore.node.cache_stats import get_read_counts
from kvcore.node.metrics import Metrics
from kvcore.node.runtime import Instance
from kvcore.wire.health import Alive, CacheStats, Health, NodeCacheStats, Ready
from kvcore.wire.kv import NoQuery

__all__ = ("health_handlers", "stats_handlers")

_RETRY_AFTER: Final = b"retry-after: 1\r\n"
_SCRAPES_PER_S: Final = 10.0
_SCRAPE_BURST: Final = 20


def health_handlers(instance: Instance) -> list[HTTPRouteHandler]:
    """Return the handlers of `/health…` and `/metrics`."""

    @get(
        "/health",
        operation_class=describe_operation({200: Health, 503: Health}),
        operation_id="getHealth",
        tags=["operations"],
    )
    async def health(request: AnyRequest) -> ASGIApp:
        """Return the health of the node and of its cache, queue and store.

        The status is 503 if the node is unhealthy.
        """
        parse_query(request.scope["query_string"], NoQuery)
        report = await instance.health()
        return json_response(report, NO_STORE, status=503 if report.status == "unhealthy" else 200)

    @get(
        "/health/live",
        operation_class=describe_operation({200: Alive}),
        operation_id="getLiveness",
        tags=["operations"],
    )
    async def live(request: AnyRequest) -> ASGIApp:
        """Return 200 while the process runs."""
        parse_query(request.scope["query_string"], NoQuery)
        return json_response(Alive(), NO_STORE)

    @get(
        "/health/ready",
        operation_class=describe_operation({200: Ready}),
        operation_id="getReadiness",
        tags=["operations"],
    )
    async def ready(request: AnyRequest) -> ASGIApp:
        """Return 200 if the node is ready for requests.

        The status is 503 while the node starts or stops, and if it cannot write to a store of its own.
        """
        parse_query(request.scope["query_string"], NoQuery)
        if instance.phase != "ready":
            return problem(
                "draining", f"this process is {instance.phase}", _RETRY_AFTER + NO_STORE, outcome="not-applied"
            )
        if error := await instance.store_error():
            return problem("unavailable", error, _RETRY_AFTER + NO_STORE, outcome="not-applied")
        return json_response(Ready(), NO_STORE)

    return [health, live, ready, _metrics_handler(instance.metrics.registry)]


def _metrics_handler(registry: CollectorRegistry) -> HTTPRouteHandler:
    # Generating the text blocks all other requests for milliseconds, and anybody may ask for it.
    limit = RateLimit(_SCRAPES_PER_S, _SCRAPE_BURST)
    text = b""

    @get("/metrics", operation_class=describe_operation({200: str}), operation_id="getMetrics", tags=["operations"])
    async def metrics(request: AnyRequest) -> ASGIApp:
        """Return the metrics in the Prometheus text format."""
        nonlocal text
        parse_query(request.scope["query_string"], NoQuery)
        if not text or not limit.take(""):
            text = generate_latest(registry)
        return make_response(text, CONTENT_TYPE_LATEST.encode(), NO_STORE)

    return metrics


def stats_handlers(administration: Administration, metrics: Metrics) -> list[HTTPRouteHandler]:
    """Return the handler of `/cache/stats`."""

    @get(
        "/cache/stats",
        operation_class=describe_operation({200: CacheStats}),
        operation_id="getCacheStats",
        tags=["operations"],
    )
    async def cache_stats(request: AnyRequest) -> ASGIApp:
        """Return the size and the hit rate of the cache."""
        parse_query(request.scope["query_string"], NoQuery)
        return json_response(_cache_stats(await administration.cache_stats(), _node_stats(metrics)), NO_STORE)

    return [cache_stats]


def _cache_stats(stats: backends.CacheStats, node: NodeCacheStats) -> CacheStats:
    return CacheStats(
        keys_count=stats.keys_count,
        max_keys_limit=stats.max_keys,
        memory_used_bytes=stats.memory_used_bytes,
        max_memory_bytes=stats.max_memory_bytes,
        cache_hits=stats.hits,
        cache_misses=stats.misses,
        hit_rate=_hit_rate(stats.hits, stats.misses),
        evictions=stats.evictions,
        node=node,
    )


def _node_stats(metrics: Metrics) -> NodeCacheStats:
    hits, misses = get_read_counts(metrics)
    return NodeCacheStats(cache_hits=hits, cache_misses=misses, hit_rate=_hit_rate(hits, misses))


def _hit_rate(hits: int, misses: int) -> float:
    return round(100 * hits / (hits + misses), 2) if hits else 0.0
