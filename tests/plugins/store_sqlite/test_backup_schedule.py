"""When backups are due, and which of them stay. `test_backups.py` has the tests with restarts and faults."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpx
import pytest

from kvcore.asgi import create_app
from kvcore.testing.waiting import eventually


async def test_backups_follow_their_interval_and_the_newest_stay(path: Path) -> None:
    """The name of a file gives its age, in UTC. Files from the future and the files of others do not count."""
    folder = path.with_name("backups")
    folder.mkdir()

    async def run_node(interval_s: int) -> float:
        """Run a node until its newest backup is not due. Return the age of that backup."""
        settings = {"path": str(path), "backup_folder": str(folder), "backup_interval_s": interval_s, "backups_kept": 2}
        app: Any = create_app({"store": {"sqlite": settings}})
        client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost")
        async with app.lifespan(), client:

            async def find_recent_age() -> list[float]:
                age_s = (await client.get("/health")).json()["info"]["sqlite_backup_age_s"]
                return [age_s] if age_s is not None and age_s < interval_s else []

            return (await eventually(find_recent_age, timeout_s=30, what="a recent backup"))[0]

    await run_node(600)
    (first,) = folder.iterdir()
    series = first.name.rpartition("-")[0]
    future, newer, older = (
        folder / f"{series}-{datetime.now(UTC) - timedelta(hours=hours):%Y%m%dT%H%M%SZ}.db" for hours in (-1, 1, 2)
    )
    for file in (future, newer, older):
        file.write_bytes(first.read_bytes())
    manual = first.rename(folder / "kv-manual.db")

    assert await run_node(5000) == pytest.approx(3600, abs=100)
    assert await run_node(3000) < 100
    assert [file.exists() for file in (manual, future, newer, older)] == [True, True, True, False]
