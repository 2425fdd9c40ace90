"""Every request that lists keys finds them in its first page, however many were deleted before them."""

from pathlib import Path

import pytest

from kvcore.model import Entry, Mutation
from kvcore.testing.samples import version
from tests.unit.http.nodes import serve_node


@pytest.mark.parametrize("backend", ["memory", "sqlite"])
@pytest.mark.slow
async def test_a_queue_of_jobs_is_listed_in_one_page(tmp_path: Path, backend: str) -> None:
    """On each side of the job are more tombstones than one scan would pass. An export is a listing with values."""
    async with serve_node(store__backend=backend, store__sqlite__path=str(tmp_path / "kv.db")) as (node, client):
        (await client.put("/kv/jobs/b/last", content=b"1")).raise_for_status()
        keys = [f"jobs/{folder}/{number}" for folder in "ac" for number in range(10_001)]
        await node.tiers["store"].backend.apply([Mutation(key, Entry(version(1))) for key in keys])
        for options in ("reverse=false", "reverse=true", "start=jobs/a&end=jobs/d", "values=true"):
            page = (await client.get(f"/keys?prefix=jobs/&{options}")).json()
            assert [item["key"] for item in page["data"]] == ["jobs/b/last"], options
            assert page["cursor"] is None, options
        page = (await client.get("/keys?prefix=jobs/&delimiter=/")).json()
        assert page["prefixes"] == ["jobs/b/"]
        assert page["cursor"] is None
        page = (await client.get("/changes?prefix=jobs/&after=beginning")).json()
        assert [change["key"] for change in page["data"]] == ["jobs/b/last"]
        page = (await client.delete("/keys?prefix=jobs/")).json()
        assert page["data"]["deleted"] == 1
        assert page["cursor"] is None
