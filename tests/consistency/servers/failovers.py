"""Failovers of PostgreSQL, as faults. After each, the former primary becomes the standby.

In all of them, processes lose the primary before the promotion, as a failover tool must ensure. A process that keeps
its connection to it cannot know that its reads are old.
"""

import time
from collections.abc import Callable
from typing import Final

import httpx

from deploy.servers import PgBouncer, RabbitCluster, RedisServers, ReplicatedPostgres
from deploy.servers.process import wait_until
from tests.cluster.fault_runner import Fault
from tests.cluster.probes import database_is_up
from tests.support.links import LinkedTopology


class FailoverTopology(LinkedTopology):
    """A topology whose processes know both servers of a PostgreSQL pair, or only the `pooler` in front of it.

    Attributes:
        promoted_at: The monotonic time since which the processes can reach the newest primary.
    """

    def __init__(
        self,
        redis: RedisServers,
        rabbit: RabbitCluster,
        postgres: ReplicatedPostgres,
        pooler: PgBouncer | None,
        *,
        name: str,
    ) -> None:
        super().__init__(redis, rabbit, pooler or postgres, name=name)
        self.postgres = postgres
        self.pooler = pooler
        self.promoted_at = 0.0

    def promote(self) -> None:
        """Promote the standby, and send the processes to it."""
        self.postgres.promote()
        self.route_to_primary()

    def route_to_primary(self) -> None:
        """Point the pooler at the primary. Without a pooler, the processes find it themselves."""
        if self.pooler:
            self.pooler.follow(self.postgres.primary)
        self.promoted_at = time.monotonic()

    def wait_for_stored_write(self) -> None:
        """Wait until the second node has stored a write. The cluster has then seen the newest primary."""
        url = f"{self.urls[1]}/kv/failover?ack=stored"
        wait_until(
            lambda: httpx.put(url, json=True, timeout=60, trust_env=False).is_success,
            timeout_s=60,
            what="a node stores a write",
        )

    def restore(self) -> None:
        """Give the primary a synchronous standby again, and restore everything else."""
        self.postgres.restore()
        super().restore()


def primary_killed(topology: FailoverTopology) -> Fault:
    """The primary dies, and the standby takes over."""

    def inject() -> None:
        topology.postgres.primary.kill()
        topology.promote()

    return _fault(topology, inject)


def switchover(topology: FailoverTopology) -> Fault:
    """The primary shuts down, and the standby takes over."""

    def inject() -> None:
        topology.postgres.primary.stop()
        topology.promote()

    return _fault(topology, inject)


def standby_stalled_and_primary_killed(topology: FailoverTopology) -> Fault:
    """Commits wait for a standby that hangs. Then the primary dies, and takes them with it."""
    postgres = topology.postgres

    def fail_over() -> None:
        postgres.primary.kill()
        postgres.standby.kill()  # if it only resumed, it would find these commits in its socket
        postgres.standby.start()
        topology.promote()

    return _fault(topology, postgres.standby.pause, fail_over)


def primary_cut_off(topology: FailoverTopology) -> Fault:
    """The standby takes over from a primary that still runs. Later, that gets the statements that were held back."""
    former = topology.postgres.primary
    links = [link for (_, tier), link in topology.links.items() if tier == "store"]

    def inject() -> None:
        if topology.pooler:
            former.pause()  # PgBouncer has no link to cut, and cannot tell the difference
        else:
            for link in links:
                link.cut(server=former)
        topology.promote()

    def reconnect() -> None:
        former.resume()
        for link in links:
            link.heal()
        topology.wait_for_stored_write()

    return _fault(topology, inject, reconnect)


def former_primary_returns(topology: FailoverTopology) -> Fault:
    """After a failover, the former primary starts again, and can commit. A pooler is pointed at it by mistake."""

    def inject() -> None:
        primary_killed(topology).inject()
        topology.wait_for_stored_write()
        topology.postgres.start_former_primary()
        if topology.pooler:
            topology.pooler.follow(topology.postgres.standby)

    return _fault(topology, inject, topology.route_to_primary if topology.pooler else lambda: None)


def former_primary_returns_and_node_restarts(topology: FailoverTopology) -> Fault:
    """The same, and a node starts that reaches only the former primary. Only the cache can tell it of the other."""
    returns, node = former_primary_returns(topology), topology.service.nodes[0]

    def inject() -> None:
        returns.inject()
        node.kill()
        if not topology.pooler:
            topology.links[node.name, "store"].cut(server=topology.postgres.primary)
        node.start()

    return _fault(topology, inject, returns.repair)


def _fault(topology: FailoverTopology, inject: Callable[[], None], repair: Callable[[], None] = lambda: None) -> Fault:
    return Fault(inject=inject, has_recovered=database_is_up(topology.postgres), repair=repair)


FAILOVERS: Final = (
    primary_killed,
    switchover,
    standby_stalled_and_primary_killed,
    primary_cut_off,
    former_primary_returns,
    former_primary_returns_and_node_restarts,
)
