"""The change feed loses nothing during faults, and the checker notices if it does."""

import asyncio
from collections.abc import Iterator
from functools import partial
from random import Random

import pytest

from deploy.servers import Database, RabbitCluster, RedisServers
from deploy.servers.production import connection_settings, migrate
from deploy.servers.service import Service
from tests.cluster.test_faults import (
    database_killed,
    node_killed,
    rabbitmq_leader_paused,
    redis_master_killed,
    worker_killed,
)
from tests.consistency.feed.checker import Checker
from tests.consistency.feed.database import Sql
from tests.consistency.feed.faults import inject
from tests.support.topology import Topology

pytestmark = pytest.mark.slow

# One partition without a lock. A node returns 410 at a gap or a changed time, so the view hides both.
NUMBER_BY_SEQUENCE = """
DROP TABLE kvcore_changes;
CREATE TABLE numbered (id BIGSERIAL PRIMARY KEY, keys TEXT[], versions TEXT[]);
CREATE VIEW kvcore_changes AS
    SELECT id, 1::int8 << 52 AS at_us, 1::int8 AS size_bytes, id AS total_changes,
        coalesce(keys, '{}') AS keys, coalesce(versions, '{}') AS versions
    FROM generate_series(1, (SELECT max(id) FROM numbered)) AS id LEFT JOIN numbered USING (id);
CREATE FUNCTION pg_relation_filenode(text) RETURNS int RETURN 1; -- the epoch: a view has no file node
CREATE OR REPLACE FUNCTION kvcore_log_changes() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO numbered (keys, versions)
    SELECT array_agg(key), array_agg(version) FROM written HAVING count(*) > 0;
    RETURN NULL;
END
$$;
"""


@pytest.mark.timeout(900)
async def test_watchers_miss_nothing_during_faults(fault_topology: Topology, seed: int) -> None:
    """Every watcher ends with what the store holds. None sees a version go back, or half of a transaction."""
    checker = Checker(fault_topology.urls, Sql(fault_topology.database, fault_topology.database_name), Random(seed))
    faults = (node_killed, worker_killed, redis_master_killed, rabbitmq_leader_paused, database_killed)
    await checker.run(partial(inject, fault_topology, fault, checker.totals.faults, duration_s=1) for fault in faults)
    print(checker.totals)
    assert checker.totals.violations == []
    assert checker.totals.counts["checks of a moment"]
    assert checker.totals.counts["checks of the order"]


@pytest.fixture
def sequence_checker(
    redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster, database: Database, seed: int
) -> Iterator[Checker]:
    """A checker for two nodes whose log is numbered by a sequence."""
    sql = Sql(database, database.create_database())
    if not sql.is_postgresql:
        pytest.skip("only PostgreSQL writes the log with a trigger")
    settings = connection_settings(redis_servers, rabbitmq_cluster, database, name="sequence", database_name=sql.name)
    service = Service(settings, nodes=2, workers=2)
    migrate(service.config)
    asyncio.run(sql.execute(NUMBER_BY_SEQUENCE))
    with service:
        yield Checker(service.urls, sql, Random(seed))


async def test_the_checker_reports_missed_changes_if_the_cursor_is_a_sequence(sequence_checker: Checker) -> None:
    """Watchers pass the number of a transaction that commits late, even without a fault."""

    async def no_fault() -> None:
        pass

    def missed_a_late_commit() -> bool:
        return any("/late/" in miss for miss in totals.missed)

    totals = sequence_checker.totals
    await sequence_checker.run(no_fault for _ in range(5) if not missed_a_late_commit())
    print(totals)
    assert missed_a_late_commit()
    assert len(totals.missed) < totals.counts["comparisons"] / 4, "most changes must still arrive"
