"""The components that both a node and a worker use."""

from typing import Any, NamedTuple

from kvcore.backends.authenticator import Authenticator
from kvcore.backends.factory import Kind
from kvcore.backends.identity import IdentityTracker
from kvcore.backends.tracer import Tracer
from kvcore.config import ResolvedSettings
from kvcore.node.admin.migrations import Migration
from kvcore.node.auth.token_store import TokenStore
from kvcore.node.background import BackgroundTasks
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.changes.feed import Feed
from kvcore.node.clock import HybridClock
from kvcore.node.dependencies import DependencyGuard
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import Tuning
from kvcore.node.worker import Worker


class Components(NamedTuple):
    """The components that both a node and a worker use."""

    resolved: ResolvedSettings
    clock: HybridClock
    tuning: Tuning
    tiers: dict[Kind, Tier[Any]]
    metrics: Metrics
    authenticator: Authenticator | None
    tracer: Tracer | None
    tasks: BackgroundTasks
    migration: Migration
    cache: CacheCoordinator
    identity: IdentityTracker
    token_store: TokenStore | None
    dependencies: DependencyGuard

    def build_worker(self, feed: Feed | None = None) -> Worker:
        """Return a worker for the queue of these components."""
        return Worker(
            self.resolved.settings,
            clock=self.clock,
            cache=self.cache,
            queue=self.tiers["queue"],
            store=self.tiers["store"],
            metrics=self.metrics,
            tuning=self.tuning,
            feed=feed,
        )
