"""Erases history on request, and keeps its size within `history.max_bytes`.

A shared counter would be a row that every write locks. So a node *sweeps* instead: it lists all rows, adds up their
sizes, and removes the oldest if there are too many. It does so when it has written a tenth of the limit, or what was
left of it, and otherwise every minute.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from kvcore.backends import KeyMetadata, KeyRange
from kvcore.errors import KvcoreError, UnavailableError, UnreadableValueError
from kvcore.model import RESERVED_PREFIX, Version, version_base, version_ms
from kvcore.node.history.commits import HistoryStore
from kvcore.node.history.deletions import KEPT_SHARE, Deletions
from kvcore.node.history.rows import (
    DELETIONS,
    PAGES,
    VERSIONS,
    CommitBuilder,
    DeletionRecord,
    VersionList,
    deletion_id_of,
    key_head,
    key_head_of,
    list_name,
    row_bytes,
)
from kvcore.wire.validation.entries import EntryValidator

__all__ = ("Cleanup",)

logger = logging.getLogger(__name__)

_INTERVAL_S: Final = 60.0
_MIN_PAUSE_S: Final = 0.2
_IDLE_FACTOR: Final = 100
"""Without writes, sweeps take at most one part in this many of a node's time."""
_AGE_BITS: Final = 12
"""A sweep tells ages apart by their highest bits only, so its memory does not grow with the history."""
_ERASE_ROWS: Final = 200
_ERASE_S: Final = 1.0


class Cleanup:
    """Removes rows of the history."""

    def __init__(self, store: HistoryStore, deletions: Deletions, validator: EntryValidator) -> None:
        self._store = store
        self._deletions = deletions
        self._validator = validator

    # --- erasing ------------------------------------------------------------------------------------------------------

    async def erase(self, text: str, *, is_prefix: bool, after: str | None = None) -> tuple[int, str | None]:
        """Erase a part of the history of a key or prefix. Return the number of values, and `after` for the next part.

        Raises:
            RequestError: the key or prefix is not valid.
            UnsupportedError: the store cannot list keys.
            UnavailableError: the store does not respond. Repeating the call is safe.
        """
        if text or not is_prefix:
            self._validator.check_key(text)
        versions = KeyRange().with_prefix(VERSIONS + key_head(text) if is_prefix else list_name(text))
        loop, erased = asyncio.get_running_loop(), 0
        deadline_at, position = loop.time() + _ERASE_S, RESERVED_PREFIX + (after or "")
        try:
            async for rows in self._scan(KeyRange().with_prefix(DELETIONS).after(position), _ERASE_ROWS):
                await self._deletions.remove_within([row.key for row in rows], text if is_prefix else text + "\0")
                if loop.time() > deadline_at:
                    return erased, rows[-1].key.removeprefix(RESERVED_PREFIX)
            async for rows in self._scan(versions.after(position), _ERASE_ROWS):
                names = [row.key for row in rows]
                lists = {name.rstrip("0123456789") for name in names}
                erased += await self._store.commit(partial(_erase_versions, names, text), values=lists, rows=names)
                if loop.time() > deadline_at:
                    return erased, names[-1].removeprefix(RESERVED_PREFIX)
            async for rows in self._scan(KeyRange().with_prefix(PAGES).after(position), _ERASE_ROWS):
                for name in (row.key for row in rows if row.key.endswith("k")):
                    erased += await self._erase_from_page(name[:-1], text, is_prefix=is_prefix)
                    if loop.time() > deadline_at:
                        return erased, name.removeprefix(RESERVED_PREFIX)
        except UnavailableError as error:
            raise error.after(may_have_applied=True) from error.__cause__
        return erased, None

    async def _erase_from_page(self, page: str, text: str, *, is_prefix: bool) -> int:
        name = DELETIONS + deletion_id_of(page)
        # The empty prefix needs no value, so it also erases what a lost encryption key has made unreadable.
        record = (await self._store.read([name])).read(name, DeletionRecord) if text else None
        if record is None or (is_prefix and record.prefix.startswith(text)):
            await self._deletions.remove_within([name], text)  # it may have begun meanwhile
            return await self._deletions.forget(page)
        if not text.startswith(record.prefix):
            return 0
        return await self._deletions.forget(page, lambda key: key.startswith(text) if is_prefix else key == text)

    # --- the size limit -----------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Sweep again and again, until cancelled."""
        loop, duration_s, is_failing = asyncio.get_running_loop(), 0.0, False
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(max(_INTERVAL_S, _IDLE_FACTOR * duration_s)):
                    await self._store.needs_sweep.wait()
            started_at = loop.time()
            try:
                await self.sweep()
                is_failing = False
            except KvcoreError as error:
                if not is_failing:
                    logger.warning("could not keep the history within history.max_bytes: %s", error)
                is_failing = True
            duration_s = loop.time() - started_at
            await asyncio.sleep(max(_MIN_PAUSE_S, duration_s))  # leave half of the time to requests

    async def sweep(self) -> None:
        """Measure the history, and remove its oldest rows if it is too large. May raise `UnavailableError`."""
        store, now_ms = self._store, self._store.clock.now_ms()
        max_bytes, room_before = store.settings.max_bytes, store.room_bytes
        store.needs_sweep.clear()
        sizes: Counter[int] = Counter()  # by age
        async for rows in self._scan(KeyRange(RESERVED_PREFIX)):
            for row in rows:
                age_ms = max(0, now_ms - _born_ms(row.version))
                shift = max(0, age_ms.bit_length() - _AGE_BITS)
                sizes[age_ms >> shift << shift] += row_bytes(row.key, row.size_bytes)
        total_bytes = sizes.total()
        store.metrics.size.set(total_bytes)
        if total_bytes > max_bytes:
            ages, age_ms = sorted(sizes), 0
            while total_bytes > KEPT_SHARE * max_bytes:
                total_bytes -= sizes[age_ms := ages.pop()]
            await self._evict(now_ms - age_ms)
            store.metrics.evicted.inc(sizes.total() - total_bytes)
            store.metrics.size.set(total_bytes)
        written_bytes = room_before - store.room_bytes  # the scan may have missed these
        # Overwrites add nothing, so a history can stay just below the limit. Each write must not start a sweep then.
        store.room_bytes = min(max(max_bytes - total_bytes, max_bytes // 100), max_bytes // 10) - written_bytes
        (store.needs_sweep.set if store.room_bytes < 0 else store.needs_sweep.clear)()

    async def _evict(self, until_ms: int) -> None:
        """Remove the rows from up to this time. A deletion goes before its pages, so no undo finds only a part."""
        async for rows in self._scan(KeyRange(RESERVED_PREFIX)):
            old = [row.key for row in rows if _born_ms(row.version) <= until_ms]
            if names := [name for name in old if not name.startswith(PAGES)]:
                await self._store.commit(partial(_remove_old, names, until_ms), rows=names)
            for name in old:
                if name.startswith(PAGES) and name.endswith("k"):
                    await self._deletions.forget(name[:-1])

    async def _scan(self, key_range: KeyRange, limit: int = 1000) -> AsyncIterator[Sequence[KeyMetadata]]:
        while True:
            page = await self._store.scan(key_range, limit)
            if page.items:
                yield page.items
            if page.after is None:
                return
            key_range = key_range.after(page.after)
            await asyncio.sleep(0)  # an embedded store never yields to requests


def _born_ms(version: Version) -> int:
    return version_ms(version_base(version))


def _remove_old(names: Sequence[str], until_ms: int, builder: CommitBuilder) -> None:
    for name in names:
        if (entry := builder.snapshot.entries.get(name)) and _born_ms(entry.version) <= until_ms:  # else it was reused
            builder.remove(name)


def _erase_versions(names: Sequence[str], prefix: str, builder: CommitBuilder) -> int:
    """Remove the rows of the keys that have a prefix, and rows that no list has. Return the number of values."""
    erased, matches = 0, dict[str, bool]()
    for name in names:
        owner = name.rstrip("0123456789")
        if owner not in matches:
            matches[owner] = key_head_of(owner).startswith(key_head(prefix))
            with suppress(UnreadableValueError):  # only the list has the whole key
                matches[owner] &= (found := builder.read(owner, VersionList)) is None or found.key.startswith(prefix)
        erased += matches[owner] and builder.remove(name) and name != owner
    return erased
