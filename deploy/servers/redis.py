"""Redis with Sentinel: a master, two replicas and three sentinels."""

import secrets
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from deploy.servers.group import MissingServerError, ServerGroup, find_executable, start_together
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import ServerError, ServerProcess, wait_until

Reply = str | int | list["Reply"] | None

_HEALTHY_TIMEOUT_S = 60.0
_SOCKET_TIMEOUT_S = 1.0
_REPLICAS = 2
_SENTINELS = 3

_SERVER_CONF = """\
bind {host}
port {port}
dir "{folder}"
requirepass {password}
masterauth {password}
save ""
appendonly no
maxmemory {max_memory}
maxmemory-policy volatile-ttl
repl-backlog-size 8mb
repl-diskless-sync-delay 0
"""

# The down-after time must exceed one second, which is Sentinel's interval for PINGs and reconnects
# (`SENTINEL_PING_PERIOD` in sentinel.c). With a shorter time, a sentinel often marks a new master as down before its
# first PING. It may then start a second failover, because the other sentinels' votes on the old master count for 5 s.
_SENTINEL_CONF = """\
bind {host}
port {port}
dir "{folder}"
sentinel monitor {master_name} {host} {master_port} 2
sentinel auth-pass {master_name} {password}
sentinel down-after-milliseconds {master_name} 1500
sentinel failover-timeout {master_name} 5000
sentinel parallel-syncs {master_name} 2
"""


def redis_command(port: int, *command: str, password: str | None = None) -> Reply:
    """Send one command to the Redis or sentinel on that port of 127.0.0.1, and return its raw reply.

    Raises:
        ServerError: the server replies with an error, or does not reply within a second.
    """
    import redis  # noqa: PLC0415 - the other servers work without the `production` extra

    # Unlike `redis.Redis`, a connection neither retries commands nor converts replies.
    connection: Any = redis.Connection(  # type: ignore[no-untyped-call]  # redis-py has no annotation here
        host=HOST,
        port=port,
        password=password,
        protocol=2,
        decode_responses=True,
        socket_timeout=_SOCKET_TIMEOUT_S,
        socket_connect_timeout=_SOCKET_TIMEOUT_S,
    )
    try:
        connection.send_command(*command)
        reply: Reply = connection.read_response()
    except redis.RedisError as error:
        raise ServerError(f"Redis on port {port}: {error}") from error
    finally:
        connection.disconnect()
    return reply


class RedisServers(ServerGroup):
    """A Redis master, two replicas, and three sentinels with a quorum of two. Detects a dead master after 1.5 seconds.

    Persistence is off, so a restarted server is empty until it syncs with the master. `master` and `replicas` are the
    initial roles. Use `current_master` after a failover.

    Attributes:
        master: The initial master.
        replicas: The initial replicas.
        sentinels: The sentinels.
        master_name: The master's name in Sentinel.
        password: The password of all Redis servers.
        sentinel_password: The same with `protect_sentinels`, and otherwise None. Anybody can point an open sentinel at
            their own server, to which the clients then send `password`.
    """

    kind = "redis"
    master_name = "kvcore"

    def __init__(
        self, folder: Path | None = None, *, max_memory: str = "100mb", protect_sentinels: bool = False
    ) -> None:
        super().__init__(folder)
        self._max_memory = max_memory
        self.password = secrets.token_hex(16)
        self.sentinel_password = self.password if protect_sentinels else None
        self.master = self._redis("redis-1", master=None)
        self.replicas = tuple(self._redis(f"redis-{number}", master=self.master) for number in range(2, _REPLICAS + 2))
        self.sentinels = tuple(self._sentinel(f"sentinel-{number}") for number in range(1, _SENTINELS + 1))
        self.processes = (self.master, *self.replicas, *self.sentinels)

    @property
    def version(self) -> str:
        """`Redis` and the master's version."""
        return f"Redis {self._info(self.current_master(), 'server')['redis_version']}"

    def launch(self) -> None:  # noqa: D102 - documented in the base class
        for server in (self.master, *self.replicas):  # the sentinels start later, see _start_processes
            server.start(wait=False)

    def current_master(self) -> ServerProcess:
        """Return the master according to a running sentinel. The result can be briefly out of date after a failure.

        Raises:
            ServerError: no sentinel replies.
        """
        for sentinel in self.sentinels:
            try:
                reply = self.ask_sentinel(sentinel.port, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", self.master_name)
            except ServerError:
                continue
            if isinstance(reply, list) and len(reply) == 2:
                return next(server for server in (self.master, *self.replicas) if str(server.port) == reply[1])
        raise ServerError("no sentinel replies")

    def ask_sentinel(self, port: int, *command: str) -> Reply:
        """Send one command to the sentinel on that port. See `redis_command`."""
        return redis_command(port, *command, password=self.sentinel_password)

    def _redis(self, name: str, *, master: ServerProcess | None) -> ServerProcess:
        folder, port = self.folder / name, free_port()
        config = _SERVER_CONF.format(
            host=HOST, port=port, folder=folder, password=self.password, max_memory=self._max_memory
        )
        if master is not None:
            config += f"replicaof {master.host} {master.port}\n"
        return ServerProcess(
            name,
            [self._server, _write_config(folder / "redis.conf", config)],
            folder=folder,
            port=port,
            is_ready=lambda: self._command(port, "PING") == "PONG",
        )

    def _sentinel(self, name: str) -> ServerProcess:
        folder, port = self.folder / name, free_port()
        config = _SENTINEL_CONF.format(
            host=HOST,
            port=port,
            folder=folder,
            master_name=self.master_name,
            master_port=self.master.port,
            password=self.password,
        )
        if self.sentinel_password:
            config += f"requirepass {self.sentinel_password}\n"
        return ServerProcess(
            name,
            [self._server, _write_config(folder / "sentinel.conf", config), "--sentinel"],
            folder=folder,
            port=port,
            is_ready=lambda: self.ask_sentinel(port, "PING") == "PONG",
        )

    def _find_executables(self) -> None:
        self._server = find_executable("redis-server", package="redis-server")
        if find_spec("redis") is None:
            raise MissingServerError("redis-py is not installed (pip install '.[production]')")

    def _start_processes(self) -> None:
        servers = (self.master, *self.replicas)
        start_together(servers)
        # A sentinel looks for replicas when it starts, and then only every ten seconds.
        wait_until(
            lambda: all(self._is_synced(server) for server in servers),
            timeout_s=_HEALTHY_TIMEOUT_S,
            what="the replicas are connected",
        )
        start_together(self.sentinels)

    def _is_synced(self, server: ServerProcess) -> bool:
        info = self._info(server, "replication")
        return info["role"] == "master" or info["master_link_status"] == "up"

    def wait_until_healthy(self) -> None:  # noqa: D102 - documented in the base class
        wait_until(
            self._is_healthy,
            timeout_s=_HEALTHY_TIMEOUT_S,
            what="Redis has one master, linked replicas and agreeing sentinels",
        )

    def _is_healthy(self) -> bool:
        master = self.current_master()
        others = [server for server in (self.master, *self.replicas) if server is not master]
        return (
            self._info(master, "replication")["role"] == "master"
            # A restarted sentinel may still name an empty former master, which no replica must be told to follow.
            and all(self._sentinel_agrees(sentinel, master) for sentinel in self.sentinels)
            and all(self._replicates_from(other, master) for other in others)
        )

    def _replicates_from(self, replica: ServerProcess, master: ServerProcess) -> bool:
        info = self._info(replica, "replication")
        if info["role"] == "master":
            # This former master missed a failover. The sentinels would take ten seconds to reconfigure it.
            self._command(replica.port, "REPLICAOF", master.host, str(master.port))
        return info.get("master_port") == str(master.port) and info.get("master_link_status") == "up"

    def _sentinel_agrees(self, sentinel: ServerProcess, master: ServerProcess) -> bool:
        reply = self.ask_sentinel(sentinel.port, "SENTINEL", "MASTER", self.master_name)
        assert isinstance(reply, list)
        state = dict(zip(reply[::2], reply[1::2], strict=True))
        return (
            state["port"] == str(master.port)
            and state["flags"] == "master"
            and state["num-slaves"] == str(_REPLICAS)
            and state["num-other-sentinels"] == str(_SENTINELS - 1)
        )

    def _info(self, server: ServerProcess, section: str) -> dict[str, str]:
        text = self._command(server.port, "INFO", section)
        return dict(line.split(":", 1) for line in str(text).splitlines() if ":" in line)

    def _command(self, port: int, *command: str) -> Reply:
        return redis_command(port, *command, password=self.password)


def _write_config(path: Path, text: str) -> str:
    """Write a configuration file, and return its path. Redis needs a file, because it records role changes there."""
    path.parent.mkdir()
    path.touch(mode=0o600)
    path.write_text(text)
    return str(path)
