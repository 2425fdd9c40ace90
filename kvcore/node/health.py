"""Checks the health of a node or worker."""

import asyncio
import logging
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final, Protocol

import msgspec

from kvcore import __version__
from kvcore.backends.factory import Kind
from kvcore.backends.identity import STORE_UNKNOWN
from kvcore.errors import UnavailableError
from kvcore.model import Limits
from kvcore.node.auth.authentication import is_open_by_default
from kvcore.node.auth.open_access import OpenAccessCheck
from kvcore.node.cluster.causes import WAITING_FOR_WORKERS, find_tier_problems
from kvcore.node.components import Components
from kvcore.node.lifespans.runner import Lifespan
from kvcore.node.memory import MemoryBudget
from kvcore.node.service import KeyValueService
from kvcore.node.tiers.bisection import PROBE
from kvcore.node.tiers.circuit_breaker import BreakerState
from kvcore.node.tiers.tier import ping
from kvcore.system.reloading import count_broken_files
from kvcore.system.secret import redact, redact_all
from kvcore.wire.health import QUEUE_NEEDS_PINS, ComponentHealth, Health

logger = logging.getLogger(__name__)

_BACKLOG_TIMEOUT_S: Final = 2.0
"""How long a health check waits for the workers. Requests may wait longer, but the console gives a check only 3 s."""
_BROKEN_FILE: Final = "a changed file cannot be used, so its old tokens, keys or secrets stay valid: see the log"


class Process(Protocol):
    """What a health check needs to know about a node or worker. `Instance` describes the members."""

    memory: MemoryBudget
    lifespans: Sequence[Lifespan]
    service: KeyValueService

    @property
    def role(self) -> str:
        """Either "node" or "worker"."""

    @property
    def detail(self) -> str:
        """What is wrong with the process itself."""

    @property
    def limits(self) -> Limits | None:
        """The largest key and value."""

    def is_operational(self, up: Collection[Kind]) -> bool:
        """Return True if the process can do its job while only these tiers are up."""


class HealthCheck:
    """The health check of one process.

    Attributes:
        start_problem: Why the process has not reached its store yet. Once empty, it stays empty.
    """

    def __init__(self, components: Components, process: Process) -> None:
        self.start_problem = "the store has not replied yet"
        self._process = process
        self._resolved = components.resolved
        self._tag = components.clock.tag
        self._tiers = components.tiers
        self._invalidator = components.cache.invalidator
        self._pins = components.cache.pins
        self._token_store = components.token_store
        self._open_access = OpenAccessCheck(self._tiers["store"])
        self._tasks = components.tasks
        self._migration = components.migration
        self._identity = components.identity
        self._dependencies = components.dependencies
        self._waiting_gauge = components.metrics.waiting_for_workers

        self._has_useless_queue = "queue" in self._tiers and self._pins is None
        if self._has_useless_queue:
            logger.warning("the queue warns: %s", QUEUE_NEEDS_PINS)

    async def run(self) -> Health:
        """Ping all tiers, and combine the results with the problems of the process. Update `start_problem` too."""
        pings, backlog_error = await asyncio.gather(
            asyncio.gather(*map(ping, self._tiers.values())), self._check_backlog()
        )
        # A process tries its cache and its queue only after it has reached its store, so their state may be unknown.
        tried = {kind: each for kind, each in zip(self._tiers, pings, strict=True) if each.detail != STORE_UNKNOWN}
        components: dict[str, ComponentHealth] = dict(tried.items())
        usable = {kind for kind, component in tried.items() if has_passed_ping(component)}
        if "cache" in usable and not components["cache"].detail:
            components["cache"] = msgspec.structs.replace(components["cache"], detail=self._invalidator.limitation)
        if "queue" in components and self._has_useless_queue:
            warnings = (*components["queue"].warnings, QUEUE_NEEDS_PINS)
            components["queue"] = msgspec.structs.replace(components["queue"], warnings=warnings)

        # A store that is up can still have a problem, such as a full disk. If its ping fails, a migration may say why.
        store_problem = components["store"].detail if components["store"].status == "up" else ""
        if "store" not in usable:
            store_problem = self._migration.problem or store_problem

        gate = self._tiers["store"].gate
        may_serve = await self._dependencies.check() if "store" in usable else not gate.is_refused
        gate_problem = "" if may_serve else gate.problem
        token_problem = await self._check_tokens() if "store" in usable and may_serve else ""
        is_waiting = bool(backlog_error) and "queue" in tried and tried["store"].status == "up" and not gate.problem
        self._waiting_gauge.set(is_waiting)

        # The start is complete once the store is up, the process has what the store depends on, the queue does not
        # object to the store, and the stored tokens were read.
        if self.start_problem:
            failure = f"cannot use the store: {store_problem or components['store'].detail}"
            start_problem = gate_problem or (self._identity.objection if "store" in usable else failure)
            if self._token_store is not None and self._token_store.awaits_first_read:
                start_problem = start_problem or token_problem
            if not start_problem:
                await self._dependencies.start_recording()
            self.start_problem = redact(start_problem)

        # Read the info first, because a function that fails becomes a problem of its plugin.
        info = {name: number for lifespan in self._process.lifespans for name, number in lifespan.read_info().items()}
        file_problem = _BROKEN_FILE if count_broken_files(self._resolved) else ""
        own_problems = [
            gate_problem,
            self._open_access.problem,
            self._process.detail,
            self._process.memory.problem,
            self._tasks.problem,
            file_problem,
        ]
        own_problems += [lifespan.problem for lifespan in self._process.lifespans]
        errors = [store_problem, token_problem, self._invalidator.problem, backlog_error if is_waiting else ""]
        detail = "; ".join(filter(None, [*errors, *own_problems]))

        # The stored tokens need the store, and the invalidator also needs the cache. So if a tier fails, they fail too.
        failing = {
            kind for kind, each in components.items() if kind not in usable or each.breaker != BreakerState.CLOSED
        }
        problems = [*find_tier_problems(components), WAITING_FOR_WORKERS if is_waiting else "", *own_problems]
        if "store" not in failing:
            problems.append(token_problem)
        if self._invalidator.problem and not failing & {"store", "cache"}:
            problems.append("the cache cannot be confirmed, so reads need the store")
        if "store" in usable and len(tried) < len(self._tiers):  # the store has replied during this check
            problems.append("the cache or the queue has not been tried yet")

        is_operational = may_serve and self._process.is_operational(usable) and not self._tasks.is_crash_looping
        status_with_problems = "degraded" if is_operational else "unhealthy"

        return Health(
            status=status_with_problems if any(problems) else "healthy",
            problems=tuple(redact(problem) for problem in problems if problem),
            components=redact_all(components),
            version=__version__,
            node=self._tag,
            profile=self._resolved.settings.profile,
            limits=self._process.limits,
            is_waiting_for_workers=is_waiting,
            detail=redact(detail),
            info=info,
        )

    async def _check_backlog(self) -> str:
        """Return the error of listings and transactions if they wait for the workers in vain, or else ""."""
        backlog = self._process.service.backlog
        if self._process.role != "node" or not backlog.has_queue:
            return ""

        try:
            async with asyncio.timeout(_BACKLOG_TIMEOUT_S):
                if self._pins is None:
                    await backlog.store_keys([PROBE.key])
                    return ""

                # Unlike `store_keys`, this cannot open the cache's circuit breaker, which would divert plain reads.
                with suppress(UnavailableError):
                    if not (await self._pins.read_page()).gap:
                        return ""
                await backlog.wait_for_workers()
        except TimeoutError:
            return f"the workers have not stored the accepted writes within {_BACKLOG_TIMEOUT_S:g} s"
        except UnavailableError as error:
            return str(error)
        return ""

    async def _check_tokens(self) -> str:
        """Return the problem of the stored tokens, or "". On a node without tokens, update `_open_access` instead."""
        if self._process.role == "node" and is_open_by_default(self._resolved):
            await self._open_access.refresh()
        if self._token_store is None:
            return ""

        if self._token_store.awaits_first_read:
            await self._token_store.refresh()
        return self._token_store.problem


def has_passed_ping(component: ComponentHealth) -> bool:
    """Return True if a tier is up, unless it is a store that takes no writes."""
    return component.status == "up" and not component.reads_only
