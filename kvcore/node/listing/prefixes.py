"""Listing and deleting the keys that begin with a prefix."""

from __future__ import annotations

import asyncio
from sys import getsizeof
from typing import Final

from kvcore.backends import Capability, KeyRange, ScanPage, Store, require
from kvcore.errors import UnavailableError, read_only_call, unwrap
from kvcore.model import Ack
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.clock import HybridClock
from kvcore.node.listing.folders import FolderPage, FolderRequest, scan_folder
from kvcore.node.memory import RESERVATION
from kvcore.node.requester import abandoned_error, get_requester, poll_requesters
from kvcore.node.tiers.tier import Tier
from kvcore.node.writes.backlog import Backlog
from kvcore.node.writes.checks import ProposedWrite, WriteChecks
from kvcore.node.writes.path import WritePath
from kvcore.node.writes.requests import Write
from kvcore.validation.entries import EntryValidator

__all__ = ("PrefixOperations",)

_PREFIX_TIMEOUT_S: Final = 2.0
"""The timeout of each call that prepares a deletion by prefix."""
_MAX_SCAN_MS: Final = 30_000
"""A scan of the cache must end before the cache forgets its floor."""
_CHECKED_PAGES: Final = 100
_CHECKED_PAGE_KEYS: Final = 1000
"""Plugins check so many keys before a deletion begins. Without a limit, a large prefix could never be deleted."""
_ITEM_BYTES: Final = 512
"""The memory of a listed key and of its part of the response, without the key itself."""


class PrefixOperations:
    """Lists and deletes keys page by page. With a queue, a deletion first fences off the queued writes."""

    def __init__(
        self,
        cache: CacheCoordinator,
        store: Tier[Store],
        *,
        clock: HybridClock,
        validator: EntryValidator,
        checks: WriteChecks | None,
        write_path: WritePath,
        backlog: Backlog,
    ) -> None:
        self._cache = cache
        self._store = store
        self._clock = clock
        self._validator = validator
        self._checks = checks
        self._write_path = write_path
        self._backlog = backlog
        self._guarded_scan = store.guarded("scan", self._scan_store)

    async def scan(self, prefix: str, key_range: KeyRange, *, after: str | None, limit: int) -> ScanPage:
        """Return a page of keys. See `KeyValueService.scan`."""
        self._check_prefix(prefix)
        with read_only_call():
            return await self._scan(key_range.with_prefix(prefix).after(after), limit)

    async def scan_folder(self, request: FolderRequest) -> FolderPage:
        """Return a page of keys and folders. See `KeyValueService.scan_folder`."""
        self._check_prefix(request.prefix)
        with read_only_call():
            return await scan_folder(self._scan, request)

    async def delete(self, prefix: str, *, after: str | None, limit: int, ack: Ack, caller: str) -> ScanPage:
        """Delete a page of keys, and return it. See `KeyValueService.delete_prefix`."""
        self._check_prefix(prefix)
        if self._checks is not None:
            await self._checks.check_all([ProposedWrite(prefix, caller=caller, is_prefix=True)])
        may_have_applied = self._backlog.has_queue and after is None
        if may_have_applied:
            await self._fence(prefix, caller)
        elif after is None:
            await self._check_keys(prefix, caller)
        try:
            page = await self.scan(prefix, KeyRange(), after=after, limit=limit)
            self._clock.observe_all(metadata.version for metadata in page.items)
            results = await self._write_path.write(
                [Write(metadata.key) for metadata in page.items], ack=ack, caller=caller
            )
            may_have_applied |= any(
                not isinstance(result, UnavailableError) or result.outcome == "unknown" for result in results
            )
            for result in results:
                unwrap(result)
        except UnavailableError as error:
            raise error.after(may_have_applied=may_have_applied) from error.__cause__
        return page

    def _check_prefix(self, prefix: str) -> None:
        require(self._store.backend, Capability.LISTING)
        if prefix:
            self._validator.check_key(prefix)

    async def _scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        """Return a page that counts in the reservation of the request. Without room, wait and read it again."""
        reservation = RESERVATION.get()
        while True:
            page = await self._guarded_scan(key_range, limit)
            size_bytes = sum(_ITEM_BYTES + getsizeof(item.key) + len(item.media_type) for item in page.items)
            if reservation is None or reservation.take(size_bytes):
                return page
            del page
            await reservation.reserve(size_bytes)

    async def _scan_store(self, key_range: KeyRange, limit: int) -> ScanPage:
        return await require(self._store.backend, Capability.LISTING).scan(key_range, limit)

    async def _check_keys(self, prefix: str, caller: str) -> None:
        """Raise RefusedError if a plugin refuses to delete one of the first keys, so that nothing is deleted."""
        if self._checks is None:
            return
        after = None
        for _ in range(_CHECKED_PAGES):
            with read_only_call():
                page = await self._guarded_scan(KeyRange().with_prefix(prefix).after(after), _CHECKED_PAGE_KEYS)
            await self._checks.check_all(ProposedWrite(metadata.key, caller=caller) for metadata in page.items)
            if (after := page.after) is None:
                return

    async def _fence(self, prefix: str, caller: str) -> None:
        """Store the accepted writes under a prefix, so that a listing finds them.

        Fence off those that the cache lost.
        """
        fences = require(self._store.backend, Capability.FENCES)
        version, started_ms = self._clock.stamp(), self._clock.now_ms()
        with read_only_call():
            async for cached in self._cache.list_accepted(prefix, floor=version):
                await self._backlog.store(cached, asyncio.get_running_loop().time() + _PREFIX_TIMEOUT_S)
                if self._clock.now_ms() - started_ms > _MAX_SCAN_MS:
                    raise UnavailableError("scanning the cache took too long: try again, or use a longer prefix")
        await self._check_keys(prefix, caller)  # before the fence, which drops queued writes
        requester = get_requester()
        poll_requesters([requester])  # a late fence would stop the writes that the client has queued since it left
        if requester.is_gone:
            raise abandoned_error()
        await self._store.guarded_slow("fence", _PREFIX_TIMEOUT_S, fences.fence)(prefix, version)
