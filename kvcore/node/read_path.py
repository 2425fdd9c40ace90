"""The read path: the cache, then the store, from which the cache is filled.

A node that misses a key in the cache asks there for the lease on filling it. The holder reads the store and fills the
cache; the others wait for that for a moment. So however many readers miss a key at once, the store is asked once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any, Final

from kvcore.backends import Cache, InstallRequest, RefreshRequest, ReserveRequest, Store
from kvcore.errors import KvcoreError, UnavailableError
from kvcore.model import ZERO, Entry, Version
from kvcore.node.apply import TtlPolicy
from kvcore.node.batcher import Batcher
from kvcore.node.metrics import Metrics
from kvcore.node.tier import Tier, check_result_count

__all__ = ("ReadPath",)

logger = logging.getLogger(__name__)

_MIN_POLL_DELAY_S: Final = 0.002
_FILL_WAIT_S: Final = 0.2
"""How long a reader waits for another reader's fill. Then it asks the store itself."""

EntryCallback = Callable[[Entry | None], None]
"""Called with each entry. If it raises, the remaining keys are not read."""


class ReadPath:
    """Reads many keys. Every result is an entry or the error of that key; a key that was never written has version `ZERO`.

    Results come in chunks, so that a caller need not hold many large values at once.

    Args:
        new_token: Returns a token that no lease has had.
    """

    def __init__(
        self,
        cache: Tier[Cache],
        store: Tier[Store],
        *,
        ttl_policy: TtlPolicy,
        new_token: Callable[[], str],
        metrics: Metrics,
    ) -> None:
        self._ttl_policy = ttl_policy
        self._new_token = new_token
        self._leases_refused = metrics.reads.leases_refused
        self._reserve = cache.guarded("reserve", check_result_count(cache.backend.reserve))
        self._install = cache.guarded("install", cache.backend.install)
        self._refresh = cache.guarded("refresh", cache.backend.refresh)
        self._store_get = store.guarded("get", check_result_count(store.backend.get, may_end_early=True))
        batch_observer = metrics.tiers.batch_observer
        self._cache_batcher = cache.batcher(
            cache.guarded("read", check_result_count(cache.backend.read, may_end_early=True)),
            item_size=len,
            coalesce=True,
            observe=batch_observer("cache", "read"),
        )
        self._store_batcher = store.batcher(
            self._store_get, item_size=len, coalesce=True, observe=batch_observer("store", "get")
        )
        self._version_batcher = store.batcher(
            store.guarded("versions", check_result_count(store.backend.versions)),
            item_size=len,
            coalesce=True,
            observe=batch_observer("store", "versions"),
        )
        self._fill_batcher = store.batcher(
            self._fill_all, item_size=len, coalesce=True, observe=batch_observer("store", "fill")
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        batchers: tuple[Batcher[Any, Any], ...] = (
            self._cache_batcher,
            self._fill_batcher,
            self._store_batcher,
            self._version_batcher,
        )
        for batcher in batchers:
            await batcher.aclose()

    def from_cache(
        self, keys: Sequence[str], on_entry: EntryCallback | None = None
    ) -> AsyncIterator[Iterator[tuple[str, Entry | KvcoreError | None]]]:
        """Yield the keys with what the cache has. None: nothing."""
        return self._cache_batcher.iter_results(keys, on_result=on_entry)

    async def from_store(
        self, keys: Sequence[str], deadline_at: float, on_entry: EntryCallback | None = None
    ) -> AsyncIterator[dict[str, Entry | KvcoreError]]:
        """Yield what the store has, without the use of the cache. `deadline_at` is a time of the event loop."""
        async for chunk in self._store_batcher.iter_results(keys, deadline_at, on_entry):
            yield {key: entry or Entry(ZERO) for key, entry in chunk}

    async def versions(self, keys: Sequence[str], deadline_at: float | None = None) -> dict[str, Version]:
        """Return the versions that the store has.

        Raises:
            UnavailableError: the store does not respond.
        """
        versions: dict[str, Version] = {}
        for key, version in zip(keys, await self._version_batcher.many(keys, deadline_at), strict=True):
            if isinstance(version, KvcoreError):
                raise version
            versions[key] = version or ZERO
        return versions

    async def read_through(
        self, keys: Sequence[str], deadline_at: float, on_entry: EntryCallback | None = None
    ) -> AsyncIterator[dict[str, Entry | KvcoreError]]:
        """Yield what the store has, and fill the cache with it. Keys that another reader fills come a moment later."""
        loop = asyncio.get_running_loop()
        delay_s, fill_deadline_at = _MIN_POLL_DELAY_S, loop.time() + _FILL_WAIT_S
        while keys and loop.time() < fill_deadline_at:
            async for chunk in self._fill_batcher.iter_results(keys, deadline_at, on_entry):
                by_key = {key: entry for key, entry in chunk if entry is not None}
                keys = [key for key in keys if key not in by_key]
                yield by_key
            if not keys:
                return
            await asyncio.sleep(delay_s)  # another node's fill cannot be awaited
            delay_s *= 2
            async for chunk in self.from_cache(keys, on_entry):
                by_key = {key: entry for key, entry in chunk if isinstance(entry, Entry)}
                keys = [key for key in keys if key not in by_key]
                yield by_key
        async for by_key in self.from_store(keys, deadline_at, on_entry):
            yield by_key

    async def _fill_all(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Take the leases on keys, read the store, and fill the cache. None: another reader fills it.

        Like `Store.get`, this may return results for the first keys only.
        """
        lease_ms = self._ttl_policy.lease_ms
        requests = [ReserveRequest(key, self._new_token(), reader=True, ttl_ms=lease_ms) for key in keys]
        try:
            leases = await self._reserve(requests)
        except UnavailableError:
            return await self._read_store(keys)
        granted = [request for request, lease in zip(requests, leases, strict=True) if lease.granted]
        self._leases_refused.inc(len(requests) - len(granted))
        if not granted:
            return [None] * len(keys)
        entries = await self._read_store([request.key for request in granted])
        loaded, remaining = granted[: len(entries)], granted[len(entries) :]
        by_key = {request.key: entry for request, entry in zip(loaded, entries, strict=True)}
        installs = [
            InstallRequest(
                request.key, by_key[request.key], request.token, self._ttl_policy.entry_ms(by_key[request.key])
            )
            for request in loaded
        ]
        try:
            await self._install(installs)
            if remaining:  # drop these leases, so that no reader waits for them
                await self._refresh([RefreshRequest(request.key, ZERO, None, lease_ms) for request in remaining])
        except UnavailableError as error:
            logger.debug("could not fill the cache: %s", error)
        return [by_key.get(key) for key in (keys[: keys.index(remaining[0].key)] if remaining else keys)]

    async def _read_store(self, keys: Sequence[str]) -> list[Entry]:
        return [entry or Entry(ZERO) for entry in await self._store_get(keys)]
