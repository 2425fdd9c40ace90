"""Options, temporary files and backend servers, which all parts of the benchmark share."""

import asyncio
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import aio_pika
import psycopg

from deploy.servers import PostgresServer, RabbitCluster, RedisServers
from deploy.servers.redis import redis_command


def progress(message: str) -> None:
    """Print a line of progress."""
    print(time.strftime("%H:%M:%S"), message, file=sys.stderr, flush=True)


def _build_amqp_url(rabbit: RabbitCluster) -> str:
    return f"amqp://{rabbit.username}:{rabbit.password}@{rabbit.hosts[0]}/"


def is_queue_empty(rabbit: RabbitCluster, queue: str) -> bool:
    """Return True if no message waits for a worker."""

    async def queue_depth() -> int | None:
        async with await aio_pika.connect(_build_amqp_url(rabbit)) as broker, broker.channel() as channel:
            return (await channel.declare_queue(queue, passive=True)).declaration_result.message_count

    return asyncio.run(queue_depth()) == 0


class Backends:
    """Redis with Sentinel, a RabbitMQ cluster and PostgreSQL."""

    def __init__(self, stack: ExitStack) -> None:
        for kind in (RedisServers, RabbitCluster, PostgresServer):
            kind.check_installed()
        progress("starting Redis, RabbitMQ and PostgreSQL")
        self.rabbit = stack.push(RabbitCluster())
        self.rabbit.launch()
        self.redis = stack.enter_context(RedisServers(protect_sentinels=True))
        self.postgres = stack.enter_context(PostgresServer())
        self.rabbit.start()
        self.groups = (self.redis, self.rabbit, self.postgres)
        self.versions = [group.version for group in self.groups]
        self.processes = [process for group in self.groups for process in group.processes]
        self.amqp_url = _build_amqp_url(self.rabbit)
        self._monitor = stack.enter_context(psycopg.connect(self.database_url("postgres"), autocommit=True))
        # Raise the limits that suit fault tests, because full load would cause evictions and failovers.
        redis_command(self.redis.master.port, "CONFIG", "SET", "maxmemory", "1gb", password=self.redis.password)
        for sentinel in self.redis.sentinels:
            self.redis.ask_sentinel(
                sentinel.port, "SENTINEL", "SET", self.redis.master_name, "down-after-milliseconds", "60000"
            )

    def database_url(self, name: str) -> str:
        return f"postgresql://{self.postgres.user}:{self.postgres.password}@{self.postgres.hosts[0]}/{name}"

    def is_drained(self, queue: str) -> bool:
        """Return True if no message waits in the queue and no client uses the database."""
        active_clients_sql = "SELECT FROM pg_stat_activity WHERE backend_type = 'client backend' AND state <> 'idle'"
        return self._monitor.execute(active_clients_sql).rowcount == 1 and is_queue_empty(self.rabbit, queue)


@dataclass
class BenchContext:
    """One invocation of the benchmark. Closing `stack` stops the backends. `seconds` is the length of a measurement."""

    stack: ExitStack
    seconds: int
    quick: bool
    only: list[str]
    versions: set[str] = field(default_factory=set)
    skipped: set[str] = field(default_factory=set)
    _backends: Backends | None = None

    @property
    def backends(self) -> Backends:
        """The backends start on first use. Each part that uses them records their versions."""
        if self._backends is None:
            self._backends = Backends(self.stack)
        self.versions.update(self._backends.versions)
        return self._backends

    def stop_backends(self) -> None:
        """Stop the backends until their next use. The systems that use them must have stopped."""
        self._backends = None
        self.stack.close()

    def skip(self, name: str, reason: Exception) -> None:
        progress(f"skipping {name}: {reason}")
        self.skipped.add(f"{name}: {reason}")


def temporary_folder(stack: ExitStack) -> Path:
    """Create a folder that is removed when `stack` is closed."""
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvcore-bench-"))).resolve()
