"""Deletions by prefix that can be undone. One commit deletes a page of keys and keeps their values.

An undo restores a key only while it has the tombstone that the deletion gave it. If the purge removed that tombstone,
nobody could tell whether the key was written and deleted again since. So the tombstone has the expiry of the deletion,
and stays as long: see `kvcore.backends.Store.purge`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from hashlib import blake2b
from itertools import accumulate
from typing import Final, Literal

import msgspec

from kvcore.backends import KeyMetadata, KeyRange, SavedResult, ScanPage
from kvcore.backends.store import MAX_KEY_BYTES
from kvcore.backends.wrapper import find_unreadable, find_unreadable_result
from kvcore.errors import (
    DiskFullError,
    HistoryFullError,
    NotInHistoryError,
    OverloadedError,
    RejectedByStoreError,
    RequestError,
    ResponseTooLargeError,
    UnreadableValueError,
    read_only_call,
)
from kvcore.model import ZERO, Entry, Mutation, Version, successor
from kvcore.node.history.commits import HistoryStore
from kvcore.node.history.rows import (
    DELETIONS,
    PAGES,
    CommitBuilder,
    DeletedKey,
    DeletionRecord,
    deletion_id_of,
    max_added_bytes,
    page_stamp_of,
)
from kvcore.node.memory import acquire_room
from kvcore.wire.idempotency import result_ttl_s

__all__ = ("KEPT_SHARE", "Deletions", "UndoResult")

logger = logging.getLogger(__name__)

KEPT_SHARE: Final = 0.9
"""A sweep leaves this share of `history.max_bytes`. So it is also the most that one deletion may use."""

_PAGE_BYTES: Final = 2 << 20
_KEY_BYTES: Final = 80
"""What a page needs for a key, besides its name, media type and value."""
_MEASURE_S: Final = 3.0
"""After this time, a deletion stops measuring and begins. It then finds out page by page whether it fits."""
_OPT_OUT: Final = "send it with undo=false"

_Page = list[DeletedKey]
_Refusals = Mapping[str, RequestError | None]
_Check = Callable[[Mapping[str, Entry]], Awaitable[_Refusals]]
_SkipReason = Literal["changed", "expired", "refused"]


class UndoResult(msgspec.Struct):
    """What an undo did with a page. `skipped` has keys, reasons and details. `after` is None on the last page."""

    after: str | None
    restored: int = 0
    already_restored: int = 0
    skipped: list[tuple[str, _SkipReason, str]] = []


class Deletions:
    """Keeps, lists and undoes deletions. All methods raise `UnavailableError` if the store does not respond."""

    def __init__(self, store: HistoryStore) -> None:
        self._store = store
        self._settings = store.settings
        self._max_bytes = int(KEPT_SHARE * store.settings.max_bytes)

    @property
    def are_kept(self) -> bool:
        """Whether a deletion can be undone on this node."""
        return self._settings.undo_s > 0 and self._store.is_supported

    @property
    def _page_bytes(self) -> int:
        return min(_PAGE_BYTES, self._store.backend.limits.max_value_bytes)

    # --- deleting -----------------------------------------------------------------------------------------------------

    async def check_size(self, key_range: KeyRange, before_page: Callable[[], Awaitable[None]]) -> None:
        """Raise `HistoryFullError` if the keys in a range will not fit. `before_page` lets other requests run."""
        loop, size_bytes = asyncio.get_running_loop(), 0
        deadline_at = loop.time() + _MEASURE_S
        while loop.time() < deadline_at:
            await before_page()
            page = await self._store.scan(key_range, 1000)
            size_bytes += sum(_kept_bytes(item.key, item.media_type, item.size_bytes) for item in page.items)
            size_bytes += self._versions_bytes({item.key: item.size_bytes for item in page.items})
            self._check_fits(size_bytes)
            if page.after is None:
                return
            key_range = key_range.after(page.after)

    async def begin(
        self, new_id: Version, prefix: str, author: str, idempotency_key: bytes, *, is_fenced: bool
    ) -> Version:
        """Save a new deletion. Return its id, or that of the one with the same prefix, author and idempotency key.

        Raises:
            HistoryFullError: the disk is full.
        """
        request = msgspec.msgpack.encode((prefix, author, idempotency_key))
        digests = [blake2b(request, digest_size=16).digest()] if idempotency_key else []

        def decide(builder: CommitBuilder) -> Version:
            for saved in builder.snapshot.results.values():
                if error := find_unreadable_result(saved):
                    raise error
                return Version(saved.decode())
            _save(builder, new_id, DeletionRecord(prefix, author, self._expiry_ms(builder), is_fenced))
            builder.results = dict.fromkeys(digests, SavedResult(new_id.encode(), result_ttl_s(idempotency_key)))
            return new_id

        with read_only_call(), _explain_refusals():  # it changes no key
            return await self._store.commit(decide, rows=[DELETIONS + new_id], digests=digests)

    def _expiry_ms(self, builder: CommitBuilder) -> int:
        return builder.now_ms + int(1000 * self._settings.undo_s)

    async def delete(self, deletion_id: Version, prefix: str, author: str, listed: ScanPage) -> ScanPage:
        """Delete and keep the listed keys, or the first ones. Return those.

        Raises:
            HistoryFullError: they do not fit.
            NotInHistoryError: the deletion is gone, or belongs to another prefix or author.
        """
        listed = listed.first(self._count_fitting(map(_listed_bytes, listed.items)))
        keys, page = [item.key for item in listed.items], self._new_page(deletion_id)
        size_bytes = sum(map(_listed_bytes, listed.items))
        await acquire_room(2 * size_bytes)

        def decide(builder: CommitBuilder) -> ScanPage:
            record = builder.read(DELETIONS + deletion_id, DeletionRecord)
            if record is None or (record.prefix, record.author) != (prefix, author):
                raise NotInHistoryError(
                    "this token has no such deletion in progress: start again, with no cursor and a new Idempotency-Key"
                )
            entries = [(key, builder.snapshot.entries.get(key, Entry(ZERO))) for key in keys]
            count = self._count_fitting(_entry_bytes(key, entry) for key, entry in entries)  # values may have grown
            deleted = listed.first(count)
            record.is_complete = deleted.after is None
            self._keep(builder, record, page, [pair for pair in entries[:count] if pair[1].value is not None])
            return deleted

        with _explain_refusals():
            return await self._store.commit(
                decide,
                values=[DELETIONS + deletion_id, *keys],
                rows=[page + "k", page + "v"],
                keys=keys,
                author=author,
                max_bytes=2 * (size_bytes + _PAGE_BYTES),
            )

    def _keep(
        self, builder: CommitBuilder, record: DeletionRecord, page: str, entries: Sequence[tuple[str, Entry]]
    ) -> None:
        """Delete keys, and add their entries to a deletion as a page."""
        deletion_id, items = deletion_id_of(page), []
        for key, entry in entries:
            if error := find_unreadable(key, entry):
                raise error
            stamp = builder.stamp(above=entry.version)
            tombstone = successor(entry.version, stamp) if record.is_fenced else stamp
            builder.writes.append(Mutation(key, Entry(tombstone, expires_at_ms=record.expires_at_ms)))
            items.append(DeletedKey(key, tombstone, len(entry.value or b""), entry.media_type, entry.expires_at_ms))
        if items:
            record.keys += len(items)
            record.size_bytes += _save_page(builder, page, items, [entry.value or b"" for _, entry in entries], record)
            record.size_bytes += self._versions_bytes({item.key: item.size_bytes for item in items})
            self._check_fits(record.size_bytes)
        _save(builder, deletion_id, record)

    def _new_page(self, deletion_id: Version) -> str:
        return PAGES + deletion_id + self._store.clock.stamp()

    def _count_fitting(self, sizes: Iterable[int]) -> int:
        """Return how many of the first keys make a page. It has at least one."""
        count = total_bytes = 0
        page_bytes = self._page_bytes
        for size_bytes in sizes:
            total_bytes += size_bytes
            if count and total_bytes > page_bytes:
                break
            count += 1
        return count

    def _versions_bytes(self, sizes: Mapping[str, int]) -> int:
        """Return the room for the versions that a deletion and its undo add. They are newer, so they would evict it."""
        return sum(max_added_bytes(key, sizes[key], self._settings.versions) for key in self._store.with_history(sizes))

    def _check_fits(self, size_bytes: int) -> None:
        if size_bytes > self._max_bytes:
            raise HistoryFullError(
                f"the keys need more than the {self._max_bytes} bytes that a deletion may keep for an undo"
                " (history.max_bytes)"
            ).with_advice(_OPT_OUT)

    # --- listing and undoing ------------------------------------------------------------------------------------------

    async def list(self, before: str | None, limit: int) -> tuple[Sequence[tuple[Version, DeletionRecord]], str | None]:
        """Return a page of the deletions that keep keys, newest first, and the `before` of the next page."""
        # Each `clear` of a cache can leave a row in `DELETIONS`. Only a deletion that keeps keys has pages.
        key_range = KeyRange(reverse=True).with_prefix(PAGES).after(before and PAGES + before)
        page = await self._store.scan(key_range, 1000)
        names = [item.key for item in page.items] + ([page.after] if page.after else [])
        ids = sorted(set(map(deletion_id_of, names)), reverse=True)
        has_more, ids = page.after is not None or len(ids) > limit, ids[:limit]
        await acquire_room(2 * len(ids) * MAX_KEY_BYTES)  # a record is mostly its prefix
        found = await self._read([DELETIONS + deletion_id for deletion_id in ids])
        return [pair for pair in found if pair[1].keys], ids[-1] if has_more else None

    async def _read(self, names: Sequence[str]) -> Sequence[tuple[Version, DeletionRecord]]:
        builder = await self._store.read(names) if names else None
        found = [
            (Version(name.removeprefix(DELETIONS)), builder and builder.read(name, DeletionRecord)) for name in names
        ]
        return [(deletion_id, record) for deletion_id, record in found if record]

    async def get(self, deletion_id: str) -> DeletionRecord:
        """Return a deletion. Raise `NotInHistoryError` if it is not kept."""
        return _require(await self._store.read([DELETIONS + deletion_id]), deletion_id)

    async def undo(
        self,
        deletion_id: str,
        *,
        after: str | None,
        author: str,
        is_dry_run: bool,
        catch_up: Callable[[Sequence[str]], Awaitable[None]],
        check: _Check,
    ) -> UndoResult:
        """Restore the next page of a deletion. See `KeyValueService.undo`.

        `catch_up` stores the accepted writes of keys. `check` returns the refusal of each write, or None. Plugins can
        be slow, so it runs before the commit takes its locks.
        """
        key_range = KeyRange().with_prefix(PAGES + deletion_id).after(after and f"{PAGES}{deletion_id}{after}v")
        listed = await self._store.scan(key_range, 3)  # a page has two rows; a third shows that it is not the last
        name = DELETIONS + deletion_id
        if not listed.items:
            await self.get(deletion_id)
            return UndoResult(listed.after and page_stamp_of(listed.after))
        page = listed.items[0].key[:-1]
        next_after = page_stamp_of(page) if listed.after or len(listed.items) > 2 else None
        await acquire_room(3 * sum(item.size_bytes for item in listed.items if item.key.startswith(page)))
        keys, refusals = await self._check_page(page, check)
        await catch_up(keys)

        def decide(builder: CommitBuilder) -> UndoResult:
            record, result = _require(builder, deletion_id), UndoResult(next_after)
            items, values = _read_page(builder, page)
            for item, value in zip(items, values, strict=True):
                if item.is_restored:
                    result.already_restored += 1
                elif obstacle := _restore(builder, item, value, refusals):
                    result.skipped.append((item.key, *obstacle))
                else:
                    item.is_restored = True
                    result.restored += 1
            if result.restored:
                record.restored += result.restored
                builder.put(page + "k", items, record.expires_at_ms, Version(deletion_id))
                _save(builder, Version(deletion_id), record)
            return result

        result = await self._store.commit(
            decide, values=[name, page + "k", page + "v"], keys=keys, author=author, is_dry_run=is_dry_run
        )
        self._store.metrics.restored.inc(0 if is_dry_run else result.restored)
        return result

    async def _check_page(self, page: str, check: _Check) -> tuple[Sequence[str], _Refusals]:
        """Return the keys of a page, and the result of `check` for those that have not expired or been restored."""
        builder = await self._store.read([page + "k", page + "v"])
        items, values = _read_page(builder, page)
        entries = {
            item.key: entry
            for item, value in zip(items, values, strict=True)
            if (entry := Entry(item.tombstone, value, item.media_type, item.expires_at_ms)).is_live(builder.now_ms)
            and not item.is_restored
        }
        return [item.key for item in items], await check(entries)

    # --- forgetting ---------------------------------------------------------------------------------------------------

    async def remove_within(self, names: Sequence[str], prefix: str) -> None:
        """Remove the records of those deletions whose keys all begin with `prefix`. Their pages stay."""

        def decide(builder: CommitBuilder) -> None:
            for name in names:
                try:
                    record = builder.read(name, DeletionRecord)
                except UnreadableValueError:
                    if not prefix:
                        builder.remove(name)
                    continue
                if record is not None and record.prefix.startswith(prefix):
                    builder.remove(name)

        await self._store.commit(decide, values=names)

    async def forget(self, page: str, matches: Callable[[str], bool] | None = None) -> int:
        """Remove the keys that match from a page, and let the purge have their tombstones. Return their number.

        Without `matches`, the deletion must be gone. This then only deletes, so it works on a full disk, and even if
        the page cannot be read.
        """
        name, rows = DELETIONS + deletion_id_of(page), [page + "k", page + "v"]
        found: _Page = []
        with nullcontext() if matches else suppress(UnreadableValueError):
            found = (await self._store.read(rows[:1])).read(rows[0], _Page) or []
        gone = {item.key: item for item in found if matches is None or matches(item.key)}
        if matches and not gone:
            return 0

        def decide(builder: CommitBuilder) -> None:
            for key, item in gone.items():
                if (entry := builder.snapshot.entries.get(key)) and entry.version == item.tombstone:
                    builder.rows[key] = Mutation(key, Entry(entry.version))
            for row in rows:
                builder.remove(row)
            if matches and (record := builder.read(name, DeletionRecord)):
                _keep_others(builder, record, page, gone)

        await self._store.commit(decide, values=[name, *rows] if matches else (), rows=[*rows, *gone])
        return len(gone)


def _keep_others(builder: CommitBuilder, record: DeletionRecord, page: str, gone: Container[str]) -> None:
    """Write a page again without some keys."""
    kept: _Page = []
    values: list[bytes] = []
    for item, value in zip(*_read_page(builder, page), strict=True):
        if item.key in gone:
            record.keys -= 1
            record.restored -= item.is_restored
            record.size_bytes = max(0, record.size_bytes - _kept_bytes(item.key, item.media_type, item.size_bytes))
        else:
            kept.append(item)
            values.append(value)
    if kept:
        _save_page(builder, page, kept, values, record)
    _save(builder, deletion_id_of(page), record)


def _restore(
    builder: CommitBuilder, item: DeletedKey, value: bytes, refusals: _Refusals
) -> tuple[_SkipReason, str] | None:
    """Add the write that restores a key, or return why there is none."""
    current = builder.snapshot.entries.get(item.key)
    if current is None or current.version != item.tombstone:
        return "changed", ""
    # As with a conditional write, a queued write wins, unless it is below a fence.
    replaced = max(current.version, builder.snapshot.prefix_fences.get(item.key, ZERO))
    version = successor(replaced, builder.stamp(above=replaced))
    entry = Entry(version, value, item.media_type, item.expires_at_ms)
    if item.key not in refusals or not entry.is_live(builder.now_ms):
        return "expired", ""
    if refusal := refusals[item.key]:
        return "refused", str(refusal)
    builder.writes.append(Mutation(item.key, entry))
    return None


def _require(builder: CommitBuilder, deletion_id: str) -> DeletionRecord:
    record = builder.read(DELETIONS + deletion_id, DeletionRecord)
    if record is None:
        raise NotInHistoryError(
            "there is no such deletion, or it is no longer kept (history.undo_s, history.max_bytes)"
        )
    return record


def _save(builder: CommitBuilder, deletion_id: Version, record: DeletionRecord) -> None:
    builder.put(DELETIONS + deletion_id, record, record.expires_at_ms, deletion_id)


def _save_page(builder: CommitBuilder, page: str, items: _Page, values: Sequence[bytes], record: DeletionRecord) -> int:
    put = partial(builder.put, expires_at_ms=record.expires_at_ms, deletion_id=deletion_id_of(page))
    return put(page + "k", items) + put(page + "v", b"".join(values))


def _read_page(builder: CommitBuilder, page: str) -> tuple[_Page, Sequence[bytes]]:
    items, data = builder.read(page + "k", _Page), builder.value(page + "v")
    if items is None or data is None:
        return [], []
    ends = accumulate(item.size_bytes for item in items)
    return items, [data[end - item.size_bytes : end] for item, end in zip(items, ends, strict=True)]


def _kept_bytes(key: str, media_type: str, size_bytes: int) -> int:
    return len(key.encode()) + len(media_type) + size_bytes + _KEY_BYTES


def _listed_bytes(item: KeyMetadata) -> int:
    return _kept_bytes(item.key, item.media_type, item.size_bytes)


def _entry_bytes(key: str, entry: Entry) -> int:
    return _kept_bytes(key, entry.media_type, len(entry.value or b""))


@contextmanager
def _explain_refusals() -> Iterator[None]:
    try:
        yield
    except ResponseTooLargeError:
        raise OverloadedError("the values have grown while they were listed: try again") from None
    except UnreadableValueError as error:
        raise error.with_message(
            f"{error}. This request deleted nothing. To delete the keys for good, {_OPT_OUT}"
        ) from None
    except RejectedByStoreError as error:
        raise HistoryFullError(f"the store refuses to keep the keys for an undo: {error}").with_advice(
            _OPT_OUT
        ) from None
    except DiskFullError as error:
        if error.outcome == "unknown":
            raise
        raise HistoryFullError("the disk is too full to keep the keys for an undo").with_advice(_OPT_OUT) from None
