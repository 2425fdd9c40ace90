"""The contracts of the three kinds of backends: `Cache`, `Queue` and `Store`.

Every method takes and returns **many** items, since the core joins concurrent requests. For all three kinds:

* A result has as many items as the argument, in the same order. Only `Cache.read` and `Store.get` may answer for the first
  keys only, for at least one. See `READ_BYTES`.
* A key is text of 1 to 65,536 bytes in UTF-8, without NUL. `Store.apply` gets each key once per call. Other methods may get
  a key several times, and handle it in order.
* Methods are called concurrently from one event loop. They may be cancelled at any `await`. The backend must stay usable,
  whether or not the server has done what it was sent.
* If the server does not answer, a method raises `UnavailableError` with its `outcome`. It never raises an exception of its
  driver. The core sets a deadline for each call.
* Opening a backend must work while its server is down. `ping` reports that.
* Times are Unix milliseconds, lifetimes are milliseconds.

A class lists in `abilities` what it can do beyond its contract. The conformance suites in `kvcore.testing` test these, and
that everything else is refused.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from enum import StrEnum
from pkgutil import resolve_name
from typing import Any, ClassVar, Final, Generic, Literal, NamedTuple, Protocol, TypeVar

import msgspec

from kvcore.errors import PluginError, UnsupportedError
from kvcore.model import Entry, Limits, Mutation, Outcome, Version
from kvcore.slots import Reservation

__all__ = (
    "MAX_KEY_BYTES",
    "READ_BYTES",
    "Ability",
    "Cache",
    "CachePage",
    "CacheStats",
    "ChangeLog",
    "Channel",
    "DeadLetter",
    "DeadLetters",
    "Deferred",
    "Delivery",
    "Diagnosis",
    "Factory",
    "Fences",
    "Finding",
    "Install",
    "Kind",
    "Limits",
    "Listed",
    "Listing",
    "LogEnds",
    "Message",
    "PoolStats",
    "Pooled",
    "Purged",
    "Queue",
    "QueueStats",
    "ReadCounts",
    "Record",
    "RecordHead",
    "RecordId",
    "Refresh",
    "Reserve",
    "Scanned",
    "Store",
    "StoreStats",
    "Warnings",
    "record_of",
    "require",
)

MAX_KEY_BYTES: Final = 65_536

READ_BYTES: Final = 4 << 20
"""The approximate number of bytes that one call of `Cache.read` or `Store.get` returns at most.

So a thousand large values neither fill the memory nor delay other requests. A backend that has its data in memory can
return all of it.
"""

Kind = Literal["cache", "queue", "store"]
Channel = Literal["writes", "refreshes"]


class Ability(StrEnum):
    """What a backend can do beyond its contract."""

    DURABLE = "durable"
    """Confirmed data survives a crash of any process."""
    SHARED = "shared"
    """Several nodes with the same settings see the same data."""
    DEAD_LETTERS = "dead-letters"
    """A queue keeps mutations that the store refused: see `DeadLetters`."""
    LISTING = "listing"
    """A store lists keys by prefix: see `Listing`."""
    FENCES = "fences"
    """A store keeps queued writes out of a deleted prefix: see `Fences`."""
    IDEMPOTENCY = "idempotency"
    """A store remembers the outcome of a request: see `Store.apply`."""
    CHANGES = "changes"
    """A store logs which keys have changed: see `ChangeLog`."""
    READ_COUNTS = "read-counts"
    """A shared cache adds up the hits and misses of all nodes: see `ReadCounts`."""
    POOL = "pool"
    """A backend reports its connections: see `Pooled`."""
    WARNINGS = "warnings"
    """A backend reports dangerous settings of its server: see `Warnings`."""


# --- cache ------------------------------------------------------------------------------------------------------------


class Reserve(msgspec.Struct, frozen=True, gc=False):
    """A request for the lease on a key. A writer takes over another's lease, a reader does not."""

    key: str
    token: str
    reader: bool
    lifetime_ms: int


class Install(msgspec.Struct, frozen=True, gc=False):
    """An entry for a key, with the token of a lease. `accepted`: it comes from a write that is still queued."""

    key: str
    entry: Entry
    token: str
    lifetime_ms: int
    accepted: bool = False


class Refresh(msgspec.Struct, frozen=True, gc=False):
    """The version that the store has of a key, and its entry if it is known."""

    key: str
    version: Version
    entry: Entry | None
    lifetime_ms: int
    token: str = ""


class CachePage(msgspec.Struct, frozen=True):
    """The versions of some cached entries, by key. `cursor` is the argument for the next page. None: this is the last one."""

    versions: Mapping[str, Version]
    cursor: str | None


class CacheStats(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The numbers of a cache since its server started. None: no limit, or not known."""

    keys_count: int
    max_keys: int | None = None
    memory_used_bytes: int
    max_memory_bytes: int | None = None
    hits: int
    misses: int
    evictions: int


class Cache(Protocol):
    """Slots with an entry or a lease, each with a lifetime. `kvcore.slots` has the rules.

    Each operation is atomic per key. A cache may lose any slot at any time. It must never bring back a slot that it has lost
    or replaced, as a restart from an old snapshot or a failover to an old replica would.

    A full cache is not unavailable. It behaves as if it had evicted each new slot at once, and still drops old entries and
    saves the checkpoint.
    """

    abilities: ClassVar[frozenset[Ability]]

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Return the entries, including tombstones and entries with version `ZERO`. None: an empty slot or a lease.

        May answer for the first keys only.
        """
        ...

    async def reserve(self, asked: Sequence[Reserve]) -> Sequence[Reservation]:
        """Take leases, as `slots.reserve` does."""
        ...

    async def install(self, installs: Sequence[Install]) -> Sequence[bool]:
        """Fill slots, as `slots.install` does. If an entry does not fit into the cache, empty the slot.

        Return for each whether the slot now has this version or a newer one (`slots.shows`).
        """
        ...

    async def refresh(self, refreshes: Sequence[Refresh]) -> Sequence[bool]:
        """Update slots, as `slots.refresh` does. Return for each whether it had an older entry (`slots.is_stale`)."""
        ...

    async def fence(self, version: Version) -> None:
        """From now on, let `install` skip `accepted` entries below this version. The highest fence counts.

        A deletion by prefix calls this before `scan`, so that no older write appears behind the scan. A cache may forget
        the fence after a minute, or lose it like a slot.
        """
        ...

    async def scan(self, prefix: str, cursor: str | None) -> CachePage:
        """Return a page of the entries whose keys begin with `prefix`, including tombstones, in any order. Start with None.

        The pages have every key that had an entry during the whole scan, at least once. A page may be empty. A call takes a
        part of a second at most.
        """
        ...

    async def checkpoint(self) -> str:
        """Return the saved checkpoint, or an empty text. It says how far the cache has followed the store's change log.

        A cache may lose its checkpoint, but should not evict it: the core then clears the cache.
        """
        ...

    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        """Replace the checkpoint atomically if it is still `previous`. Return whether it was. Both are ASCII, below 1 KiB."""
        ...

    async def clear(self) -> None:
        """Empty all slots, including leases. Keep the checkpoint."""
        ...

    async def stats(self) -> CacheStats:
        """Return the numbers of the cache."""
        ...

    async def ping(self) -> str:
        """Return the server's name, such as "Redis 7.0.15, master 10.0.0.4:6379".

        Raises:
            UnavailableError: the server cannot read and write.
        """
        ...


class ReadCounts(Protocol):
    """The ability READ_COUNTS of a cache. Only a node knows which calls of `read` are for clients."""

    async def count_reads(self, hits: int, misses: int) -> None:
        """Add to the hits and misses in `Cache.stats`, which then counts nothing else. A busy node calls this every second."""
        ...


# --- queue ------------------------------------------------------------------------------------------------------------


class Message(msgspec.Struct, frozen=True, gc=False):
    """A mutation that a consumer has received. `redelivered`: another consumer may have received it before."""

    mutation: Mutation
    redelivered: bool = False


class Delivery(Protocol):
    """Messages that a consumer has received and not acknowledged yet."""

    @property
    def messages(self) -> Sequence[Message]:
        """The messages, oldest first: at least one, at most as many as the consumer asked for."""
        ...

    async def settle(self, outcomes: Sequence[Outcome]) -> None:
        """Acknowledge the messages, with an outcome for each.

        In this order: rejected mutations become dead letters, if the queue has these; calls of `probe`
        return; the messages are acknowledged. If this raises, messages may be delivered again.
        """
        ...


class QueueStats(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """By channel: waiting messages, messages that consumers have received, and consumers. None: not known.

    A queue may count the mutations of one `publish` as one message.
    """

    waiting: dict[Channel, int]
    unsettled: dict[Channel, int] | None = None
    consumers: dict[Channel, int]
    dead_letters: int | None = None


class Queue(Protocol):
    """Two channels of mutations, delivered at least once and roughly in order.

    "writes" has accepted writes for the store. "refreshes" has keys and versions that a worker could not send to the cache.
    """

    abilities: ClassVar[frozenset[Ability]]

    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        """Put mutations on a channel. Return when the queue has confirmed all of them.

        Raises:
            OverloadedError: the queue is full. It has taken none of them.
            UnavailableError: with outcome "unknown" unless the queue has certainly taken none of them.
        """
        ...

    async def probe(self, mutation: Mutation) -> None:
        """Put a mutation on "writes", and return when a worker has settled it. The core measures the queue's lag with this.

        Raises:
            OverloadedError: the queue is full.
            UnavailableError: the server does not answer, or the queue was closed meanwhile.
        """
        ...

    def consume(self, channel: Channel, limit: int) -> AbstractAsyncContextManager[AsyncIterator[Delivery]]:
        """Return a context in which the caller is a consumer of a channel. Consumers compete.

        The iterator waits for messages and yields deliveries of at most `limit`. At the end of the context or the process,
        the queue delivers unsettled messages again. The iterator raises `UnavailableError` if the server does not answer;
        then enter a new context.
        """
        ...

    async def stats(self) -> QueueStats:
        """Return the numbers of the queue."""
        ...

    async def ping(self) -> str:
        """Return the server's name, as `Cache.ping`.

        Raises:
            UnavailableError: the queue cannot take messages.
        """
        ...


class DeadLetter(msgspec.Struct, frozen=True, gc=False):
    """A mutation that the store refused, with its reason. `id` is unique within the queue."""

    id: str
    mutation: Mutation
    reason: str


class DeadLetters(Protocol):
    """The ability DEAD_LETTERS of a queue. Unknown ids are ignored."""

    async def dead_letters(self, limit: int) -> Sequence[DeadLetter]:
        """Return up to `limit` dead letters, oldest first. A queue may move those that were read to the end."""
        ...

    async def replay(self, ids: Sequence[str]) -> int:
        """Put dead letters back on "writes", with `restored` set. Return how many."""
        ...

    async def discard(self, ids: Sequence[str]) -> int:
        """Delete dead letters. Return how many."""
        ...


# --- store ------------------------------------------------------------------------------------------------------------


class Listed(msgspec.Struct, frozen=True, gc=False):
    """An existing key, without its value."""

    key: str
    version: Version
    size_bytes: int
    media_type: str
    expires_at_ms: int | None


class Scanned(msgspec.Struct, frozen=True, gc=False):
    """A part of a listing. `after` is the argument for the next part. None: this is the last one."""

    listed: Sequence[Listed]
    after: str | None


class StoreStats(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The numbers of a store. None: not known, or too expensive."""

    size_bytes: int | None = None
    newest: Version | None = None


class Purged(msgspec.Struct, frozen=True, gc=False):
    """The number of freed values and removed rows, and whether there may be `more`."""

    removed: int
    more: bool


class Store(Protocol):
    """The entry of each key with the highest version, including tombstones.

    The core enforces the lower of `limits` and the configured limits.
    """

    abilities: ClassVar[frozenset[Ability]]

    @property
    def limits(self) -> Limits:
        """The largest key and value that `apply` accepts.

        While the server is unknown, return the lowest limits of all supported servers.
        """
        ...

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Return the entries, including tombstones and expired ones. None: the store has nothing.

        Every `get` that starts after an `apply` has returned sees its result. May answer for the first keys only.
        """
        ...

    async def versions(self, keys: Sequence[str]) -> Sequence[Version | None]:
        """Return the versions without reading the values. None: the store has nothing."""
        ...

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        """Apply mutations as `kvcore.model.judge` decides, atomically per key. Return when all results are durable.

        Applying a mutation again changes nothing. A mutation that the store refuses is REJECTED with a reason, and the others
        are applied. A store may repeat a call that got no answer. If it then finds CONFLICT or SUPERSEDED, the outcome is
        UNKNOWN: the first try may have been applied, and overwritten since.

        With the ability IDEMPOTENCY, the store remembers an outcome that is final (`kvcore.model.is_final`) with the
        mutation's `request_id`, in the same transaction. A mutation with a known `request_id` changes nothing and gets that
        outcome, whatever its version. A store without this ability never gets a `request_id`.
        """
        ...

    async def purge(self, before: Version, limit: int) -> Purged:
        """Free expired values, then remove old rows: up to `limit` of both together.

        An entry that has expired becomes a tombstone with the same version. Tombstones, remembered outcomes and fences are
        removed if they are older than the time of `before`. Their time is `version_ms`, or the expiry of a key that has expired.

        Every node calls this every second. So its cost must depend on what it finds, not on the size of the store. A call takes
        a part of a second at most. `more` is True only if it stopped early.
        """
        ...

    async def stats(self) -> StoreStats:
        """Return the numbers of the store."""
        ...

    async def ping(self) -> str:
        """Return the server's name, as `Cache.ping`.

        Raises:
            UnavailableError: the store cannot read and write.
        """
        ...


class Listing(Protocol):
    """The ability LISTING of a store."""

    async def scan(self, prefix: str, after: str | None, limit: int) -> Scanned:
        """Return up to `limit` existing keys that begin with `prefix` and come after `after`, in byte order of UTF-8.

        A call takes a part of a second at most. If there are many tombstones, it may return fewer keys, or none, and where to
        continue.
        """
        ...


class Fences(Protocol):
    """The ability FENCES of a store. A node with a queue needs it to delete by prefix.

    A listing misses the keys whose writes are still queued. A fence keeps these writes from creating their keys later.
    """

    async def fence(self, prefix: str, version: Version) -> None:
        """Durably add a fence for the keys that begin with `prefix`. It changes no entry. Adding it again does nothing.

        `Store.apply` passes the fences of each key to `kvcore.model.judge`. When this returns, every concurrent `apply` has
        either committed or will see the fence. No two fences have the same version.

        Raises:
            ClockSkewError: the version is far ahead of the server's clock, so the fence would stop future writes.
        """
        ...


Record = Mapping[str, Version]
"""The keys that one transaction has changed, at least one, with their new versions."""


def record_of(written: Iterable[Mutation]) -> Record:
    """Return the record for mutations that a store has written."""
    return {mutation.key: mutation.entry.version for mutation in written}


class RecordId(NamedTuple):
    """Where a record is in the change log. Lanes count from 0, numbers from 1."""

    lane: int
    number: int


class RecordHead(msgspec.Struct, frozen=True, gc=False):
    """When a record was written, in Unix microseconds, and about how large it is."""

    at_us: int
    size_bytes: int


class LogEnds(msgspec.Struct, frozen=True, kw_only=True):
    """Where a change log ends.

    Attributes:
        epoch: Identifies the log. Change it when the store may have lost writes, as in a restore or a failover. All cursors
            then expire, and the cache is cleared.
        numbers: The number of the last record in each lane, or 0. A store has a fixed number of lanes, from 1 to 64.
    """

    epoch: int
    numbers: tuple[int, ...]


class ChangeLog(Protocol):
    """The ability CHANGES of a store. The change feed and the invalidator of the cache read it. A full copy also needs LISTING.

    `Store.apply` adds a `Record` of the keys that it changes, in the same transaction. So does `Store.purge` for the expired
    entries that it turns into tombstones, but not for the rows that it removes.

    The log has lanes. In each lane, records are numbered 1, 2, 3 without gaps, **in the order of their commits**. So a writer
    must lock its lane from taking a number until it commits. A sequence is not enough: a lower number could commit after a
    reader has passed it. One lane is correct; more lanes let more writers commit at once.
    """

    async def log_ends(self) -> LogEnds:
        """Return the ends of all lanes at one moment. They include every `apply` that has returned, and never go back.

        A node with watchers calls this many times per second.
        """
        ...

    async def log_heads(self, ids: Sequence[RecordId]) -> Sequence[RecordHead | None]:
        """Return the times and sizes of records. None: the record does not exist."""
        ...

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[Record | None]:
        """Return records. None: the record does not exist."""
        ...

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        """Remove records atomically, if they exist. They are the oldest of a lane, and never include its last one."""
        ...


# --- connections ------------------------------------------------------------------------------------------------------


class PoolStats(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The connections that a backend uses for its calls.

    `open` and `in_use` are numbers of connections. At `limit`, calls wait; None: there is no limit. `retries` counts
    statements and connection attempts that the backend has repeated since it was opened.
    """

    open: int
    in_use: int
    limit: int | None
    retries: int


class Pooled(Protocol):
    """The ability POOL of a backend."""

    def pool(self) -> PoolStats:
        """Return the numbers at once."""
        ...


class Warnings(Protocol):
    """The ability WARNINGS of a backend."""

    def warnings(self) -> Sequence[str]:
        """Return the server settings that void a guarantee, as last seen, each with a remedy. Do no I/O.

        `/health` calls this after `ping`. With any warning, the node is degraded.
        """
        ...


# --- factories --------------------------------------------------------------------------------------------------------

B = TypeVar("B", Cache, Queue, Store)


class Finding(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One result of `kvctl doctor`.

    `about` names the object ("sentinel 10.0.0.7:26379"), `what` its state, `evidence` the proof, such as the server's answer,
    and `remedy` what to do. The last two are empty if all is well.
    """

    level: Literal["ok", "warning", "error"]
    about: str
    what: str
    evidence: str = ""
    remedy: str = ""


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Findings about the servers of a tier. `ahead_ms` says how far each server's clock is ahead of this machine's."""

    findings: Sequence[Finding]
    ahead_ms: dict[str, int] = {}


class Factory(msgspec.Struct, Generic[B], frozen=True, kw_only=True):
    """How to open a backend. A plugin registers it, and the configuration chooses it by `name`.

    Attributes:
        name: The name, such as "redis".
        backend: The class of the backend, or only its abilities if it is imported later: see `Deferred`.
        settings: A frozen msgspec Struct. It is the table `[<kind>.<name>]` in the configuration.
        open: Takes the settings and returns an async context manager that yields the backend. It raises `SettingsError` if
            the settings cannot work. It does not raise if the server is down.
        diagnose: Takes the settings and examines every server, for `kvctl doctor`. It never raises.
        migrate: Takes the settings, updates the schema of the server, and returns the names of the migrations that it has
            applied. Several may run at once.
        schemes: The URL schemes that choose this backend in `--cache`, `--queue` or `--store`. The URL becomes its setting
            `url`, a `Secret`.
    """

    name: str
    backend: type[Any] | frozenset[Ability]
    settings: type[msgspec.Struct]
    open: Callable[[Any], AbstractAsyncContextManager[B]]
    diagnose: Callable[[Any], Coroutine[Any, Any, Diagnosis]] | None = None
    migrate: Callable[[Any], Coroutine[Any, Any, Sequence[str]]] | None = None
    schemes: tuple[str, ...] = ()

    @property
    def abilities(self) -> frozenset[Ability]:
        """The abilities of the backend."""
        return self.backend if isinstance(self.backend, frozenset) else self.backend.abilities


class Deferred(msgspec.Struct, frozen=True):
    """A function that is imported when it is needed. `name` is "module:function".

    Every process loads every installed plugin. With this, only processes that use a backend import its driver.
    """

    name: str

    def load(self) -> Any:
        """Return the function. Raise `PluginError` if it cannot be imported."""
        try:
            return resolve_name(self.name)
        except Exception as error:  # a module can raise anything while it is imported
            reason = f"{type(error).__name__}: {error}"
            raise PluginError(f"cannot import {self.name} ({reason}): reinstall its plugin") from error

    def __call__(self, *arguments: Any) -> Any:
        """Call the function."""
        return self.load()(*arguments)


def require(backend: Cache | Queue | Store, ability: Ability) -> Any:
    """Return the backend for the use of an ability, such as `Listing`.

    Raises:
        UnsupportedError: the backend does not have the ability.
    """
    if ability not in backend.abilities:
        raise UnsupportedError(f"{type(backend).__name__} does not support {ability}: choose another backend")
    return backend
