"""Which store a process belongs to: the capability IDENTITY.

The backends of a process share one `IdentityTracker`. It is the second argument of `BackendFactory.open` for those that
have the capability, if the store has it too. Without that argument, a backend works for any store.

* A **store** passes the identity of each server to `observe` before it uses the server, and then waits for `compared`.
  It uses only a server whose identity is `newest`, and discards a reply if that has changed meanwhile.
* A **cache** keeps separate slots, and a separate checkpoint, for each identity. A call fails unless it can use those
  of `newest`. The cache remembers the newest identity of each store id, and passes it to `observe`. So a process learns
  of a failover that only others have seen.
* A **queue** belongs to the first store id that uses it, and refuses others. A failover keeps the id, and the queue.
"""

from __future__ import annotations

import asyncio
import time
from hashlib import sha256
from typing import Final

import msgspec

__all__ = ("STORE_UNKNOWN", "IdentityTracker", "StoreIdentity", "derive_store_id")

STORE_UNKNOWN: Final = "this process has not reached its store yet, so it cannot tell which data is its own"
"""Why a cache or a queue is unavailable while `IdentityTracker.newest` is None."""
_MAX_SKEW_MS: Final = 60_000
"""How far the clock of a database may be behind that of this process."""


def derive_store_id(*parts: object) -> str:
    """Return a store id from a random value in the store, and from the names that tell it from a copy."""
    return sha256("\0".join(map(str, parts)).encode(errors="surrogateescape")).hexdigest()[:12]


class StoreIdentity(msgspec.Struct, frozen=True, gc=False):
    """A store, and the history of writes that a server of it has.

    As text, it has 32 hex digits. Identities with the same `id` sort by age in that form.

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
        """Return the identity that has this text. Raises ValueError for other text."""
        return cls(text[:12], int(text[12:24], 16), int(text[24:32], 16))

    def replaces(self, other: StoreIdentity) -> bool:
        """Return True if this one was accepted later, or is a later timeline of the same store."""
        if self.accepted_at_ms != other.accepted_at_ms:
            return self.accepted_at_ms > other.accepted_at_ms
        return self.id == other.id and self.timeline > other.timeline


class IdentityTracker:
    """The newest identity that the backends of a process have seen. It never goes back.

    Attributes:
        newest: None until the store has reached a server. It is another object only after a change.
        known: Set once there is a `newest`.
        compared: A cache that is opened before `known` clears this, and sets it after its first attempt to tell what it
            remembers.
    """

    def __init__(self) -> None:
        self.newest: StoreIdentity | None = None
        self.known = asyncio.Event()
        self.compared = asyncio.Event()
        self.compared.set()
        self._known_at_ms = 0

    def observe(self, identity: StoreIdentity) -> None:
        """Make an identity the newest, if it is the first or replaces that.

        Another store counts only if it was accepted while this process ran. Otherwise a wrong address could lead to a
        staging database that was restored last month.
        """
        if self.newest is None:
            self.newest, self._known_at_ms = identity, time.time_ns() // 1_000_000
            self.known.set()
        elif identity.replaces(self.newest) and (
            identity.id == self.newest.id or identity.accepted_at_ms > self._known_at_ms - _MAX_SKEW_MS
        ):
            self.newest = identity
