"""A RabbitMQ cluster of three nodes."""

import json
import os
import re
import socket
from collections.abc import Callable
from pathlib import Path

from deploy.servers.group import ServerGroup, find_executable, read_or_create_secret
from deploy.servers.ports import HOST, free_port, is_listening
from deploy.servers.process import ServerError, ServerProcess, clean_environment, run_tool, wait_until

_NODES = 3
_SOCKET_TIMEOUT_S = 1.0
_HEALTHY_TIMEOUT_S = 60.0
_RECOVERY_TIMEOUT_S = 25.0
_NET_TICKTIME_S = 10
_LOOPBACK = "-kernel inet_dist_use_interface {127,0,0,1}"
_MAX_LOG_BYTES = 32_000_000
"""Quorum queues hold their log in memory. RabbitMQ 4.2 reads this limit from `_CONF`, and 4.3 from `_LOG_LIMIT`."""
_LOG_LIMIT = f"-rabbit quorum_wal_max_size_bytes {_MAX_LOG_BYTES}"
_CONSUMER_TIMEOUT = "-rabbit consumer_disconnected_timeout 5000"
"""RabbitMQ 4.3 would hold the messages of a dead node's consumers for 60 s. Older versions refuse this in `_CONF`."""

_CONF = """\
default_user = {username}
default_pass = {password}
cluster_formation.peer_discovery_backend = classic_config
{peers}
cluster_partition_handling = autoheal
vm_memory_high_watermark.absolute = 1GB
disk_free_limit.absolute = 10MB
raft.wal_max_size_bytes = {max_log_bytes}
log.console = true
log.console.level = warning
log.console.use_colors = off
log.file = false
"""

# Debian's wrapper on PATH only works for root and the user "rabbitmq", and only in /var/lib/rabbitmq.
_DEBIAN_BIN = "/usr/lib/rabbitmq/bin"


class RabbitCluster(ServerGroup):
    """Three RabbitMQ disk nodes. A node counts as down after about ten seconds without a response.

    Before RabbitMQ 4.3, `autoheal` lets such a node rejoin when it responds again. With `pause_minority`, it would need
    a restart.

    Attributes:
        nodes: The nodes.
        names: The Erlang node names, in the same order, such as "kvcore-1@localhost".
        username: A user with full access to the virtual host "/".
        password: The user's password.

    With `default_timeouts`, the nodes need RabbitMQ's usual minute or two to give up a lost node.
    """

    kind = "rabbitmq"
    username = "kvcore"

    def __init__(self, folder: Path | None = None, *, default_timeouts: bool = False) -> None:
        super().__init__(folder)
        self._timeouts = "" if default_timeouts else f"-kernel net_ticktime {_NET_TICKTIME_S} {_CONSUMER_TIMEOUT}"
        self.password = read_or_create_secret(self.folder / "password")
        self._epmd_port = free_port()
        self._epmd = self._port_mapper()
        self.names = tuple(f"kvcore-{number}@localhost" for number in range(1, _NODES + 1))
        self._write_shared_files()
        self.nodes = tuple(self._node(number, name) for number, name in enumerate(self.names, 1))
        self.processes = (self._epmd, *self.nodes)

    @property
    def hosts(self) -> list[str]:
        """The node addresses, such as ["127.0.0.1:5672"]."""
        return [node.address for node in self.nodes]

    @property
    def version(self) -> str:
        """`RabbitMQ` and the version from a running node's handshake."""
        # In the server properties, `version` is followed by a string with a four-byte length prefix.
        match = re.search(
            rb"\x07versionS\x00\x00\x00.([0-9][\w.+-]*)", self._call_any_node(lambda node: _read_handshake(node.port))
        )
        return f"RabbitMQ {match[1].decode()}" if match else "RabbitMQ"

    def launch(self) -> None:  # noqa: D102 - documented in the base class
        self._epmd.start()
        super().launch()

    def restore(self) -> None:
        """Resume or start all nodes. If the cluster does not recover, kill and restart them.

        Raises:
            ServerError: a server did not become ready in time.
        """
        for process in self.processes:
            process.resume()
        # On a busy machine, a node can take longer to start than a resumed node takes to rejoin.
        timeout_s = _RECOVERY_TIMEOUT_S if all(node.is_running for node in self.nodes) else _HEALTHY_TIMEOUT_S
        self.launch()
        try:
            wait_until(self._is_healthy, timeout_s=timeout_s, what="the RabbitMQ nodes are one cluster")
        except ServerError:
            # A paused node sometimes fails to rejoin, regardless of the partition handling mode.
            for node in self.nodes:
                node.kill()
            self.start()

    def ctl(self, *arguments: str) -> str:
        """Run `rabbitmqctl` on a running node and return its output. Takes a second or two.

        Raises:
            ServerError: no node is running, or the command failed. The message includes its output.
        """
        return self._call_any_node(lambda node: self._run_ctl(self.names[self.nodes.index(node)], *arguments))

    def queue_leader(self, queue: str) -> ServerProcess:
        """Return the node that has the leader of a quorum queue in the virtual host "/".

        Raises:
            ServerError: there is no such queue, or it has no leader.
        """
        for line in self.ctl("list_queues", "--quiet", "--no-table-headers", "name", "leader").splitlines():
            name, _, leader = line.partition("\t")
            if name == queue and leader in self.names:
                return self.nodes[self.names.index(leader)]
        raise ServerError(f"no leader of {queue!r} is known")

    def _call_any_node[T](self, call: Callable[[ServerProcess], T]) -> T:
        error: Exception = ServerError("no RabbitMQ node is running")
        for node in self.nodes:
            if node.is_running and not node.is_paused:
                try:
                    return call(node)
                except (OSError, ServerError) as failure:
                    error = failure
        raise ServerError(str(error)) from error

    def _run_ctl(self, name: str, *arguments: str) -> str:
        command = [self._rabbitmqctl, f"--node={name}", *arguments]
        return run_tool(
            command, environment=clean_environment(self.folder) | self._shared_environment, folder=self.folder
        )

    def _port_mapper(self) -> ServerProcess:
        """Return Erlang's port mapper, epmd, through which the nodes find each other."""
        return ServerProcess(
            "epmd",
            [self._epmd_path, "-address", HOST, "-port", str(self._epmd_port)],
            folder=self.folder,
            port=self._epmd_port,
            is_ready=lambda: is_listening(self._epmd_port),
        )

    def _node(self, number: int, erlang_name: str) -> ServerProcess:
        name, port = f"rabbitmq-{number}", free_port()
        folder = self.folder / name
        environment = self._shared_environment | {
            "RABBITMQ_NODENAME": erlang_name,
            "RABBITMQ_NODE_IP_ADDRESS": HOST,
            "RABBITMQ_NODE_PORT": str(port),
            "RABBITMQ_DIST_PORT": str(free_port()),
            "RABBITMQ_MNESIA_BASE": str(folder / "data"),
            "RABBITMQ_LOG_BASE": str(folder),
            "RABBITMQ_GENERATED_CONFIG_DIR": str(folder / "config"),
            "RABBITMQ_PID_FILE": str(folder / "pid"),
            "RABBITMQ_CONFIG_FILE": str(self._config),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self._plugins),
            # One scheduler, since many servers share the machine.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"+S 1:1 {_LOOPBACK} {_LOG_LIMIT} {self._timeouts}",
            # By default, Erlang would bind the only scheduler of every node to the same core.
            "RABBITMQ_SCHEDULER_BIND_TYPE": "u",
            # Makes the script exec the server, so that signals reach the server directly.
            "RUNNING_UNDER_SYSTEMD": "true",
        }
        return ServerProcess(
            name,
            [self._server],
            folder=folder,
            port=port,
            is_ready=lambda: _read_handshake(port).startswith(b"\x01"),
            environment=environment,
            start_timeout_s=120,
        )

    @property
    def _shared_environment(self) -> dict[str, str]:
        return {
            "HOME": str(self.folder),  # where Erlang looks for the cookie
            "PATH": os.pathsep.join([str(Path(self._epmd_path).parent), *os.get_exec_path()]),  # `erl` is beside epmd
            "ERL_EPMD_ADDRESS": HOST,
            "ERL_EPMD_PORT": str(self._epmd_port),
            "ERL_ZFLAGS": "-start_epmd false",  # a node or tool could otherwise leave an orphaned epmd
            "RABBITMQ_CONF_ENV_FILE": str(self.folder / "rabbitmq-env.conf"),  # does not exist; hides the file in /etc
            "RABBITMQ_CTL_ERL_ARGS": _LOOPBACK,
            "RABBITMQ_CTL_DIST_PORT_MIN": "0",  # any free port instead of the range from 35672
            "RABBITMQ_CTL_DIST_PORT_MAX": "0",
        }

    def _write_shared_files(self) -> None:
        peers = (
            f"cluster_formation.classic_config.nodes.{number} = {name}" for number, name in enumerate(self.names, 1)
        )
        self._config = self.folder / "rabbitmq.conf"
        self._config.touch(mode=0o600)
        config = _CONF.format(
            username=self.username, password=self.password, peers="\n".join(peers), max_log_bytes=_MAX_LOG_BYTES
        )
        self._config.write_text(config)
        self._plugins = self.folder / "enabled_plugins"
        self._plugins.write_text("[].\n")
        read_or_create_secret(self.folder / ".erlang.cookie")

    def wait_until_healthy(self) -> None:  # noqa: D102 - documented in the base class
        wait_until(self._is_healthy, timeout_s=_HEALTHY_TIMEOUT_S, what="the RabbitMQ nodes are one cluster")

    def _is_healthy(self) -> bool:
        if not all(_read_handshake(node.port) for node in self.nodes):  # cheaper than starting rabbitmqctl
            return False
        status = json.loads(self.ctl("cluster_status", "--quiet", "--formatter", "json", "--timeout", "10"))
        return set(status["running_nodes"]) == set(self.names) and not status["partitions"]

    def _find_executables(self) -> None:
        self._server, self._rabbitmqctl = (
            find_executable(name, package="rabbitmq-server", first=_DEBIAN_BIN)
            for name in ("rabbitmq-server", "rabbitmqctl")
        )
        self._epmd_path = find_executable("epmd", package="erlang-base")


def _read_handshake(port: int) -> bytes:
    """Return a node's AMQP 0-9-1 handshake.

    Raises:
        OSError: the node does not respond.
    """
    with socket.create_connection((HOST, port), timeout=_SOCKET_TIMEOUT_S) as connection:
        connection.sendall(b"AMQP\x00\x00\x09\x01")
        return connection.recv(4096)
