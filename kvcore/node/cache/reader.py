"""Reads entries from the cache, and fills the cache from the store after a miss."""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from enum import Enum, auto
from operator import attrgetter
from typing import Final

from kvcore.backends.cache import InstallRequest, ReserveRequest
from kvcore.backends.store import MAX_READ_BYTES
from kvcore.errors import KvcoreError, UnavailableError
from kvcore.model import Entry
from kvcore.node.cache.calls import CacheCalls
from kvcore.node.cache.leases import LEASE_TTL_MS, WRITER_PREFIX, LeaseIssuer, Leases
from kvcore.node.cache.ttl_policy import TtlPolicy
from kvcore.node.items import ReadItem
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.batcher import Batcher

logger = logging.getLogger(__name__)

CacheReply = Entry | KvcoreError | None
"""The entry of a key, the error of the cache, or None if the cache has no entry."""

get_key: Final = attrgetter("key")


class NotFilled(Enum):
    """Why `CacheReader.fill` has not loaded a key."""

    BY_OTHERS = auto()


class CacheReader:
    """Reads and fills the cache.

    Attributes:
        exists: False with `cache.backend = "none"`. The methods then find nothing.
        is_in_process: The cache is in the memory of this process, so `read_first` never waits.
        batcher: Reads the cache.
    """

    def __init__(self, calls: CacheCalls, issuer: LeaseIssuer, ttl_policy: TtlPolicy, metrics: Metrics) -> None:
        cache = calls.tier
        backend = cache.backend
        self.exists = calls.exists
        self.is_in_process = backend.in_process
        self._issuer = issuer
        self._ttl_policy = ttl_policy
        self._leases_refused = metrics.reads.leases_refused

        self._read = calls.with_patience("read", backend.read, results_for="first")
        self._observe_read = metrics.tiers.batch_observer("cache", "read")
        self.batcher: Batcher[ReadItem, Entry | None] = cache.batcher(
            self._read, argument_of=get_key, size_of=len, coalesce=True, observe=self._observe_read
        )

        # A read succeeds without its fill. So a fill does not wait for a cache that stalls, and opens no breaker.
        self._reserve = cache.without_breaker().guarded("reserve", backend.reserve, results_for="all")
        self._install = cache.without_breaker().guarded("install", backend.install, results_for="all")

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self.batcher.aclose()

    def read_first(self, keys: Sequence[str]) -> Awaitable[Sequence[CacheReply]]:
        """Return the replies for the keys, or for the first keys if the values are large.

        Raises:
            UnavailableError: the cache has failed for all keys.
        """
        if not self.is_in_process:
            return _read_first(self.batcher, list(map(ReadItem, keys)))

        self._observe_read(len(keys))
        return self._read(keys)

    async def fill(
        self, keys: Sequence[str], load: Callable[[Sequence[str]], Awaitable[Sequence[Entry | KvcoreError]]]
    ) -> Sequence[Entry | KvcoreError | NotFilled]:
        """Take the leases on keys, `load` their entries from the store, cache the entries and return them.

        The result of a key is `NotFilled.BY_OTHERS` if another reader has its lease, or has filled its slot meanwhile.

        If a writer has the lease, the key is loaded but not cached. Waiting for the writer would not help: its write
        may fail, and the writers of a hot key take the lease from each other before any of them fills the slot.

        Like `Store.get`, this may return results for the first keys only. It raises only the errors of `load`.
        """
        leases = self._issuer.for_reader()
        requests = [ReserveRequest(key, leases.id, reader=True, ttl_ms=LEASE_TTL_MS) for key in keys]
        try:
            try:
                reservations = await self._reserve(requests)
            except UnavailableError as error:
                # Go on without the cache. If it may have granted the leases, they must be released.
                if error.outcome == "unknown":
                    leases.open.update(keys)
                return await load(keys)

            keys_to_load: list[str] = []
            for key, reservation in zip(keys, reservations, strict=True):
                if reservation.granted:
                    leases.open.add(key)
                if reservation.granted or reservation.holder.startswith(WRITER_PREFIX):
                    keys_to_load.append(key)

            self._leases_refused.inc(len(keys) - len(keys_to_load))
            if not keys_to_load:
                return [NotFilled.BY_OTHERS] * len(keys)

            entries = dict(zip(keys_to_load, await load(keys_to_load), strict=False))
            await self._install_loaded({key: entry for key, entry in entries.items() if key in leases.open}, leases)
        finally:
            leases.release()

        # If `load` has stopped early, end the results before the first key that it has left out.
        if len(entries) < len(keys_to_load):
            first_left_out = keys_to_load[len(entries)]
            keys = keys[: keys.index(first_left_out)]
        return [entries.get(key, NotFilled.BY_OTHERS) for key in keys]

    async def _install_loaded(self, loaded: Mapping[str, Entry | KvcoreError], leases: Leases) -> None:
        """Cache the loaded entries, except errors and large values. Filling a slot uses up its lease."""
        entries = {key: entry for key, entry in loaded.items() if isinstance(entry, Entry) and not entry.is_large}
        if not entries:
            return

        ttl_ms = self._ttl_policy.entry_ms
        try:
            await self._install(
                [InstallRequest(key, entry, leases.id, ttl_ms(entry)) for key, entry in entries.items()]
            )
        except UnavailableError as error:
            logger.debug("could not fill the cache: %s", error)
        else:
            leases.open.difference_update(entries)


async def _read_first(batcher: Batcher[ReadItem, Entry | None], keys: Sequence[ReadItem]) -> list[CacheReply]:
    """Read keys until their values have `MAX_READ_BYTES`."""
    entries: list[CacheReply] = []
    async with aclosing(batcher.stream(keys)) as chunks:
        async for chunk in chunks:
            entries += [entry for _, entry in chunk]
            sizes = (len(entry.value or b"") for entry in entries if isinstance(entry, Entry))
            if len(entries) < len(keys) and sum(sizes) > MAX_READ_BYTES:
                break
    return entries
