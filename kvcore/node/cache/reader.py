"""Reads entries from the cache, and fills the cache from the store after a miss."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing

from kvcore.backends import MAX_READ_BYTES, InstallRequest
from kvcore.errors import KvcoreError, UnavailableError
from kvcore.model import Entry, Version
from kvcore.node.cache.calls import CacheCalls
from kvcore.node.cache.leases import WRITER_PREFIX, LeaseIssuer, Leases
from kvcore.node.cache.ttl_policy import TtlPolicy
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.batcher import Batcher, BatcherFullError
from kvcore.node.tiers.poison import isolated

__all__ = ("CacheReader", "EntryCallback")

logger = logging.getLogger(__name__)

EntryCallback = Callable[[Entry | None], None]
"""Called with each entry that is read. If it raises, the remaining keys are not read."""
CachedChunks = AsyncIterator[Iterator[tuple[str, Entry | KvcoreError | None]]]
"""Chunks of keys, each with its entry, an error, or None if the cache has no entry."""


class CacheReader:
    """Reads and fills the cache.

    Attributes:
        exists: False with `cache.backend = "none"`. The methods then find nothing.
        is_in_process: The cache is in the memory of this process, so `read_all` never waits.
    """

    def __init__(self, calls: CacheCalls, issuer: LeaseIssuer, ttl_policy: TtlPolicy, metrics: Metrics) -> None:
        cache = calls.tier
        backend = cache.backend
        self.exists = calls.exists
        self.is_in_process = backend.in_process
        self._issuer = issuer
        self._ttl_policy = ttl_policy
        self._leases_refused = metrics.reads.leases_refused

        self._read = calls.guarded("read", backend.read, results_for="first")
        self._observe_read = metrics.tiers.batch_observer("cache", "read")
        self._reads = cache.batcher(isolated(self._read), item_size=len, coalesce=True, observe=self._observe_read)

        peek = calls.guarded("read", backend.read, results_for="first", always=True)
        self._peeks: Batcher[str, Entry | None] = cache.batcher(isolated(peek), item_size=len, coalesce=True)

        # A read succeeds without its fill. So a fill does not wait for a cache that stalls, and opens no breaker.
        self._reserve = cache.without_breaker().guarded("reserve", backend.reserve, results_for="all")
        self._install = cache.without_breaker().guarded("install", backend.install, results_for="all")

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._reads.aclose()
        await self._peeks.aclose()

    def read(self, keys: Sequence[str], on_entry: EntryCallback | None = None, *, inline: bool = False) -> CachedChunks:
        """Yield the keys with their entries or errors, as soon as they are known. For `inline`, see `Batcher`."""
        return self._reads.iter_results(keys, on_result=on_entry, inline=inline)

    def read_all(self, keys: Sequence[str]) -> Awaitable[Sequence[Entry | KvcoreError | None]]:
        """Return the entries or errors of the keys, or of the first keys if the values are large.

        Raises:
            UnavailableError: the cache has failed for all keys.
        """
        if not self.is_in_process:
            return _read_first(self._reads, keys)

        self._observe_read(len(keys))
        return self._read(keys)

    async def peek_versions(self, keys: Sequence[str]) -> dict[str, Version]:
        """Return the versions of the cached keys. Ask the cache even if its circuit breaker is open.

        Transactions and deletions by prefix use this to find the accepted writes that the store does not have yet. If
        the cache is down, they go on without those writes, so the result is then empty.

        Raises:
            BatcherFullError: too many requests wait for the cache.
        """
        versions: dict[str, Version] = {}
        async for chunk in self._peeks.iter_results(keys):
            for key, entry in chunk:
                if isinstance(entry, Entry):
                    versions[key] = entry.version
                elif isinstance(entry, BatcherFullError):
                    raise entry
        return versions

    def peek_first(self, keys: Sequence[str]) -> Awaitable[Sequence[Entry | KvcoreError | None]]:
        """Like `peek_versions`, but return entries. Stop after `MAX_READ_BYTES`, so that values do not pile up."""
        return _read_first(self._peeks, keys)

    async def fill(
        self, keys: Sequence[str], load: Callable[[Sequence[str]], Awaitable[Sequence[Entry | KvcoreError]]]
    ) -> Sequence[Entry | KvcoreError | None]:
        """Take the leases on keys, `load` their entries from the store, cache the entries and return them.

        The result of a key is None if another reader has its lease, or has filled its slot meanwhile.

        If a writer has the lease, the key is loaded but not cached. Waiting for the writer would not help: its write
        may fail, and the writers of a hot key take the lease from each other before any of them fills the slot.

        Like `Store.get`, this may return results for the first keys only. It raises only the errors of `load`.
        """
        with self._issuer.for_reader() as leases:
            try:
                reservations = await self._reserve(leases.build_requests(keys))
            except UnavailableError as error:
                # Go on without the cache. If it may have granted the leases, the end of the block must release them.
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
                return [None] * len(keys)

            entries = dict(zip(keys_to_load, await load(keys_to_load), strict=False))
            await self._install_loaded({key: entry for key, entry in entries.items() if key in leases.open}, leases)

        # If `load` has stopped early, end the results before the first key that it has left out.
        if len(entries) < len(keys_to_load):
            first_left_out = keys_to_load[len(entries)]
            keys = keys[: keys.index(first_left_out)]
        return [entries.get(key) for key in keys]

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


async def _read_first(batcher: Batcher[str, Entry | None], keys: Sequence[str]) -> list[Entry | KvcoreError | None]:
    """Read keys until their values have `MAX_READ_BYTES`."""
    entries: list[Entry | KvcoreError | None] = []
    async with aclosing(batcher.iter_results(keys)) as chunks:
        async for chunk in chunks:
            entries += [entry for _, entry in chunk]
            sizes = (len(entry.value or b"") for entry in entries if isinstance(entry, Entry))
            if len(entries) < len(keys) and sum(sizes) > MAX_READ_BYTES:
                break
    return entries
