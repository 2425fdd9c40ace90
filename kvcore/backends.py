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

from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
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
    "CacheStats",
    "ChangeLog",
    "Channel",
    "DeadLetter",
    "DeadLetters",
    "Deferred",
    "Delivery",
    "Diagnosis",
    "Factory",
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
    "Prefetching",
    "Purged",
    "Queue",
    "QueueStats",
    "Record",
    "RecordHead",
    "RecordId",
    "Refresh",
    "Reserve",
    "Scanned",
    "Store",
    "StoreStats",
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
    PREFETCHING = "prefetching"
    """Consumers of a queue receive messages in advance, and can stop prefetching: see `Prefetching`."""
    LISTING = "listing"
    """A store lists keys by prefix: see `Listing`."""
    IDEMPOTENCY = "idempotency"
    """A store remembers the outcome of a request: see `Store.apply`."""
    CHANGES = "changes"
    """A store logs which keys have changed: see `ChangeLog`."""
    POOL = "pool"
    """A backend reports its connections: see `Pooled`."""


# --- cache ------------------------------------------------------------------------------------------------------------


class Reserve(msgspec.Struct, frozen=True, gc=False):
    """A request for the lease on a key. A writer takes over another's lease, a reader does not."""

    key: str
    token: str
    reader: bool
    lifetime_ms: int


class Install(msgspec.Struct, frozen=True, gc=False):
    """An entry for a key, with the token of a lease."""

    key: str
    entry: Entry
    token: str
    lifetime_ms: int


class Refresh(msgspec.Struct, frozen=True, gc=False):
    """The version that the store has of a key, and its entry if it is known."""

    key: str
    version: Version
    entry: Entry | None
    lifetime_ms: int
    token: str = ""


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

    async def install(self, installs: Sequence[Install]) -> None:
        """Fill slots, as `slots.install` does. If an entry is too large for the cache, empty the slot."""
        ...

    async def refresh(self, refreshes: Sequence[Refresh]) -> None:
        """Update slots, as `slots.refresh` does. Return when all are done."""
        ...

    async def clear(self) -> None:
        """Empty all slots."""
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

        In this order: rejected mutations become dead letters, if the queue has these; callers of `submit` get their
        outcomes; the messages are acknowledged. If this raises, messages may be delivered again.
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

    "writes" has mutations for the store. "refreshes" has keys and versions that a cache missed while it was down.
    """

    abilities: ClassVar[frozenset[Ability]]

    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        """Put mutations on a channel. Return when the queue has confirmed all of them.

        Raises:
            OverloadedError: the queue is full. It has taken none of them.
            UnavailableError: with outcome "unknown" unless the queue has certainly taken none of them.
        """
        ...

    async def submit(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        """Put mutations on "writes", and return the outcomes from the worker.

        Cancelling the call does not withdraw the mutations.

        Raises:
            OverloadedError: the queue is full. It has taken none of them.
            UnavailableError: with outcome "unknown" unless the queue has certainly taken none of them. Also if the queue is
                closed before the outcomes arrive.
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


class Prefetching(AsyncIterable[Delivery], Protocol):
    """The ability PREFETCHING of a queue: the iterators of `consume` have this method.

    A worker that stops calls it, and handles what it has received. Otherwise the queue would deliver these messages to another
    worker, marked as redelivered, and clients could get the outcome "unknown".
    """

    async def stop(self) -> None:
        """Receive nothing more. The iteration ends after the messages that were received.

        Raises:
            UnavailableError: the server does not answer.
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
        """Put dead letters back on "writes". Return how many."""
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
    """The number of removed rows, and whether there may be `more`."""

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
        """Remove up to `limit` tombstones, expired entries and remembered outcomes that are older than a version.

        A call takes a part of a second at most. The next call continues from there.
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


Record = Mapping[str, Version | None]
"""The keys that one transaction has changed, at least one. A deleted key has its last version, the others have None."""


def record_of(written: Iterable[Mutation]) -> Record:
    """Return the record for mutations that a store has written."""
    return {one.key: one.entry.version if one.entry.value is None else None for one in written}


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
        epoch: Identifies the log. Change it when the store is restored or has lost its data: all cursors then expire.
        numbers: The number of the last record in each lane, or 0. A store has a fixed number of lanes, from 1 to 64.
        incomplete: Empty, or why some writes may not be logged yet and what to do. Watchers get this text with 503.
    """

    epoch: int
    numbers: tuple[int, ...]
    incomplete: str = ""


class ChangeLog(Protocol):
    """The ability CHANGES of a store. The core builds cursors and the change feed on it. A full copy also needs LISTING.

    `Store.apply` adds a `Record` of the keys that it changes, in the same transaction. So does `Store.purge` for the expired
    entries that it removes, but not for tombstones.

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
    """

    name: str
    backend: type[Any] | frozenset[Ability]
    settings: type[msgspec.Struct]
    open: Callable[[Any], AbstractAsyncContextManager[B]]
    diagnose: Callable[[Any], Coroutine[Any, Any, Diagnosis]] | None = None
    migrate: Callable[[Any], Coroutine[Any, Any, Sequence[str]]] | None = None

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
