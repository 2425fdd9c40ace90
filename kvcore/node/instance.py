"""A running node or worker."""

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from typing import ClassVar, Final, Literal

import msgspec

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import Kind
from kvcore.model import Limits
from kvcore.node.admin.operations import Administration
from kvcore.node.auth.tokens import TokenAuthenticator
from kvcore.node.auth.usage import TokenUsage
from kvcore.node.changes.feed import Feed
from kvcore.node.cluster.causes import describe_impact
from kvcore.node.cluster.reporter import Reporter
from kvcore.node.cluster.view import ClusterView
from kvcore.node.components import Components
from kvcore.node.health import HealthCheck, has_passed_ping
from kvcore.node.lifespans.runner import Lifespan
from kvcore.node.memory import MemoryBudget
from kvcore.node.plugin_service import CheckedService
from kvcore.node.retention import Retention
from kvcore.node.service import KeyValueService
from kvcore.node.tiers.shared_call import SharedCall
from kvcore.node.writes.checks import WriteChecks
from kvcore.wire.health import Health

logger = logging.getLogger(__name__)

_READINESS_INTERVAL_S: Final = 1.0
_SLOW_HEALTH_CHECK_S: Final = 1.0
"""A request shares a running check that takes longer than this. Two checks of a hung store would outlast a probe."""

Phase = Literal["starting", "ready", "draining"]


class Instance:
    """A running node or worker, with its tiers, health and metrics.

    Without an `authenticator`, requests need no token. Without a `tracer`, there are no spans.

    Attributes:
        phase: "starting" until the process serves and has reached its store, and "draining" once it is told to stop.
        token_store: The stored tokens, or None if the process does not use kvcore's own tokens.
    """

    role: ClassVar[Literal["node", "worker"]]
    service: KeyValueService

    def __init__(self, components: Components) -> None:
        self.resolved = components.resolved
        self.settings = components.resolved.settings
        self.clock = components.clock
        self.tag = components.clock.tag
        self.tiers = components.tiers
        self.invalidator = components.cache.invalidator
        self.metrics = components.metrics
        self.authenticator = components.authenticator
        self.token_store = components.token_store
        self.token_usage = TokenUsage(self.settings.limits, self.metrics)
        if isinstance(self.authenticator, TokenAuthenticator):
            self.authenticator.on_expired = self.token_usage.count_expired
        self.tracer = components.tracer
        self.tasks = components.tasks
        self.identity = components.identity

        self.memory = MemoryBudget(self.settings.limits, self.metrics)
        self.phase: Phase = "starting"
        self.lifespans: Sequence[Lifespan] = ()
        self.metrics.ready.set_function(lambda: self.phase == "ready")

        self.health_check = HealthCheck(components, self)
        # Concurrent requests share one ping of each tier.
        self._health = SharedCall(self.health_check.run)
        self.reporter = Reporter(
            self.tag,
            self.role,
            tiers=self.tiers,
            metrics=self.metrics,
            token_usage=self.token_usage,
            check_health=self.health,
            get_phase=lambda: self.phase,
            has_worker=self.role == "worker" or self.settings.worker.in_node,
            lacks_memory=lambda: bool(self.memory.problem),
            list_dependencies=components.dependencies.list_used,
        )

    @property
    def start_problem(self) -> str:
        """Why the process has not reached its store yet. Once empty, it stays empty."""
        return self.health_check.start_problem

    async def health(self) -> Health:
        """Ping every tier, and return the result."""
        return await self._health.fresh(slow_s=_SLOW_HEALTH_CHECK_S)

    def become_ready(self, on_ready: Callable[[], None] = lambda: None) -> None:
        """Become ready and call `on_ready`: now if a health check has reached the store, or else as soon as one does.

        A process that has never reached its store may have wrong settings, so it must not replace processes that work.
        """

        def finish_start() -> None:
            if self.phase == "starting":
                self.phase = "ready"
                on_ready()

        async def wait_for_store() -> None:
            logged: set[str] = set()
            while self.start_problem:
                if self.start_problem not in logged:
                    logged.add(self.start_problem)
                    logger.warning("not ready: %s", self.start_problem)
                await asyncio.sleep(_READINESS_INTERVAL_S)  # a store does not say when it is back
                await self.health()

            finish_start()
            await asyncio.Event().wait()  # a background task that ends counts as crashed

        if self.start_problem:
            self.tasks.start("readiness", wait_for_store)
        else:
            finish_start()

    async def store_error(self) -> str:
        """Return what is wrong with a store that only this process uses, or an empty string.

        A shared store is left out. If it fails, all nodes fail alike, so a load balancer has no better node to choose.
        """
        if Capability.SHARED in self.tiers["store"].backend.capabilities:
            return ""
        store = (await self.health()).components["store"]
        return "" if has_passed_ping(store) else store.detail

    def is_operational(self, up: Collection[Kind]) -> bool:
        """Return True if the process can do its job while only these tiers are up."""
        raise NotImplementedError

    @property
    def detail(self) -> str:
        """What is wrong with the process itself, and what to do; or an empty string."""
        return ""

    @property
    def limits(self) -> Limits | None:
        """The largest key and value."""
        return None


class Node(Instance):
    """A running node. It has no `feed` if its store does not have the capability CHANGES."""

    role = "node"

    def __init__(
        self, components: Components, service: KeyValueService, feed: Feed | None, checks: WriteChecks | None
    ) -> None:
        super().__init__(components)
        self.service = service
        self.plugin_service = CheckedService(service)
        self.feed = feed
        self.administration = Administration(self.tiers, self.metrics)
        self.retention = Retention(
            self.settings, tiers=self.tiers, metrics=self.metrics, tuning=components.tuning, now_ms=self.clock.now_ms
        )
        self.cluster = ClusterView(self.reporter, self.tiers)
        self.metrics.clock_ahead.set_function(lambda: self.clock.ahead_ms() / 1000)

    def is_operational(self, up: Collection[Kind]) -> bool:
        """Return True if the node can write."""
        return "queue" in up or "store" in up

    @property
    def detail(self) -> str:
        """A warning if the clock was set back, the queue holds up the purge or the history is full."""
        if not self.clock.is_set_back():
            return "; ".join(filter(None, [self.retention.problem, self.service.history_size.problem]))
        ahead_s = self.clock.ahead_ms() / 1000
        return f"the clock of this machine was set back by {ahead_s:.0f} s, so writes are refused: restart this node"

    @property
    def limits(self) -> Limits:
        """The largest key and value."""
        return self.service.validator.limits

    async def health(self) -> Health:
        """Return the health, how the node acknowledges writes, and what still works."""
        health = msgspec.structs.replace(
            await super().health(),
            default_ack=self.service.default_ack,
            can_queue_writes=self.service.can_queue_writes,
            is_clock_set_back=self.clock.is_set_back(),
        )
        return msgspec.structs.replace(health, impact=describe_impact(health))


class WorkerInstance(Instance):
    """A worker that runs in its own process. Its `service` and its `feed` are for the lifespans of plugins."""

    role = "worker"

    def __init__(self, components: Components, service: KeyValueService, feed: Feed | None) -> None:
        super().__init__(components)
        self.service = service
        self.plugin_service = CheckedService(service)
        self.feed = feed
        self.worker = components.build_worker()

    def is_operational(self, up: Collection[Kind]) -> bool:
        """Return True if the worker can move writes from the queue to the store."""
        return "queue" in up and "store" in up
