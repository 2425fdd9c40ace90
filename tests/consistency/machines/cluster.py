"""Three machines, as in the guide. Each has a Redis, a Sentinel, a RabbitMQ node, a node and a worker.

The database is outside, because the loss of one of its servers has checks of its own.
"""

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final, Literal

from deploy.servers import Database, NodeProcess, RabbitCluster, RedisServers, ServerProcess, Service
from deploy.servers.ports import free_port
from deploy.servers.process import wait_until
from deploy.servers.production import connection_settings, migrate
from tests.consistency.machines.network import Namespace, namespace

Fault = Literal["kill", "pause", "cut"]
Role = Literal["both", "master", "leader", "neither"]
"""Whether a machine has the Redis master, and the leader of the queue of writes."""

_TRANSFER_LEADERSHIP: Final = "ra:transfer_leadership({{'%2F_{queue}', '{old}'}}, {{'%2F_{queue}', '{new}'}})."


@dataclass
class Machine:
    """The processes of one machine. Only a machine with a `network` can be cut off."""

    name: str
    broker: ServerProcess
    redis: ServerProcess
    sentinel: ServerProcess
    node: NodeProcess
    worker: NodeProcess
    resp_port: int
    network: Namespace | None = None
    losses: int = 0

    @property
    def processes(self) -> tuple[ServerProcess, ...]:
        """All processes. The broker comes first, so that it fails before it can see a connection close."""
        return self.broker, self.redis, self.sentinel, self.node, self.worker

    def use_network(self, network: Namespace) -> None:
        """Make the processes start in this network."""
        self.network = network
        cluster_port = int(self.broker._environment["RABBITMQ_DIST_PORT"])
        ports = [cluster_port, self.resp_port, *(process.port for process in self.processes)]
        network.connect(ports, client_port=self.node.port)
        for process in self.processes:
            process._command[:0] = network.enter

    def fail(self, fault: Fault) -> None:
        """Lose the machine. If it is cut off, all its processes run, even a worker that was paused."""
        self.losses += 1
        if fault == "cut":
            assert self.network is not None
            self.network.cut()
            self.worker.resume()
            return

        for process in self.processes:
            if fault == "kill":
                process.kill()
            else:
                process.pause()

    def bring_back(self, fault: Fault) -> None:
        """Undo `fail`. As after a boot, no process waits for another."""
        if fault == "cut":
            assert self.network is not None
            self.network.heal()
        for process in self.processes:
            process.resume()
            process.start(wait=False)


class Machines:
    """Three machines on these servers, which need not run yet. Nodes use any broker, and a worker that of its machine.

    `name` is the Redis namespace and the prefix of the queues. `settings` are further ones of all processes.
    """

    def __init__(
        self, redis: RedisServers, rabbit: RabbitCluster, database: Database, *, name: str, settings=frozendict()
    ) -> None:
        self.redis, self.rabbit, self.database = redis, rabbit, database
        self._name, self._queue = name, f"{name}.writes"
        servers = connection_settings(redis, rabbit, database, name=name, database_name=database.create_database())
        self._resp_ports = [free_port() for _ in range(3)]
        self.service = Service(servers | dict(settings), nodes=3, workers=3, flags=self._build_flags)

        caches = (redis.master, *redis.replicas)
        parts = zip(
            rabbit.nodes,
            caches,
            redis.sentinels,
            self.service.nodes,
            self.service.workers,
            self._resp_ports,
            strict=True,
        )
        self.all = [Machine(f"machine {number}", *processes) for number, processes in enumerate(parts, 1)]

    def _build_flags(self, process: str) -> list[str]:
        kind, _, number = process.partition("-")
        own_broker = json.dumps([self.rabbit.hosts[int(number) - 1]])
        if kind == "worker":
            return [f"--set=queue.rabbitmq.hosts={own_broker}"]
        return [f"--set=plugins.resp.port={self._resp_ports[int(number) - 1]}"]

    @property
    def processes(self) -> tuple[ServerProcess, ...]:
        """All processes, whose logs are shown when a test fails."""
        return tuple(process for machine in self.all for process in machine.processes)

    @contextmanager
    def running(self, *, has_networks: bool = False) -> Iterator[None]:
        """Start all processes, and stop the nodes and workers at the end. For `has_networks`, see `become_hub`."""
        with ExitStack() as stack:
            stack.callback(self.service.stop)
            if has_networks:
                for number, machine in enumerate(self.all, 1):
                    machine.use_network(stack.enter_context(namespace(number)))

            self.rabbit.launch()
            self.redis.start()
            migrate(self.service.config)
            self.rabbit.start()
            self.service.start()
            yield

    def restore(self) -> None:
        """Resume or start all processes, and wait until every node is healthy."""
        for group in (self.redis, self.rabbit, self.service):
            group.restore()

    def wait_until_ready_for_failover(self) -> None:
        """Wait until Redis can fail over at once, and hand its pins over.

        A Sentinel that was paused does nothing for 30 s, which it calls TILT. And new nodes need a few seconds.
        """

        def is_ready() -> bool:
            reports = (self.redis.ask_sentinel(sentinel.port, "INFO", "sentinel") for sentinel in self.redis.sentinels)
            has_canary = self._ask_master("GET", self._find_key("*.check")) == "all wait"
            has_gap = self._ask_master("ZRANGE", self.find_index(), "0", "0") != ["\0"]
            return has_canary and not has_gap and all("sentinel_tilt:0" in report for report in reports)

        wait_until(is_ready, timeout_s=90, what="Redis is ready for a failover")

    def find_index(self) -> str:
        """Return the key of the index of pins, or "" unless there is exactly one."""
        return self._find_key("*!pinned")

    def read_record(self, field: str) -> str | None:
        """Return a field of the record of the cache's generation."""
        return self._ask_master("HGET", self._find_key("*.era"), field)

    def _find_key(self, pattern: str) -> str:
        keys = self._ask_master("KEYS", f"{self._name}:{pattern}")
        return keys[0] if len(keys) == 1 else ""

    def _ask_master(self, *command: str):
        return self.redis._command(self.redis.current_master().port, *command)

    def choose(self, role: Role) -> Machine:
        """Return a machine with this role, and move the queue's leader as necessary. The machines take turns."""
        master = self.redis.current_master()
        has_master = role in ("both", "master")
        candidates = [machine for machine in self.all if (machine.redis is master) == has_master]
        chosen = min(candidates, key=lambda machine: machine.losses)

        has_leader = role in ("both", "leader")
        self._move_leader([machine.broker for machine in self.all if (machine is chosen) == has_leader])
        return chosen

    def _move_leader(self, brokers: list[ServerProcess]) -> None:
        names = dict(zip(self.rabbit.nodes, self.rabbit.names, strict=True))

        def has_moved() -> bool:
            leader = self.rabbit.queue_leader(self._queue)
            if leader not in brokers:
                call = _TRANSFER_LEADERSHIP.format(queue=self._queue, old=names[leader], new=names[brokers[0]])
                self.rabbit.ctl("eval", call)
            return leader in brokers

        wait_until(has_moved, timeout_s=60, what="the leader of the queue has moved")
