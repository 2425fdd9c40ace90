"""The state of a node: `/health` and `/cache/stats`."""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from kvcore.model import Ack, Limits

QUEUE_NEEDS_PINS: Final = (
    "it takes no writes without a cache that pins them, so each write waits for the store: set cache.backend to such a"
    ' cache, or set queue.backend to "none" once the queue is empty'
)
"""The warning of a queue that has no cache with the capability PINNING."""


class ComponentHealth(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The health of the cache, queue or store.

    `status` is the result of a ping, which took `ping_ms`. `server` is the name and version of the server. `breaker` is
    the state of the circuit breaker: closed, open or half-open. `detail` says why the ping failed, or why the breaker
    is open. A store that serves reads but takes no writes is `up`, with `reads_only`. `warnings` are conditions on the
    server that endanger data, or that keep the tier from doing its work.
    """

    status: Annotated[str, Meta(extra_json_schema={"enum": ["up", "down"]})]
    backend: str
    server: str = ""
    breaker: str = ""
    ping_ms: float
    detail: str = ""
    warnings: tuple[str, ...] = ()
    reads_only: bool = False


class Health(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The health of a node or worker, and of its cache, queue and store, by name.

    A process that has not reached its store yet has not tried its cache and its queue, and leaves them out.

    `healthy`: everything works. `degraded`: a component, a plugin or a file has a problem, but the process can do
    its work. `unhealthy`: it cannot; a node still serves reads from its cache. `problems` has one line for each cause,
    and during an outage, `impact` says what still works. `detail` has the errors of the process itself, including
    consequences. A node also has `limits`, `default_ack` for writes without `ack`, and `can_queue_writes` if
    `ack=accepted` uses its queue. With `is_clock_set_back`, it refuses writes. With `is_waiting_for_workers`, the cache
    cannot say which writes are queued, so listings and transactions fail. `info` has numbers from plugins, such as the
    age of the last backup.
    """

    status: Annotated[str, Meta(extra_json_schema={"enum": ["healthy", "degraded", "unhealthy"]})]
    problems: tuple[str, ...] = ()
    impact: str = ""
    components: dict[str, ComponentHealth]
    version: str
    node: str
    profile: str
    limits: Limits | None = None
    default_ack: Ack | None = None
    can_queue_writes: bool = False
    is_clock_set_back: bool = False
    is_waiting_for_workers: bool = False
    detail: str = ""
    info: dict[str, float | None] = {}


class Alive(msgspec.Struct, frozen=True):
    """The process responds to requests."""

    status: Literal["alive"]


class Ready(msgspec.Struct, frozen=True):
    """The process is ready for requests."""

    status: Literal["ready"]


class NodeCacheStats(msgspec.Struct, frozen=True, kw_only=True):
    """How often the cache had what was read. `hit_rate` is in percent, and 0 if there were no reads."""

    cache_hits: int
    cache_misses: int
    hit_rate: float


class CacheStats(NodeCacheStats, frozen=True, kw_only=True):
    """The cache since the start of its server, for all nodes that use it. Null: there is no limit, or it is unknown.

    `node` has the reads of this node since its own start. If the node has no cache, `has_cache` is false, and all
    counts are 0.
    """

    has_cache: bool = True
    keys_count: int
    max_keys_limit: int | None = None
    memory_used_bytes: int
    max_memory_bytes: int | None = None
    evictions: int
    node: NodeCacheStats
