"""The production topology that tests share: NGINX, two API nodes and two workers, on real servers."""

import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from deploy.nginx.configuration import render
from deploy.nginx.proxy import Proxy
from deploy.servers import Database, NginxProxy, RabbitCluster, RedisServers, ServerProcess, Service
from deploy.servers.ports import HOST, free_port
from deploy.servers.production import connection_settings, migrate
from deploy.servers.service import Flags, SettingValue
from kvcore.backends.queue import Queue
from kvcore.config import resolve
from kvcore.config.settings import LimitSettings
from kvcore.registry import load_plugins

LONG_DEADLINES: Final = {
    "cache.deadline_s": 2.0,
    "limits.read_deadline_s": 4.0,
    "limits.write_deadline_s": 4.0,
    "queue.deadline_s": 4.0,
    "store.deadline_s": 4.0,
}
"""For nodes with a queue, on a machine whose cores are all busy. NGINX waits longer than these."""

SETTINGS: Final[dict[str, SettingValue]] = {
    "http.trusted_proxies": [HOST],
    "log.requests": True,
    "history.prefixes": ["history/"],
}


class Topology:
    """Enter it to start nodes, workers and NGINX; the servers below must run.

    Attributes:
        name: The Redis namespace and the prefix of the queues.
        service: The nodes and workers.
        proxy: NGINX in front of the nodes.
        database_name: The database of the nodes, which no other test uses.
    """

    def __init__(
        self,
        redis: RedisServers,
        rabbit: RabbitCluster,
        database: Database,
        *,
        name: str = "topology",
        flags: Flags = lambda _: (),
        token_file: Path | None = None,
        cors_origins: tuple[str, ...] = (),
    ) -> None:
        self.name = name
        self.redis = redis
        self.rabbit = rabbit
        self.database = database
        self.database_name = database.create_database()
        settings = connection_settings(redis, rabbit, database, name=name, database_name=self.database_name)
        access: dict[str, SettingValue] = {"http.cors_origins": cors_origins}
        if token_file is not None:
            access["auth.file"] = str(token_file)
        self.service = Service(settings | SETTINGS | LONG_DEADLINES | access, nodes=2, workers=2, flags=flags)
        self.proxy = build_proxy(self.service, LimitSettings(), cors_origins)

    def __enter__(self) -> Self:
        try:
            migrate(self.service.config)
            self.service.start()
            self.proxy.start()
        except BaseException:  # such as Ctrl-C: stop what has started
            self._stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stop()

    @property
    def processes(self) -> tuple[ServerProcess, ...]:
        """All processes, whose logs are shown when a test fails."""
        groups = (self.redis, self.rabbit, self.database, self.service, self.proxy)
        return tuple(process for group in groups for process in group.processes)

    @property
    def urls(self) -> list[str]:
        """The URLs of the nodes."""
        return self.service.urls

    def mutation_count(self) -> int:
        """Return how many mutations the workers have handled since they were started."""
        return sum(_read_mutation_count(worker.url) for worker in self.service.workers)

    @asynccontextmanager
    async def queue(self) -> AsyncIterator[Queue]:
        """Open the queue of the nodes and workers."""
        plugins = load_plugins()
        resolved = resolve(plugins, file=self.service.config, environment={})
        async with plugins.choose("queue", "rabbitmq").open(resolved.backends["queue"]) as queue:
            yield queue

    def restore(self) -> None:
        """Start what was killed, resume what was paused, and wait until every node is healthy."""
        for group in (self.redis, self.rabbit, self.database, self.service, self.proxy):
            group.restore()

    def _stop(self) -> None:
        self.proxy.stop()
        self.service.stop()


def _read_mutation_count(url: str) -> int:
    with urllib.request.urlopen(f"{url}/metrics", timeout=30) as response:
        lines = response.read().decode().splitlines()
    return sum(int(float(line.split()[-1])) for line in lines if line.startswith("kvcore_mutations_total{"))


def build_proxy(service: Service, limits: LimitSettings, cors_origins: tuple[str, ...] = ()) -> NginxProxy:
    """Return NGINX in front of the nodes, not started yet."""
    port = free_port()
    proxy = Proxy(
        nodes=tuple(node.address for node in service.nodes),
        listen=(f"{HOST}:{port}",),
        limits=limits,
        cors_origins=cors_origins,
        access_log="access.log",
        maintenance_file="maintenance",
    )
    return NginxProxy(render(proxy), port=port)
