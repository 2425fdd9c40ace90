"""The Python client: `Client`, and `AsyncClient` for asyncio, with the same methods.

::

    from kvcore.client import Client

    with Client("http://127.0.0.1:8000") as client:
        client.put("greeting", "hello", ttl_s=60)
        print(client.get_json("greeting", default="gone"))

Errors are those of `kvcore.errors`.
"""

from kvcore.client._calls.batch_operations import (
    Check,
    Delete,
    Expire,
    Get,
    Increment,
    Merge,
    Operation,
    Put,
    Result,
    Written,
)
from kvcore.client._calls.retry import Retries
from kvcore.client._clients.async_client import AsyncClient
from kvcore.client._clients.sync_client import Client
from kvcore.client._endpoint.certificates import TlsContext
from kvcore.client._locks.lock import AsyncLock, Lock
from kvcore.client._memoize.decorator import Memoized
from kvcore.client._mirrors.mirror import AsyncMirror, Mirror
from kvcore.client._near_cache import NearCacheStats
from kvcore.client._operations.admin import Admin, AsyncAdmin, EntryToRestore, RestoreOutcome
from kvcore.client._values.stored_names import apply_stored_names
from kvcore.model import Ack, Limits
from kvcore.wire.admin import (
    Backend,
    Channel,
    DeadLetter,
    Plugin,
    Plugins,
    QueueStats,
    ReplayResult,
    Setting,
    SkippedLetter,
)
from kvcore.wire.caller import Caller
from kvcore.wire.changes import Change, ChangePage
from kvcore.wire.cluster import (
    Cluster,
    ClusterMetrics,
    ClusterProcess,
    ClusterServer,
    ClusterTier,
    ProcessMetrics,
    TokenTraffic,
)
from kvcore.wire.health import CacheStats, Health, NodeCacheStats
from kvcore.wire.health import ComponentHealth as Tier
from kvcore.wire.history import Deletion, KeptVersion, KeyHistory, SkippedKey, UndoCounts
from kvcore.wire.keys import DeletedCount, ListedKey
from kvcore.wire.keys import KeyPage as Page
from kvcore.wire.kv import Value
from kvcore.wire.tokens import CreatedToken, TokenInfo, TokenList

__all__ = (
    "Ack",
    "Admin",
    "AsyncAdmin",
    "AsyncClient",
    "AsyncLock",
    "AsyncMirror",
    "Backend",
    "CacheStats",
    "Caller",
    "Change",
    "ChangePage",
    "Channel",
    "Check",
    "Client",
    "Cluster",
    "ClusterMetrics",
    "ClusterProcess",
    "ClusterServer",
    "ClusterTier",
    "CreatedToken",
    "DeadLetter",
    "Delete",
    "DeletedCount",
    "Deletion",
    "EntryToRestore",
    "Expire",
    "Get",
    "Health",
    "Increment",
    "KeptVersion",
    "KeyHistory",
    "Limits",
    "ListedKey",
    "Lock",
    "Memoized",
    "Merge",
    "Mirror",
    "NearCacheStats",
    "NodeCacheStats",
    "Operation",
    "Page",
    "Plugin",
    "Plugins",
    "ProcessMetrics",
    "Put",
    "QueueStats",
    "ReplayResult",
    "RestoreOutcome",
    "Result",
    "Retries",
    "Setting",
    "SkippedKey",
    "SkippedLetter",
    "Tier",
    "TlsContext",
    "TokenInfo",
    "TokenList",
    "TokenTraffic",
    "UndoCounts",
    "Value",
    "Written",
)

apply_stored_names(globals()[name] for name in __all__)
