"""What a connection remembers between its commands."""

import msgspec

from kvcore.plugin import Grant
from kvcore_resp.metrics import RespMetrics
from kvcore_resp.operations import Database, KeyOperation
from kvcore_resp.storage import RespRequester, Storage
from kvcore_resp.watches import Watched


class Multi(msgspec.Struct):
    """The transaction that `WATCH` and `MULTI` prepare.

    Attributes:
        is_open: `MULTI` was called, so commands are queued.
        has_failed: A command could not be queued, so `EXEC` must fail.
        has_lost_watch: A `WATCH` has failed, so `EXEC` must assume that its keys have changed.
        queued: The operations, each with whether it writes.
        keys: The keys of the queued operations that are not watched.
        watched: The states that the watched keys had.
        size_bytes: The memory of the queued commands and the watched keys.
    """

    is_open: bool = False
    has_failed: bool = False
    has_lost_watch: bool = False
    queued: list[tuple[KeyOperation, bool]] = []
    keys: set[str] = set()
    watched: dict[str, Watched] = {}
    size_bytes: int = 0


class State(msgspec.Struct):
    """The state of a connection. `token` is empty until `AUTH` succeeds, and `has_quit` closes the connection."""

    storage: Storage
    metrics: RespMetrics
    database: Database
    id: int
    requester: RespRequester = msgspec.field(default_factory=RespRequester)
    token: str = ""
    protocol: int = 2
    name: bytes = b""
    multi: Multi = msgspec.field(default_factory=Multi)
    has_quit: bool = False


def authorize(grant: Grant, operation: KeyOperation, is_write: bool) -> None:
    """Raise `ForbiddenError` unless a grant allows an operation."""
    for key in operation.keys:
        grant.check("write" if is_write else "read", key)

    if is_write and not operation.hides_values:
        for key in operation.value_keys:
            grant.check("read", key)
