"""Listing and deleting the keys that begin with a prefix."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from kvcore.backends import Cache, CachePage, Capability, Fences, KeyRange, Listing, ScanPage, Store, require
from kvcore.errors import UnavailableError, read_only_call, unwrap
from kvcore.model import Ack, Version
from kvcore.node.clock import HybridClock
from kvcore.node.listing.folders import FolderPage, FolderRequest, scan_folder
from kvcore.node.reads.path import ReadPath
from kvcore.node.tiers.tier import Tier
from kvcore.node.writes.direct import DirectWriter
from kvcore.node.writes.path import WritePath
from kvcore.node.writes.requests import Write
from kvcore.validation.entries import EntryValidator

__all__ = ("PrefixOperations",)

_PREFIX_TIMEOUT_S: Final = 2.0
"""The timeout of each call that prepares a deletion by prefix."""
_MAX_SCAN_MS: Final = 30_000
"""A scan of the cache must end before the cache forgets its fence."""


class PrefixOperations:
    """Lists and deletes keys page by page. With `can_queue_writes`, a deletion first fences off the queued writes."""

    def __init__(
        self,
        cache: Tier[Cache],
        store: Tier[Store],
        *,
        clock: HybridClock,
        validator: EntryValidator,
        read_path: ReadPath,
        write_path: WritePath,
        direct_writer: DirectWriter,
        can_queue_writes: bool,
    ) -> None:
        self._store = store.backend
        self._clock = clock
        self._validator = validator
        self._read_path = read_path
        self._write_path = write_path
        self._direct_writer = direct_writer
        self._can_queue_writes = can_queue_writes
        self._scan = store.guarded("scan", self._scan_store)
        self._fence_store = store.guarded_slow("fence", _PREFIX_TIMEOUT_S, self._add_fence)
        self._fence_cache = cache.guarded(
            "fence", cache.backend.fence, deadline_s=_PREFIX_TIMEOUT_S, bypass_breaker=True
        )
        self._scan_cache: Callable[[tuple[str, str | None]], Awaitable[CachePage]] = cache.guarded(
            "scan", lambda page: cache.backend.scan(*page), deadline_s=_PREFIX_TIMEOUT_S, bypass_breaker=True
        )

    async def scan(self, prefix: str, key_range: KeyRange, *, after: str | None, limit: int) -> ScanPage:
        """Return a page of keys. See `KeyValueService.scan`."""
        self._check_prefix(prefix)
        with read_only_call():
            return await self._scan((key_range.with_prefix(prefix).after(after), limit))

    async def scan_folder(self, request: FolderRequest) -> FolderPage:
        """Return a page of keys and folders. See `KeyValueService.scan_folder`."""
        self._check_prefix(request.prefix)
        with read_only_call():
            return await scan_folder(lambda key_range, limit: self._scan((key_range, limit)), request)

    async def delete(self, prefix: str, *, after: str | None, limit: int, ack: Ack) -> ScanPage:
        """Delete a page of keys, and return it. See `KeyValueService.delete_prefix`."""
        self._check_prefix(prefix)
        may_have_applied = self._can_queue_writes and after is None
        if may_have_applied:
            await self._fence(prefix)
        try:
            page = await self.scan(prefix, KeyRange(), after=after, limit=limit)
            self._read_path.observe_versions(metadata.version for metadata in page.items)
            results = await self._write_path.write([Write(metadata.key) for metadata in page.items], ack=ack)
            may_have_applied |= any(
                not isinstance(result, UnavailableError) or result.outcome == "unknown" for result in results
            )
            for result in results:
                unwrap(result)
        except UnavailableError as error:
            raise error.after(may_have_applied=may_have_applied) from error.__cause__
        return page

    def _check_prefix(self, prefix: str) -> None:
        require(self._store, Capability.LISTING)
        if prefix:
            self._validator.check_key(prefix)

    async def _scan_store(self, arguments: tuple[KeyRange, int]) -> ScanPage:
        listing: Listing = require(self._store, Capability.LISTING)
        return await listing.scan(*arguments)

    async def _fence(self, prefix: str) -> None:
        """Store the accepted writes under a prefix, so that a listing finds them. Fence off those that the cache has lost."""
        require(self._store, Capability.FENCES)
        version, cursor, started_ms = self._clock.stamp(), None, self._clock.now_ms()
        with read_only_call():
            await self._fence_cache(version)
            while True:
                page = await self._scan_cache((prefix, cursor))
                await self._direct_writer.store_accepted(
                    page.versions, asyncio.get_running_loop().time() + _PREFIX_TIMEOUT_S
                )
                if self._clock.now_ms() - started_ms > _MAX_SCAN_MS:
                    raise UnavailableError("scanning the cache took too long: try again, or use a longer prefix")
                if (cursor := page.cursor) is None:
                    break
        await self._fence_store((prefix, version))

    async def _add_fence(self, fence: tuple[str, Version]) -> None:
        fences: Fences = require(self._store, Capability.FENCES)
        await fences.fence(*fence)
