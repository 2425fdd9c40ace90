"""The full stack gives the same results as one process, however far its worker lags."""

import pytest

from deploy.servers import Service
from deploy.servers.ports import free_port
from deploy.servers.production import connection_settings, migrate
from kvcore.client import Client
from tests.support.same_results import HISTORY_PREFIX, compare
from tests.support.topology import LONG_DEADLINES

pytestmark = pytest.mark.slow


def test_random_operations_give_the_same_results(redis_servers, rabbitmq_cluster, database, tmp_path, seed):
    """Redis keeps three keys besides the accepted writes. The other service has the default settings."""
    plain_port, queued_port = free_port(), free_port()
    common = {"history.prefixes": [HISTORY_PREFIX]}
    plain = Service(
        common | {"store.sqlite.path": str(tmp_path / "kv.db"), "plugins.resp.port": plain_port}, nodes=1, workers=0
    )

    servers = connection_settings(
        redis_servers, rabbitmq_cluster, database, name="same-results", database_name=database.create_database()
    )
    limits = {"cache.redis.max_keys": 3, "plugins.resp.port": queued_port}
    queued = Service(servers | common | LONG_DEADLINES | limits, nodes=1, workers=1)
    migrate(queued.config)

    with plain, queued:
        with Client(queued.urls[0]) as client:
            assert not client.put("other", 1).stored
        compare((plain.urls[0], plain_port), (queued.urls[0], queued_port), queued.workers[0], seed=seed, steps=3000)
