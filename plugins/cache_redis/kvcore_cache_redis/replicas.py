"""Decides how many replicas must have a pin before its write may be acknowledged.

One replica is enough for a master that dies, because Sentinel then promotes the most advanced one. But after
`SENTINEL FAILOVER`, the former master works for another second, and the replica that was *not* promoted acknowledges
its writes. So a write waits for all replicas that are in sync. If one of them does not acknowledge, the node stores the
write itself, and the next check tells why:

* A Sentinel is replacing the master. Then no replica counts any more.
* Otherwise the replica is lost, hangs or is far away. Then one replica is enough for a while.

If the store is down, a *patient* write waits for that check, and then gives the one replica much more time.

A replica with `replica-priority 0` is never promoted, but counts like any other. WAIT cannot name the replicas that it
waits for. So with a lower number, this replica could acknowledge in place of the one that a Sentinel has just promoted.
"""

import asyncio
import math
from typing import Final

WAIT_TIMEOUT_MS: Final = 50
"""Half of the default `cache.deadline_s`. A write whose replicas take longer goes to the store."""
PATIENT_WAIT_TIMEOUT_MS: Final = 800
"""With the second that two checks take beside a Sentinel that hangs, this fits into the time of a patient install."""
_ONE_IS_ENOUGH_S: Final = 30.0


class ReplicaQuorum:
    """The number of replicas for which the writes to one master wait."""

    def __init__(self) -> None:
        self._now_s = asyncio.get_running_loop().time
        self._in_sync: int | None = None
        self._missed_at = math.inf  # the first miss that no check has explained yet
        self._one_is_enough_until = -math.inf
        self._checked = asyncio.Event()

    @property
    def size(self) -> int | None:
        """The number for `WAIT`. None: Redis has no replicas, or forbids a command. 0: no replica can keep a pin."""
        if self._in_sync and self._now_s() < self._one_is_enough_until:
            return 1
        return self._in_sync

    def record_miss(self) -> None:
        """Note that too few replicas have acknowledged a write."""
        self._missed_at = min(self._missed_at, self._now_s())

    async def settle(self) -> None:
        """Wait until a check has explained the last miss, if that can lower `size`."""
        while (self.size or 0) > 1 and self._missed_at < math.inf:
            await self._checked.wait()

    def record_check(self, in_sync: int | None, *, is_being_replaced: bool, requested_at: float) -> None:
        """Note what the master and the Sentinels have replied to a check that began at a time of the event loop."""
        self._in_sync = 0 if in_sync and is_being_replaced else in_sync
        if self._missed_at <= requested_at:
            self._missed_at = math.inf
            self._one_is_enough_until = requested_at + _ONE_IS_ENOUGH_S

        self._checked.set()
        self._checked.clear()
