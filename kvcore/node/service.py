"""The key-value service: reads and writes through the cache, the queue and the store.

Every operation takes many keys and returns a result or an error for each. A request for one key is a call with one key.
Concurrent calls are joined into bulk calls to each backend (see `kvcore.node.batching`).

A read asks the cache, then the store, and fills the cache under a lease. A write reserves the key's slot in the cache,
gets a version, and goes to the queue ("accepted") or through the queue to the store ("stored"). Without a queue, or when
it is down, the node writes to the store itself. `kvcore.slots` explains why the steps have this order.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import logging
import math
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import Final, Literal

import msgspec

from kvcore.backends import Ability, Cache, Listing, Queue, Scanned, Store, require
from kvcore.config.settings import Settings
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
    version_at,
    version_ms,
)
from kvcore.node.applying import LeasedMutation, Lifetimes, WriteReport
from kvcore.node.bounds import Bounds
from kvcore.node.clock import HybridClock
from kvcore.node.metrics import Metrics
from kvcore.node.missed import MissedRefreshes
from kvcore.node.read_path import ReadPath, Take
from kvcore.node.tiers import Tier
from kvcore.node.write_path import WritePath
from kvcore.tracing import ORIGIN

__all__ = ("MAX_TTL_S", "Ack", "Found", "KeyValueService", "Restored", "Write", "Written")

logger = logging.getLogger(__name__)

CacheUse = Literal["hit", "miss", "stale", "bypass"]

_FIRST_POLL_S: Final = 0.002
_LONGEST_POLL_S: Final = 0.2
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
    """A write that is under way. `seen`: the version in the cache before this try. `overtaken`: a try was superseded."""

    write: Write
    position: int
    result: Written | KvcoreError | None = None
    seen: Version | None = None
    overtaken: bool = False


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
        self._missed = MissedRefreshes(cache, queue, lifetime_ms=lifetimes.lease_ms)
        self._read_path = ReadPath(
            cache, store, read=self._missed.read, lifetimes=lifetimes, new_token=self._new_token, metrics=metrics
        )
        self._write_path = WritePath(
            cache,
            queue,
            store,
            refresh=self._missed.refresh,
            lifetimes=lifetimes,
            metrics=metrics,
            report=WriteReport(metrics.writes, applied, logs_mutations=settings.log.requests),
        )
        self._scan = store.guarded("scan", self._scan_store)

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._read_path.aclose()
        await self._write_path.aclose()
        await self._missed.aclose()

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
        if from_store:
            self._reads["bypass"].inc(len(keys))
            rest = dict.fromkeys(keys, "bypass")
        else:
            async for step in self._read_path.cached(keys, take):
                yield self._hits(step, min_version, rest)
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
        for version in sorted(versions, reverse=True):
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
        forgotten = version_at(self._clock.now_ms() - int(self._settings.store.tombstone_retention_s * 1000))
        with Reading():
            versions = await self._read_path.versions(list(wanted))
        # A key without a version may have been deleted or expired, and purged since.
        return {
            key: wanted[key]
            for key, version in versions.items()
            if version < wanted[key] and not (version == ZERO and wanted[key] < forgotten)
        }

    async def scan(self, prefix: str, *, after: str | None = None, limit: int) -> Scanned:
        """List keys as the store has them (see `kvcore.backends.Listing`), without writes that only the queue has.

        Raises:
            RequestError: the prefix is not a valid beginning of a key.
            UnsupportedError: the store cannot list keys.
            UnavailableError: the store does not answer.
        """
        require(self._store, Ability.LISTING)
        if prefix:
            self.bounds.check_key(prefix)
        with Reading():
            return await self._scan((prefix, after, limit))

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
        return [one.result if isinstance(one.result, Written) else _failure(one.write, one.result) for one in pending]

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
        began_ms = self._clock.now_ms()
        while rest and loop.time() < until_s:
            sent = await self._stamped(rest, caller, began_ms)
            rest = [one for one in rest if one.result is None]
            outcomes = await self._write_path.send(sent, accept=accept, until_s=until_s)
            for one, leased, outcome in zip(rest, sent, outcomes, strict=True):
                if isinstance(outcome, Outcome):
                    one.result = self._decided(one, leased.mutation, outcome)
                else:
                    one.result = outcome or Written(leased.mutation.entry.version, stored=False)
            tried, rest = rest, [one for one in rest if one.result is None]
            if rest:
                for one in tried:
                    if early is not None and isinstance(one.result, Written):
                        early(one.position, one.result)
                self._writes.retries.inc(len(rest))
                await asyncio.sleep(pause_s)  # other writers need time to finish
                pause_s = min(2 * pause_s, _LONGEST_POLL_S)

    async def _stamped(self, pending: list[_Pending], caller: str, began_ms: int) -> list[LeasedMutation]:
        """Reserve the keys in the cache, and return the mutations to send. Writes that cannot be sent get an error."""
        tokens = [self._new_token() for _ in pending]
        versions = await self._write_path.reserve([one.write.key for one in pending], tokens)
        for one, version in zip(pending, versions, strict=True):
            one.seen = version
        if self.accepts:
            await self._catch_up([one for one in pending if one.write.expected in (ZERO, PRESENT)])
        traceparent, now_ms = ORIGIN.get().traceparent, self._clock.now_ms()
        sent: list[LeasedMutation] = []
        for one, token in zip(pending, tokens, strict=True):
            if one.result is not None:
                continue
            write, condition = one.write, one.write.expected
            if _is_past(one.seen, condition):
                if not write.idempotency_key:
                    one.result = await self._condition_failed(write.key)
                    now_ms = self._clock.now_ms()
                    continue
                condition = NEVER  # the key may be past it by this very request: only the store remembers
            try:
                if one.seen is not None:
                    self._clock.absorb(one.seen)
                version = self._clock.stamp(now_ms)
            except ClockSkewError as error:
                one.result = error
                continue
            expires_at_ms = None if write.ttl_s is None else began_ms + 1000 * write.ttl_s
            entry = Entry(version, write.value, write.media_type, expires_at_ms)
            mutation = Mutation(
                write.key, entry, condition, _request_id(write, caller), write.traceparent or traceparent
            )
            sent.append(LeasedMutation(mutation, token))
        return sent

    async def _catch_up(self, pending: list[_Pending]) -> None:
        """Wait until the store has what the cache shows, for conditions on whether a key exists. Late writes get an error."""
        wanted = {one.write.key: one.seen for one in pending if one.seen is not None and one.seen != ZERO}
        if not wanted:
            return
        failure = UnavailableError(
            "whether the key exists is not known: an accepted write to it has not reached the store yet, try again",
            outcome="not-applied",
        )
        try:
            late = await self._versions_behind(wanted, self._settings.limits.write_deadline_s / 2)
        except UnavailableError as error:
            late, failure = set(wanted), error
        for one in pending:
            if one.write.key in late:
                one.result = failure

    def _decided(self, one: _Pending, mutation: Mutation, outcome: Outcome) -> Written | KvcoreError | None:
        """Return the result of a write that the store has answered. None: it must be sent again."""
        if outcome.verdict is Verdict.APPLIED:
            return Written(outcome.version if mutation.request_id else mutation.entry.version, stored=True)
        if not self._must_repeat(mutation, outcome, one.seen, overtaken=one.overtaken):
            return _final_result(mutation, outcome, one.write.expected)
        try:
            self._clock.absorb(outcome.version)
        except ClockSkewError as error:
            return error
        one.overtaken |= outcome.verdict is Verdict.SUPERSEDED
        return None

    def _must_repeat(self, mutation: Mutation, outcome: Outcome, seen: Version | None, *, overtaken: bool) -> bool:
        """Return True if the write must be sent again with a higher version, because of clocks or of lag.

        `seen` is the version that the cache had before the write. `overtaken`: an earlier try was superseded.
        """
        if outcome.verdict is Verdict.SUPERSEDED:
            if mutation.request_id:  # the store only remembers final outcomes
                return True
            # The other node's clock may be ahead, and its write older. The second try has a higher version, so it only
            # loses to a concurrent write, and counts as overwritten by it.
            return not (overtaken or (mutation.expected is None and self._clock.stamped(outcome.version)))
        if outcome.verdict is Verdict.UNKNOWN:
            return bool(mutation.request_id)  # the store applies such a request at most once
        # The cache shows that the expected version was accepted, and the store does not have it yet.
        return outcome.verdict is Verdict.CONFLICT and mutation.expected == seen and outcome.version < (seen or ZERO)

    async def _condition_failed(self, key: str) -> ConditionFailedError:
        (entry,) = [entry async for step in self._read_path.cached([key]) for _, entry in step]
        is_live = isinstance(entry, Entry) and entry.is_live(self._clock.now_ms())
        return _at_another_version(entry.version if isinstance(entry, Entry) and is_live else None)

    # --- restoring ----------------------------------------------------------------------------------------------------

    async def restore(self, entries: Mapping[str, Entry]) -> list[Restored | KvcoreError]:
        """Write entries with the versions and expiry times that they had, unless the store has newer ones.

        A restored entry is stored. Restoring it again is safe. The cache gets no entry that it did not have.

        Errors of single keys: `RequestError` (the entry can never be restored), `UnavailableError` (`outcome` says whether
        it may have been restored).
        """
        results: dict[str, Restored | KvcoreError] = {}
        sent: list[LeasedMutation] = []
        for key, entry in entries.items():
            try:
                self.bounds.check_key(key)
                self._check_restored(entry)
                self._clock.absorb(entry.version)  # later writes to the key are newer
            except (RequestError, ClockSkewError) as error:
                results[key] = error
                continue
            if entry.is_live(self._clock.now_ms()):
                mutation = Mutation(key, entry, traceparent=ORIGIN.get().traceparent, restored=True)
                sent.append(LeasedMutation(mutation))
            else:
                results[key] = Restored(entry.version, "expired")
        until_s = asyncio.get_running_loop().time() + self._settings.limits.write_deadline_s
        outcomes = await self._write_path.send(sent, accept=False, until_s=until_s)
        for leased, outcome in zip(sent, outcomes, strict=True):
            mutation = leased.mutation
            if outcome is None or (isinstance(outcome, Outcome) and outcome.verdict is Verdict.APPLIED):
                results[mutation.key] = Restored(mutation.version, "restored")
            elif isinstance(outcome, KvcoreError):
                results[mutation.key] = outcome
            elif outcome.verdict is Verdict.REJECTED:
                results[mutation.key] = RejectedError(f"the store refuses this entry: {outcome.reason}")
            else:
                results[mutation.key] = Restored(outcome.version, "newer")
        return [results[key] for key in entries]

    def _check_restored(self, entry: Entry) -> None:
        if entry.value is None or entry.version <= NEVER:
            raise RequestError("a restored entry must have a value and a version")
        self.bounds.check_value(entry.value)
        now_ms = self._clock.now_ms()
        if version_ms(entry.version) > now_ms:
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


def _is_past(seen: Version | None, expected: Version | None) -> bool:
    """Return True if the cache has a newer version than the expected one."""
    return seen is not None and expected is not None and expected not in (ZERO, PRESENT) and seen > expected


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


def _failure(write: Write, error: KvcoreError | None) -> KvcoreError:
    """Return the error of a write, with advice if it may have happened. None: the deadline has passed."""
    error = error or UnavailableError("the write got no answer in time")
    if isinstance(error, UnavailableError) and error.outcome == "unknown":
        error.args = (f"{error}; {_advice(write)}",)
    return error


def _advice(write: Write) -> str:
    """Return what to do about a write that may have happened. Sent again, a condition may fail because of the write itself."""
    if write.expected is None:
        return "sending it again is safe"
    if write.idempotency_key:
        return "sending it again with the same Idempotency-Key is safe"
    return "read the key before sending it again"
