"""The read path: the cache, then the store, from which the cache is filled.

A node that misses a key in the cache asks there for the lease on filling it. The holder reads the store and fills the
cache; the others wait for that for a moment. So however many readers miss a key at once, the store is asked once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any, Final

from kvcore.backends import Cache, Install, Refresh, Reserve, Store
from kvcore.errors import KvcoreError, UnavailableError
from kvcore.model import ZERO, Entry, Version
from kvcore.node.applying import Lifetimes
from kvcore.node.batching import Batcher
from kvcore.node.metrics import Metrics
from kvcore.node.tiers import Tier, complete

__all__ = ("ReadPath",)

logger = logging.getLogger(__name__)

_FIRST_POLL_S: Final = 0.002
_FOLLOW_S: Final = 0.2
"""How long a reader waits for another reader's fill. Then it asks the store itself."""

Take = Callable[[Entry | None], None]
"""Is called with each entry. If it raises, the remaining keys are not read."""


class ReadPath:
    """Reads many keys. Every result is an entry or the error of that key; a key that was never written has version `ZERO`.

    Results come in steps, so that a caller need not hold many large values at once.

    Args:
        new_token: Returns a token that no lease has had.
    """

    def __init__(
        self,
        cache: Tier[Cache],
        store: Tier[Store],
        *,
        lifetimes: Lifetimes,
        new_token: Callable[[], str],
        metrics: Metrics,
    ) -> None:
        self._lifetimes = lifetimes
        self._new_token = new_token
        self._refused = metrics.reads.leases_refused
        self._lease = cache.guarded("reserve", complete(cache.backend.reserve))
        self._install = cache.guarded("install", cache.backend.install)
        self._refresh = cache.guarded("refresh", cache.backend.refresh)
        self._ask_store = store.guarded("get", complete(store.backend.get, may_end_early=True))
        batches = metrics.tiers.batches
        self._cached = cache.batcher(
            cache.guarded("read", complete(cache.backend.read, may_end_early=True)),
            weigh=len,
            joined=True,
            observe=batches("cache", "read"),
        )
        self._get = store.batcher(self._ask_store, weigh=len, joined=True, observe=batches("store", "get"))
        self._versions = store.batcher(
            store.guarded("versions", complete(store.backend.versions)),
            weigh=len,
            joined=True,
            observe=batches("store", "versions"),
        )
        self._fill = store.batcher(self._fill_all, weigh=len, joined=True, observe=batches("store", "fill"))

    async def aclose(self) -> None:
        """Wait for running calls."""
        batchers: tuple[Batcher[Any, Any], ...] = (self._cached, self._fill, self._get, self._versions)
        for batcher in batchers:
            await batcher.aclose()

    def cached(
        self, keys: Sequence[str], take: Take | None = None
    ) -> AsyncIterator[Iterator[tuple[str, Entry | KvcoreError | None]]]:
        """Yield the keys with what the cache has. None: nothing."""
        return self._cached.in_steps(keys, take=take)

    async def stored(
        self, keys: Sequence[str], until_s: float, take: Take | None = None
    ) -> AsyncIterator[dict[str, Entry | KvcoreError]]:
        """Yield what the store has, without the use of the cache. `until_s` is a time of the event loop."""
        async for step in self._get.in_steps(keys, until_s, take):
            yield {key: entry or Entry(ZERO) for key, entry in step}

    async def versions(self, keys: Sequence[str], until_s: float | None = None) -> dict[str, Version]:
        """Return the versions that the store has.

        Raises:
            UnavailableError: the store does not answer.
        """
        versions: dict[str, Version] = {}
        for key, version in zip(keys, await self._versions.many(keys, until_s), strict=True):
            if isinstance(version, KvcoreError):
                raise version
            versions[key] = version or ZERO
        return versions

    async def filled(
        self, keys: Sequence[str], until_s: float, take: Take | None = None
    ) -> AsyncIterator[dict[str, Entry | KvcoreError]]:
        """Yield what the store has, and fill the cache with it. Keys that another reader fills come a moment later."""
        loop = asyncio.get_running_loop()
        pause_s, follows_until_s = _FIRST_POLL_S, loop.time() + _FOLLOW_S
        while keys and loop.time() < follows_until_s:
            async for step in self._fill.in_steps(keys, until_s, take):
                found = {key: entry for key, entry in step if entry is not None}
                keys = [key for key in keys if key not in found]
                yield found
            if not keys:
                return
            await asyncio.sleep(pause_s)  # another node's fill cannot be awaited
            pause_s *= 2
            async for step in self.cached(keys, take):
                found = {key: entry for key, entry in step if isinstance(entry, Entry)}
                keys = [key for key in keys if key not in found]
                yield found
        async for found in self.stored(keys, until_s, take):
            yield found

    async def _fill_all(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Take the leases on keys, read the store, and fill the cache. None: another reader fills it.

        Like `Store.get`, this may answer for the first keys only.
        """
        lease_ms = self._lifetimes.lease_ms
        asked = [Reserve(key, self._new_token(), reader=True, lifetime_ms=lease_ms) for key in keys]
        try:
            leases = await self._lease(asked)
        except UnavailableError:
            return await self._read_store(keys)
        granted = [reserve for reserve, lease in zip(asked, leases, strict=True) if lease.granted]
        self._refused.inc(len(asked) - len(granted))
        if not granted:
            return [None] * len(keys)
        entries = await self._read_store([reserve.key for reserve in granted])
        filled, rest = granted[: len(entries)], granted[len(entries) :]
        found = {one.key: entry for one, entry in zip(filled, entries, strict=True)}
        fills = [
            Install(one.key, found[one.key], one.token, self._lifetimes.entry_ms(found[one.key])) for one in filled
        ]
        try:
            await self._install(fills)
            if rest:  # drop these leases, so that no reader waits for them
                await self._refresh([Refresh(one.key, ZERO, None, lease_ms) for one in rest])
        except UnavailableError as error:
            logger.debug("could not fill the cache: %s", error)
        return [found.get(key) for key in (keys[: keys.index(rest[0].key)] if rest else keys)]

    async def _read_store(self, keys: Sequence[str]) -> list[Entry]:
        return [entry or Entry(ZERO) for entry in await self._ask_store(keys)]
