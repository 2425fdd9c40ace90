"""The deadlines of calls to the cache, and how these calls outlast a short stall.

A cache has a short deadline, and its circuit breaker opens at the first failure. That would be enough if the store
could always replace the cache. But until a worker stores an accepted write, only the cache can show it:

1. A client writes a new key, and gets 202.
2. Redis stalls for 150 ms, and loses nothing. A read of some other key times out, and opens the breaker.
3. For the next half second all reads go to the store, so the client gets 404 for its own write.

So while the breaker is closed, a request's call that fails is tried once more, with a longer deadline. Only the failure
of that second attempt opens the breaker. While the breaker is open, calls keep the short deadline. So only the requests
at the beginning of an outage are slow.

A node without a queue does the same, because it cannot know whether other nodes put accepted writes into its cache.
"""

import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Literal

from msgspec.structs import replace

from kvcore.backends.cache import Cache, RefreshRequest
from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import require
from kvcore.config.settings import NO_CACHE, LimitSettings
from kvcore.errors import BackendError, OverloadedError, UnavailableError
from kvcore.model import ZERO
from kvcore.node.logs import log_fields
from kvcore.node.tiers.bisection import PROBE, BulkCall, FailedCall, Resend, bisect, probe
from kvcore.node.tiers.circuit_breaker import BreakerState
from kvcore.node.tiers.tier import Tier

logger = logging.getLogger(__name__)

BACKGROUND_DEADLINE_S: Final = 1.0
"""The deadline of calls that no client waits for. It is short, because another process may still reach the cache."""
_MAX_STALL_S: Final = 1.0
"""No request waits longer for a silent cache, however long its own deadline is."""


class CacheCalls:
    """Guards the calls that requests make to the cache.

    Attributes:
        tier: The cache.
        exists: False with `cache.backend = "none"`.
        pinning: The backend if it has the capability PINNING, or else None.
    """

    def __init__(self, tier: Tier[Cache], limits: LimitSettings) -> None:
        self.tier = tier
        self.exists = tier.settings.backend != NO_CACHE
        has_pinning = Capability.PINNING in tier.backend.capabilities
        self.pinning = require(tier.backend, Capability.PINNING) if has_pinning else None

        # Two thirds of a request's time are left for the store.
        self._stall_s = min(_MAX_STALL_S, limits.read_deadline_s / 3, limits.write_deadline_s / 3)
        self._read = tier.guarded("read", tier.backend.read)

    def with_patience[ItemT, Result](
        self,
        operation: str,
        call: BulkCall[ItemT, Result],
        *,
        results_for: Literal["all", "first"] = "all",
        is_repeatable: bool = True,
        ignores_open_breaker: bool = False,
    ) -> BulkCall[ItemT, Result]:
        """Return `call`, an operation of the backend, so that it outlasts a short stall of the cache.

        Args:
            operation: The name for metrics and traces.
            call: The operation. The returned function only raises `UnavailableError`.
            results_for: See `Tier.guarded`.
            is_repeatable: False if the call must not reach the cache twice. It then gets the long attempt, and a short
                read decides whether its failure opens the breaker.
            ignores_open_breaker: Make the call even if the circuit breaker is open, and close the breaker if the call
                succeeds. Writes need this, because other nodes may still read from the cache.
        """
        tier = self.tier
        breaker = tier.breaker
        deadline_s = tier.settings.deadline_s
        if tier.backend.in_process:  # it cannot stall, and a timer would cost more than the call
            return tier.without_breaker().guarded(operation, call, deadline_s=math.inf, results_for=results_for)

        # Two attempts share `_stall_s`. For example, 1 s is split into a short attempt of 0.1 s and a long attempt of
        # 0.9 s. The first attempt ignores the breaker, so only a failure of the second one opens the breaker.
        has_two_attempts = 2 * deadline_s <= self._stall_s
        long_deadline_s = round(self._stall_s - deadline_s if has_two_attempts else self._stall_s, 2)

        short_attempt = tier.without_breaker().guarded(operation, call, results_for=results_for)
        long_tier = tier.without_breaker() if has_two_attempts and not is_repeatable else tier
        long_attempt = long_tier.guarded(operation, call, deadline_s=long_deadline_s, results_for=results_for)
        # While the breaker is open, this call fails at once, unless it is time to test whether the cache is back.
        trial = tier.guarded(operation, call, results_for=results_for)

        # If the long attempt times out and the breaker stays closed, this process was paused. It then tries once more.
        attempts = [short_attempt, long_attempt] if has_two_attempts and is_repeatable else [long_attempt]

        async def call_cache(items: Sequence[ItemT]) -> Sequence[Result]:
            if breaker.state is not BreakerState.CLOSED:
                attempt = short_attempt if ignores_open_breaker else trial
                results = await attempt(items)
                breaker.record_success()
                return results

            for attempt in attempts:
                try:
                    return await attempt(items)
                except UnavailableError as error:
                    has_replied = isinstance(error, (BackendError, OverloadedError))
                    if has_replied or breaker.state is not BreakerState.CLOSED:
                        raise
                    if not is_repeatable:
                        with suppress(UnavailableError):
                            await self._read([PROBE.key])
                        raise

            return await long_attempt(items)

        return call_cache


def background_refresh(cache: Tier[Cache]) -> BulkCall[RefreshRequest, bool]:
    """Return the cache's `refresh` for callers that no client waits for. It only raises `UnavailableError`."""
    refresh = cache.guarded("refresh", cache.backend.refresh, deadline_s=BACKGROUND_DEADLINE_S, results_for="all")
    return partial(refresh_slots, refresh)


async def refresh_slots(refresh: BulkCall[RefreshRequest, bool], requests: Sequence[RefreshRequest]) -> Sequence[bool]:
    """Call the cache's guarded `refresh`. If an entry triggers a bug in the cache, empty its slot instead."""
    try:
        return await refresh(requests)
    except BackendError as error:
        return await bisect(refresh, FailedCall(requests, error), partial(_empty_slot, refresh))


async def _empty_slot(
    refresh: BulkCall[RefreshRequest, bool], failure: FailedCall[RefreshRequest]
) -> Sequence[bool] | Resend:
    if not isinstance(failure.error, BackendError):
        raise failure.error
    if len(failure.items) > 1:
        return Resend.IN_HALVES

    await probe(refresh, RefreshRequest(PROBE.key, ZERO, None, 1))

    request = replace(failure.items[0], entry=None)
    try:
        return await refresh([request])
    except BackendError as error:
        message = "a key may be stale in the cache until it expires there: %s"
        logger.error(message, error, extra=log_fields(key=request.key))  # noqa: TRY400 - the tier has the traceback
        return [False]
