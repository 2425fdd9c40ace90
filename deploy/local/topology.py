"""All processes of the production topology, on free ports of 127.0.0.1 and in one temporary folder."""

import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from deploy.nginx.configuration import render, render_resp
from deploy.nginx.proxy import Proxy
from deploy.servers import (
    MissingServerError,
    NginxProxy,
    RabbitCluster,
    RedisServers,
    ServerError,
    ServerGroup,
    Service,
    database_class,
)
from deploy.servers.ports import HOST, free_port, is_free
from deploy.servers.production import connection_settings, migrate
from deploy.servers.service import SettingValue
from kvcore.config import resolve
from kvcore.config.settings import Settings
from kvcore.registry import load_plugins

DEFAULT_CACHE_MAX_KEYS: Final = 10_000
"""The `cache.redis.max_keys` of `./start.sh local`."""

_RESERVED_SETTINGS: Final = {
    "http.port": "the nodes cannot share http.port: use --port, which balances over them",
    "plugins.resp.port": "the nodes cannot share plugins.resp.port: use --resp-port, which balances over them",
    "worker.port": "the workers cannot share worker.port: each gets a free port, which the start prints",
}
"""The settings that differ between the processes, with the reason for refusing them."""


class Topology(ServerGroup):
    """NGINX, API nodes, workers, Redis with Sentinel, a RabbitMQ cluster, and CockroachDB or else PostgreSQL.

    Entering the context starts all processes and waits until they work. Leaving the context kills them and
    deletes their data, unless `data` is given. The nodes require no tokens, because they listen only on 127.0.0.1.

    Args:
        nodes: The number of API nodes.
        workers: The number of workers.
        port: The port of NGINX. Default: a free port.
        resp_port: The port on which NGINX serves the Redis protocol. Default: that protocol is off.
        data: An existing folder that keeps the database and the queues.
        cache_max_memory: The `maxmemory` of Redis.
        settings: Additional settings of nodes and workers, keyed by path. NGINX gets the same limits and CORS origins.
        overrides: More such settings, as the texts of `--set`. Relative paths begin at the current folder.
        on_progress: Called with a description of each step of the start.

    Raises:
        MissingServerError: servers are not installed. The message has the command that installs all of them.
        ServerError: a port is in use, or a setting names the port of a process.
        SettingsError: a setting is wrong.
        PluginError: a plugin in the settings is not installed.
    """

    kind = "local"
    _root_switches_user = True

    def __init__(
        self,
        *,
        nodes: int = 3,
        workers: int = 2,
        port: int | None = None,
        resp_port: int | None = None,
        data: Path | None = None,
        cache_max_memory: str = "100mb",
        settings: Mapping[str, SettingValue] | None = None,
        overrides: Mapping[str, str] | None = None,
        on_progress: Callable[[str], None] = lambda _: None,
    ) -> None:
        port, settings, overrides = port or free_port(), settings or {}, overrides or {}
        if not is_free(port):
            raise ServerError(f"cannot listen on {HOST}:{port}: choose another port with --port")
        for path, reason in _RESERVED_SETTINGS.items():
            if path in settings or path in overrides:
                raise ServerError(reason)
        if resp_port:
            self._check_resp_port(resp_port, port)

        super().__init__()
        self._on_progress = on_progress
        self._overrides = overrides
        self._keeps_data = data is not None
        self.redis = RedisServers(self.folder / "redis", max_memory=cache_max_memory, protect_sentinels=True)
        self.rabbit = RabbitCluster((data or self.folder) / "rabbitmq")
        self.database = database_class()((data or self.folder) / "database")
        defaults = connection_settings(
            self.redis, self.rabbit, self.database, name="kvcore", database_name=self.database.database
        )
        defaults |= {"http.trusted_proxies": [HOST], "log.format": "text"}
        if resp_port:  # other settings of the plugin need a port. Each node gets its own below, and workers use none.
            defaults["plugins.resp.port"] = resp_port
        # A node refuses a secret together with its file, such as `password` with `password_file`.
        defaults = {path: value for path, value in defaults.items() if f"{path}_file" not in overrides}

        resp_ports = {f"node-{number}": free_port() for number in range(1, nodes + 1)} if resp_port else {}
        self.service = Service(
            {**defaults, **settings},
            nodes=nodes,
            workers=workers,
            folder=self.folder / "kvcore",
            flags=lambda name: [f"--set=plugins.resp.port={resp_ports[name]}"] if name in resp_ports else [],
            overrides=overrides,
            # The processes must find the same plugins and files as this process, which checks the settings.
            environment={"PYTHONPATH": os.environ.get("PYTHONPATH", "")},
            working_folder=Path.cwd(),
        )
        node_settings = self._check_settings()

        resp_nodes = [f"{HOST}:{node_port}" for node_port in resp_ports.values()]
        stream = render_resp(resp_nodes, listen=f"{HOST}:{resp_port}") if resp_port else ""
        self.resp_url = f"redis://{HOST}:{resp_port}/0" if resp_port else None

        folder = self.folder / "nginx"
        proxy = Proxy(
            nodes=tuple(node.address for node in self.service.nodes),
            listen=(f"{HOST}:{port}",),
            access_log=str(folder / "access.log"),
            maintenance_file=str(folder / "maintenance"),
            limits=node_settings.limits,
            cors_origins=node_settings.http.cors_origins,
        )
        self.proxy = NginxProxy(render(proxy), port=port, stream=stream, folder=folder)
        self._groups = (self.redis, self.rabbit, self.database, self.service, self.proxy)
        self.processes = tuple(process for group in self._groups for process in group.processes)

    @property
    def version(self) -> str:
        """The names and versions of all servers."""
        return ", ".join(group.version for group in self._groups)

    def wait_until_healthy(self) -> None:
        """Do nothing, because the start has waited for each group of servers."""

    def stop(self) -> None:
        """Stop all processes. If the data is kept, kvcore, the database and RabbitMQ shut down gracefully."""
        try:
            if self._keeps_data:
                self._on_progress("\nStopping")
                self.proxy.process.kill()
                # The next start would report a killed node as gone. Each node drains for seconds, so use threads.
                with ThreadPoolExecutor() as threads:
                    for node in self.service.nodes:
                        threads.submit(node.stop)
                for group in (self.service, self.database, self.rabbit):
                    group.stop()
        finally:
            super().stop()

    @classmethod
    def _check_resp_port(cls, resp_port: int, http_port: int) -> None:
        """Raise an error if NGINX could not serve this port, before anything is created."""
        if resp_port == http_port or not is_free(resp_port):
            raise ServerError(f"cannot listen on {HOST}:{resp_port}: choose another port with --resp-port")

        cls.check_installed()  # names all missing servers at once
        NginxProxy.find_stream_module()

    def _check_settings(self) -> Settings:
        """Return the settings that the nodes will have. If they are wrong, remove the temporary folder."""
        try:
            return resolve(load_plugins(), file=self.service.config, environment={}, flags=self._overrides).settings
        except BaseException:
            super().stop()
            raise

    def _start_processes(self) -> None:
        self._on_progress("Starting Redis with Sentinel, RabbitMQ and the database")
        if self._keeps_data:
            # PostgreSQL refuses the data of another major version, but RabbitMQ may try to convert it. So if this start
            # has other servers than the last one, for example without a network, let the database end it first.
            self.database.start()
        for group in (self.rabbit, self.redis, self.database):  # RabbitMQ is first, because it takes longest
            group.launch()
        self.redis.start()
        self.database.start()
        self._on_progress("Migrating the database")
        migrate(self.service.config, self._overrides)
        self._on_progress("Waiting for the RabbitMQ cluster")
        self.rabbit.start()  # before kvcore, because a new queue gets replicas only on the brokers that have joined
        self._on_progress("Starting the workers, the nodes and NGINX")
        self.service.start()
        self.proxy.start()

    def _find_executables(self) -> None:
        packages: list[str] = []
        for kind in (RedisServers, RabbitCluster, database_class(), NginxProxy):
            try:
                kind.check_installed()
            except MissingServerError as error:
                if not error.package:
                    raise
                packages.append(error.package)
        if packages:
            command = f"sudo apt install --no-install-recommends {' '.join(packages)}"
            raise MissingServerError(f"servers are missing. On Debian or Ubuntu, install them with:\n    {command}")
