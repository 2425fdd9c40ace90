"""What a backend can do beyond its contract."""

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
    """A store reports its identity, and a cache or queue keeps the data of different stores apart: see `identity`."""
    PINNING = "pinning"
    """A cache shows the writes that are still queued, and keeps them until the store has them: see `Pinning`."""
    INHERITANCE = "inheritance"
    """A cache keeps its pins through a failover, so that nodes need not wait for lost workers: see `Inheritance`."""
    ADMINISTRATION = "administration"
    """A queue measures its lag with probes, and keeps dead letters: see `QueueAdministration`."""
    LISTING = "listing"
    """A store lists ranges of keys: see `Listing`."""
    FENCES = "fences"
    """A store keeps queued writes out of a deleted prefix: see `PrefixFences`."""
    CHANGES = "changes"
    """A store logs which keys have changed: see `ChangeLog`."""
