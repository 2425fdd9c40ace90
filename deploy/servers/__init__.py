"""Private instances of the production servers, for tests and local deployments.

Each group runs real servers on free ports of 127.0.0.1, uses its own folder, and cleans up on exit::

    from deploy.servers import RedisServers

    with RedisServers() as servers:
        servers.master.kill()
        ...  # the sentinels make a replica the master
        servers.restore()

Tests share the servers through `tests.support.fixtures`.
"""

import shutil

from deploy.servers.cockroachdb import CockroachCluster
from deploy.servers.database import Database
from deploy.servers.group import MissingServerError, ServerGroup
from deploy.servers.nginx import NginxProxy
from deploy.servers.nodes import NodeProcess
from deploy.servers.pgbouncer import PgBouncer
from deploy.servers.postgresql import PostgresServer, ReplicatedPostgres
from deploy.servers.process import ServerError, ServerProcess
from deploy.servers.rabbitmq import RabbitCluster
from deploy.servers.redis import RedisServers
from deploy.servers.service import Service

__all__ = (
    "CockroachCluster",
    "Database",
    "MissingServerError",
    "NginxProxy",
    "NodeProcess",
    "PgBouncer",
    "PostgresServer",
    "RabbitCluster",
    "RedisServers",
    "ReplicatedPostgres",
    "ServerError",
    "ServerGroup",
    "ServerProcess",
    "Service",
    "database_class",
)


def database_class() -> type[Database]:
    """Return CockroachDB if `cockroach` is on PATH, otherwise PostgreSQL."""
    return CockroachCluster if shutil.which("cockroach") else PostgresServer
