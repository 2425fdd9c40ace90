"""Erases the history of a key or a prefix on request: its versions, and the values that deletions keep of it.

An erasure walks the versions, the pages of deletions, the records of deletions, and last the saved results. Its cursor
is the name of a row, or a made-up name that sorts in the same order. It may stop anywhere, so two rules hold:

* A deletion that is erased as a whole loses its record before its pages, so an undo never finds only a part of it.
* A record goes only after the pages of all earlier deletions, because it keeps their undos from bringing keys back.
  The pages sort by the ids of their deletions, so this holds when the erasure reaches the deletion's first page.

Erasing whole deletions and versions only deletes rows, so it works on a full disk. Erasing the empty prefix needs no
readable row of the history, so it also works after an encryption key was lost.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

from kvcore.backends.capabilities import Capability
from kvcore.backends.key_range import KeyRange
from kvcore.backends.wrapper import is_damaged
from kvcore.errors import UnreadableValueError, UnsupportedError, outcome_not_applied, outcome_unknown_if
from kvcore.model import RESERVED_PREFIX, Entry, Mutation, Version
from kvcore.node.commits.builder import CommitBuilder
from kvcore.node.commits.history_rows import (
    DELETIONS,
    FINAL_DELETIONS,
    PAGES,
    VERSIONS,
    DeletionRecord,
    KeptKey,
    PageName,
    VersionList,
    kept_bytes,
    key_head,
    key_head_of,
    list_name,
    put_deletion,
    put_page,
    read_deletion,
    read_keys,
    read_page,
)
from kvcore.node.commits.history_size import HistorySize
from kvcore.node.commits.result_format import erase_from_result
from kvcore.node.history.store import HistoryStore
from kvcore.node.tuning import PAGE_DEADLINE_S
from kvcore.node.writes.backlog import Backlog
from kvcore.wire.validation.entries import EntryValidator

_STEP_ROWS: Final = 200
_REQUEST_S: Final = 1.0
"""After this time, a request starts no further step and returns a cursor."""
_RECORDS: Final = PAGES + "~"
"""Takes the place of `DELETIONS` in a cursor, because the records are erased after the pages."""
_RESULTS: Final = RESERVED_PREFIX + "r"
"""Begins a cursor that has a position for `Store.edit_results`, in hex."""
_RESULTS_CURSOR: Final = re.compile(re.escape(_RESULTS) + "((?:[0-9a-f]{2})*)")


class Eraser:
    """Removes rows of the history, and values from saved results."""

    def __init__(self, store: HistoryStore, size: HistorySize, backlog: Backlog, validator: EntryValidator) -> None:
        self._store = store
        self._size = size
        self._backlog = backlog
        self._validator = validator

        tier = store.tier.without_breaker()
        self._check_scrub = tier.guarded("scrub", tier.backend.check_scrub, refusals=(UnsupportedError,))
        self._edit_results = tier.guarded("scrub", tier.backend.edit_results, deadline_s=PAGE_DEADLINE_S)

    async def erase(self, text: str, *, is_prefix: bool, after: str | None = None) -> tuple[int, str | None]:
        """Erase the next part of the history of the key or prefix `text`. Repeating a call is safe.

        Return the number of erased values, and the `after` of the next call, which is None at the end.

        Raises:
            RequestError: the key or prefix is not valid, or the store cannot list keys or clear its files. Nothing was
                erased.
            UnavailableError, UnreadableValueError: with the outcome "unknown", because a part may have been erased.
        """
        # The empty prefix is not a valid key, but is allowed: it erases the whole history.
        if text or not is_prefix:
            self._validator.check_key(text)
        self._store.tier.require(Capability.LISTING)
        if after is None:
            with outcome_not_applied():
                await self._check_scrub()
            # While the delete of a key is queued, the store still has its value.
            await self._backlog.store_ranges([KeyRange().with_prefix(text) if is_prefix else KeyRange.only(text)])

        loop = asyncio.get_running_loop()
        deadline_at = loop.time() + _REQUEST_S
        erased = 0
        with outcome_unknown_if(may_have_applied=True):
            async with aclosing(self._steps(text, is_prefix, RESERVED_PREFIX + (after or ""))) as steps:
                async for count, last_name in steps:
                    erased += count
                    if loop.time() > deadline_at:
                        return erased, last_name.removeprefix(RESERVED_PREFIX)

        self._size.measure_soon()
        return erased, None

    async def _steps(self, text: str, is_prefix: bool, after: str) -> AsyncGenerator[tuple[int, str]]:
        """Erase the rows after a name. After each commit, yield the number of erased values and the last name."""
        # First the versions. A row's name has only the head of its key, so the lists are read for the whole keys.
        versions_prefix = VERSIONS + key_head(text) if is_prefix else list_name(text)
        async for names in self._list_rows(versions_prefix, after):
            lists = set(map(_list_of, names))
            count = await self._store.commit(partial(_remove_versions, names, text), read_values=lists, lock_rows=names)
            yield count, names[-1]

        # Then the pages of all deletions, because the name of a page does not show which keys it has.
        async for names in self._list_rows(PAGES, after):
            for page in dict.fromkeys(map(PageName.parse, names)):  # after a repair, a page may have only one row
                yield await self._erase_from_page(page, text, is_prefix), page.values_row

        # No undo can bring back a key under the prefix now, so the records that would stop it can go too. They hold no
        # values, so they count 0.
        if is_prefix:
            for kind, cursor_prefix in ((DELETIONS, _RECORDS), (FINAL_DELETIONS, FINAL_DELETIONS)):
                if after.startswith(cursor_prefix):
                    last_name = kind + after.removeprefix(cursor_prefix)
                elif after < cursor_prefix:
                    last_name = kind
                else:
                    continue

                async for names in self._list_rows(kind, last_name):
                    await self._store.commit(partial(_remove_deletions, names, text), read_values=names)
                    yield 0, cursor_prefix + names[-1].removeprefix(kind)

        async for position in self._erase_from_results(text, is_prefix, after):
            yield 0, _RESULTS + position.hex()

    async def _erase_from_results(self, text: str, is_prefix: bool, after: str) -> AsyncIterator[bytes]:
        """Remove the values of the keys from the saved results. Yield the position after each step."""
        cursor = _RESULTS_CURSOR.fullmatch(after)
        position = await self._edit_next_results(bytes.fromhex(cursor[1]) if cursor else b"", text, is_prefix)
        while position is not None:
            yield position
            await asyncio.sleep(0)  # an embedded store never yields to other requests
            position = await self._edit_next_results(position, text, is_prefix)

    async def _edit_next_results(self, position: bytes, text: str, is_prefix: bool) -> bytes | None:
        errors = []  # a store need not expect an error from `edit`

        def edit(_digest: bytes, data: bytes) -> bytes | None:
            try:
                return erase_from_result(data, text, is_prefix=is_prefix)
            except UnreadableValueError as error:
                errors.append(error)
                return None

        next_position = await self._edit_results(position, edit)
        if errors:
            raise errors[0]
        return next_position

    async def _list_rows(self, prefix: str, after: str) -> AsyncIterator[Sequence[str]]:
        async for page in self._store.scanner.pages(KeyRange().with_prefix(prefix).after(after), _STEP_ROWS):
            if page.items:
                yield [row.key for row in page.items]

    async def _erase_from_page(self, page: PageName, text: str, is_prefix: bool) -> int:
        """Erase the matching keys of a page of a deletion, and return their number."""
        record_name = DELETIONS + page.deletion_id
        erases_everything = not text
        record = None if erases_everything else read_deletion(await self._store.read([record_name]), page.deletion_id)
        if record is None or (is_prefix and record.prefix.startswith(text)):  # no key of the page may stay
            await self._store.commit(partial(_remove_deletions, [record_name], text), read_values=[record_name])
            return await self._remove_page(page)

        # All keys of the page begin with the deletion's prefix, so nothing outside that prefix can match.
        if not text.startswith(record.prefix):
            return 0
        return await self._remove_keys(page, lambda key: key.startswith(text) if is_prefix else key == text)

    async def _remove_page(self, page: PageName) -> int:
        """Remove both rows of a page, and return how many keys it had, or 0 if its keys cannot be read."""
        items: Sequence[KeptKey] = ()
        with suppress(UnreadableValueError):  # its tombstones then stay until the deletion would have expired
            items = await self._read_keys(page)

        def decide(builder: CommitBuilder) -> None:
            _release_tombstones(builder, items)
            for name in page.rows:
                builder.remove(name)

        await self._store.commit(decide, lock_rows=[*page.rows, *(item.key for item in items)])
        return len(items)

    async def _remove_keys(self, page: PageName, matches: Callable[[str], bool]) -> int:
        """Write a page again without the keys that match. The others can still be brought back."""
        items = await self._read_keys(page)
        if not items:  # the list of keys is damaged, so no undo can use the values, and any of them may match
            return await self._remove_page(page)

        erased = [item for item in items if matches(item.key)]
        name = DELETIONS + page.deletion_id

        def decide(builder: CommitBuilder) -> None:
            _release_tombstones(builder, erased)
            # If any keys remain, `put_page` below replaces these removals with the new rows.
            for row in page.rows:
                builder.remove(row)

            record = read_deletion(builder, page.deletion_id)
            if record is None:
                return

            remaining = []
            for item, value in read_page(builder, page):
                if matches(item.key):
                    record.keys = max(0, record.keys - 1)
                    record.undone_keys -= item.is_undone
                    record.size_bytes = max(0, record.size_bytes - kept_bytes(item.key, item.media_type, len(value)))
                else:
                    remaining.append((item, value))

            if remaining:
                put_page(builder, page, remaining, record)
            elif builder.has(page.keys_row):
                # This commit removes the page. An undo must not report it as lost.
                record.pages -= 1
            _update_record(builder, page.deletion_id, record)

        if erased:
            keys = [item.key for item in erased]
            await self._store.commit(
                decide, read_values=[name, *page.rows], lock_rows=keys, min_deadline_s=PAGE_DEADLINE_S
            )
        return len(erased)

    async def _read_keys(self, page: PageName) -> list[KeptKey]:
        return read_keys(await self._store.read([page.keys_row]), page)


def _update_record(builder: CommitBuilder, deletion_id: Version, record: DeletionRecord) -> None:
    """Save a record, unless it stands in for a damaged one. Its empty prefix would stop all earlier undos."""
    if not is_damaged(builder.snapshot.entries[DELETIONS + deletion_id]):
        put_deletion(builder, deletion_id, record)


def _release_tombstones(builder: CommitBuilder, items: Iterable[KeptKey]) -> None:
    """Remove the expiry from the tombstones of a deletion, so that the purge need not keep them for an undo."""
    for item in items:
        entry = builder.snapshot.entries.get(item.key)
        if entry and entry.version == item.tombstone:
            builder.rows[item.key] = Mutation(item.key, Entry(entry.version))  # readers see no change


def _remove_deletions(names: Sequence[str], prefix: str, builder: CommitBuilder) -> None:
    """Remove the records of those deletions whose keys all begin with `prefix`."""
    for name in names:
        with suppress(UnreadableValueError):
            record = builder.read(name, DeletionRecord) if prefix else None  # the empty prefix needs no readable row
            if not prefix or (record and record.prefix.startswith(prefix)):
                builder.remove(name)


def _remove_versions(names: Sequence[str], prefix: str, builder: CommitBuilder) -> int:
    """Remove those rows of versions whose key begins with `prefix`. Return the number of removed values."""
    # Each key has one row with its list, and several rows with values. Decide once for each list.
    matches_by_list = {name: _has_prefix(builder, name, prefix) for name in set(map(_list_of, names))}

    removed_values = 0
    for name in names:
        if matches_by_list[_list_of(name)]:
            existed = builder.remove(name)
            is_list = name in matches_by_list
            if existed and not is_list:
                removed_values += 1
    return removed_values


def _has_prefix(builder: CommitBuilder, name: str, prefix: str) -> bool:
    """Return True if the key of a list of versions begins with `prefix`.

    Only the list has the whole key. If an earlier step has removed the list, or it is damaged, the head of the key in
    the name decides.

    Raises:
        UnreadableValueError: only the whole key can decide, and this node lacks a setting that the list needs.
    """
    has_head = key_head_of(name).startswith(key_head(prefix))
    if not has_head or key_head(prefix) == prefix or is_damaged(builder.snapshot.entries.get(name)):
        return has_head

    versions = builder.read(name, VersionList)
    return versions is None or versions.key.startswith(prefix)


def _list_of(name: str) -> str:
    """Return the name of the list that a row of versions belongs to, which may be that row itself."""
    return name.rstrip("0123456789")
