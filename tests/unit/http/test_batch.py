"""What batches and listings ask of the tiers, and how much they return at once."""

import asyncio
from collections import Counter
from typing import Any

import httpx
import pytest

from kvcore.backends.capabilities import Capability
from kvcore.model import Entry, Version
from kvcore.node.instance import Node
from kvcore.node.tuning import TierTuning, Tuning
from tests.support.fake_plugins import FakePlugin, FakeStore
from tests.unit.http.nodes import serve_node

BULK_CALLS = {
    "read",
    "reserve",
    "install",
    "refresh",
    "publish writes",
    "get",
    "apply",
    "scan",
    "fence",
    "raise_cache_floor",
}
WRITES_BY_QUEUE = {
    "fake": Counter({"reserve": 1, "install": 1, "publish writes": 1}),
    "none": Counter({"reserve": 1, "refresh": 1, "apply": 1}),
}


def calls(node: Node) -> Counter[str]:
    """Return the bulk calls to all tiers since the last time."""
    totals: Counter[str] = Counter()
    for tier in node.tiers.values():
        counts = tier.backend.faults.calls
        totals += Counter({name: count for name, count in counts.items() if name in BULK_CALLS})
        counts.clear()
    return totals


def make_keys(count: int) -> list[str]:
    """Return keys in their order."""
    return [f"key {number:03}" for number in range(count)]


def store(node: Node, keys: list[str], value: bytes = b"1") -> None:
    """Write keys to the store directly."""
    for key in keys:
        node.tiers["store"].backend.entries[key] = Entry(Version(f"{1:024x}"), value)


async def run(client: httpx.AsyncClient, *operations: dict[str, Any], **headers: str) -> list[dict[str, Any]]:
    """Run a batch and return its results."""
    response = await client.post("/batch", json={"operations": operations}, headers=headers)
    assert response.status_code == 200, response.text
    return response.json()["data"]  # type: ignore[no-any-return]  # JSON


async def get(client: httpx.AsyncClient, keys: list[str], **headers: str) -> list[dict[str, Any]]:
    """Read keys by a batch."""
    return await run(client, *({"op": "get", "key": key} for key in keys), **headers)


@pytest.mark.parametrize("queue", ["fake", "none"])
async def test_many_writes_cost_the_bulk_calls_of_one(queue: str) -> None:
    """This holds for the puts and the deletes of a batch, and for the deletion of a page."""
    async with serve_node(FakePlugin(), queue__backend=queue, auth__mode="none") as (node, client):
        calls(node)  # those of the start
        for operation in ({"op": "put", "value": 1}, {"op": "delete"}):
            await run(client, *(operation | {"key": key} for key in make_keys(200)))
            assert calls(node) == WRITES_BY_QUEUE[queue]
        node.tiers["cache"].backend.slots.clear()
        node.tiers["cache"].backend.pins.clear()
        store(node, make_keys(201))
        page = await client.delete("/keys?prefix=key&limit=200&ack=accepted&undo=false")
        assert page.json()["data"]["deleted"] == 200
        # The scans are of the earlier deletions, and of the keys.
        assert calls(node) == WRITES_BY_QUEUE[queue] + Counter(scan=2, fence=1, raise_cache_floor=1)


async def test_many_reads_cost_the_bulk_calls_of_one() -> None:
    """With `Cache-Control: no-cache` only the store is asked."""
    async with serve_node(FakePlugin(), auth__mode="none") as (node, client):
        calls(node)  # those of the start
        store(node, make_keys(1000))
        assert {result["value"] for result in await get(client, make_keys(1000))} == {1}
        assert calls(node) == Counter(read=1, reserve=1, install=1, get=1)
        await get(client, make_keys(1000))
        assert calls(node) == Counter(read=1)
        store(node, make_keys(1), b"2")
        fresh = await get(client, make_keys(200), **{"cache-control": "max-age=0, no-cache"})
        assert [result["value"] for result in fresh] == [2] + [1] * 199
        assert calls(node) == Counter(get=1)


async def test_a_batch_responds_with_bounded_values() -> None:
    """A value that does not fit gets a problem. A single value is never too large."""
    async with serve_node(FakePlugin(), limits__page_bytes="50") as (node, client):
        store(node, make_keys(3))
        store(node, ["key 001"], b"1" * 100)
        results = await get(client, make_keys(3))
        assert [result["status"] for result in results] == [200, 413, 200]
        assert results[1]["problem"]["type"] == "/problems/response-too-large"
        assert [result["status"] for result in await get(client, ["key 001"])] == [200]


async def test_a_batch_reads_little_more_than_it_responds_with() -> None:
    """The reads that still wait when there are enough values are given up."""
    async with serve_node(FakePlugin(), limits__page_bytes="400000") as (node, client):
        store(node, make_keys(1000), b'"%s"' % (b"1" * 9_998))
        node.tiers["store"].backend.max_get_results = 10
        results = await get(client, make_keys(1000))
        assert [result["status"] for result in results] == [200] * 40 + [413] * 960
        await asyncio.sleep(0.001)  # virtual time: the task that releases leases has run
        slots = [slot for slot, _ in node.tiers["cache"].backend.slots.values() if slot is not None]
        assert len(slots) < 100, "neither entries nor leases of the others are left"


async def test_a_tier_that_is_down_fails_only_what_needs_it() -> None:
    """Each of these operations has its own problem, which says whether it happened."""
    async with serve_node(FakePlugin()) as (node, client):
        store(node, make_keys(1))
        await get(client, make_keys(1))
        node.tiers["store"].backend.faults.always = "before"
        results = await run(
            client,
            {"op": "get", "key": "key 000"},
            {"op": "get", "key": "other"},
            {"op": "put", "key": "new", "value": 1},
        )
        assert [result["status"] for result in results] == [200, 503, 503]
        assert [result["problem"]["outcome"] for result in results[1:]] == ["not-applied"] * 2
        get_sample = node.metrics.registry.get_sample_value
        assert get_sample("kvcore_batch_operations_total", {"operation": "get", "status": "503"}) == 1


@pytest.mark.parametrize(
    ("key_suffix", "query", "page_bytes", "pages"),
    [
        ("", "values=true&limit=10", 30, [3, 3, 3, 3]),
        ("\x01" * 100, "limit=10", 1850, [3, 3, 3, 3]),
        ("\x01" * 100, "limit=10&values=true", 1850, [3, 3, 3, 3]),
        ("", "limit=10", 5, [1] * 12),
        ("", "limit=10", 1_000_000, [10, 2]),
    ],
)
async def test_a_page_ends_before_it_is_too_large(
    key_suffix: str, query: str, page_bytes: int, pages: list[int]
) -> None:
    """Keys and values count as they are written in JSON. The cursor misses no key, and a page has at least one."""
    keys = [key + key_suffix for key in make_keys(12)]
    page_keys: list[list[str]] = []
    async with serve_node(FakePlugin(), limits__page_bytes=str(page_bytes)) as (node, client):
        store(node, keys)
        cursor: str | None = ""
        while cursor is not None:
            page = (await client.get(f"/keys?{query}" + (f"&cursor={cursor}" if cursor else ""))).json()
            page_keys.append([item["key"] for item in page["data"]])
            cursor = page["cursor"]
    assert [len(page) for page in page_keys] == pages
    assert [key for page in page_keys for key in page] == keys


@pytest.mark.parametrize(
    ("is_shared", "faults", "outcome"),
    [(False, ["after"], "not-applied"), (False, [None, None, "before"], "unknown"), (True, [None, "after"], "unknown")],
    ids=["scan", "one of the deletes", "scan after the fence"],
)
async def test_a_deletion_that_fails_says_what_happened(
    monkeypatch: pytest.MonkeyPatch, is_shared: bool, faults: list[Any], outcome: str
) -> None:
    """If some keys may have been deleted, the outcome is unknown. On a shared store, the prefix fence deletes first."""
    if not is_shared:
        monkeypatch.setattr(FakeStore, "capabilities", FakeStore.capabilities - {Capability.SHARED})
    async with serve_node(FakePlugin(), tuning=Tuning(store=TierTuning(batch=1))) as (node, client):
        store(node, make_keys(3))
        await asyncio.sleep(0.01)  # virtual time: the purge at startup must not take a fault
        node.tiers["store"].backend.faults.planned.extend(faults)
        response = await client.delete("/keys?prefix=key&undo=false")
        assert response.status_code == 503, response.text
        assert response.json()["outcome"] == outcome
        assert int(response.headers["retry-after"]) >= 1


@pytest.mark.parametrize("method", ["GET", "DELETE"])
async def test_a_store_without_listing_is_distinguished_from_a_failure(method: str) -> None:
    """`/keys` is 501 there, and nothing is deleted."""
    async with serve_node(FakePlugin(), cache__backend="private", store__backend="volatile") as (node, client):
        store(node, make_keys(1))
        response = await client.request(method, "/keys?prefix=")
        assert (response.status_code, response.json()["type"]) == (501, "/problems/unsupported")
        assert (await client.get("/kv?key=key 000")).status_code == 200
