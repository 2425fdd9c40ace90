"""Listing and deleting the keys that begin with a prefix."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from sys import getsizeof
from typing import Final, NamedTuple

from kvcore.backends import Capability, KeyRange, ScanPage, Store, require
from kvcore.errors import KvcoreError, RequestError, UnavailableError, read_only_call, unwrap
from kvcore.model import RESERVED_PREFIX, Entry, Version
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.clock import HybridClock
from kvcore.node.history.commits import HistoryStore
from kvcore.node.history.deletions import Deletions, UndoResult
from kvcore.node.listing.folders import FolderPage, FolderRequest, scan_folder
from kvcore.node.memory import RESERVATION
from kvcore.node.requester import check_requester, get_requester
from kvcore.node.tiers.tier import Tier
from kvcore.node.writes.backlog import Backlog
from kvcore.node.writes.checks import ProposedWrite, WriteChecks
from kvcore.node.writes.requests import Write, WriteResult
from kvcore.wire.validation.entries import EntryValidator

__all__ = ("DeletedKeys", "DeletionPosition", "PrefixOperations")

_PREFIX_TIMEOUT_S: Final = 2.0
"""The timeout of each call that prepares a deletion by prefix."""
_MAX_SCAN_MS: Final = 30_000
"""A scan of the cache must end before the cache forgets its floor."""
_CHECKED_PAGES: Final = 100
_CHECKED_PAGE_KEYS: Final = 1000
"""Plugins check so many keys before a deletion begins. Without a limit, a large prefix could never be deleted."""
_ITEM_BYTES: Final = 512
"""The memory of a listed key and of its part of the response, without the key itself."""
_CLIENT_KEYS: Final = KeyRange(end=RESERVED_PREFIX)

_WriteKeys = Callable[[Sequence[Write]], Awaitable[Sequence[WriteResult | KvcoreError]]]


class DeletionPosition(NamedTuple):
    """Where a deletion by prefix continues: after this key. It has an id if it can be undone."""

    key: str
    deletion_id: Version | None


class DeletedKeys(NamedTuple):
    """The keys of a page of a deletion. `deletion_id` is None if they are not kept, and `after` on the last page."""

    keys: Sequence[str]
    deletion_id: Version | None
    after: DeletionPosition | None


class PrefixOperations:
    """Lists, deletes and restores keys page by page. With a queue, a deletion first fences off the queued writes."""

    def __init__(
        self,
        cache: CacheCoordinator,
        store: Tier[Store],
        *,
        clock: HybridClock,
        validator: EntryValidator,
        checks: WriteChecks | None,
        backlog: Backlog,
        history: HistoryStore,
        deletions: Deletions,
    ) -> None:
        self._cache = cache.writer
        self._store = store
        self._clock = clock
        self._validator = validator
        self._checks = checks
        self._backlog = backlog
        self._history = history
        self._deletions = deletions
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

    async def delete(
        self,
        prefix: str,
        *,
        after: DeletionPosition | None,
        limit: int,
        caller: str,
        undo: bool,
        idempotency_key: bytes,
        write: _WriteKeys,
    ) -> DeletedKeys:
        """Delete a page of keys. See `KeyValueService.delete_prefix`. `write` deletes those that are not kept."""
        self._check_prefix(prefix)
        if self._checks is not None:
            self._checks.check_all([ProposedWrite(prefix, caller=caller, is_prefix=True)])
        key_range = _CLIENT_KEYS.with_prefix(prefix).after(after and after.key)
        may_have_applied = self._backlog.has_queue and after is None
        if may_have_applied:
            require(self._store.backend, Capability.FENCES)
        deletion_id = after.deletion_id if after and undo else None
        keeps_values = undo and self._deletions.are_kept
        if after is None or (keeps_values and deletion_id is None):
            deletion_id = await self._begin(prefix, after, caller, idempotency_key, keeps_values=keeps_values)
        try:
            page = await self._scan_for_deletion(key_range, limit)
            if deletion_id is None:
                await self._delete_for_good(page, write)
            else:
                keys = [metadata.key for metadata in page.items]
                if self._checks is not None:
                    self._checks.check_all(ProposedWrite(key, caller=caller) for key in keys)
                await self._backlog.store_keys(keys)
                page = await self._deletions.delete(deletion_id, prefix, caller, page)
        except UnavailableError as error:
            raise error.after(may_have_applied=may_have_applied) from error.__cause__
        position = None if page.after is None else DeletionPosition(page.after, deletion_id)
        return DeletedKeys([metadata.key for metadata in page.items], deletion_id, position)

    async def undo(self, deletion_id: str, *, after: str | None, dry_run: bool, caller: str) -> UndoResult:
        """Restore a page of a deletion. See `KeyValueService.undo`."""
        now_ms = self._clock.now_ms()

        async def check(entries: Mapping[str, Entry]) -> dict[str, RequestError | None]:
            refusals: dict[str, RequestError | None] = dict.fromkeys(entries)
            for key, entry in entries.items():
                try:
                    self._validator.check_key(key)
                    self._validator.check_value(entry.value or b"")
                except RequestError as error:
                    refusals[key] = error
            if self._checks is not None:
                keys = [key for key in entries if refusals[key] is None]
                writes = (ProposedWrite.from_entry(key, entries[key], caller, now_ms) for key in keys)
                refusals.update(zip(keys, self._checks.find_refusals(writes), strict=True))
            return refusals

        return await self._deletions.undo(
            deletion_id, after=after, author=caller, is_dry_run=dry_run, catch_up=self._backlog.store_keys, check=check
        )

    async def _begin(
        self,
        prefix: str,
        after: DeletionPosition | None,
        caller: str,
        idempotency_key: bytes,
        *,
        keeps_values: bool,
    ) -> Version | None:
        """Prepare the first page of a deletion, or the first that keeps its values. Return the id if it does."""

        async def before_page() -> None:
            check_requester(get_requester())

        if keeps_values:
            await self._deletions.check_size(_CLIENT_KEYS.with_prefix(prefix).after(after and after.key), before_page)
        version, is_fenced = self._clock.stamp(), self._backlog.has_queue and after is None
        if is_fenced:
            await self._store_accepted(prefix, version)
        if after is None:
            await self._check_keys(prefix, caller, before_page)  # before the fence, which drops queued writes
        if keeps_values:
            version = await self._deletions.begin(version, prefix, caller, idempotency_key, is_fenced=is_fenced)
        if is_fenced:
            await self._add_prefix_fence(prefix, version)
        return version if keeps_values else None

    async def _scan_for_deletion(self, key_range: KeyRange, limit: int) -> ScanPage:
        """Return a page with no more keys that have a history than one commit takes."""
        with read_only_call():
            page = await self._scan(key_range, limit)
        keys = [metadata.key for metadata in page.items]
        surplus = self._history.with_history(keys)[self._history.page_keys :]
        return page.first(keys.index(surplus[0])) if surplus else page

    async def _delete_for_good(self, page: ScanPage, write: _WriteKeys) -> None:
        self._clock.observe_all(metadata.version for metadata in page.items)
        results = await write([Write(metadata.key) for metadata in page.items])
        try:
            for result in results:
                unwrap(result)
        except UnavailableError as error:
            may_have_applied = any(
                not isinstance(result, UnavailableError) or result.outcome == "unknown" for result in results
            )
            raise error.after(may_have_applied=may_have_applied) from error.__cause__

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
        return await require(self._store.backend, Capability.LISTING).scan(key_range.within(end=RESERVED_PREFIX), limit)

    async def _check_keys(self, prefix: str, caller: str, before_page: Callable[[], Awaitable[None]]) -> None:
        """Raise `RefusedByPluginError` before anything is deleted, if a plugin refuses one of the first keys."""
        if self._checks is None:
            return
        after = None
        for _ in range(_CHECKED_PAGES):
            await before_page()
            with read_only_call():
                page = await self._guarded_scan(KeyRange().with_prefix(prefix).after(after), _CHECKED_PAGE_KEYS)
            self._checks.check_all(ProposedWrite(metadata.key, caller=caller) for metadata in page.items)
            if (after := page.after) is None:
                return

    async def _store_accepted(self, prefix: str, version: Version) -> None:
        """Store the accepted writes under a prefix that are older than a version, so that a listing finds them."""
        started_ms = self._clock.now_ms()
        with read_only_call():
            async for cached in self._cache.list_accepted(prefix, cache_floor=version):
                await self._backlog.store(cached, asyncio.get_running_loop().time() + _PREFIX_TIMEOUT_S)
                if self._clock.now_ms() - started_ms > _MAX_SCAN_MS:
                    raise UnavailableError("scanning the cache took too long: try again, or use a longer prefix")

    async def _add_prefix_fence(self, prefix: str, version: Version) -> None:
        """Fence off the accepted writes that the cache lost. The fence of a deletion that can be undone is its id."""
        fences = require(self._store.backend, Capability.FENCES)
        # A late fence would stop the writes that the client has queued since it left.
        check_requester(get_requester())
        await self._store.without_breaker().guarded("fence", fences.add_prefix_fence, deadline_s=_PREFIX_TIMEOUT_S)(
            prefix, version
        )
