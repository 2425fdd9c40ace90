"""Knows whether the store is down.

While the store is down, requests stop waiting for the store, and an untrusted cache is served. That suspends the
staleness bound, so a failed request or an open circuit breaker is not enough. The store counts as down only if a
*probe*, the read of one version, fails or gets no response within the whole of `store.deadline_s`. A store that is only
overloaded is not down.
"""

import asyncio
import math

from kvcore.backends.store import Store
from kvcore.errors import OverloadedError, UnavailableError
from kvcore.node.tiers.bisection import PROBE
from kvcore.node.tiers.tier import Tier


class StoreProbe:
    """Probes the store on request while `run` runs, and repeats a failed probe after `interval_s`.

    Attributes:
        is_down: The last probe has failed, and the store has not responded since that probe began.
    """

    def __init__(self, store: Tier[Store], *, interval_s: float) -> None:
        self._read_versions = store.without_breaker().guarded("versions", store.backend.versions)
        self._interval_s = interval_s
        self._now_s = asyncio.get_running_loop().time

        self.is_down = False
        self._responded_at = -math.inf
        self._probes_after_failure = True
        self._is_requested = asyncio.Event()

    def request(self) -> None:
        """Let `run` probe the store."""
        self._is_requested.set()

    def record_failure(self) -> None:
        """Request a probe after a failed write or transaction, unless `ignore_recorded_failures` was called."""
        if self._probes_after_failure:
            self.request()

    def ignore_recorded_failures(self) -> None:
        """Let `record_failure` do nothing, because the caller polls the store and requests the probes itself."""
        self._probes_after_failure = False

    def record_response(self) -> None:
        """Note that the store is not down."""
        self._responded_at = self._now_s()
        self.is_down = False

    async def run(self) -> None:
        """Keep `is_down` up to date, until cancelled."""
        while True:
            await self._is_requested.wait()
            self._is_requested.clear()

            try:
                await self.check()
            except UnavailableError:
                self.request()

            await asyncio.sleep(self._interval_s)

    async def check(self) -> None:
        """Probe the store now, and update `is_down`. Raise `UnavailableError` if the probe fails."""
        started_at = self._now_s()
        try:
            await self._read_versions([PROBE.key])
        except UnavailableError as error:
            # During a failover, the probe can wait for the old primary while another call reaches the new primary.
            has_responded = self._responded_at > started_at or isinstance(error, OverloadedError)
            self.is_down = not has_responded
            raise

        self.record_response()
