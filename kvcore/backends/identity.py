"""Which store a process belongs to: the capability IDENTITY.

A cache or a queue holds data for one particular store. If a process were connected to another database by mistake, or
to a former primary after a failover, it would mix their data. So each store has a `StoreIdentity`, and the backends of
a process share one `IdentityTracker`, which has the newest identity that any of them has seen.

The tracker is the second argument of `BackendFactory.open`, if both the backend and the store have the capability. A
backend that is opened without a tracker works with any store. With a tracker, the rules are:

* A **store** passes the identity of each server to `observe` before it uses that server, and then waits for the event
  `compared`, so that the cache can report a newer identity first. It uses only a server whose identity is `newest`, and
  discards a reply if `newest` has changed during the call.
* A **cache** keeps separate slots, and a separate checkpoint, for each identity. A call must use those of `newest`, or
  else fail. The cache also saves the newest identity of each store id, and passes it to `observe`. In this way a
  process learns of a failover that only other processes have seen.
* A **queue** belongs to the first store id that uses it, and refuses all others. A failover does not change the store
  id, so the queue stays in use. The queue reports a refusal in `objection`.
"""

import asyncio
import time
from hashlib import sha256
from typing import Final

import msgspec

STORE_UNKNOWN: Final = "this process has not reached its store yet, so it cannot tell which data is its own"
"""Why a cache or a queue is unavailable while `IdentityTracker.newest` is None."""
_MAX_SKEW_MS: Final = 60_000
"""How far the clock of a database may be behind the clock of this process."""


def derive_store_id(*parts: object) -> str:
    """Return a store id, given a random value kept in the store and the names that distinguish it from a copy."""
    return sha256("\0".join(map(str, parts)).encode(errors="surrogateescape")).hexdigest()[:12]


class StoreIdentity(msgspec.Struct, frozen=True, gc=False):
    """Identifies a store, and which history of writes one of its servers has.

    As text, an identity has 32 hex digits. Among identities with the same `id`, a newer one has the higher text.

    Attributes:
        id: The result of `derive_store_id`. A standby has the id of its primary.
        accepted_at_ms: When an operator last ran `kvctl store accept` on it, in Unix milliseconds. 0: never.
        timeline: A number below 2**32 that rises with each promotion of a standby.
    """

    id: str
    accepted_at_ms: int = 0
    timeline: int = 0

    def __str__(self) -> str:
        return f"{self.id}{self.accepted_at_ms:012x}{self.timeline:08x}"

    @classmethod
    def parse(cls, text: str) -> StoreIdentity:
        """Parse the result of `str(identity)`. Raises `ValueError` for other text."""
        return cls(id=text[:12], accepted_at_ms=int(text[12:24], 16), timeline=int(text[24:32], 16))

    def replaces(self, other: StoreIdentity) -> bool:
        """Return True if this identity was accepted later than `other`, or is a later timeline of the same store."""
        if self.accepted_at_ms != other.accepted_at_ms:
            return self.accepted_at_ms > other.accepted_at_ms
        return self.id == other.id and self.timeline > other.timeline


class IdentityTracker:
    """Holds the newest identity that the backends of a process have seen. It never returns to an older identity.

    Attributes:
        newest: None until the store has reached a server. The object is replaced only when the identity changes, so
            callers can detect a change with `is`.
        known: Set as soon as `newest` is not None.
        compared: Set unless a cache has yet to compare `newest` with the identity that it has saved. A cache that is
            opened before `known` is set clears this event, and sets it after its first attempt, even if that fails.
        objection: Why the queue does not accept the store, or an empty string. A process does not become ready while
            there is an objection, because its settings may name the wrong database.
        created_at_ms: When the store was created, in Unix milliseconds, or 0. A store with the capability SHARED sets
            this, so that its fencing tokens are above those of the store that it has taken over from.
    """

    def __init__(self) -> None:
        self.newest: StoreIdentity | None = None
        self.known = asyncio.Event()
        self.compared = asyncio.Event()
        self.compared.set()
        self.objection = ""
        self.created_at_ms = 0
        self._known_at_ms = 0

    def observe(self, identity: StoreIdentity) -> None:
        """Make an identity the newest, if it is the first that was seen or if it replaces the newest.

        An identity with a different store id counts only if an operator has accepted it while this process was running.
        Otherwise a wrong address could switch the process to, say, a staging database that was accepted last month.
        """
        if self.newest is None:
            self.newest = identity
            self._known_at_ms = time.time_ns() // 1_000_000
            self.known.set()
        elif identity.replaces(self.newest):
            is_same_store = identity.id == self.newest.id
            was_accepted_since_start = identity.accepted_at_ms > self._known_at_ms - _MAX_SKEW_MS
            if is_same_store or was_accepted_since_start:
                self.newest = identity
