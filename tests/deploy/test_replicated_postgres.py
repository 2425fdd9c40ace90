"""The PostgreSQL pair that the failover tests use really replicates, fails over and diverges."""

import pytest

from deploy.servers import PgBouncer, ReplicatedPostgres
from tests.support.fixtures import required

pytestmark = [pytest.mark.slow, pytest.mark.servers]

TIMELINE = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)::int"
WRITERS = "SELECT string_agg(writer, ' ' ORDER BY writer) FROM writes"


def test_failovers_can_be_repeated() -> None:
    """Each one keeps the commits, and begins a timeline. What a former primary commits stays there."""
    with required(ReplicatedPostgres) as postgres, required(lambda: PgBouncer(postgres)) as pooler:
        postgres.execute("CREATE TABLE writes (writer text)")
        for timeline, expected in ((2, "1"), (3, "1 2")):
            former = postgres.primary
            postgres.execute_on(pooler.nodes[0], "INSERT INTO writes SELECT count(*) + 1 FROM writes")
            former.kill()
            postgres.promote()
            pooler.follow(postgres.primary)
            postgres.start_former_primary()
            postgres.execute_on(former, "INSERT INTO writes VALUES ('former')")
            assert postgres.execute_on(former, TIMELINE) == str(timeline - 1)
            assert postgres.execute_on(pooler.nodes[0], TIMELINE) == str(timeline)
            postgres.rejoin()
            assert postgres.execute(WRITERS) == expected
            assert postgres.execute_on(former, "SELECT pg_is_in_recovery()") == "t"
