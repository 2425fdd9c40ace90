"""All processes of the production topology, on free ports of 127.0.0.1 and in one folder."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Final, NamedTuple, Self

from deploy.nginx.configuration import render
from deploy.nginx.proxy import Proxy
from deploy.servers import (
    MissingServerError,
    NginxProxy,
    RabbitCluster,
    RedisServers,
    ReplicatedPostgres,
    ServerError,
    ServerProcess,
    Service,
    database_class,
)
from deploy.servers.ports import HOST, free_port, is_free
from deploy.servers.production import connection_settings, migrate
from deploy.servers.reaper import Reaper
from deploy.servers.service import SettingValue
from kvcore.config import build_limits

__all__ = ("Step", "Topology")

_SETTINGS: Final[dict[str, SettingValue]] = {
    "http.trusted_proxies": [HOST],
    "log.format": "text",  # keep log files readable
}


class Step(NamedTuple):
    """A startup step: its label and its function."""

    label: str
    run: Callable[[], None]


class Topology:
    """NGINX, API nodes, workers, Redis with Sentinel, a RabbitMQ cluster, and CockroachDB or else PostgreSQL.

    Entering the context starts all processes and waits until they are healthy. Leaving it kills them and deletes their
    folder. The same cleanup runs if the owning process exits or crashes.

    The nodes require no tokens because they listen only on loopback.

    Args:
        nodes: Number of API nodes.
        workers: Number of workers.
        standby: Whether the database is PostgreSQL with a synchronous standby.
        folder: A new or empty working folder. Default: a temporary folder.
        port: The NGINX port. Default: a free port.
        settings: Additional node and worker settings, keyed by path. NGINX gets the same limits.
        keep_fds: File descriptors to keep open until cleanup finishes, such as a lock.

    Attributes:
        kinds: The processes by kind: redis, sentinels, epmd, rabbitmq, database, workers, nodes, nginx. In startup
            order.
        processes: The processes by name, such as node-1.

    Raises:
        MissingServerError: executables are not installed; the message names all of them.
        ServerError: the port is in use, the folder is not empty, or a limit is wrong.
    """

    def __init__(
        self,
        *,
        nodes: int = 3,
        workers: int = 2,
        standby: bool = False,
        folder: Path | None = None,
        port: int | None = None,
        settings: Mapping[str, SettingValue] | None = None,
        keep_fds: Collection[int] = (),
    ) -> None:
        self.check_installed()
        if port is not None and not is_free(port):
            raise ServerError(f"{HOST}:{port} is in use: choose another port, or omit it")
        self.folder = Path(tempfile.mkdtemp(prefix="kvcore-local-") if folder is None else folder).resolve()
        self.folder.mkdir(exist_ok=True)
        if any(self.folder.iterdir()):
            raise ServerError(f"{self.folder} is not empty, and its files would be deleted: choose another folder")
        self.folder.chmod(0o711)  # the database may run as another user; secrets have their own permissions
        self._reaper = Reaper(self.folder, keep_fds=keep_fds)
        try:
            self.database = (ReplicatedPostgres if standby else database_class())(self._folder("database"))
            self._create_servers(nodes, workers, free_port() if port is None else port, settings or {})
        except BaseException:  # clean up after Ctrl-C too; raised again
            self._reaper.close()
            raise

    def __enter__(self) -> Self:
        try:
            for step in self.steps():
                step.run()
        except BaseException:  # clean up after Ctrl-C too
            self.stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    @staticmethod
    def check_installed() -> None:
        """Check that all executables are installed.

        Raises:
            MissingServerError: an executable is missing.
        """
        missing = []
        for kind in (RedisServers, RabbitCluster, database_class(), NginxProxy):
            try:
                kind.check_installed()
            except MissingServerError as error:
                missing.append(str(error))
        if missing:
            raise MissingServerError("\n".join(missing))

    @property
    def urls(self) -> list[str]:
        """The node URLs. Clients use `proxy.url`."""
        return self.service.urls

    def steps(self) -> tuple[Step, ...]:
        """Return the startup steps in order. Entering the context runs all of them.

        Servers start in parallel. Nodes and workers need a migrated database, but can start before the other servers.
        """
        return (
            Step("the servers' processes", self._launch),
            Step("Redis with Sentinel", self.redis.start),
            Step("the database", self.database.start),
            Step("the migration of the database", partial(migrate, self.service.config)),
            Step("the processes of workers and nodes", self.service.launch),
            Step("the RabbitMQ cluster", self.rabbit.start),
            Step("workers and nodes", self.service.start),
            Step("NGINX", self.proxy.start),
        )

    def stop(self) -> None:
        """Stop all processes and remove the folder. Safe to call twice."""
        with ExitStack() as cleanup:  # runs every callback in reverse order, even after an error
            for process in self.processes.values():
                cleanup.callback(process.kill)
            cleanup.callback(self._reaper.close)  # kills all at once; one by one takes seconds

    def _create_servers(self, nodes: int, workers: int, port: int, extra_settings: Mapping[str, SettingValue]) -> None:
        self.redis = RedisServers(self._folder("redis"))
        self.rabbit = RabbitCluster(self._folder("rabbitmq"))
        settings = connection_settings(
            self.redis, self.rabbit, self.database, name="kvcore", database_name=self.database.database
        )
        folder = self._folder("kvcore")
        self.service = Service({**settings, **_SETTINGS, **extra_settings}, nodes=nodes, workers=workers, folder=folder)
        self.proxy = self._proxy(self._folder("nginx"), port, extra_settings)
        self.kinds: dict[str, tuple[ServerProcess, ...]] = {
            "redis": (self.redis.master, *self.redis.replicas),
            "sentinels": self.redis.sentinels,
            "epmd": self.rabbit.processes[:1],
            "rabbitmq": self.rabbit.nodes,
            "database": self.database.nodes,
            "workers": self.service.workers,
            "nodes": self.service.nodes,
            "nginx": self.proxy.processes,
        }
        self.processes = {process.name: process for kind in self.kinds.values() for process in kind}

    def _proxy(self, folder: Path, port: int, settings: Mapping[str, SettingValue]) -> NginxProxy:
        table = {path.removeprefix("limits."): value for path, value in settings.items() if path.startswith("limits.")}
        try:
            limits = build_limits(table)
        except ValueError as error:
            raise ServerError(f"limits: {error}") from None
        proxy = Proxy(
            nodes=tuple(node.address for node in self.service.nodes),
            listen=(f"{HOST}:{port}",),
            access_log=str(folder / "access.log"),
            maintenance_file=str(folder / "maintenance"),
            limits=limits,
        )
        return NginxProxy(render(proxy), port=port, folder=folder)

    def _launch(self) -> None:
        for group in (self.rabbit, self.redis, self.database):  # slowest first
            group.launch()

    def _folder(self, name: str) -> Path:
        folder = self.folder / name
        folder.mkdir()
        return folder
