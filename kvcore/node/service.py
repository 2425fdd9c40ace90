"""The key-value service: reads and writes through the cache, the queue and the store.

Every operation takes many keys and returns a result or an error for each. A request for one key is a call with one key.
Concurrent calls are joined into bulk calls to each backend (see `kvcore.node.batching`).

A read asks the cache, then the store, and fills the cache under a lease. A write reserves the key's slot in the cache,
gets a version, and goes to the queue ("accepted") or to the store ("stored"). Conditional writes never use the queue,
where they could succeed after they were refused. `kvcore.slots` explains why the steps have this order.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import logging
import math
import operator
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final, Literal, TypeVar

import msgspec

from kvcore.backends import Ability, Cache, CachePage, Fences, Listing, Queue, Scanned, Store, require
from kvcore.config.settings import NO_CACHE, Settings
from kvcore.errors import (
    AnswerTooLargeError,
    CircuitOpenError,
    ClockSkewError,
    ConditionFailedError,
    KvcoreError,
    OverloadedError,
    Reading,
    RejectedError,
    RequestError,
    UnavailableError,
    UnsupportedError,
    VersionNotReachedError,
)
from kvcore.model import (
    FENCED,
    JSON,
    MAX_TTL_S,
    NEVER,
    PRESENT,
    ZERO,
    Ack,
    Entry,
    Mutation,
    Outcome,
    Verdict,
    Version,
    is_final,
    successor,
    version_at,
    version_base,
    version_ms,
    version_stamp,
)
from kvcore.node.applying import Lifetimes, WriteReport
from kvcore.node.bounds import Bounds
from kvcore.node.clock import HybridClock
from kvcore.node.invalidator import Invalidator
from kvcore.node.metrics import Metrics
from kvcore.node.read_path import ReadPath, Take
from kvcore.node.tiers import Tier
from kvcore.node.write_path import WritePath
from kvcore.tracing import ORIGIN

__all__ = ("MAX_TTL_S", "Ack", "Found", "KeyValueService", "Restored", "Write", "Written")

logger = logging.getLogger(__name__)

T = TypeVar("T")
CacheUse = Literal["hit", "miss", "stale", "bypass", "unconfirmed"]

_FIRST_POLL_S: Final = 0.002
_LONGEST_POLL_S: Final = 0.2
_MAX_RETRY_DELAY_S: Final = 0.02
_STAMP: Final = operator.itemgetter(slice(-24, None))  # `version_stamp` for the hot path
_BLIND: Final = "1"
"""The last digit of the version of a conditional write that would have replaced any value. Others have 0."""
_PREFIX_TIMEOUT_S: Final = 2.0
"""The timeout of each call that prepares a deletion by prefix."""
_MAX_SCAN_MS: Final = 30_000
"""A scan of the cache must end before the cache forgets its fence."""
_POLLS_PER_S: Final = 2500
"""How often all waiting requests together ask the store for a version."""


class Found(msgspec.Struct, frozen=True, gc=False):
    """The result of a read. `entry` is None if the key does not exist. `cache` says how the cache was used."""

    entry: Entry | None
    cache: CacheUse


class Write(msgspec.Struct, frozen=True, gc=False):
    """A put, or a delete if `value` is None.

    `ttl_s` is in whole seconds. `expected` makes the write conditional (see `Mutation`). With an `idempotency_key`, a
    conditional write that is sent again gets the answer of the first time, from any node. `traceparent` is the trace of
    the write, if it is not that of the current task.
    """

    key: str
    value: bytes | None = None
    media_type: str = JSON
    ttl_s: int | None = None
    expected: Version | None = None
    idempotency_key: bytes = b""
    traceparent: str = ""


class Written(msgspec.Struct, frozen=True, gc=False):
    """The result of a write: its version, and whether the store has it. If not, a queue will bring it there."""

    version: Version
    stored: bool


class Restored(msgspec.Struct, frozen=True, gc=False):
    """The result of restoring an entry, and the version that the key has now."""

    version: Version
    what: Literal["restored", "newer", "expired"]


Early = Callable[[int, Written], None]


class _Pending(msgspec.Struct, gc=False):
    """A write that is under way.

    Attributes:
        seen: The version in the cache before this attempt.
        stored: A version that the store is known to have reached.
        overtaken: An attempt was superseded.
        too_early: An attempt found an older version in the store than the expected one.
        refused: The condition has failed, but the store has not remembered that for the idempotency key yet.
        in_doubt: An attempt may have been applied, or may still be.
    """

    write: Write
    position: int
    result: Written | KvcoreError | None = None
    seen: Version = ZERO
    stored: Version = ZERO
    overtaken: bool = False
    too_early: bool = False
    refused: bool = False
    in_doubt: bool = False


class KeyValueService:
    """Reads and writes keys.

    Results have the order of the keys. An error that concerns one key is the result of that key; an error that concerns
    the whole call is raised. Writes to the same key in one call count as concurrent writes.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        clock: HybridClock,
        cache: Tier[Cache],
        queue: Tier[Queue] | None,
        store: Tier[Store],
        invalidator: Invalidator,
        metrics: Metrics,
        applied: Callable[[Sequence[Mutation]], None] = lambda mutations: None,
    ) -> None:
        self._settings = settings
        self._clock = clock
        self._metrics = metrics
        self._reads = metrics.reads.results
        self._writes = metrics.writes
        self._new_token = map(f"{clock.tag}%x".__mod__, itertools.count()).__next__
        # Requests that wait for a version may take half of the places, so that others are served meanwhile.
        self._awaiting, self._most_awaiting = 0, max(1, settings.limits.concurrent_requests // 2)
        self._store = store.backend
        self.bounds = Bounds(settings.limits, store.backend)
        # "accepted" must not promise less than the store itself would.
        self.accepts = queue is not None and (
            Ability.DURABLE in queue.backend.abilities or Ability.DURABLE not in store.backend.abilities
        )
        self.default_ack: Ack = (
            "accepted" if queue is not None and Ability.DURABLE in queue.backend.abilities else "stored"
        )
        lifetimes = Lifetimes(settings.cache)
        self._has_cache = cache.settings.backend != NO_CACHE
        self._invalidator = invalidator
        self._cache_may_lead = self.accepts or Ability.SHARED in cache.backend.abilities
        self._read_path = ReadPath(cache, store, lifetimes=lifetimes, new_token=self._new_token, metrics=metrics)
        self._write_path = WritePath(
            cache,
            queue,
            store,
            invalidator=invalidator,
            lifetimes=lifetimes,
            metrics=metrics,
            report=WriteReport(metrics.writes, applied, logs_mutations=settings.log.requests),
        )
        self._scan = store.guarded("scan", self._scan_store)
        self._fence_store = store.patient("fence", _PREFIX_TIMEOUT_S, self._add_fence)
        self._fence_cache = cache.guarded("fence", cache.backend.fence, deadline_s=_PREFIX_TIMEOUT_S, insists=True)
        self._scan_cache: Callable[[tuple[str, str | None]], Awaitable[CachePage]] = cache.guarded(
            "scan", lambda page: cache.backend.scan(*page), deadline_s=_PREFIX_TIMEOUT_S, insists=True
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._read_path.aclose()
        await self._write_path.aclose()

    # --- reading ------------------------------------------------------------------------------------------------------

    async def read(
        self,
        keys: Sequence[str],
        *,
        min_version: Version = ZERO,
        wait_s: float = 0.5,
        from_store: bool = False,
        most_bytes: float = math.inf,
    ) -> list[Found | KvcoreError]:
        """Read keys.

        Args:
            keys: The keys.
            min_version: Return this version or a newer one, and wait for it up to `wait_s` seconds.
            wait_s: How long to wait for `min_version`.
            from_store: Do not ask the cache.
            most_bytes: Stop when the values have more bytes than this. The other keys get `AnswerTooLargeError`.

        Errors of single keys: `RequestError` (not a valid key), `AnswerTooLargeError`, `VersionNotReachedError`,
        `OverloadedError` (too many requests wait), `UnavailableError` (not cached, and the store does not answer).

        Raises:
            RequestError: `min_version` is in the future.
        """
        if min_version != ZERO and self._clock.is_ahead(min_version):
            raise RequestError(f"min_version {min_version} is in the future: send a version from an ETag")
        found: dict[str, Found | KvcoreError] = {}
        take = None if most_bytes == math.inf else _Budget(most_bytes).take
        async for some in self.read_in_steps(
            keys, min_version=min_version, wait_s=wait_s, from_store=from_store, take=take
        ):
            found |= some
        return [found[key] for key in keys]

    async def read_in_steps(
        self,
        keys: Sequence[str],
        *,
        min_version: Version = ZERO,
        wait_s: float = 0.0,
        from_store: bool = False,
        take: Take | None = None,
    ) -> AsyncIterator[Mapping[str, Found | KvcoreError]]:
        """Yield the results of `read` by key as soon as they are known, so that cached keys do not wait for the store.

        A key that is asked twice may come twice.
        """
        if invalid := self.bounds.invalid_keys(keys):
            yield invalid
            keys = [key for key in keys if key not in invalid]
        rest: dict[str, CacheUse] = {}
        if from_store or not self._has_cache:
            self._reads["bypass"].inc(len(keys))
            rest = dict.fromkeys(keys, "bypass")
        elif self._invalidator.trusts_cache():
            async for step in self._read_path.cached(keys, take):
                yield self._hits(step, min_version, rest)
        else:
            async for step in self._read_path.cached(keys, take):
                yield await self._revalidated(dict(step), min_version, rest)
            # Another reader's fill could be stale too, so do not wait for one.
            rest = {key: "bypass" if use == "miss" else use for key, use in rest.items()}
        if not rest:
            return
        until_s = asyncio.get_running_loop().time() + self._settings.limits.read_deadline_s
        missing = self._read_path.filled([key for key in rest if rest[key] == "miss"], until_s, take)
        bypassing = self._read_path.stored([key for key in rest if rest[key] != "miss"], until_s, take)
        if min_version == ZERO:
            for steps in (missing, bypassing):
                async for entries in steps:
                    yield self._found(entries, rest)
        else:
            entries = await _joined(missing) | await _joined(bypassing)
            yield self._found(entries | await self._awaited(entries, min_version, wait_s), rest)

    def _hits(
        self, cached: Iterable[tuple[str, Entry | KvcoreError | None]], min_version: Version, rest: dict[str, CacheUse]
    ) -> dict[str, Found | KvcoreError]:
        """Return the results that the cache has. Add each other key to `rest`, with the reason to ask the store."""
        found: dict[str, Found | KvcoreError] = {}
        versions: list[Version] = []
        now_ms, reads = self._clock.now_ms(), self._reads
        for key, entry in cached:
            if entry is None:
                rest[key] = "miss"
                reads["miss"].value += 1
            elif isinstance(entry, Entry) and entry.version >= min_version:
                is_live = entry.is_live(now_ms)
                found[key] = Found(entry if is_live else None, "hit")
                reads["hit" if is_live else "negative"].value += 1
                versions.append(entry.version)
            elif isinstance(entry, Entry):
                rest[key] = "stale"
                reads["stale"].value += 1
            elif isinstance(entry, AnswerTooLargeError):
                found[key] = entry
            else:
                rest[key] = "bypass"
                reads["bypass" if isinstance(entry, CircuitOpenError) else "error"].value += 1
        self._absorb(versions)
        return found

    async def _revalidated(
        self, cached: Mapping[str, Entry | KvcoreError | None], min_version: Version, rest: dict[str, CacheUse]
    ) -> dict[str, Found | KvcoreError]:
        """Do what `_hits` does for a cache that is not trusted: serve an entry only if the store has no newer one, or is down.

        Reading only the store would miss accepted writes.
        """
        entries = {
            key: entry for key, entry in cached.items() if isinstance(entry, Entry) and entry.version >= min_version
        }
        found = self._hits([item for item in cached.items() if item[0] not in entries], min_version, rest)
        use: CacheUse = "unconfirmed"
        stored: dict[str, Version] = {}
        if not self._invalidator.store_is_down:
            until_s = asyncio.get_running_loop().time() + self._settings.limits.read_deadline_s
            try:
                stored, use = await self._read_path.versions(list(entries), until_s), "stale"
            except OverloadedError as error:
                return found | dict.fromkeys(entries, error)
            except UnavailableError as error:
                logger.debug("serving unconfirmed entries: %s", error)
        self._reads[use].inc(len(entries))
        current = {key: entry for key, entry in entries.items() if entry.version >= stored.get(key, ZERO)}
        rest.update((key, "stale") for key in entries if key not in current)
        return found | self._found(current, dict.fromkeys(current, use))

    def _found(
        self, entries: Mapping[str, Entry | KvcoreError], uses: Mapping[str, CacheUse]
    ) -> dict[str, Found | KvcoreError]:
        """Return the results for what the store has answered."""
        self._absorb([entry.version for entry in entries.values() if isinstance(entry, Entry)])
        found: dict[str, Found | KvcoreError] = {}
        now_ms = self._clock.now_ms()
        for key, entry in entries.items():
            if isinstance(entry, Entry):
                found[key] = Found(entry if entry.is_live(now_ms) else None, uses[key])
                continue
            if isinstance(entry, UnavailableError):
                entry.outcome = "not-applied"  # a read changes nothing
            found[key] = entry
        return found

    def _absorb(self, versions: Iterable[Version]) -> None:
        """Make later writes newer than the versions that were read, except those that are too far in the future."""
        for version in sorted(versions, key=_STAMP, reverse=True):
            try:
                self._clock.absorb(version)
            except ClockSkewError as error:
                logger.debug("read a version from the future: %s", error)
            else:
                return

    async def _awaited(
        self, entries: Mapping[str, Entry | KvcoreError], min_version: Version, wait_s: float
    ) -> dict[str, Entry | KvcoreError]:
        """Wait for the entries that are older than `min_version`, and read them again."""
        older = {
            key: min_version
            for key, entry in entries.items()
            if isinstance(entry, Entry) and entry.version < min_version
        }
        if not older:
            return {}
        late = await self._versions_behind(older, wait_s)
        error = VersionNotReachedError(
            f"the key has not reached version {min_version} within {wait_s:g} s: try again, or wait longer"
        )
        until_s = asyncio.get_running_loop().time() + self._settings.limits.read_deadline_s
        reached = [key for key in older if key not in late]
        return dict.fromkeys(late, error) | await _joined(self._read_path.stored(reached, until_s))

    async def _versions_behind(self, wanted: Mapping[str, Version], wait_s: float) -> set[str]:
        """Wait until the store has these versions, or newer ones. Return the keys for which it does not have them in time.

        Raises:
            OverloadedError: too many requests wait for a version.
            UnavailableError: the store does not answer.
        """
        loop = asyncio.get_running_loop()
        until_s, pause_s = loop.time() + wait_s, _FIRST_POLL_S
        behind = await self._still_behind(wanted)
        if not behind:
            return set()
        if self._awaiting >= self._most_awaiting:
            self._metrics.http.limited("waiting-readers")
            raise OverloadedError("too many requests wait for a version: try again")
        self._awaiting += 1
        try:
            while behind and loop.time() < until_s:
                # A store does not tell when a version arrives.
                await asyncio.sleep(min(max(pause_s, self._awaiting / _POLLS_PER_S), until_s - loop.time()))
                pause_s = min(2 * pause_s, _LONGEST_POLL_S)
                behind = await self._still_behind(behind)
        finally:
            self._awaiting -= 1
        return set(behind)

    async def _still_behind(self, wanted: Mapping[str, Version]) -> dict[str, Version]:
        horizon = self._horizon()
        with Reading():
            versions = await self._read_path.versions(list(wanted))
        # A key without a version may have been deleted or expired, and purged since.
        return {
            key: wanted[key]
            for key, version in versions.items()
            if version < wanted[key] and not (version == ZERO and version_stamp(wanted[key]) < horizon)
        }

    def _horizon(self) -> Version:
        """Return a version above all that any node has purged, and below all that can still be queued."""
        retention_s = self._settings.store.tombstone_retention_s
        margin_s = min(2 * self._settings.clock.max_ahead_s, retention_s / 2)
        return version_at(self._clock.now_ms() - int((retention_s - margin_s) * 1000))

    async def scan(self, prefix: str, *, after: str | None = None, limit: int) -> Scanned:
        """List keys as the store has them (see `kvcore.backends.Listing`), without writes that only the queue has.

        Raises:
            RequestError: the prefix is not a valid beginning of a key.
            UnsupportedError: the store cannot list keys.
            UnavailableError: the store does not answer.
        """
        self._check_prefix(prefix)
        with Reading():
            return await self._scan((prefix, after, limit))

    def _check_prefix(self, prefix: str) -> None:
        require(self._store, Ability.LISTING)
        if prefix:
            self.bounds.check_key(prefix)

    async def _scan_store(self, asked: tuple[str, str | None, int]) -> Scanned:
        listing: Listing = require(self._store, Ability.LISTING)
        return await listing.scan(*asked)

    # --- writing ------------------------------------------------------------------------------------------------------

    async def write(
        self, writes: Iterable[Write], *, ack: Ack | None = None, caller: str = "", early: Early | None = None
    ) -> list[Written | KvcoreError]:
        """Write and delete keys. Deleting a key that does not exist succeeds.

        `ack` is the least that a result may mean; None: `default_ack`. A conditional write is always stored. `caller`
        separates the idempotency keys of different callers. If some writes must be sent again, `early` first gets the position
        and the result of each write that has succeeded.

        Errors of single keys: `RequestError` (the write can never succeed), `ConditionFailedError` (nothing was changed),
        `UnavailableError` (`outcome` says whether the write may have happened).
        """
        pending = list(map(_Pending, writes, itertools.count()))
        accepts = self.accepts and (ack or self.default_ack) == "accepted"
        accepted: list[_Pending] = []
        awaited: list[_Pending] = []
        for one in pending:
            try:
                self._check(one.write)
            except RequestError as error:
                one.result = error
            else:
                (accepted if accepts and one.write.expected is None else awaited).append(one)
        if accepted and awaited:
            await asyncio.gather(
                self._write(accepted, caller, early, accept=True), self._write(awaited, caller, early, accept=False)
            )
        else:
            await self._write(accepted or awaited, caller, early, accept=bool(accepted))
        return [one.result if isinstance(one.result, Written) else _failure(one) for one in pending]

    def _check(self, write: Write) -> None:
        self.bounds.check_key(write.key)
        if write.value is not None:
            self.bounds.check_value(write.value)
        if write.ttl_s is not None and not 1 <= write.ttl_s <= MAX_TTL_S:
            raise RequestError(f"the ttl must be from 1 to {MAX_TTL_S} whole seconds")
        if write.idempotency_key:
            if write.expected is None:
                raise RequestError("Idempotency-Key needs a condition: a plain write can be sent again without it")
            if Ability.IDEMPOTENCY not in self._store.abilities:
                raise UnsupportedError(
                    f"{type(self._store).__name__} does not remember requests: leave out Idempotency-Key"
                )

    async def _write(self, rest: list[_Pending], caller: str, early: Early | None, *, accept: bool) -> None:
        """Send writes until each has a result or the deadline has passed."""
        loop = asyncio.get_running_loop()
        until_s, pause_s = loop.time() + self._settings.limits.write_deadline_s, _FIRST_POLL_S
        send = self._write_path.accept if accept else self._write_path.store
        began_ms = self._clock.now_ms()
        while rest and loop.time() < until_s:
            sent = await self._stamped(rest, caller, began_ms, until_s)
            rest = [one for one in rest if one.result is None]
            outcomes = await send(sent, until_s)
            for one, mutation, outcome in zip(rest, sent, outcomes, strict=True):
                if isinstance(outcome, Outcome):
                    one.result = self._decided(one, mutation, outcome)
                else:
                    one.result = outcome or Written(mutation.entry.version, stored=False)
            tried, rest = rest, [one for one in rest if one.result is None]
            if rest:
                for one in tried:
                    if early is not None and isinstance(one.result, Written):
                        early(one.position, one.result)
                self._writes.retries.inc(len(rest))
                await asyncio.sleep(pause_s)  # other writers need time to finish
                pause_s = min(pause_s + _FIRST_POLL_S, _MAX_RETRY_DELAY_S)

    async def _stamped(self, writes: list[_Pending], caller: str, began_ms: int, until_s: float) -> list[Mutation]:
        """Reserve the keys in the cache, and return the mutations to send. Writes that cannot be sent get an error."""
        tokens = [self._new_token() for _ in writes]
        reservations = await self._write_path.reserve([pending.write.key for pending in writes], tokens)
        for pending, reservation in zip(writes, reservations, strict=True):
            pending.seen = reservation.version or ZERO
        if conditional := [pending for pending in writes if pending.write.expected is not None and not pending.refused]:
            await self._prepare_conditions(conditional, until_s)
        traceparent, now_ms = ORIGIN.get().traceparent, self._clock.now_ms()
        sent: list[Mutation] = []
        for pending, token, reservation in zip(writes, tokens, reservations, strict=True):
            if pending.result is not None:
                continue
            try:
                version = self._new_version(pending, now_ms)
            except ClockSkewError as error:
                pending.result = error
                continue
            write = pending.write
            expires_at_ms = None if write.ttl_s is None else began_ms + 1000 * write.ttl_s
            entry = Entry(version, write.value, write.media_type, expires_at_ms)
            condition = NEVER if pending.refused else write.expected
            # A request that timed out may create its lease much later, when the entry is out of date.
            lease = token if reservation.granted else ""
            trace = write.traceparent or traceparent
            sent.append(Mutation(write.key, entry, condition, _request_id(write, caller), trace, token=lease))
        return sent

    def _new_version(self, pending: _Pending, now_ms: int) -> Version:
        """Return the version for the next attempt. If its base is too low, the store responds with SUPERSEDED."""
        if (newest := max(pending.seen, pending.stored)) != ZERO:
            self._clock.absorb(newest)
        stamp, expected = self._clock.stamp(now_ms), pending.write.expected
        if expected is None:
            return stamp
        stamp = Version(stamp[:-1] + (_BLIND if expected == PRESENT else "0"))
        return successor(max(pending.stored, self._horizon()) if expected in (ZERO, PRESENT) else expected, stamp)

    async def _prepare_conditions(self, writes: list[_Pending], until_s: float) -> None:
        """Bring the store up to date, so that conditions see accepted writes. If that fails, the writes get an error."""
        if not self._cache_may_lead:
            for pending in writes:
                pending.stored = max(pending.stored, pending.seen)
            return
        # If the cache shows the expected version, the store usually has it too. The first attempt finds out.
        writes = [
            pending
            for pending in writes
            if pending.too_early
            or pending.write.expected == PRESENT  # it needs the base of the stored version
            or (pending.seen > pending.stored and pending.seen != pending.write.expected)
        ]
        if not writes:
            return
        # The expected version may be an accepted write that the cache has lost.
        maybe_queued = {
            pending.write.key: expected
            for pending in writes
            if self.accepts and pending.too_early and (expected := pending.write.expected or ZERO) > pending.seen
        }
        try:
            stored = await self._store_accepted({pending.write.key: pending.seen for pending in writes}, until_s)
            await self._versions_behind(maybe_queued, self._settings.limits.write_deadline_s / 4)
        except UnavailableError as error:
            for pending in writes:
                pending.result = error
        else:
            for pending in writes:
                pending.stored = max(pending.stored, stored[pending.write.key])

    async def _store_accepted(self, cached: Mapping[str, Version], until_s: float) -> dict[str, Version]:
        """Store the cached entries that the workers have not stored yet, given their versions. Return those of the store.

        Raises:
            UnavailableError: the cache or the store does not respond.
        """
        with Reading():  # these writes belong to other requests
            stored, horizon = await self._read_path.versions(list(cached), until_s), self._horizon()
            ahead = [
                key for key, version in cached.items() if version > stored[key] and version_stamp(version) > horizon
            ]
            async for step in self._read_path.cached(ahead):
                entries = [(key, _unwrap(entry)) for key, entry in step if entry is not None]
                writes = [Mutation(key, entry) for key, entry in entries if entry.version > stored[key]]
                for write, outcome in zip(writes, await self._write_path.store(writes, until_s), strict=True):
                    stored[write.key] = _unwrap(outcome).version
        return stored

    def _decided(self, pending: _Pending, mutation: Mutation, outcome: Outcome) -> Written | KvcoreError | None:
        """Return the result of a write that the store has answered. None: it must be sent again."""
        if outcome.verdict is Verdict.APPLIED:
            return Written(outcome.version if mutation.request_id else mutation.entry.version, stored=True)
        pending.stored = outcome.version
        if outcome.verdict is Verdict.SUPERSEDED:
            must_repeat = outcome.reason == FENCED or not self._is_overwritten(pending, outcome.version)
            pending.overtaken = True
        elif outcome.verdict is Verdict.REJECTED or is_final(mutation, outcome):
            must_repeat = False
        else:
            # Until the store remembers a response for the idempotency key, a delayed copy of the request can still succeed.
            pending.in_doubt = bool(mutation.request_id)
            may_arrive = outcome.verdict is Verdict.CONFLICT and self._cache_may_lead and not pending.too_early
            if outcome.verdict is Verdict.CONFLICT:
                pending.too_early, pending.refused = True, not may_arrive
            must_repeat = pending.in_doubt or may_arrive
        return None if must_repeat else _final_result(mutation, outcome, pending.write.expected)

    def _is_overwritten(self, pending: _Pending, winner: Version) -> bool:
        """Return True if a superseded write can count as applied just before a concurrent write that ignored its value.

        At the first attempt, the winner may be an earlier write from a clock that is ahead. The second attempt has a higher
        version, so it only loses to a concurrent write. Without this rule, writes to a hot key would starve.
        """
        write = pending.write
        if write.expected is None:
            return pending.overtaken or self._clock.stamped(winner)
        # A blind winner proves that the key existed just before it. The store could not remember such a result.
        is_blind = winner != version_base(winner) and winner.endswith(_BLIND)
        may_yield = write.expected == PRESENT and write.value is not None and not write.idempotency_key
        return pending.overtaken and is_blind and may_yield

    # --- deleting by prefix -------------------------------------------------------------------------------------------

    async def delete_prefix(
        self, prefix: str, *, after: str | None = None, limit: int, ack: Ack | None = None
    ) -> Scanned:
        """Delete a page of the keys that begin with a prefix, and return that page.

        Together, the pages cover every write that was acknowledged before the first one began.

        Raises:
            RequestError: the prefix is not a valid beginning of a key.
            UnsupportedError: the store cannot list keys, or this node has a queue and the store has no fences.
            UnavailableError: a tier does not respond. `outcome` says whether some keys may have been deleted.
        """
        self._check_prefix(prefix)
        has_begun = self.accepts and after is None
        if has_begun:
            await self._fence(prefix)
        try:
            page = await self.scan(prefix, after=after, limit=limit)
            self._absorb(listed.version for listed in page.listed)
            results = await self.write([Write(listed.key) for listed in page.listed], ack=ack)
            has_begun |= any(
                not isinstance(result, UnavailableError) or result.outcome == "unknown" for result in results
            )
            for result in results:
                _unwrap(result)
        except UnavailableError as error:
            raise error.after(may_have_applied=has_begun) from error.__cause__
        return page

    async def _fence(self, prefix: str) -> None:
        """Store the accepted writes under a prefix, so that a listing finds them. Fence off those that the cache has lost."""
        require(self._store, Ability.FENCES)
        version, cursor, began_ms = self._clock.stamp(), None, self._clock.now_ms()
        with Reading():
            await self._fence_cache(version)
            while True:
                page = await self._scan_cache((prefix, cursor))
                await self._store_accepted(page.versions, asyncio.get_running_loop().time() + _PREFIX_TIMEOUT_S)
                if self._clock.now_ms() - began_ms > _MAX_SCAN_MS:
                    raise UnavailableError("scanning the cache took too long: try again, or use a longer prefix")
                if (cursor := page.cursor) is None:
                    break
        await self._fence_store((prefix, version))

    async def _add_fence(self, fence: tuple[str, Version]) -> None:
        fences: Fences = require(self._store, Ability.FENCES)
        await fences.fence(*fence)

    # --- restoring ----------------------------------------------------------------------------------------------------

    async def restore(self, entries: Mapping[str, Entry]) -> list[Restored | KvcoreError]:
        """Write entries with the versions and expiry times that they had, unless the store has newer ones.

        A restored entry is stored. Restoring it again is safe. The cache gets no entry that it did not have.

        Errors of single keys: `RequestError` (the entry can never be restored), `UnavailableError` (`outcome` says whether
        it may have been restored).
        """
        results: dict[str, Restored | KvcoreError] = {}
        sent: list[Mutation] = []
        for key, entry in entries.items():
            try:
                self.bounds.check_key(key)
                self._check_restored(entry)
                self._clock.absorb(entry.version)  # later writes to the key are newer
            except (RequestError, ClockSkewError) as error:
                results[key] = error
                continue
            if entry.is_live(self._clock.now_ms()):
                sent.append(Mutation(key, entry, traceparent=ORIGIN.get().traceparent, restored=True))
            else:
                results[key] = Restored(entry.version, "expired")
        until_s = asyncio.get_running_loop().time() + self._settings.limits.write_deadline_s
        outcomes = await self._write_path.store(sent, until_s)
        for mutation, outcome in zip(sent, outcomes, strict=True):
            if isinstance(outcome, KvcoreError):
                results[mutation.key] = outcome
            elif outcome.verdict is Verdict.REJECTED:
                results[mutation.key] = RejectedError(f"the store refuses this entry: {outcome.reason}")
            else:
                results[mutation.key] = Restored(
                    outcome.version, "restored" if outcome.verdict is Verdict.APPLIED else "newer"
                )
        return [results[key] for key in entries]

    def _check_restored(self, entry: Entry) -> None:
        if entry.value is None or entry.version <= NEVER:
            raise RequestError("a restored entry must have a value and a version")
        self.bounds.check_value(entry.value)
        now_ms = self._clock.now_ms()
        if max(version_ms(entry.version), version_ms(version_base(entry.version))) > now_ms:
            # Other nodes would not know of it, and their next writes would get lower versions.
            raise RequestError(f"version {entry.version} is in the future: check the clocks, or restore it later")
        if entry.expires_at_ms is not None and entry.expires_at_ms > now_ms + 1000 * MAX_TTL_S:
            raise RequestError(f"the entry expires more than {MAX_TTL_S} seconds from now")


class _Budget:
    """Stops a read when its values have too many bytes. A single value is never too large."""

    def __init__(self, most_bytes: float) -> None:
        self._most_bytes = most_bytes
        self._total = 0

    def take(self, entry: Entry | None) -> None:
        """Count an entry.

        Raises:
            AnswerTooLargeError: it does not fit.
        """
        size = len(entry.value) if entry is not None and entry.value is not None else 0
        if self._total and self._total + size > self._most_bytes:
            raise AnswerTooLargeError(
                f"the values of one batch may have {self._most_bytes} bytes together: read this key in another request"
            )
        self._total += size


async def _joined(steps: AsyncIterator[dict[str, Entry | KvcoreError]]) -> dict[str, Entry | KvcoreError]:
    return {key: entry async for step in steps for key, entry in step.items()}


def _unwrap(result: T | KvcoreError) -> T:
    """Return a result, or raise it if it is an error."""
    if isinstance(result, KvcoreError):
        raise result
    return result


def _request_id(write: Write, caller: str) -> bytes:
    """Return a digest that is the same for the same request, whenever and to whichever node it is sent."""
    if not write.idempotency_key:
        return b""
    what = ("DELETE",) if write.value is None else ("PUT", write.value, write.media_type, write.ttl_s)
    parts = (caller, write.idempotency_key, write.key, write.expected, *what)
    return hashlib.sha256(msgspec.msgpack.encode(parts)).digest()


def _final_result(mutation: Mutation, outcome: Outcome, expected: Version | None) -> Written | KvcoreError:
    if outcome.verdict is Verdict.CONFLICT:
        # A store that lags behind the cache may have the expected version: it is not the one to go on with.
        is_known = outcome.exists and outcome.version != expected
        return _at_another_version(outcome.version if is_known else None)
    if outcome.verdict is Verdict.REJECTED:
        return RejectedError(f"the store refuses this write: {outcome.reason}")
    if outcome.verdict is Verdict.UNKNOWN:
        return UnavailableError("the write was sent twice, and may have been applied and overwritten since")
    return Written(mutation.version, stored=True)  # a concurrent write has replaced it


def _at_another_version(version: Version | None) -> ConditionFailedError:
    """Return the error for a failed condition. None: the key does not exist, or its version is not known."""
    now = f"the key has version {version}" if version else "Key not found, or no longer at the expected version"
    return ConditionFailedError(f"the condition does not hold: {now}", version=version)


def _failure(pending: _Pending) -> KvcoreError:
    """Return the error of a write, with advice if it may have happened."""
    error = pending.result
    if not isinstance(error, KvcoreError):  # the deadline has passed between two attempts
        error = UnavailableError("the write did not succeed in time: try again", outcome="not-applied")
    if isinstance(error, UnavailableError):
        error = error.after(may_have_applied=pending.in_doubt)
        if error.outcome == "unknown":
            error.args = (f"{error}; {_advice(pending.write)}",)
    return error


def _advice(write: Write) -> str:
    """Return what to do about a write that may have happened. Sent again, a condition may fail because of the write itself."""
    if write.expected is None:
        return "sending it again is safe"
    if write.idempotency_key:
        return "sending it again with the same Idempotency-Key is safe"
    return "read the key before sending it again"
