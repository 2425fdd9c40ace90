"""What `/metrics` and `/cache/stats` show."""

import secrets
import time
from collections.abc import Iterator
from typing import Any

from tests.unit.http.nodes import serve_node


def random_requests() -> Iterator[dict[str, Any]]:
    """Yield requests in which everything that a client chooses is new each time."""
    for method in ("GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS", "TRACE", f"M{secrets.token_hex(3).upper()}"):
        word = secrets.token_hex(4)
        headers = {"X-Request-Id": word, "Authorization": f"Bearer {word}", word: word, "traceparent": word}
        for path in (f"/{word}", f"/kv/{word}", f"/kv?key={word}", f"/kv?{word}=1", f"/keys?prefix={word}"):
            yield {"method": method, "url": path, "headers": headers}
    word = secrets.token_hex(4)
    for operation in ({"op": "put", "key": word, "value": 1}, {"op": "get", "key": word}, {"op": word, "key": word}):
        yield {"method": "POST", "url": "/batch", "json": {"operations": [operation]}}


async def test_clients_cannot_create_series() -> None:
    """Labels have a bounded number of values, whatever clients send."""
    async with serve_node() as (node, client):
        series = []
        for _ in range(2):
            for request in random_requests():
                await client.request(**request)
            samples = [sample for family in node.metrics.registry.collect() for sample in family.samples]
            series.append({(sample.name, *sample.labels.values()) for sample in samples})
        assert series[0] == series[1]


async def test_every_scraper_gets_the_oldest_text_format() -> None:
    """A scraper may refuse a newer format that it has not asked for."""
    async with serve_node() as (_, client):
        for accept in ("*/*", "text/plain;version=0.0.4", "application/openmetrics-text;version=1.0.0,*/*;q=0.1"):
            response = await client.get("/metrics", headers={"Accept": accept})
            assert response.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"


async def test_the_hit_rate_counts_missing_keys_too() -> None:
    """That a key does not exist is cached like any other result."""
    async with serve_node() as (_, client):
        rates = [(await client.get("/cache/stats")).json()["node"]]
        for _ in range(3):
            await client.get("/kv?key=none")
        rates.append((await client.get("/cache/stats")).json()["node"])
    assert rates == [
        {"cache_hits": 0, "cache_misses": 0, "hit_rate": 0.0},
        {"cache_hits": 2, "cache_misses": 1, "hit_rate": 66.67},
    ]


async def test_the_first_scrape_shows_the_cluster() -> None:
    """A node reads the cluster view for `/metrics`."""
    async with serve_node() as (_, client):
        lines = (await client.get("/metrics")).text.splitlines()
    assert "kvcore_cluster_worker_writes_per_second 0.0" in lines
    assert 'kvcore_cluster_tier_up{tier="store"} 1.0' in lines


async def test_metrics_are_generated_ten_times_a_second_at_most() -> None:
    """Generating them blocks other requests, so more frequent scrapes get the last ones."""
    async with serve_node() as (_, client):
        started_at = time.monotonic()
        # Every text counts the requests before it, so no two are equal.
        bodies = {(await client.get("/metrics")).text for _ in range(200)}
        assert 20 <= len(bodies) <= 22 + 10 * (time.monotonic() - started_at)
