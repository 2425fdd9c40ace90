"""What a backend can do beyond its contract."""

from __future__ import annotations

from enum import StrEnum


class Capability(StrEnum):
    """What a backend can do beyond its contract."""

    DURABLE = "durable"
    """Confirmed data survives a crash of any process."""
    SHARED = "shared"
    """Several nodes with the same settings see the same data."""
    STATUS = "status"
    """A backend describes its connections and servers: see `Status`."""
    REPORTS = "reports"
    """A shared cache or store keeps the reports by which nodes and workers find each other: see `Reports`."""
    IDENTITY = "identity"
    """A store tells which one it is, and a cache or queue keeps stores apart: see `IdentityTracker`."""
    ACCEPTED_WRITES = "accepted-writes"
    """A cache shows writes that are still queued: see `AcceptedWrites`."""
    CHECKPOINT = "checkpoint"
    """A cache keeps how far it has followed the change log: see `Checkpoint`."""
    READ_COUNTS = "read-counts"
    """A shared cache adds up the hits and misses of all nodes: see `ReadCounts`."""
    DEAD_LETTERS = "dead-letters"
    """A queue keeps mutations that the store refused: see `DeadLetters`."""
    PROBES = "probes"
    """A queue tells when a worker has settled a probe: see `Probes`."""
    LISTING = "listing"
    """A store lists ranges of keys: see `Listing`."""
    FENCES = "fences"
    """A store keeps queued writes out of a deleted prefix: see `PrefixFences`."""
    CHANGES = "changes"
    """A store logs which keys have changed: see `ChangeLog`."""
