"""The table "When a server is down" holds for requests of every kind and size. All waits take virtual time."""

import asyncio
from statistics import median

import httpx
import pytest

from kvcore.backends.factory import Kind
from kvcore.model import Limits
from kvcore.node.tuning import TUNING
from tests.support.fake_plugins import FakePlugin, FakeStore
from tests.support.fakes import Fault
from tests.support.request_kinds import KINDS, SETTINGS, RequestKind, write_keys
from tests.unit.http.nodes import serve_node


async def send_burst(client: httpx.AsyncClient, kind: RequestKind) -> list[tuple[set[int], float]]:
    """Send a request three times, so far apart that the requests share no call to a tier."""
    tasks = []
    for run in range(3):
        tasks.append(asyncio.create_task(kind.send(client, run)))
        await asyncio.sleep(0.15)
    return await asyncio.gather(*tasks)


@pytest.mark.parametrize("fault", ["before", "hang"], ids=["refused", "hung"])
@pytest.mark.parametrize(
    ("tiers", "down"),
    [(tiers, down) for tiers in ("cache queue store", "cache store", "queue store", "store") for down in tiers.split()],
)
async def test_no_request_that_works_waits_for_a_tier_that_is_down(
    tiers: str, down: Kind, fault: Fault, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writes that fail do not wait either, because they would keep the turns from the batches that work."""
    monkeypatch.setattr(FakeStore, "limits", Limits(max_key_bytes=65_536, max_value_bytes=64 << 20))
    backends = {f"{tier}.backend": "fake" if tier in tiers else "none" for tier in ("cache", "queue")}
    if down == "cache" and "queue" in tiers:
        backends["worker.in_node"] = "true"
    plugin = FakePlugin()

    async with serve_node(plugin, tuning=TUNING, **SETTINGS, **backends) as (node, client):
        for tier in node.tiers.values():
            tier.breaker._clock = tier.write_breaker._clock = asyncio.get_running_loop().time

        await write_keys(client)
        faults = plugin.opened[f"Fake{down.title()}"].faults
        faults.always = fault

        # Let the node find out that the tier is down.
        for name in ("put", "stored put", "read of a large value") * 3:
            await KINDS[name].send(client)
        await asyncio.sleep(6)

        for name, kind in KINDS.items():
            expected = kind.expected_status(down, has_queue="queue" in tiers, has_cache="cache" in tiers)
            statuses, times_s = zip(*await send_burst(client, kind), strict=True)
            assert statuses == ({expected},) * 3, name

            if expected == 503 and kind.path.startswith("/keys"):
                assert max(times_s) < 10, name  # listings and deletions have turns of their own
            elif down == "cache" and fault == "hang" and "queue" in tiers and kind.needs_earlier_writes:
                assert max(times_s) < 1.35, name  # the worker, too, tries the cache, for up to a second
            elif down == "cache":
                assert max(times_s) < 0.35, name  # a write tries the cache briefly, because other nodes may read it
            elif down == "queue" or expected == 503:
                assert median(times_s) == 0, name  # one request can be the trial call of the circuit breaker
                assert max(times_s) < node.tiers[down].settings.deadline_s + 0.01, name
            elif expected == 202:
                assert max(times_s) < 0.16, name  # a trial call gets a moment, because the store may be back
            else:
                assert max(times_s) == 0, name

        faults.heal()
