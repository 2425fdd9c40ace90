"""The contracts of the three kinds of backends: `Cache`, `Queue` and `Store`.

Every method takes and returns **many** items, because the core (the node that calls the backend) combines concurrent
requests into one call. These rules hold for all three kinds:

* A result has as many items as the argument, in the same order. There are two exceptions: `Cache.read` and `Store.get`
  may return results for only the first keys (at least one), to limit their size. See `MAX_READ_BYTES`.
* A key is text of 1 to 65,536 bytes in UTF-8, without NUL. `Store.apply` gets each key at most once per call. Other
  methods may get a key several times, and must handle these items in order.
* Methods are called concurrently from one event loop, and may be cancelled at any `await`. After a cancellation, the
  backend must stay usable, whether or not its server has carried out the command.
* If the server does not reply, a method raises `UnavailableError`, whose `outcome` says whether the call may have taken
  effect. A method never raises an exception of its driver. The core sets a deadline for each call.
* Opening a backend must succeed even while its server is down. `ping` then raises.
* Times are Unix milliseconds, TTLs are milliseconds.

A backend inherits from its contract, and lists in `capabilities` what it can do beyond that contract. The conformance
suites in `kvcore.testing` test the contract and those capabilities, and report what they have left untested.
"""

from kvcore.backends.cache import (
    AcceptedWrites,
    Cache,
    CachePage,
    CacheStats,
    InstallRequest,
    RefreshRequest,
    ReserveRequest,
)
from kvcore.backends.capabilities import Capability
from kvcore.backends.changelog import (
    ChangeLog,
    ChangeRecord,
    ChangeRecordHeader,
    HighWatermarks,
    RecordId,
    build_change_record,
)
from kvcore.backends.factory import BackendFactory, Diagnosis, Finding, Kind, LazyImport, require
from kvcore.backends.identity import STORE_UNKNOWN, IdentityTracker, StoreIdentity, derive_store_id
from kvcore.backends.key_range import KeyRange
from kvcore.backends.migrations import may_use_schema, read_oldest_version
from kvcore.backends.queue import (
    Channel,
    DeadLetter,
    Delivery,
    Message,
    Queue,
    QueueAdministration,
    QueueStats,
    oldest_write_ms,
)
from kvcore.backends.reports import Reports, SavedReport
from kvcore.backends.status import PoolStats, ServerState, Status
from kvcore.backends.store import (
    MAX_KEY_BYTES,
    MAX_READ_BYTES,
    KeyMetadata,
    Listing,
    PrefixFences,
    PurgeResult,
    ScanPage,
    Store,
)
from kvcore.backends.transactions import Commit, SavedResult, Snapshot, Transaction
from kvcore.backends.wrapper import StoreWrapper

__all__ = (
    "MAX_KEY_BYTES",
    "MAX_READ_BYTES",
    "STORE_UNKNOWN",
    "AcceptedWrites",
    "BackendFactory",
    "Cache",
    "CachePage",
    "CacheStats",
    "Capability",
    "ChangeLog",
    "ChangeRecord",
    "ChangeRecordHeader",
    "Channel",
    "Commit",
    "DeadLetter",
    "Delivery",
    "Diagnosis",
    "Finding",
    "HighWatermarks",
    "IdentityTracker",
    "InstallRequest",
    "KeyMetadata",
    "KeyRange",
    "Kind",
    "LazyImport",
    "Listing",
    "Message",
    "PoolStats",
    "PrefixFences",
    "PurgeResult",
    "Queue",
    "QueueAdministration",
    "QueueStats",
    "RecordId",
    "RefreshRequest",
    "Reports",
    "ReserveRequest",
    "SavedReport",
    "SavedResult",
    "ScanPage",
    "ServerState",
    "Snapshot",
    "Status",
    "Store",
    "StoreIdentity",
    "StoreWrapper",
    "Transaction",
    "build_change_record",
    "derive_store_id",
    "may_use_schema",
    "oldest_write_ms",
    "read_oldest_version",
    "require",
)
