"""Upgrade a cluster under load to a build with one more column and one more field, and go back."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

import kvcore
import kvcore_store_cockroach
from deploy.servers import Database, RabbitCluster, RedisServers
from deploy.servers.process import run_tool
from tests.cluster.availability import is_served
from tests.cluster.history import check
from tests.cluster.test_restarts import record_history
from tests.support.kvctl import KVCTL
from tests.support.topology import Topology

pytestmark = pytest.mark.slow

NEXT_VERSION = "99.0.0"


def build_next_release(folder: Path) -> None:
    """Copy the code, and change it as docs/extend/releases.md allows."""
    for package in (kvcore, kvcore_store_cockroach):
        shutil.copytree(package.__path__[0], folder / package.__name__)

    def edit(name: str, old: str, new: str) -> None:
        text = (folder / name).read_text()
        assert text.count(old) == 1
        (folder / name).write_text(text.replace(old, new))

    edit("kvcore/__init__.py", kvcore.__version__, NEXT_VERSION)
    for last_field in ('    lease_id: str = ""\n', "    expires_at_ms: int | None = None\n"):  # of messages and entries
        edit("kvcore/model.py", last_field, f'{last_field}    author: str = "somebody"\n')
    edit("kvcore_store_cockroach/sql/upsert.sql", "SET version", "SET author = 'somebody', version")
    migration = f"-- oldest version: {kvcore.__version__}\nALTER TABLE kvcore_entries ADD COLUMN author TEXT;\n"
    (folder / "kvcore_store_cockroach/sql/migrations/9999_author.sql").write_text(migration)


@pytest.fixture
def topology(redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster, database: Database) -> Iterator[Topology]:
    """Yield a topology that no other test uses, because its schema changes."""
    with Topology(redis_servers, rabbitmq_cluster, database, name="upgrade") as started:
        yield started


async def test_no_request_fails_during_an_upgrade_and_back(topology: Topology, tmp_path: Path, seed: int) -> None:
    """Old and new nodes and workers read each other's messages, cache entries and rows."""
    build_next_release(tmp_path)
    service = topology.service

    def roll(path: str, version: str) -> None:
        command = [*KVCTL, "store", "migrate", f"--config={service.config}"]
        run_tool(command, environment={"PYTHONPATH": path}, folder=tmp_path)
        for process in (service.nodes[0], *service.workers, *service.nodes[1:]):  # this order mixes them both ways
            process._environment["PYTHONPATH"] = path
            process.restart()
            assert httpx.get(f"{process.url}/health", trust_env=False).json()["version"] == version

    def upgrade_and_go_back() -> None:
        roll(str(tmp_path), NEXT_VERSION)
        roll("", kvcore.__version__)

    history = await record_history(topology, upgrade_and_go_back, name="upgrade", seed=seed)
    assert [operation for operation in history.operations if not is_served(operation)] == []
    assert check(history) == []
    async with topology.queue() as queue:
        assert (await queue.stats()).dead_letters == 0
